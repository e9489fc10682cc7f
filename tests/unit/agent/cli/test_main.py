"""The agent's command line without a server: output and exit codes."""

from __future__ import annotations

import errno
import hashlib
import os
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio

from acme_manager.agent.cli.main import main
from acme_manager.agent.cli.subcommands import AgentSubcommands
from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.util.files import get_user_name
from tests.support.program import find_program, free_port
from tests.unit.agent.harness import Host, host

__all__ = ["host"]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    file = tmp_path / "client-config.yml"
    file.write_text("common:\n  http_client_retry_max: 1\n  http_client_retry_wait_min: 0.01\n")
    return file


def test_version_is_printed(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--version"]) == 0
    assert capsys.readouterr().out.startswith("acme-manager-client, version ")


def test_a_configuration_is_checked_without_a_token(path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    check = ["--config-check", f"--client.config-path={path}"]
    assert main(check) == 0
    assert capsys.readouterr().out == "config file is valid\n"
    path.write_text("commn: {}\n")
    assert main(check) == 1
    assert capsys.readouterr().out.startswith("commn: unknown key; did you mean 'common'?")
    path.write_text("common: {cmd_enabled: 2}\n")
    assert main(check) == 1
    assert capsys.readouterr().out.startswith("common.cmd_enabled: must be true or false")


@pytest.mark.exhaustive
def test_config_check_starts_the_programs_of_destinations(
    path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", "/usr/bin:/bin")
    find_program("ssh")
    check, program = ["--config-check", f"--client.config-path={path}"], path.parent / "shelf"

    def check_output(destination: str, code: int) -> str:
        path.write_text(
            f"common: {{certificate_deploy: true, certificate_dir: {path.parent}/certificates}}\n"
            "certificate: [{domain: nas.example.com, issuer: ca, destinations: [nas]}]\n"
            f"destinations: [{{name: nas, {destination}}}]\n"
        )
        assert main(check) == code
        return capsys.readouterr().out

    assert check_output("program: ssh, env: {SSH_HOST: nas}", 0) == "config file is valid\n"
    assert check_output("program: ssh, env: {SSH_HOTS: nas}", 1) == "destinations[0]: needs SSH_HOST in 'env'\n"
    assert "SSH_IDENTIY in 'env'; did you mean SSH_IDENTITY?" in check_output(
        "program: ssh, env: {SSH_HOST: a, SSH_IDENTIY: b}", 1
    )
    assert "no program 'ssh' in PATH" in check_output("program: ssh, env: {SSH_HOST: nas, PATH: /nonexistent}", 1)
    program.write_text("#!/usr/bin/env no-such-shell\n")
    program.chmod(0o755)
    own = f"program: {program}, checksum: {hashlib.sha256(program.read_bytes()).hexdigest()}"
    assert f"'{program} describe' exited with code 127" in check_output(own, 1)
    program.write_text("#!/bin/sh\nexit 2\n")  # it need not describe itself
    own = f"program: {program}, checksum: {hashlib.sha256(program.read_bytes()).hexdigest()}"
    warned, valid = check_output(own, 0).splitlines()
    assert ("can't be verified" in warned, valid) == (True, "config file is valid")


@pytest.mark.parametrize(
    ("words", "expected_message"),
    [
        (["stats"], "unknown command 'stats', did you mean 'acme-manager-client status'?"),
        (["--client.max-deletions=many"], "invalid value for flag --client.max-deletions"),
        (["--client.pullonly"], "did you mean --client.pull-only?"),
        (["list", "--json", "true"], "write --json=true"),
    ],
)
def test_invalid_command_line_exits_with_2(
    words: list[str], expected_message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as caught:
        main(words)
    assert caught.value.code == 2
    assert expected_message in capsys.readouterr().err


def test_plan_without_a_server_exits_with_3(path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    flags = [
        f"--client.config-path={path}",
        f"--client.manager-url=http://127.0.0.1:{free_port()}/api/v1",
        "--client.manager-token=the-token",
    ]
    assert main(["--dry-run", *flags]) == 3
    output = capfd.readouterr()
    assert "change nothing, because the server's list is unavailable: no server answered" in output.out
    assert "--client.token-file is safer" in output.err
    assert main(["list", *flags]) == 3
    assert main(["--client.once", *flags]) == 3
    output = capfd.readouterr()
    assert "the-token" not in output.out + output.err


def test_missing_token_error_explains_how_to_set_it(path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    assert main(["list", f"--client.config-path={path}"]) == 1
    assert "set ACME_MANAGER_TOKEN" in capfd.readouterr().err


def test_permission_error_names_the_user_and_the_file(
    path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    refused = PermissionError(errno.EACCES, "Permission denied", "/etc/client-config.yml")
    monkeypatch.setattr("acme_manager.agent.operations.selection.load_agent_config", Mock(side_effect=refused))
    assert main(["renew", "www", f"--client.config-path={path}"]) == 1
    assert (
        f'err="/etc/client-config.yml: Permission denied for {get_user_name(os.geteuid())}"' in capfd.readouterr().err
    )


@pytest.mark.exhaustive
def test_certificate_argument_is_resolved(host: Host, capsys: pytest.CaptureFixture[str]) -> None:
    host.configure(
        {"domain": "www.example.com", "issuer": "ca"}, {"domain": "www.example.com", "issuer": "ca", "name": "web"}
    )
    trio.run(host.run)
    subcommands = AgentSubcommands(runner=host.runner())
    assert trio.run(subcommands.run, "get", ["web"]) == 0
    assert capsys.readouterr().out.count("BEGIN CERTIFICATE") == 3
    assert trio.run(subcommands.run, "status", []) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[:3] for line in lines[:1]] == [["CERTIFICATE", "NAMES", "DAYS"]]
    assert all("yes" in line and "keep: up to date" in line for line in lines[1:])
    for command, names, message in (
        ("get", ["www.example.com"], "more than one certificate"),
        ("renew", ["nobody"], "no certificate 'nobody'"),
        ("revoke", [], "specify a certificate"),
        ("revoke", ["web"], "add --yes"),
    ):
        with pytest.raises(AcmeManagerError, match=message):
            trio.run(subcommands.run, command, names)
    assert trio.run(AgentSubcommands(runner=host.runner(yes=True)).run, "revoke", ["web"]) == 0
    assert list(host.server.stored) == ["ca/www.example.com"]
