"""The install command, its script, and the live status of the hosts that have run it."""

from __future__ import annotations

import os
import re
import subprocess
from datetime import timedelta
from importlib.resources import files
from pathlib import Path
from shutil import which

import pytest

from acme_manager.common.build import AgentPackageRepository
from acme_manager.common.config.model import Flags, TlsConfig
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.cluster.server_identity import ServerIdentity
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.hosts.service_snippets import UPGRADE_SCRIPT_PATH
from acme_manager.server.http_server.endpoint import TLS_EXTENSION
from acme_manager.server.http_server.tls.contexts import ServerTlsManager
from acme_manager.server.services.access.install_commands import InstallCommandCreator
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.services.harness import ALICE, MovableClock, certificate_params
from tests.unit.server.web.access.helpers import configure
from tests.unit.server.web.browser import Page, administrator, owner

pytestmark = pytest.mark.exhaustive

KEY = "alice/test/example.com"
PAGE = f"host-add?certificate={KEY}"


async def page_with_install_command(api: Api) -> tuple[Page, str]:
    admin = await administrator(api)
    page = await admin.submit((await admin.get(PAGE)).form("host-add"))
    return page, page.id("install-command").all("pre")[0].text


def run_aborting_script(script: str, **environ: str) -> str:
    """Run a script that is expected to abort, and return its output."""
    run = subprocess.run(
        ["sh"], input=script, capture_output=True, text=True, timeout=60, check=False, env=os.environ | environ
    )
    assert run.returncode == 1, run
    return run.stderr


def install_script(packages: str) -> str:
    variables = f"url=https://acme.test pin= code= web_server= client_cert= client_key= packages='{packages}'\n"
    parts = (
        files("acme_manager.server.web.hosts").joinpath(name).read_text() for name in ("agent_package.sh", "install.sh")
    )
    return variables + "".join(parts)


@pytest.mark.parametrize(
    ("stubs", "message"),
    [
        (
            {"dpkg": "echo riscv64"},
            "https://acme.test has no package of the agent for this host (deb, riscv64). For amd64 and arm64, install"
            " acme-manager-client-packages from a complete release on the server:"
            " https://acme.test/ui/manual/installation/install.html#get-the-packages",
        ),
        (
            {"curl": "exit 6"},
            "The agent's package could not be downloaded from https://acme.test. Nothing has changed. Check the"
            " connection, and run the command again.",
        ),
        (
            {"apt-get": "echo 'Reading'; echo 'E: No python3'; exit 100"},
            "The agent could not be installed; it needs Python from this system's own package sources. E: No python3",
        ),
    ],
)
def test_install_script_explains_in_one_line_why_agent_is_unavailable(
    tmp_path: Path, stubs: dict[str, str], message: str
) -> None:
    usual = {"id": "echo 0", "dpkg": "echo amd64", "apt-get": "", "curl": "", "acme-manager-client": "exit 1"}
    usual["sha256sum"] = ""
    for name, lines in (usual | stubs).items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{lines}\n")
        (tmp_path / name).chmod(0o755)
    script = install_script("deb amd64 agent.deb 1.0 0123")
    assert run_aborting_script(script, PATH=f"{tmp_path}:{os.environ['PATH']}").splitlines()[-1] == message


def test_unsupported_system_is_pointed_to_acme_clients(tmp_path: Path) -> None:
    for name in ("sh", "grep"):
        (tmp_path / name).symlink_to(which(name) or "")
    for name, lines in {"id": "echo 0", "uname": "echo x86_64"}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{lines}\n")
        (tmp_path / name).chmod(0o755)
    script = install_script("rpm x86_64 agent.rpm 1.0 0123")
    (output,) = run_aborting_script(script, PATH=str(tmp_path)).splitlines()
    assert output.endswith("there are ACME clients: https://acme.test/ui/manual/deployment/acme-clients.html")


async def test_enrollment_token_is_in_script_but_not_in_logs(capsys: pytest.CaptureFixture[str]) -> None:
    async with open_api(replaced={"agent_packages": AgentPackageRepository("/nowhere")}) as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        page, line = await page_with_install_command(api)
        assert "only on hosts that already have the agent" in page.said
        match = re.fullmatch(r"curl -fsS http://localhost(/install/([a-z2-7-]{29})) \| sudo sh", line)
        assert match, line
        for _ in range(2):  # downloading the script does not use up the enrollment token
            script = await (await api.client.get(match[1])).get_data(as_text=True)
            assert f"code={match[2]}\n" in script
        assert run_aborting_script(script.replace('main "$@"', "exit 1")) == ""
        assert match[2] not in capsys.readouterr().out

        error_response = await api.client.get(f"/install/{'a' * 24}")
        assert "the code is wrong, or older than an hour" in run_aborting_script(
            await error_response.get_data(as_text=True)
        )


