"""A host accepts a version from which the server has left a name out. Its sites are real, and its ports simulated."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import attrs
import pytest

from acme_manager.agent.cli.status import show_status
from acme_manager.agent.destinations import delivery
from acme_manager.agent.host.listeners import LocalServiceId, TcpListener
from acme_manager.agent.run.runner import OK
from acme_manager.agent.verification import name_lookup, probe, services, verifier, web_servers
from acme_manager.agent.web_config.nginx import read_nginx_sites
from acme_manager.common.tls_probe import sampling
from acme_manager.common.tls_probe.leaf import LeafCertificate
from tests.unit.agent.destinations.devices import device, program_in
from tests.unit.agent.harness import Host, host
from tests.unit.domain.discovery.samples import make_certificate

pytestmark = pytest.mark.exhaustive

__all__ = ["host"]

NAMES = ["a.test", "b.test"]
SETTINGS = {"name": "web", "domain": "a.test", "san": "b.test", "issuer": "ca"}
OTHER_LEAF = LeafCertificate.from_certificate(make_certificate("blog", "blog"))


@attrs.define
class WebHost:
    """A host whose nginx has a site for each name. The `foreign_names` get another site's certificate."""

    host: Host
    foreign_names: tuple[str, ...] = ()

    async def handshake(self, _target: object, name: str, *_: object) -> LeafCertificate:
        return OTHER_LEAF if name in self.foreign_names else read_installed(self.host)

    async def run(self) -> dict[str, Any]:
        result = await self.host.run()
        assert not result.problems
        return self.host.server.reports[-1]


def read_installed(host: Host) -> LeafCertificate:
    return LeafCertificate.from_pem_chain(host.text("web.crt") + host.text("web.ca.crt"))


async def fail_lookups(_queries: object) -> dict[Any, Any]:
    return {}


