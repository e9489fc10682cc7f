"""`acme-manager-client setup`. Checks that fail before the enrollment token is redeemed leave the host unchanged."""

from __future__ import annotations

import os
import shlex
import shutil
import socket
from collections.abc import Callable
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
import yaml
from msgspec.structs import replace

from acme_manager.agent.cli import setup_host, setup_web_server
from acme_manager.agent.config_file.removal import remove_config_entry
from acme_manager.agent.files.certificate_files import CertificateFiles
from acme_manager.agent.files.host_keys import record_host_key
from acme_manager.agent.files.layout import STATE_FILE_NAME
from acme_manager.agent.run.apply.executor import PlannedStepResult
from acme_manager.agent.run.plan.model import CertificatePlanInput
from acme_manager.agent.run.runner import UNREACHABLE, AgentRunResult
from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.installation import agent_service
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory import sites, survey
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.sites import reload_hooks, switching
from acme_manager.agent.setup.transaction import addresses, apply
from acme_manager.agent.setup.transaction.addresses import is_address_in_use
from acme_manager.agent.setup.transaction.comparison import ComparisonResult
from acme_manager.agent.setup.web_servers import caddy, change, haproxy, nginx, processes
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit, WebServerDriver
from acme_manager.agent.state.model import AgentState, CertificateStateEntry, serialize_state_file
from acme_manager.agent.verification.evidence_store import EvidenceStore
from acme_manager.common.config import dotenv
from acme_manager.common.installation.host_commands import HostCommandFailed
from acme_manager.domain.certificates.certificate import Certificate
from tests.support.self_signed import write_certificate
from tests.unit.agent.cli.fake_comparison import FakeComparison
from tests.unit.agent.setup.nginx_site import use_nginx_site
from tests.unit.agent.setup.recorded_changes import apply_recorded_edits

pytestmark = pytest.mark.exhaustive

CODE = "gwu7-a3ub-vcgi-tric-gj2g-yvjm"
Setup = Callable[..., tuple[int, str]]


@pytest.fixture(name="setup")
def fixture_setup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Setup:
    """Runs the command without a terminal on a host with nginx, and returns its exit code and output."""
    entry = {"issuer": "le", "domain": "a.test"}
    monkeypatch.setenv("ACME_MANAGER_CODE", CODE)
    monkeypatch.setattr(setup_host, "_attach_stdin_to_terminal", lambda: False)
    monkeypatch.setattr(setup_web_server, "detect_web_servers", lambda: {"nginx": nginx.WEB_SERVER})
    monkeypatch.setattr(switching, "SYSTEMD_RUNTIME_DIR", tmp_path / "none")
    monkeypatch.setattr(reload_hooks, "SYSTEMD_RUNTIME_DIR", tmp_path / "none")
    monkeypatch.setattr(addresses, "is_address_in_use", lambda _: False)  # whatever this machine has there
    monkeypatch.setattr(apply, "list_listening_addresses", lambda _: ())
    monkeypatch.setattr(apply, "SiteComparison", FakeComparison)
    monkeypatch.setattr(processes, "list_running_config_files", lambda _: [])

    def use(_host: object, _code: str, for_good: bool = False, error: str = "") -> HostEnrollment:
        assert error or not for_good, "the code is used"
        return HostEnrollment("alice", ["a.test"], entry, "")

    monkeypatch.setattr(HostEnroller, "submit_enrollment_token", use)

    def setup(*flags: str) -> tuple[int, str]:
        server = [] if "--retry" in flags else ["--server=https://acme.test"]
        code = setup_host.main([*server, f"--root={tmp_path}", *flags])
        output = capsys.readouterr()
        return code, output.out + output.err

    return setup