async def test_unattended_command_waits_for_network_and_fails_without_response(tmp_path: Path) -> None:
    """Otherwise cloud-init and Ansible would consider the host set up."""
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        page, line = await page_with_install_command(api)
        unattended = page.id("unattended").one("pre").text
        assert unattended == page.id("unattended").one("button")["data-copy"]
        assert line.removesuffix(" | sudo sh") in unattended
        done = page.id("unattended").all("code")[0].text  # the token exists after any certificate has been set up
        assert done == "creates: /var/lib/acme-manager-client/certificates/test/example.com.key"
    programs = {
        "sudo": 'VIA=sudo "$@"',
        "id": 'echo "${USER_ID:-0}"',
        "curl": 'echo "$@" >&2; echo "$SCRIPT"; exit "$CODE"',
    }
    for name, lines in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{lines}\n")
        (tmp_path / name).chmod(0o755)
    path = f"{tmp_path}:{os.environ['PATH']}"
    assert "--retry" in run_aborting_script(unattended, PATH=path, SCRIPT="", CODE="7")
    script = 'echo "${VIA:-directly} $*" >&2; exit 1'
    for user_id, output in (("0", "directly --yes\n"), ("1000", "sudo --yes\n")):
        assert run_aborting_script(unattended, PATH=path, SCRIPT=script, CODE="0", USER_ID=user_id).endswith(output)


async def test_install_command_pins_server_key_without_proxy_and_requires_tls() -> None:
    async with open_api(replaced={"agent_packages": AgentPackageRepository("")}) as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        tls = api.app.extensions[TLS_EXTENSION] = ServerTlsManager(Flags(), TlsConfig(secret=b"s" * 32))
        assert tls.identity
        code, _ = await api.services.hosts.enrollment.create_enrollment_code(
            api.services.hosts.enrollment.list_installable_certificates(ALL_CERTIFICATES, 1)[0],
            InstallCommandCreator(actor="API key"),
        )
        for scheme, headers, text in (
            ("https", {}, f"pin={tls.identity.pin}\n"),
            ("https", {"X-Forwarded-Proto": "https"}, "pin=''\n"),
            ("http", {}, "requires HTTPS"),
        ):
            host = {"Host": "acme.test", **headers}
            response = await api.client.get(f"/install/{code.text}", scheme=scheme, headers=host)
            assert text in await response.get_data(as_text=True)
        configure(api, external_url="https://outside.test")  # a second proxy may report plain HTTP
        response = await api.client.get(f"/install/{code.text}", headers={"X-Forwarded-Proto": "http"})
        assert "url=https://outside.test\npin=''\n" in await response.get_data(as_text=True)


@pytest.mark.parametrize(
    ("external_url", "observed_key", "has_pin"),
    [
        ("https://outside.test:8989", None, True),
        ("https://outside.test", None, False),
        ("https://outside.test:8989/acme", None, False),
        ("https://outside.test", "own", True),  # a load balancer passes TCP through
        ("https://outside.test:8989", "proxy", False),
    ],
)
async def test_pin_follows_the_key_at_the_external_url_wherever_the_user_has_logged_in(
    external_url, observed_key, has_pin
):
    async with open_api(replaced={"agent_packages": AgentPackageRepository("")}) as api:
        tls = api.app.extensions[TLS_EXTENSION] = ServerTlsManager(Flags(), TlsConfig(secret=b"s" * 32))
        configure(api, external_url=external_url)
        if observed_key:
            tls.observed_pins = {external_url: tls.identity.pin if observed_key == "own" else "sha256//other"}
        response = await api.client.get(UPGRADE_SCRIPT_PATH, scheme="https", headers={"Host": "localhost:8989"})
        assert (f"pin={tls.identity.pin}\n" in await response.get_data(as_text=True)) is has_pin


