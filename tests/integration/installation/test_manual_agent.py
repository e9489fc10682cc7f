"""The first example of "Configure the agent" works as the page shows it, up to a renewal."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from scripts.support.markdown_pages import blocks
from tests.integration.machines import SETTLE_TIMEOUT_SECONDS
from tests.integration.migration.lab import ISSUER, Lab, open_lab, run_on
from tests.integration.migration.observer import Endpoint, Observer
from tests.integration.site import eventually
from tests.support.namespace_hosts import why_no_hosts
from tests.support.program import find_program

NAMES = ("www.example.com", "example.com")


def read_example(lab: Lab) -> list[str]:
    """Return the example's blocks, with the lab's values for those that differ in every installation."""
    values = {
        "https://acme-manager.example.com:8989": lab.server.url,
        "sha256//…": lab.admin_environment["ACME_MANAGER_PINNED_KEY"],
        "10.0.0.1": lab.server.program.place.address,
        "letsencrypt": ISSUER,
    }
    placeholder = re.compile("|".join(map(re.escape, values)))
    return [
        placeholder.sub(lambda match: values[match[0]], block.text)
        for block in blocks("docs/deployment/agent.md")
        if block.heading == "Configure the agent manually"
    ]


async def test_manually_configured_agent_serves_and_renews_its_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for program in ("systemd-nspawn", "nginx"):
        find_program(program)
    if reason := why_no_hosts():
        pytest.skip(reason)
    monkeypatch.chdir(tmp_path)
    async with open_lab(tmp_path, ["web"]) as lab:
        host = lab.machines["web"]
        await lab.publish(host, *NAMES)
        await run_on(host, "systemctl start nginx")
        create_token, variables, config, http_site, start, https_site, verify = read_example(lab)

        await lab.run_admin_cli(*shlex.split(create_token)[1:])
        host.file("/etc/acme-manager/token").touch(0o600)
        host.file("/etc/acme-manager/token").write_text((tmp_path / "token").read_text())
        host.file("/etc/default/acme-manager-client").write_text(variables)
        host.file("/etc/acme-manager/client-config.yml").write_text(config)
        host.file("/etc/nginx/conf.d/www.conf").write_text(http_site)
        await run_on(host, start)
        host.wait_for(f"ls {' '.join(re.findall(r'ssl_certificate[a-z_]* (.*);', https_site))}")
        host.file("/etc/nginx/conf.d/www.conf").write_text(http_site + https_site)
        assert re.search(r"(?m)^www .* yes\b", await run_on(host, verify))

        observer = Observer(lab.internet, lab.root_pem, [Endpoint(name, lab.addresses["web"]) for name in NAMES])
        first_serials = set(observer.read_serials().values())
        await run_on(host, "acme-manager-client renew www")

        async def is_renewal_served() -> bool:
            (certificate,) = lab.server.read_api("/certificates")
            serials = set(observer.read_serials().values())
            return serials != first_serials and serials == {int(certificate["serial"], 16)}

        await eventually(is_renewal_served, SETTLE_TIMEOUT_SECONDS)

        async def is_shown_as_deployed() -> bool:
            hosts = lab.server.read_api("/hosts")
            return [deployment["status"] for entry in hosts for deployment in entry["deployments"]] == ["current"]

        await eventually(is_shown_as_deployed, SETTLE_TIMEOUT_SECONDS)