def test_host_without_a_web_server_gets_instructions(setup: Setup, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(setup_web_server, "detect_web_servers", dict)
    code, output = setup("--yes")
    assert (code, len(output.splitlines())) == (1, 1)
    assert "this host has none of nginx, Apache, HAProxy, Caddy" in output
    assert "--web-server=none" in output


@pytest.fixture(name="nginx_site")
def fixture_nginx_site(setup: Setup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """nginx's only file, on a host where the set-up succeeds: only the server and nginx's commands are replaced."""
    site = tmp_path / "site"
    use_nginx_site(monkeypatch, site)
    monkeypatch.setattr(change, "run_host_command", lambda _: "")
    monkeypatch.setattr(HostEnroller, "run_agent_once", lambda *_: AgentRunResult())
    monkeypatch.setattr(HostEnroller, "refresh_enrollment", lambda _, enrollment: enrollment)
    return site


def offer(monkeypatch: pytest.MonkeyPatch, root: Path, name: str, algorithm: str, domain: str = "a.test") -> Path:
    """Have the server offer a certificate, and install its file as the agent would."""
    key_type = {"RSA": "rsa2048", "ECDSA": "ec256"}[algorithm]
    code = HostEnrollment("alice", [domain], {"issuer": "le", "domain": domain, "name": name}, "token", key_type)
    monkeypatch.setattr(HostEnroller, "submit_enrollment_token", lambda *_: code)
    file = AgentInstallation(root).get_certificate_dir() / f"{name}.fullchain.pem"
    write_certificate(file, algorithm, [domain])
    file.with_name(f"{Path(name).name}.key").touch()
    return file


@pytest.mark.usefixtures("nginx_site")
def test_install_command_is_consent_to_a_server_key(
    setup: Setup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    offer(monkeypatch, tmp_path, "web", "ECDSA")
    assert setup("--yes", "--web-server=none")[0] == 0
    files = CertificateFiles(common=AgentInstallation(tmp_path).load_common_section(), identity="web")
    record_host_key(files)
    paths = files.paths
    assert setup("--dry-run", "--web-server=none")[0] == 0
    assert paths.host_key_marker.exists()
    assert setup("--yes", "--web-server=none")[0] == 0
    assert not paths.host_key_marker.exists()


@pytest.mark.parametrize(
    ("imported", "promise"), [(False, "renews automatically"), (True, "must be renewed manually before 2031-05-06")]
)
def test_summary_says_who_renews_the_certificate(
    setup: Setup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, promise: str, *, imported: bool
) -> None:
    offer(monkeypatch, tmp_path, "shop", "ECDSA")
    certificate = Certificate(owner="alice", name="shop", imported=imported, expires="2031-05-06 07:08:09 +0000 UTC")
    step = CertificatePlanInput(identity="shop", server_certificate=certificate).make_keep_step("up to date")
    outcome = AgentRunResult(step_results=[PlannedStepResult(step=step)])
    monkeypatch.setattr(HostEnroller, "run_agent_once", lambda *_: outcome)
    monkeypatch.setattr(AgentInstallation, "has_systemd_service", True)
    monkeypatch.setattr(agent_service, "run_host_command", lambda _: "")
    assert f"is installed and {promise}." in setup("--web-server=none")[1]


def test_replacing_a_certificate_of_certbot_leaves_its_renewal_running(
    setup: Setup, nginx_site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    live = tmp_path / "etc/letsencrypt/live"
    renewal = live.with_name("renewal")
    renewal.mkdir(parents=True)
    for lineage, name in (("a.test-0001", "a.test"), ("b.test", "b.test")):
        (renewal / f"{lineage}.conf").write_text("[renewalparams]\n")
        write_certificate(live / lineage / "fullchain.pem", "RSA", [name])
    block = (
        "server {{\n listen 443 ssl; # managed by Certbot\n server_name {0};\n"
        " ssl_certificate {1}/fullchain.pem; # managed by Certbot\n"
        " ssl_certificate_key {1}/privkey.pem; # managed by Certbot\n}}\n"
    )
    other_site = block.format("b.test", live / "b.test")
    proxy_line = f"proxy_ssl_certificate {live}/a.test-0001/fullchain.pem;\n"
    nginx_site.write_text(proxy_line + block.format("a.test", live / "a.test-0001") + other_site)
    offer(monkeypatch, tmp_path, "new", "ECDSA")

    code, output = setup("--yes")
    assert code == 0, output
    assert "clients that support only RSA can no longer connect" in output
    assert "certbot delete" not in output
    assert f"{nginx_site}:1: replace {live}/a.test-0001/fullchain.pem with {tmp_path}" in output
    assert "setup --stop-old-client" in output
    assert {file.read_text() for file in renewal.iterdir()} == {"[renewalparams]\n"}
    assert nginx_site.read_text().endswith(other_site)
    assert "Certbot" not in nginx_site.read_text().removesuffix(other_site)

    assert setup("--undo", "--yes", "--force")[0] == 0
    assert {file.read_text() for file in renewal.iterdir()} == {"[renewalparams]\n"}


@pytest.mark.skipif(os.geteuid() != 0, reason="the rule applies only to root")
def test_hook_without_systemd_runs_no_web_server_that_another_user_controls(
    setup: Setup, nginx_site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(change, "SYSTEMD_RUNTIME_DIR", tmp_path / "none")
    nginx_site.write_text("server { listen 80; server_name a.test; }\n")
    offer(monkeypatch, tmp_path, "new", "ECDSA")
    assert setup("--yes")[0] == 0
    (entry,) = yaml.safe_load(AgentInstallation(tmp_path).config.read_text())["certificate"]
    _, subcommand, *flags = shlex.split(entry["post_cmd_run"])
    assert subcommand == "setup"
    monkeypatch.setattr(WebServerDriver, "is_running", True)
    commands = []
    monkeypatch.setattr(change, "run_host_command", commands.append)
    assert setup_host.main(flags) == 0
    assert commands == [["nginx", "-t"], ["nginx", "-s", "reload"]]
    commands.clear()
    nginx_site.chmod(0o666)
    assert (setup_host.main(flags), commands) == (1, [])
    assert f"chmod go-w {nginx_site}" in "".join(capsys.readouterr())


@pytest.mark.parametrize(("web_server", "check"), [("nginx", None), ("caddy", "127.0.0.1:443")])
def test_entry_gets_a_check_only_if_the_agent_cannot_read_the_sites(
    setup: Setup, nginx_site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, web_server: str, check: str | None
) -> None:
    nginx_site.write_text("server { listen 80; server_name a.test; }\n")
    monkeypatch.setattr(caddy, "CONFIG", tmp_path / "Caddyfile")
    caddy.CONFIG.write_text("a.test {\n}\n")
    monkeypatch.setattr(setup_web_server, "detect_web_servers", lambda: [web_server])
    offer(monkeypatch, tmp_path, "new", "ECDSA")
    assert setup("--yes")[0] == 0
    (entry,) = yaml.safe_load(AgentInstallation(tmp_path).config.read_text())["certificate"]
    assert entry.get("check") == check


def offer_to_enrolled_host(monkeypatch, root, name):
    offer(monkeypatch, root, name, "ECDSA")
    enrollment = replace(HostEnroller.submit_enrollment_token(), token="")
    monkeypatch.setattr(HostEnroller, "submit_enrollment_token", lambda *_: enrollment)


@pytest.mark.usefixtures("nginx_site")
@pytest.mark.parametrize("new_pin", ["", "sha256//old=", "sha256//new="])
def test_new_install_command_corrects_the_server_address_and_undo_keeps_the_correction(
    setup, tmp_path, monkeypatch, new_pin
):
    places = AgentInstallation(tmp_path)
    offer(monkeypatch, tmp_path, "first", "ECDSA")
    assert setup("--web-server=none", "--client.tls-pinned-key=sha256//old=")[0] == 0
    offer_to_enrolled_host(monkeypatch, tmp_path, "second")
    flags = ("--web-server=none", "--server=https://new.test", f"--client.tls-pinned-key={new_pin}")
    output = setup(*flags, "--dry-run")[1]
    assert "https://acme.test -> https://new.test" in output
    assert ("sha256//old= ->" in output) == (new_pin != "sha256//old=")
    assert "new.test" not in places.defaults.read_text()

    assert setup(*flags)[0] == 0
    assert setup("--undo", "--yes")[0] == 0
    variables = dotenv.read_dotenv(places.defaults)
    assert variables["ACME_MANAGER_URL"] == "https://new.test/api/v1"
    assert variables["FLAGS"].partition("=")[2] == new_pin
    assert setup("--undo", "--yes")[0] == 0
    assert not places.defaults.exists()


@pytest.mark.usefixtures("nginx_site")
@pytest.mark.parametrize(
    "settings",
    [
        "ACME_MANAGER_URL=https://a.test,https://b.test\n",
        "ACME_MANAGER_URL=https://a.test\nFLAGS=-client.tls-ca-file=/ca.pem\n",
        "FLAGS=-client.manager-url=https://a.test\n",
    ],
)
def test_manual_connection_settings_stay_and_the_command_fails_if_they_reach_no_server(
    setup, tmp_path, monkeypatch, settings
):
    places = AgentInstallation(tmp_path)
    offer(monkeypatch, tmp_path, "first", "ECDSA")
    assert setup("--web-server=none")[0] == 0
    places.defaults.write_text(settings)
    offer_to_enrolled_host(monkeypatch, tmp_path, "first")
    outcome = AgentRunResult(problems=["no server answered"], exit_code=UNREACHABLE)
    monkeypatch.setattr(HostEnroller, "run_agent_once", lambda *_: outcome)
    code, output = setup("--web-server=none")
    assert (code, places.defaults.read_text()) == (1, settings)
    assert str(places.defaults) in output


@pytest.mark.parametrize(
    ("old_hook", "is_running", "is_replaced"),
    [
        ("systemctl reload apache2", False, True),
        ("systemctl reload apache2", True, False),
        ("/old/bin/acme-manager-client setup -reload=nginx", True, True),
        ("/old/bin/acme-manager-client setup --reload=nginx", True, True),
        ("/usr/local/bin/deploy", False, False),
    ],
)
def test_new_install_command_replaces_only_its_own_outdated_hook(
    setup, nginx_site, tmp_path, monkeypatch, old_hook, is_running, is_replaced
):
    nginx_site.write_text("server { listen 80; server_name a.test; }\n")
    monkeypatch.setattr(WebServerDriver, "is_running", is_running)
    offer(monkeypatch, tmp_path, "www", "ECDSA")
    places = AgentInstallation(tmp_path)
    places.config.parent.mkdir(parents=True)
    places.config.write_text(places.render_config_with_certificates([{"install": "www", "post_cmd_run": old_hook}], {}))

    def run_agent_once(*_):
        assert is_running or "reload apache2" not in places.config.read_text()
        return AgentRunResult()

    monkeypatch.setattr(HostEnroller, "run_agent_once", run_agent_once)
    code, output = setup("--yes")
    (entry,) = yaml.safe_load(places.config.read_text())["certificate"]
    expected_hook = reload_hooks.build_reload_hook(nginx.WEB_SERVER) if is_replaced else old_hook
    assert (code, entry["post_cmd_run"]) == (0, expected_hook)
    assert (f"{old_hook} -> " in output) == is_replaced


def read_left_out_names(root: Path) -> set[str]:
    evidence = EvidenceStore().load(AgentInstallation(root).load_config(pull_only=True).common)
    return {name for known in evidence.values() for name in known.left_out_names}


def test_failed_setup_is_rolled_back_and_retried_without_an_enrollment_token(
    setup: Setup, nginx_site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = "server { listen 80; server_name a.test; }\n"
    nginx_site.write_text(before)
    offer(monkeypatch, tmp_path, "new", "ECDSA").with_name("new.crt").touch()
    monkeypatch.setattr(FakeComparison, "losses", ["a loss"])
    code, output = setup("--yes")
    assert (code, nginx_site.read_text(), read_left_out_names(tmp_path)) == (1, before, {"a.test"})
    assert "a loss\nThe previous configuration of nginx is restored" in output
    assert Journal(AgentInstallation(tmp_path)).find_install_request().enrollment.token == ""

    monkeypatch.setattr(FakeComparison, "losses", [])
    monkeypatch.delattr(HostEnroller, "submit_enrollment_token")
    code, output = setup("--retry", "--yes")
    assert (code, output.splitlines()[-1]) == (0, "  a.test: served by nginx on port 443")
    assert not read_left_out_names(tmp_path)
    assert "no unfinished setup" in setup("--retry", "--yes")[1]


def test_generated_file_gets_the_lines_to_add(
    setup: Setup, nginx_site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = "#ATTENTION!\n#\n#DO NOT MODIFY THIS FILE\nserver { listen 80; server_name a.test; }\n"
    nginx_site.write_text(before)
    file = offer(monkeypatch, tmp_path, "new", "ECDSA")
    code, output = setup("--yes")
    assert (code, nginx_site.read_text()) == (3, before)
    assert f"ssl_certificate {file};" in output
    assert output.splitlines()[-1].startswith("  a.test: not served: another program generates")
    assert "post_cmd_run" in AgentInstallation(tmp_path).config.read_text()


def test_undo_to_an_expired_certificate_needs_force(
    setup: Setup, nginx_site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(WebServerDriver, "is_installed", True)
    old = tmp_path / "old.pem"
    write_certificate(old, "ECDSA", ["a.test"], days=-1)
    before = f"server {{ listen 443 ssl; server_name a.test; ssl_certificate {old}; ssl_certificate_key {old}; }}\n"
    nginx_site.write_text(before)
    offer(monkeypatch, tmp_path, "new", "ECDSA")
    assert setup("--yes")[0] == 0
    code, output = setup("--undo", "--yes")
    assert (code, str(old) in nginx_site.read_text()) == (1, False)
    assert "expired" in output.partition(f"a.test would get {old}")[2]
    assert (setup("--undo", "--yes", "--force")[0], nginx_site.read_text()) == (0, before)


@pytest.fixture(name="without_verification")
def fixture_without_verification(tmp_path: Path) -> None:
    """An agent with `verify: false`, whose entries get a `check`."""
    places = AgentInstallation(tmp_path)
    common = {"certificate_dir": f"{places.get_certificate_dir()}/", "cmd_enabled": True, "verify": False}
    places.config.parent.mkdir(parents=True)
    places.config.write_text(yaml.safe_dump({"common": common}))


@pytest.mark.usefixtures("without_verification")
def test_displaced_certificate_is_no_longer_checked_and_the_other_key_type_stays(
    setup: Setup, nginx_site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    nginx_site.write_text("server { listen 80; server_name a.test; }\n")
    files = {}
    for name, algorithm in (("old", "RSA"), ("ecc", "ECDSA"), ("new", "RSA")):
        files[name] = offer(monkeypatch, tmp_path, name, algorithm)
        code, output = setup("--yes")
        assert code == 0, output
    assert f"{files['old']} is no longer served by nginx" in output
    assert {name for name, file in files.items() if str(file) in nginx_site.read_text()} == {"ecc", "new"}
    entries = yaml.safe_load(AgentInstallation(tmp_path).config.read_text())["certificate"]
    assert {entry["install"]: "check" in entry for entry in entries} == {"old": False, "ecc": True, "new": True}


@pytest.mark.usefixtures("without_verification")
def test_plan_names_the_changed_default_site_and_the_wildcard_keeps_its_check(
    setup: Setup, nginx_site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    nginx_site.write_text("".join(f"server {{ listen 80; server_name {label}.a.test; }}\n" for label in ("pay", "www")))
    wildcard = offer(monkeypatch, tmp_path, "all", "ECDSA", "*.a.test")
    assert "www.a.test on port 443: no certificate file -> the new certificate" in setup("--yes")[1]
    before = nginx_site.read_text()
    offer(monkeypatch, tmp_path, "pay", "RSA", "pay.a.test")
    assert f"names without a site on port 443: {wildcard} -> the new certificate" in setup()[1]
    assert nginx_site.read_text() == before
    assert "no longer served" not in setup("--yes")[1]
    entries = yaml.safe_load(AgentInstallation(tmp_path).config.read_text())["certificate"]
    assert ["check" in entry for entry in entries] == [True, True]


@pytest.mark.usefixtures("nginx_site")
def test_undo_removes_the_certificate_list_that_the_setup_created(
    setup: Setup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = tmp_path / "haproxy.cfg"
    monkeypatch.setattr(haproxy, "CONFIG", config)
    monkeypatch.setattr(WebServerDriver, "is_installed", True)
    before = f"frontend web\n  bind :443 ssl crt {offer(monkeypatch, tmp_path, 'all', 'ECDSA', '*.a.test')}\n"
    config.write_text(before)
    file = offer(monkeypatch, tmp_path, "pay", "RSA", "pay.a.test")
    file.rename(file.with_name("pay.combined.pem"))
    assert setup("--yes", "--web-server=haproxy")[0] == 0
    [certificate_list] = tmp_path.glob("*.crt-list")
    assert certificate_list.read_text().endswith(" *.a.test !pay.a.test\n")
    assert setup("--undo", "--yes", "--force")[0] == 0  # the certificates are self-signed
    assert (config.read_text(), certificate_list.exists()) == (before, False)


@pytest.mark.usefixtures("nginx_site")
@pytest.mark.parametrize(
    ("original", "has_rule", "option"),
    [
        ("none", False, ""),
        ("none", True, "strict-sni"),
        ("expired", True, ""),
        ("deleted", False, "strict-sni"),
        pytest.param("none", False, "strict-sni", marks=pytest.mark.long),
        pytest.param("none", True, "", marks=pytest.mark.long),
        pytest.param("expired", True, "strict-sni", marks=pytest.mark.long),
        pytest.param("deleted", False, "", marks=pytest.mark.long),
    ],
)
def test_undo_in_haproxy_needs_force_for_a_name_with_a_rule_or_an_earlier_certificate(
    setup: Setup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, original: str, option: str, *, has_rule: bool
) -> None:
    config = tmp_path / "haproxy.cfg"
    monkeypatch.setattr(haproxy, "CONFIG", config)
    monkeypatch.setattr(WebServerDriver, "is_installed", True)
    folder = tmp_path / "certs"
    folder.mkdir()
    write_certificate(folder / "default.pem", "ECDSA", ["default.test"])
    if original != "none":
        write_certificate(folder / "old.pem", "ECDSA", ["a.test"], days=-1 if original == "expired" else 30)
    rule = "use_backend a if { hdr(host) a.test }" if has_rule else "default_backend a"
    before = f"frontend web\n  bind :443 ssl crt {folder} {option}\n  {rule}\n"
    config.write_text(before)
    file = offer(monkeypatch, tmp_path, "new", "ECDSA")
    file.rename(file.with_name("new.combined.pem"))
    assert setup("--yes", "--web-server=haproxy")[0] == 0
    if original == "deleted":
        (folder / "old.pem").unlink()
    code, output = setup("--undo", "--yes")
    if original == "none" and not has_rule:
        assert (code, config.read_text()) == (0, before), output
        assert "HTTPS will no longer work for a.test." in output
    else:
        assert (code, "new.combined.pem" in config.read_text()) == (1, True)
        assert "a.test would get" in output


def test_an_agent_whose_commands_are_switched_off_stays_as_it_is(
    setup: Setup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site, config = tmp_path / "site", tmp_path / "etc/acme-manager/client-config.yml"
    site.write_text("server { listen 80; }\n")
    use_nginx_site(monkeypatch, site)
    config.parent.mkdir(parents=True)
    config.write_text("common: {certificate_dir: /certs/}\n")
    code, output = setup("--yes")
    assert (code, config.read_text()) == (1, "common: {certificate_dir: /certs/}\n")
    assert "set 'cmd_enabled: true'" in output.splitlines()[-1]
    with pytest.raises(AssertionError, match="the code is used"):  # without a web server, it has no command
        setup("--yes", "--web-server=none")


def test_a_web_server_that_could_not_serve_tls_stays_as_it_is(
    setup: Setup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Apache accepts a port that another program has, and ends when it is reloaded; nginx, at its next start."""
    site = tmp_path / "site"
    use_nginx_site(monkeypatch, site)
    monkeypatch.setattr(addresses, "is_address_in_use", is_address_in_use)
    with socket.create_server(("127.0.0.1", 0)) as other:
        site.write_text(f"server {{ listen 127.0.0.1:{other.getsockname()[1]} ssl; server_name a.test; }}\n")
        before = site.read_text()
        code, output = setup()
    assert (code, site.read_text()) == (1, before)
    assert "another process uses port" in output
    assert "leave nginx unchanged?" in output
    with pytest.raises(AssertionError, match="the code is used"):
        setup("--yes")
    monkeypatch.setattr(switching, "SYSTEMD_RUNTIME_DIR", tmp_path)
    monkeypatch.setattr(WebServerDriver, "is_running", False)
    assert "nginx is not running: start it" in setup("--yes")[1]


def test_undo_reloads_a_web_server_whose_files_were_restored_manually(
    setup: Setup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site, applied = tmp_path / "site", list[object]()
    site.write_text("old;")
    edit = ConfigFileEdit(path=site, before="old;", after="new")
    apply_recorded_edits(AgentInstallation(tmp_path), "nginx", [edit], ["new"])
    monkeypatch.setattr(WebServerDriver, "is_installed", True)
    monkeypatch.setattr(WebServerDriver, "is_running", True)
    monkeypatch.setattr(WebServerDriver, "test_and_reload", lambda *_: applied.append(site.read_text()))
    use_nginx_site(monkeypatch, site)
    site.write_text("old;")
    assert (setup("--undo", "--yes")[0], applied) == (0, ["old;"])


def test_missing_write_permission_does_not_consume_the_enrollment_token(
    setup: Setup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("acme_manager.agent.setup.installation.agent_files.os.access", lambda *_: False)
    code, output = setup("--yes")
    assert code == 1
    assert output.endswith("can't be written to: run this as root, or mount it writable\n")


def test_the_web_server_stays_as_it_is_if_the_certificate_does_not_arrive(
    setup: Setup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = tmp_path / "site"
    site.write_text("server { listen 80; }\n")
    use_nginx_site(monkeypatch, site)
    monkeypatch.setattr(
        HostEnroller,
        "submit_enrollment_token",
        lambda *_: HostEnrollment("a", ["a.test"], {"issuer": "le", "domain": "a.test"}, "t"),
    )
    monkeypatch.setattr(HostEnroller, "run_agent_once", lambda *_: AgentRunResult(problems=["no server answered"]))
    code, output = setup("--yes")
    assert (code, site.read_text()) == (1, "server { listen 80; }\n")
    assert output.splitlines()[-2] == "no server answered"


def test_certificate_name_cannot_inject_web_server_directives(setup: Setup, monkeypatch: pytest.MonkeyPatch) -> None:
    entry = {"issuer": "le", "domain": "a.test", "name": "a; } include /tmp/x"}
    monkeypatch.setattr(HostEnroller, "submit_enrollment_token", lambda *_: HostEnrollment("a", ["a.test"], entry, ""))
    code, output = setup("--yes")
    assert code == 1
    assert "Request a certificate with a simpler name" in output


def test_configuration_that_no_running_instance_reads_is_not_edited(
    setup: Setup, nginx_site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = "server { listen 80; server_name a.test; }"
    nginx_site.write_text(before)
    instances = [[tmp_path / "other.conf"]]
    monkeypatch.setattr(processes, "list_running_config_files", lambda _: instances)
    offer(monkeypatch, tmp_path, "new", "ECDSA")
    code, output = setup("--yes")
    assert (code, nginx_site.read_text()) == (3, before)
    assert f"nginx runs with {tmp_path}/other.conf" in output
    (tmp_path / "link.conf").symlink_to("nginx.conf")
    instances.append([tmp_path / "link.conf"])
    assert setup("--retry", "--yes")[0] == 0


@pytest.mark.parametrize(
    ("name", "uid", "renamed_to", "expected"),
    [
        pytest.param("www", "1", "", ["www"], id="another format"),
        pytest.param("star", "1", "", ["www"], id="renamed"),
        pytest.param("www", "2", "", ["www"], id="replacement"),
        pytest.param("www", "2", "www-old", ["www", "alice/www"], id="successor"),
    ],
)
def test_each_certificate_has_one_entry(
    setup: Setup,
    nginx_site: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    name: str,
    uid: str,
    renamed_to: str,
    expected: list[str],
) -> None:
    places = AgentInstallation(nginx_site.parent)
    old_file = offer(monkeypatch, places.path, "www", "RSA").with_name("www.crt")
    assert setup("--web-server=none")[0] == 0
    write_certificate(old_file, "ECDSA" if renamed_to else "RSA", ["a.test"])
    nginx_site.write_text(
        f"server {{ listen 443 ssl; server_name a.test; ssl_certificate {old_file}; ssl_certificate_key key; }}\n"
    )
    request = {"issuer": "le", "domain": "a.test"}
    state = AgentState(certificates={"www": CertificateStateEntry(**request, name="www", uid="1")})
    old_file.with_name(STATE_FILE_NAME).write_text(serialize_state_file(state))
    new_file = offer(monkeypatch, places.path, expected[-1], "ECDSA")
    enrollment = HostEnrollment("alice", ["a.test"], {**request, "name": name}, "", "ec256", uid)
    if renamed_to:
        renamed = Certificate(**request, owner="alice", name=renamed_to, uid="1")
        enrollment = replace(enrollment, readable_certificates=[renamed])
    monkeypatch.setattr(HostEnroller, "submit_enrollment_token", lambda *_: enrollment)

    code, output = setup("--yes")
    assert code == 0, output
    assert [entry["install"] for entry in yaml.safe_load(places.config.read_text())["certificate"]] == expected
    assert str(new_file) in nginx_site.read_text()
    assert str(old_file) not in nginx_site.read_text()
    assert ("no longer served" in output) == bool(renamed_to)


def test_setup_fails_if_the_agent_installs_another_certificate(
    setup: Setup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    offer(monkeypatch, tmp_path, "www", "ECDSA")
    subject = CertificatePlanInput(identity="www", server_certificate=Certificate(owner="alice", name="old"))
    outcome = AgentRunResult(step_results=[PlannedStepResult(step=subject.make_keep_step("up to date"))])
    monkeypatch.setattr(HostEnroller, "run_agent_once", lambda *_: outcome)
    code, output = setup("--web-server=none")
    assert code == 1
    assert "installs alice/old instead of alice/www" in output


def test_replace_moves_a_site_to_the_wildcard_and_can_be_undone(
    setup: Setup, nginx_site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(WebServerDriver, "is_installed", True)
    nginx_site.write_text("server { listen 80; server_name www.a.test; }\n")
    own = offer(monkeypatch, tmp_path, "www", "RSA", "www.a.test")
    assert setup("--yes")[0] == 0
    before = nginx_site.read_text()
    offer(monkeypatch, tmp_path, "all", "ECDSA", "*.a.test")
    assert "sudo sh -s -- --replace" in setup("--yes")[1]
    assert nginx_site.read_text() == before
    assert f"{own} is no longer served" in setup("--yes", "--replace")[1]
    assert nginx_site.read_text().split() == before.replace("/www.", "/all.").split()
    assert setup("--undo", "--yes", "--force")[0] == 0  # the certificates are self-signed
    assert nginx_site.read_text() == before


@pytest.mark.usefixtures("nginx_site")
def test_replace_is_refused_if_haproxy_needs_the_exact_certificate_for_another_name(
    setup: Setup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(haproxy, "CONFIG", tmp_path / "haproxy.cfg")
    monkeypatch.setattr(setup_web_server, "detect_web_servers", lambda: ["haproxy"])
    own = offer(monkeypatch, tmp_path, "all", "ECDSA", "*.a.test").with_name("own.pem")
    write_certificate(own, "ECDSA", ["www.a.test", "b.test"])
    haproxy.CONFIG.write_text(f"frontend web\n  bind :443 ssl crt {own}\n")
    code, output = setup("--yes", "--replace")
    assert code == 1
    assert f"would still serve {own}" in output


@pytest.mark.parametrize("own_edit", ["", "# edited between two setups\n"])
def test_host_can_be_retired_after_certificates_were_merged(
    setup: Setup, nginx_site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, own_edit: str
) -> None:
    monkeypatch.setattr(WebServerDriver, "is_installed", True)
    places = AgentInstallation(tmp_path)
    original = "".join(f"server {{\n listen 80;\n server_name {name}.a.test;\n}}\n" for name in ("blog", "wiki"))
    nginx_site.write_text(original)
    for name in ("blog", "wiki"):
        offer(monkeypatch, tmp_path, name, "ECDSA", f"{name}.a.test")
        assert setup("--yes")[0] == 0
    for file in (nginx_site, places.config):
        file.write_text(own_edit + file.read_text())
    wiki = offer(monkeypatch, tmp_path, "all", "ECDSA", "*.a.test").with_name("wiki.fullchain.pem")
    assert setup("--yes", "--replace")[0] == 0
    assert "needs these changes" not in setup("--dry-run")[1]
    remove_config_entry(places.config, {}, "wiki", dry_run=False)
    wiki.unlink()
    merged = nginx_site.read_text()

    code, output = setup("--undo", "--yes")
    assert code == 1
    assert f"the deleted file {wiki}" in output
    assert "setup --undo --all" in output
    assert setup("--undo", "--all", "--dry-run")[0] == 0
    with pytest.raises(SystemExit, match="2"):
        setup("--all")
    with monkeypatch.context() as patch:
        patch.setattr(change, "run_host_command", Mock(side_effect=HostCommandFailed("`nginx -t` failed")))
        assert "are unchanged" in setup("--undo", "--all", "--yes")[1]
    assert nginx_site.read_text() == merged

    assert setup("--undo", "--all", "--yes")[0] == 0
    assert nginx_site.read_text() == own_edit + original
    assert places.config.exists() == places.token.exists() == bool(own_edit)
    assert not places.journal.exists()


def test_apex_of_a_shared_wildcard_needs_no_site(
    setup: Setup, nginx_site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_certificate(tmp_path / "b.pem", "ECDSA", ["b.test"])
    others = "server { listen 80; }\nserver { listen 443 ssl; server_name b.test; ssl_certificate b.pem; }\n"
    nginx_site.write_text(others + "server { listen 80; server_name www.a.test; }\n")
    offer(monkeypatch, tmp_path, "all", "ECDSA", "*.a.test")
    enrollment = replace(HostEnroller.submit_enrollment_token(), names=["*.a.test", "a.test"])
    monkeypatch.setattr(HostEnroller, "submit_enrollment_token", lambda *_: enrollment)
    code, output = setup("--yes")
    assert (code, nginx_site.read_text().startswith(others)) == (0, True)
    assert output.endswith("is installed.\n  www.a.test: served by nginx on port 443\n")


def test_undo_does_not_reload_a_stopped_web_server(
    setup: Setup, nginx_site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    nginx_site.write_text("server { listen 80; }\n")
    offer(monkeypatch, tmp_path, "new", "ECDSA")
    assert setup("--yes")[0] == 0
    commands = []
    monkeypatch.setattr(change, "run_host_command", commands.append)
    monkeypatch.setattr(WebServerDriver, "is_installed", True)
    monkeypatch.setattr(WebServerDriver, "is_running", False)
    assert (setup("--undo", "--yes")[0], commands) == (0, [["nginx", "-t"]])


@pytest.mark.usefixtures("nginx_site")
def test_wildcard_replaces_the_file_in_list_lines_whose_filters_it_covers(
    setup: Setup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(haproxy, "CONFIG", tmp_path / "haproxy.cfg")
    monkeypatch.setattr(setup_web_server, "detect_web_servers", lambda: ["haproxy"])
    old = tmp_path / "old.pem"
    write_certificate(old, "ECDSA", ["*.a.test", "b.test"])
    list_file = tmp_path / "sites.list"
    shared_line = f"{old} shop.a.test b.test\n"
    list_file.write_text(f"{shared_line}{old} [alpn h2] www.a.test\n")
    haproxy.CONFIG.write_text(f"frontend web\n  bind :443 ssl crt-list {list_file}\n")
    file = offer(monkeypatch, tmp_path, "all", "ECDSA", "*.a.test")
    new = file.rename(file.with_name("all.combined.pem"))
    code, output = setup("--yes")
    assert (code, list_file.read_text()) == (3, f"{shared_line}{new} [alpn h2] www.a.test\n")
    assert "  www.a.test: served" in output
    assert f"  shop.a.test: not served: the configuration still selects {old}" in output


@pytest.mark.usefixtures("nginx_site")
@pytest.mark.parametrize(("port", "exit_code", "left_out"), [(80, 3, {"admin.a.test"}), (8081, 0, set())])
def test_plain_haproxy_frontend_needs_the_wildcard_only_on_port_80(
    setup: Setup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, port: int, exit_code: int, left_out: set[str]
) -> None:
    monkeypatch.setattr(haproxy, "CONFIG", tmp_path / "haproxy.cfg")
    monkeypatch.setattr(setup_web_server, "detect_web_servers", lambda: ["haproxy"])
    frontend = "frontend {0}\n  bind {1}\n  use_backend {0} if {{ hdr(host) {0}.a.test }}\n"
    haproxy.CONFIG.write_text(frontend.format("www", ":443 ssl") + frontend.format("admin", f":{port}"))
    file = offer(monkeypatch, tmp_path, "all", "ECDSA", "*.a.test")
    file.with_name("all.crt").touch()
    file.rename(file.with_name("all.combined.pem"))
    assert (setup("--yes")[0], read_left_out_names(tmp_path)) == (exit_code, left_out)
    evidence = EvidenceStore().load(AgentInstallation(tmp_path).load_config(pull_only=True).common)
    assert {name for known in evidence.values() for name in known.misrouted_names} == left_out


@pytest.mark.parametrize(("address", "exit_code"), [("unix:/run/site.sock", 0), ("443", 3)])
def test_unverified_site_is_a_success_only_without_a_tcp_port(
    setup: Setup, nginx_site: Path, monkeypatch: pytest.MonkeyPatch, address: str, exit_code: int
) -> None:
    nginx_site.write_text(f"server {{ listen {address} ssl; server_name a.test; }}\n")
    offer(monkeypatch, nginx_site.parent, "new", "ECDSA")
    monkeypatch.setattr(FakeComparison, "compare", AsyncMock(return_value=ComparisonResult()))
    code, output = setup("--yes")
    assert code == exit_code
    assert output.splitlines()[-1].startswith("  a.test: not verified")


def test_web_server_is_restored_if_the_agent_cannot_start(
    setup: Setup, nginx_site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = "server { listen 80; server_name a.test; }\n"
    nginx_site.write_text(before)
    offer(monkeypatch, tmp_path, "new", "ECDSA")
    monkeypatch.setattr(AgentInstallation, "has_systemd_service", True)
    monkeypatch.setattr(agent_service, "run_host_command", Mock(side_effect=HostCommandFailed("the unit is masked")))
    code, output = setup("--yes")
    assert (code, nginx_site.read_text()) == (1, before)
    assert "the unit is masked\nThe previous configuration of nginx is restored" in output


def test_new_certificate_is_verified_only_after_the_site_is_edited(
    setup: Setup, nginx_site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    nginx_site.write_text("server { listen 80; server_name a.test; }\n")
    shutil.rmtree(offer(monkeypatch, tmp_path, "new", "ECDSA").parent)
    runs = []

    def run_agent(_host: HostEnroller, unconfigured=()) -> AgentRunResult:
        file = offer(monkeypatch, tmp_path, "new", "ECDSA")
        runs.append((str(file) in nginx_site.read_text(), *unconfigured))
        return AgentRunResult()

    monkeypatch.setattr(HostEnroller, "run_agent_once", run_agent)
    assert (setup("--yes")[0], runs) == (0, [(False, "new"), (True,)])


@pytest.mark.parametrize(
    ("lines", "has_warning"),
    [
        ("location / { proxy_set_header X-Forwarded-Proto http; }", True),
        ("location / { proxy_set_header X-Forwarded-Proto $scheme; }", False),
        ("listen 443 ssl; ssl_certificate localhost.pem;", False),
    ],
)
def test_plan_warns_only_about_new_problems(setup: Setup, nginx_site: Path, lines: str, *, has_warning: bool) -> None:
    write_certificate(nginx_site.with_name("localhost.pem"), "ECDSA", ["localhost"])
    nginx_site.write_text(f"server {{ listen 80; server_name a.test; {lines} }}\n")
    assert ("Warning" in setup("--dry-run")[1]) == has_warning


def test_undo_does_not_list_a_name_that_keeps_https_at_another_address(
    setup: Setup, nginx_site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(WebServerDriver, "is_installed", True)
    write_certificate(tmp_path / "b.pem", "ECDSA", ["b.test"])
    nginx_site.write_text(
        "server { listen 127.0.0.2:443 ssl; server_name b.test; ssl_certificate b.pem; }\n"
        "server { listen 127.0.0.3:80; server_name a.test; }\n"
    )
    write_certificate(offer(monkeypatch, tmp_path, "new", "ECDSA"), "ECDSA", ["a.test", "b.test"])
    assert setup("--yes")[0] == 0
    assert "HTTPS will no longer work for a.test.\n" in setup("--undo", "--dry-run")[1]


def test_undo_announces_a_site_that_keeps_port_443_without_a_certificate_and_removes_its_redirect(
    setup: Setup, nginx_site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(WebServerDriver, "is_installed", True)
    write_certificate(tmp_path / "b.pem", "ECDSA", ["b.test"])
    nginx_site.write_text(
        "server { listen 443 ssl; server_name b.test; ssl_certificate b.pem; }\n"
        "server {\n"
        "    # BEGIN acme-manager redirect to HTTPS\n"
        "    if ($server_port = 80) { return 301 https://$host$request_uri; }\n"
        "    # END acme-manager redirect to HTTPS\n"
        "    listen 80;\n    listen 443 ssl;\n    server_name a.test;\n}\n"
    )
    offer(monkeypatch, tmp_path, "new", "ECDSA")
    assert setup("--yes")[0] == 0
    code, output = setup("--undo", "--yes")
    assert (code, "a.test would keep its TLS port without a certificate" in output) == (1, True), output
    code, output = setup("--undo", "--yes", "--force")
    assert code == 0, output
    assert "HTTPS will no longer work for a.test.\n" in output
    assert "return 301" not in nginx_site.read_text()


def test_undo_refusal_says_that_a_copied_site_would_get_the_files_of_its_original_back(
    setup: Setup, nginx_site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(WebServerDriver, "is_installed", True)
    monkeypatch.setattr(survey, "detect_web_servers", lambda: {"nginx": nginx.WEB_SERVER})
    monkeypatch.setattr(sites, "list_running_config_files", lambda _: [])
    write_certificate(tmp_path / "a.pem", "ECDSA", ["a.test"])
    nginx_site.write_text("server { listen 443 ssl; server_name a.test; ssl_certificate a.pem; }\n")
    first = offer(monkeypatch, tmp_path, "first", "ECDSA")
    assert setup("--yes")[0] == 0
    copy = nginx_site.with_name("copy")
    copy.write_text(nginx_site.read_text().replace("a.test", "b.test"))
    nginx_site.with_name("nginx.conf").write_text(f"http {{ include {nginx_site}; include {copy}; }}")
    second = offer(monkeypatch, tmp_path, "second", "ECDSA", "b.test")
    assert setup("--yes")[0] == 0

    code, output = setup("--undo", "--all", "--yes")
    assert code == 1
    assert f"{copy}: once this file is restored, nginx would read {first}." in output
    assert "`certbot --nginx`" in output
    assert "`ssl_trusted_certificate`" in output

    write_certificate(tmp_path / "b.pem", "ECDSA", ["b.test"])
    copy.write_text(
        copy.read_text().replace(str(second), "b.pem").replace(str(second.with_name("second.key")), "b.key")
    )
    code, output = setup("--undo", "--all", "--yes", "--force")  # the original certificate is self-signed
    assert code == 0, output
    assert "would read" not in output