async def test_page_shows_progress_and_errors_of_each_host() -> None:
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        (installable,) = api.services.hosts.enrollment.list_installable_certificates(ALL_CERTIFICATES, 1)

        def reports(
            host: str, served: ServedCertificateProbe | None, fingerprint: str = installable.fingerprint
        ) -> None:
            installed = InstalledCertificate(
                issuer="test", domain="example.com", fingerprint=fingerprint, check="a:443", served=served
            )
            api.services.hosts.reports.accept_report("alice", AgentHostReport(host=host, certificates=(installed,)))

        page, _ = await page_with_install_command(api)
        assert "No hosts yet" in page.id("setup-progress").text
        code, _ = await api.services.hosts.enrollment.create_enrollment_code(
            installable, InstallCommandCreator(actor="API key")
        )
        await api.client.post("/api/v1/invitation/host", json={"code": code.text, "host": "new"})
        reports("good", ServedCertificateProbe(ok=True))
        reports("bad", ServedCertificateProbe(why="a:443: connection refused"))
        reports("old", None, "other")
        admin = await administrator(api)
        arrivals = (await admin.get(PAGE)).id("setup-progress").text
        assert "good installed · serving on :443" in arrivals
        assert "bad installed, but not served: a:443: connection refused Check that the web server" in arrivals
        assert "new agent installed, fetching the certificate" in arrivals
        assert "revoke that host's token on the Tokens page" in arrivals
        assert "and then replace the certificate's key" in arrivals
        assert "old outdated, fetching" in arrivals
        details = await admin.get("certificate?owner=alice&issuer=test&domain=example.com")
        tab = await admin.get(next(link["href"] for link in details.root.all("a") if link.text == "Add a host"))
        assert "/install/" in (await admin.submit(tab.form("host-add"))).id("install-command").text
        clock.at += timedelta(days=3)
        arrivals = (await (await administrator(api)).get(PAGE)).id("setup-progress").text
        assert "good last seen 3 days ago: installed · serving on :443 If the status" in arrivals
        assert "old last seen 3 days ago: outdated, fetching" in arrivals
        clock.at += timedelta(days=5)
        api.services.hosts.reports.mark_offline_hosts()
        arrivals = (await (await administrator(api)).get(PAGE)).id("setup-progress").text
        assert ("new" in arrivals, "serving" in arrivals) == (True, False)


async def test_page_shows_errors_until_enrollment_token_is_used() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        page, line = await page_with_install_command(api)
        body = {
            "code": line.partition("/install/")[2].partition(" ")[0],
            "host": "web-1",
            "trouble": "no nginx\x07 <b>",
        }
        reply = await api.client.post("/api/v1/invitation/host", json=body)
        assert (await reply.get_json())["token"] == ""
        admin, live = await administrator(api), page.root.one("body")["data-reload-url"]
        assert "web-1 no nginx <b> Fix the problem, then run" in (await admin.get(live)).id("setup-progress").text
        await api.client.post("/api/v1/invitation/host", json=body | {"trouble": ""})
        assert "no nginx" not in (await admin.get(live)).text


async def test_only_admins_enroll_hosts_for_certificates_with_server_keys() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        api.harness.state.publish_certificate(
            Certificate(owner="alice", issuer="test", domain="b.test", acme_account="a")
        )
        admin = await administrator(api)
        options = (await admin.get("host-add")).id("in-certificate").all("option")
        assert [option["value"] for option in options] == ["", KEY]
        for number in range(500):
            api.harness.state.publish_certificate(
                Certificate(owner=f"o{number % 7}", issuer="test", domain=f"{number}.test")
            )
        page = await admin.get("host-add")
        names = [option.text for option in page.id("in-certificate").all("option")[1:]]
        assert names == sorted(names)
        assert "This list is incomplete" in page.text
        for page in (PAGE, "host-add"):
            assert (await (await owner(api)).get(page)).status == 403


async def test_install_command_passes_a_client_certificate_if_the_server_requires_one(tmp_path: Path) -> None:
    (tmp_path / "clients.pem").write_text(
        ServerIdentity(b"clients").build_certificate_chain(["ca.test"], MovableClock().now())
    )
    async with open_api(replaced={"agent_packages": AgentPackageRepository("/nowhere")}) as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        api.app.extensions[TLS_EXTENSION] = ServerTlsManager(
            Flags(), TlsConfig(secret=b"s" * 32, client_ca_file=tmp_path / "clients.pem")
        )
        page, line = await page_with_install_command(api)
        assert "This server requires a client certificate" in page.id("install-command").text
        assert " --cert /etc/acme-manager/client.crt --key /etc/acme-manager/client.key " in line
        script = await (await api.client.get(re.findall(r"/install/\S+", line)[0])).get_data(as_text=True)
    for name, lines in {"id": "echo 0", "acme-manager-client": 'echo "  setup "; echo "$@" >&2; exit 1'}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{lines}\n")
        (tmp_path / name).chmod(0o755)
    path = f"{tmp_path}:{os.environ['PATH']}"
    assert "--client.tls-key-file=/etc/acme-manager/client.key" in run_aborting_script(script, PATH=path)
    with_other_key = run_aborting_script(f"set -- --client.tls-key-file /my.key\n{script}", PATH=path)
    assert "--client.tls-cert-file=/etc/acme-manager/client.crt --client.tls-key-file=/my.key" in with_other_key