@pytest.fixture
async def web(host: Host, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> WebHost:
    host.server.add_certificate(SETTINGS)
    host.configure({"install": "web"})
    await host.run()
    web = WebHost(host)
    file = tmp_path / "sites.conf"
    certificate = host.certificates / "web.crt"
    sites = (
        f"server {{ listen 127.0.0.1:443 ssl; server_name {name}; ssl_certificate {certificate}; }}" for name in NAMES
    )
    file.write_text(f"http {{ {' '.join(sites)} }}")
    listener = TcpListener(LocalServiceId(session=1), "nginx", "127.0.0.1", 443, frozenset())
    monkeypatch.setattr(web_servers, "_READER_BY_PROGRAM", {"nginx": lambda files, _: read_nginx_sites(files, file)})
    monkeypatch.setattr(web_servers, "find_main_process", lambda _: (tmp_path, 0))
    monkeypatch.setattr(services, "find_tcp_listeners", lambda: [listener])
    monkeypatch.setattr(sampling, "fetch_served_certificate", web.handshake)
    monkeypatch.setattr(name_lookup, "_look_up_addresses", fail_lookups)
    monkeypatch.setattr(verifier, "RELOAD_WAIT_SECONDS", 0)
    await web.run()
    return web


@pytest.mark.parametrize(
    ("missing_name", "gets_default_certificate"),
    [
        (NAMES[0], True),
        (NAMES[1], False),
        pytest.param(NAMES[0], False, marks=pytest.mark.long),
        pytest.param(NAMES[1], True, marks=pytest.mark.long),
    ],
)
async def test_site_of_a_missing_name_is_neither_a_failure_nor_work_for_sync(
    web, missing_name, gets_default_certificate
):
    before = await web.run()
    web.host.server.renew_without("web", missing_name)
    web.foreign_names = (missing_name,) if gets_default_certificate else ()
    for _ in range(2):
        report = await web.run()
        assert read_installed(web.host).names == set(NAMES) - {missing_name}
        assert report["certificates"][0]["served"]["ok"]
        assert report["sites"] == before["sites"]
        assert not report.get("manual_steps")
    web.host.server.renew_without("web")
    web.foreign_names = ()
    assert (await web.run())["sites"] == before["sites"]
    web.foreign_names = (missing_name,)
    await web.host.run()
    (fault,) = web.host.server.reports[-1]["certificates"][0]["served"]["faults"]
    assert fault["sites"] == [missing_name]


async def test_name_that_an_edit_removes_while_it_is_missing_becomes_work_for_sync(web):
    web.host.server.renew_without("web", "b.test")
    await web.run()
    await web.host.server.update_certificate({**SETTINGS, "san": ""})
    await web.host.run()
    assert [name for site in web.host.server.reports[-1]["sites"] for name in site.get("added_names", ())] == ["b.test"]


async def test_status_shows_the_wanted_and_the_missing_names(web, capsys):
    web.host.server.renew_without("web", "b.test")
    await web.run()
    capsys.readouterr()
    assert await show_status(web.host.runner(), ()) == OK
    output = "".join(capsys.readouterr())
    assert "a.test,b.test" in output
    assert "web: the current version lacks b.test, which the CA has rejected" in output
    assert "sync" not in output
    for web.host.server.away in (False, True):
        await show_status(web.host.runner(json=True), ())
        (row,) = json.loads(capsys.readouterr().out)
        assert (row["names"], row["missing_names"]) == (NAMES, ["b.test"])


@pytest.mark.parametrize("pull_only", [False, True])
async def test_configured_entry_installs_the_version_and_orders_nothing(host, pull_only):
    host.server.add_certificate(SETTINGS)
    host.configure(SETTINGS)
    await host.run(pull_only=pull_only)
    for missing_names in (["a.test"], ["a.test"], []):
        host.server.renew_without("web", *missing_names)
        issued = host.server.issued
        for _ in range(2):
            assert not (await host.run(pull_only=pull_only)).problems
        assert read_installed(host).names == set(NAMES) - set(missing_names)
        assert host.server.issued == issued


@pytest.mark.parametrize("has_lost_edit", [False, True])
async def test_restored_server_may_leave_out_a_name_but_may_not_lose_a_name(host, has_lost_edit):
    host.server.add_certificate(SETTINGS)
    backup = host.server.renew_without("web", "b.test")
    host.configure({"install": "web"})
    await host.server.update_certificate({**SETTINGS, "san": "b.test,c.test" if has_lost_edit else "b.test"})
    host.server.renew_without("web")
    await host.run()
    newer = read_installed(host)
    host.server.stored["web"] = backup
    (problem,) = (await host.run()).problems
    assert "--add-domain b.test" not in problem
    assert ("--add-domain c.test" in problem) == has_lost_edit
    host.server.renew_without("web", "b.test")
    problems = (await host.run()).problems
    assert bool(problems) == has_lost_edit
    assert read_installed(host).names == (newer.names if has_lost_edit else {"a.test"})


async def test_checks_at_a_missing_name_are_skipped(host, tmp_path, monkeypatch):
    """The name leads to a machine with another certificate, which must not repeat a hook or a delivery."""
    probed_hosts = []

    async def probe_other_machine(check, *_, **__):
        probed_hosts.append(check.host)
        return probe.TlsProbeResult(ok=False, message="another certificate", serial="1")

    monkeypatch.setattr(verifier, "verify_served_certificate", probe_other_machine)
    monkeypatch.setattr(delivery, "verify_served_certificate", probe_other_machine)
    host.server.add_certificate(SETTINGS)
    host.server.renew_without("web", "b.test")
    async with device(tmp_path, "cloud") as cloud:
        destination = cloud.entry(program_in(tmp_path), check="b.test:443")
        host.configure({"install": "web", "check": "b.test:443", "destinations": ["cloud"]}, destinations=[destination])
        for _ in range(2):
            assert not (await host.run()).problems
        assert (cloud.runs.count("deploy"), probed_hosts) == (1, [])
        host.server.renew_without("web")
        await host.run()
        assert "b.test" in probed_hosts
