"""`setup --target` for services on the host: answers, refusals, retry and undo. No server or service takes part."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Callable
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from acme_manager.agent.cli import setup_host
from acme_manager.agent.cli.setup_dialogue import confirm
from acme_manager.agent.run.runner import AgentRunResult
from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.server.errors import ServerUnavailable
from acme_manager.agent.server.list_cache import ServerListCache
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.targets import local_owners
from acme_manager.agent.verification import verifier
from acme_manager.agent.verification.probe import TlsProbeResult
from acme_manager.common.cli import prompts
from acme_manager.common.errors import ConfigInvalid
from acme_manager.domain.access.token import encode_bearer_token
from tests.support.program import PATH, find_program
from tests.support.tls import authority

Setup = Callable[..., tuple[object, str]]


@pytest.fixture(name="setup")
def fixture_setup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Setup:
    enrollment = HostEnrollment(
        "alice", ["a.test"], {"issuer": "le", "domain": "a.test", "name": "www"}, encode_bearer_token("id", "secret")
    )
    leaf = authority().issue_cert("a.test")

    def install_files(host: HostEnroller, *_: object) -> AgentRunResult:
        folder = host.places.get_certificate_dir()
        folder.mkdir(parents=True, exist_ok=True)
        leaf.private_key_pem.write_to_path(folder / "www.key")
        leaf.cert_chain_pems[0].write_to_path(folder / "www.crt")
        return AgentRunResult()

    monkeypatch.setenv("ACME_MANAGER_CODE", "gwu7-a3ub-vcgi-tric-gj2g-yvjm")
    monkeypatch.setattr(setup_host, "_attach_stdin_to_terminal", lambda: False)
    monkeypatch.setattr(HostEnroller, "submit_enrollment_token", lambda *_: enrollment)
    monkeypatch.setattr(HostEnroller, "refresh_enrollment", lambda *_: enrollment)
    monkeypatch.setattr(HostEnroller, "run_agent_once", install_files)
    monkeypatch.setattr(local_owners, "read_unit_properties", lambda *_: {"LoadState": "loaded"})
    monkeypatch.setattr(ServerListCache, "fetch_list", AsyncMock(side_effect=ServerUnavailable("no server")))
    monkeypatch.setattr(verifier, "verify_served_certificate", AsyncMock(return_value=TlsProbeResult(ok=False)))

    def setup(*flags: str) -> tuple[object, str]:
        first_flags = (
            [] if {"--retry", "--undo"} & set(flags) else ["--server=https://acme.test", f"--folder={tmp_path}/tls"]
        )
        try:
            code = setup_host.main([*first_flags, f"--root={tmp_path}", "--yes", *flags])
        except SystemExit as error:
            code = error.code
        return code, "".join(capsys.readouterr())

    return setup


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("target", "flag", "exit_code", "message"),
    [
        *(("java", f"--service={name}", 1, "must start with") for name in ("a;b", "$(a)", "--all", "a b", "{folder}")),
        ("java", "--service=a\nb", 1, "one line"),
        ("java", "--owner=root", 1, "add --service=VALUE"),
        ("container", "--engine=sh", 1, "docker or podman"),
        ("files", "--folder=tls", 1, "absolute path"),
        ("files", "--folder=/a:b", 1, "absolute path"),
        ("files", "--owner=no-such-user", 1, "unknown on this host"),
        ("files", "--owner=4711", 1, "can't enter"),
        ("files", "--reload-command=no-such-program", 1, "there is no program"),
        ("files", "--reload-command=./reload", 1, "absolute path"),
        ("files", "--check=443", 1, "host:port"),
        ("files", "--container=app", 2, "does not apply to --target=files"),
        ("files", "--web-server=nginx", 2, "does not apply to --target=files"),
        ("flies", "--owner=root", 2, "no target 'flies'"),
        ("files", "--dry-run", 0, "privkey.pem"),
    ],
)
def test_refusal_changes_nothing(setup: Setup, tmp_path: Path, target, flag, exit_code, message) -> None:
    code, output = setup(f"--target={target}", flag)
    assert (code, list(tmp_path.iterdir())) == (exit_code, [])
    assert message in output


@pytest.mark.exhaustive
def test_retry_corrects_an_answer_and_undo_removes_only_the_last_target(setup: Setup, tmp_path: Path) -> None:
    places = AgentInstallation(tmp_path)
    assert setup("--target=mail", "--reload-command=false")[0] == 3
    code, output = setup("--retry", "--reload-command=true")
    assert (code, "localhost:993: not served" in output) == (3, True), output
    assert setup("--retry", "--check=none")[0] == 0
    [export] = places.load_config(pull_only=False).certificates[0].exports
    assert (export.post_cmd_run, export.check) == ("true", "")
    config = places.config.read_text()
    assert setup("--target=mail", f"--folder={tmp_path}/second", "--reload-command=none", "--check=none")[0] == 0
    assert setup("--undo")[0] == 0
    assert places.config.read_text() == config


@pytest.mark.exhaustive
def test_password_is_asked_without_echo(setup: Setup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    password = "0123 #'${HOME}"
    answers = ["not valid", "shop", tmp_path.owner(), "true", "none"]
    monkeypatch.setattr(setup_host, "_attach_stdin_to_terminal", lambda: True)
    monkeypatch.setattr("builtins.input", Mock(side_effect=answers))
    monkeypatch.setattr(prompts, "getpass", lambda _: password)
    code, output = setup("--target=java")
    assert (code, password in output) == (0, False), output
    [export] = AgentInstallation(tmp_path).load_config(pull_only=False).certificates[0].exports
    assert export.format_password == password


@pytest.mark.exhaustive
@pytest.mark.parametrize("failing", ["postfix", "doveadm", ""])
def test_mail_hook_reloads_both_services_and_reports_each_failure(setup: Setup, tmp_path, monkeypatch, failing) -> None:
    for name in ("postfix", "doveadm"):
        program = tmp_path / name
        program.write_text(f'#!/bin/sh\ntouch "$0.reloaded"\nexit {int(name == failing)}\n')
        program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    code, output = setup("--target=mail", "--check=none")
    assert code == (3 if failing else 0), output
    assert {path.stem for path in tmp_path.glob("*.reloaded")} == {"postfix", "doveadm"}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("setting", "submission_option", "level"),
    [
        ("", "smtpd_tls_security_level=encrypt", "may"),
        ("smtpd_tls_security_level = encrypt", "syslog_name=submission", "encrypt"),
        ("smtpd_enforce_tls = YES", "syslog_name=submission", ""),
        ("", "smtpd_enforce_tls=yes", ""),
    ],
)
def test_printed_postfix_commands_weaken_no_setting(setup: Setup, tmp_path, setting, submission_option, level) -> None:
    postconf = find_program("postconf")
    (tmp_path / "main.cf").write_text(f"{setting}\ninet_protocols = ipv4\n")
    (tmp_path / "master.cf").write_text(f"submission inet n - y - - smtpd -o {submission_option}\n")
    _, output = setup("--target=mail", "--reload-command=none", "--dry-run")
    [step] = [paragraph for paragraph in output.split("\n\n") if "smtpd_tls" in paragraph]
    environment = {"PATH": PATH, "MAIL_CONFIG": str(tmp_path)}

    subprocess.run(["sh", "-ec", step.partition("\n")[2]], env=environment, check=True, timeout=60)

    os.utime(tmp_path / "main.cf", (0, 0))  # Postfix waits before it reads a file that has just changed
    query = [postconf, "-h", "inet_protocols", "smtpd_tls_security_level", "smtpd_tls_chain_files"]
    values = subprocess.check_output(query, env=environment, text=True, timeout=60).splitlines()
    assert values == ["ipv4", level, f"{tmp_path}/tls/privkey.pem, {tmp_path}/tls/fullchain.pem"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("other_service", "check", "configured", "shared"),
    [
        ("check: localhost:443", "none", ["Postfix", "Dovecot"], []),
        ("check: localhost:25/smtp", "localhost:993", ["Dovecot"], []),
        ("check: localhost:143/imap", "localhost:25/smtp localhost:993", ["Postfix"], ["Dovecot"]),
        ("post_cmd_run: systemctl reload postfix dovecot", "none", [], ["Postfix and Dovecot"]),
    ],
)
def test_mail_lines_displace_no_other_certificate(setup: Setup, tmp_path, other_service, check, configured, shared):
    config = AgentInstallation(tmp_path).config
    config.parent.mkdir(parents=True)
    config.write_text(
        f"common:\n  certificate_dir: {tmp_path}/certificates\n  cmd_enabled: true\n"
        f"certificate:\n  - install: first\n    exports:\n      - folder: {tmp_path}/first\n        {other_service}\n"
    )
    code, output = setup("--target=mail", "--reload-command=none", f"--check={check}", "--dry-run")
    assert code == 0, output
    assert [program for program in ("Postfix", "Dovecot") if f"For {program}" in output] == configured
    assert re.findall(r"is already set up for (.*?)\.", output) == shared
    assert ("acme-manager certificate update alice/first --add-domain a.test" in output) == bool(shared)


@pytest.mark.exhaustive
def test_mistyped_service_is_named(setup: Setup, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_owners, "read_unit_properties", lambda *_: {"LoadState": "not-found"})
    assert "systemd can't load the service 'shoop'" in setup("--target=java", "--service=shoop")[1]


@pytest.mark.exhaustive
def test_undo_names_the_folder_that_loses_its_renewals(setup: Setup, tmp_path: Path) -> None:
    for folder in ("first", "second"):
        setup("--target=mail", f"--folder={tmp_path / folder}", "--reload-command=none", "--check=none")
    _, output = setup("--undo")
    assert f"{tmp_path}/second remain, but are no longer renewed" in output
    assert f"{tmp_path}/first" not in output


def test_confirmation_without_a_terminal_asks_for_the_plain_flag() -> None:
    with pytest.raises(ConfigInvalid, match="add --yes to confirm"):
        confirm(prompts.SettingPrompter(is_interactive=False), "Undo the setup?", assume_yes=False)
