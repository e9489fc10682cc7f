"""Settings that `--config-check` rejects, although the file loads."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml
from structlog.testing import capture_logs

from acme_manager.agent.cli.main import main
from acme_manager.agent.config.model import AgentConfig
from acme_manager.agent.config_file.load import load_agent_config
from acme_manager.agent.files.formats import generate_private_key_pem
from acme_manager.agent.run.runner import INCOMPLETE, OK
from tests.unit.agent.harness import Host, host

__all__ = ["host"]

A: dict[str, Any] = {"domain": "a.example.com", "issuer": "ca"}
B: dict[str, Any] = {"domain": "b.example.com", "issuer": "ca"}
NAME = "ca/a.example.com"
NAS = {"ACMESH_HOOK": "truenas", "DEPLOY_TRUENAS_HOSTNAME": "nas"}
PASTED = generate_private_key_pem("ec256")


@pytest.fixture
def written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the path of the test's configuration file, below the working directory."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "etc").mkdir()
    for name in ("aws", "kubectl", "ssh"):  # that destinations want, where they are not installed
        (tmp_path / name).write_text("#!/bin/sh\n")
        (tmp_path / name).chmod(0o755)
    # The Python of the tests has the libraries that some of them want; the system's may lack them.
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}:{tmp_path}")
    return tmp_path / "etc/client-config.yml"


def checked(path: Path) -> tuple[AgentConfig, dict[str, str]]:
    """Return the configuration that the agent runs with, and the errors that fail the check."""
    loaded = load_agent_config(path, {})
    messages = {warning.where: warning.message for warning in loaded.invalid_settings}
    assert main(["--config-check", f"--client.config-path={path}"]) == (1 if messages else 0)
    return loaded.config, messages


def read(path: Path, common: dict[str, Any], *certificates: dict[str, Any]) -> tuple[AgentConfig, dict[str, str]]:
    content = {"common": {"certificate_dir": "certs", **common}, "certificate": list(certificates)}
    path.write_text(yaml.safe_dump(content))
    return checked(path)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("text", "mode"),
    [
        *((text, 0o400) for text in ("400", "0400", '"0400"', '"400"', "0o400", "'0o400'", "256")),
        *((text, 0o600) for text in ("600", "0600", "00600", "384")),
        ("640", 0o640),
        ("444", 0o444),
        ("0620", 0o620),
        *(("416", 0o640), ("420", 0o644), ("436", 0o664), ("511", 0o777), ("448", 0o700), ("457", 0o711)),
        ('"511"', 0o511),
    ],
)
def test_file_mode_is_parsed_as_intended(written: Path, text: str, mode: int) -> None:
    written.write_text(f"common: {{certificate_keyfile_perm: {text}}}\n")
    config, refused = checked(written)
    assert (config.common.certificate_keyfile_perm, refused) == (mode, {})


def test_plain_http_for_keys_requires_explicit_permission(written: Path) -> None:
    vault = {"url": "http://vault.example.com", "role_id": "r", "secret_id": "s", "secret_engine": "e"}
    content = {"storage": {"vault": vault | {"certificate_prefix": "c"}}}
    written.write_text(yaml.safe_dump(content))
    assert list(checked(written)[1]) == ["storage.vault.url"]
    content["storage"]["vault"]["allow_plain_http"] = True
    written.write_text(yaml.safe_dump(content))
    assert checked(written)[1] == {}


def test_agent_starts_when_the_backup_ca_file_is_missing(written: Path) -> None:
    vault = {"url": "https://vault.example.com", "role_id": "r", "secret_id": "s", "secret_engine": "e"}
    content = {"storage": {"vault": vault | {"certificate_prefix": "c", "ca_file": "/nonexistent"}}}
    written.write_text(yaml.safe_dump(content))
    assert list(checked(written)[1]) == ["storage.vault.ca_file"]


def test_variables_are_expanded_only_by_the_shell_of_a_command(written: Path) -> None:
    shell = {
        "cmd_enabled": True,
        "cmd_shell": True,
        "pre_cmd_run": "${HOME}/stop",
        "post_cmd_run": "systemctl reload ${SERVICE}",
    }
    assert read(written, shell, A)[1] == {}
    assert list(read(written, shell, A | {"labels": "team=${TEAM}"})[1]) == ["certificate[0].labels"]


def test_config_without_key_storage_warns_that_nothing_is_requested(
    written: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Pull-only mode is a command-line flag, so the file alone can't show whether it is intended."""
    for common, flags in (({}, ("--client.pull-only",)), ({"certificate_deploy": True}, ()), ({}, ())):
        assert "no certificates will be ordered" not in capsys.readouterr().out
        written.write_text(yaml.safe_dump({"common": {"certificate_dir": "certs", **common}, "certificate": [A]}))
        assert main(["--config-check", f"--client.config-path={written}", *flags]) == 0
    assert "warning: common: no certificates will be ordered" in capsys.readouterr().out


def test_a_mode_is_the_same_through_an_anchor(written: Path) -> None:
    text = "x-modes: &modes {certificate_keyfile_perm: 0440}\ncommon: {<<: *modes, certificate_file_perm: 444}\n"
    written.write_text(text)
    config, refused = checked(written)
    assert (config.common.certificate_keyfile_perm, config.common.certificate_file_perm) == (0o440, 0o444)
    assert not refused


@pytest.mark.parametrize(
    ("text", "mode"), [("62", 0o76), ("298", 0o452), ("402", 0o622), ("0x180", 0o600), ("07", 0o7)]
)
def test_invalid_modes_fail_the_check_but_still_load(written: Path, text: str, mode: int) -> None:
    written.write_text(f"common: {{certificate_keyfile_perm: {text}}}\n")
    config, refused = checked(written)
    assert config.common.certificate_keyfile_perm == mode
    assert "octal mode with three digits" in refused["common.certificate_keyfile_perm"]


def test_zero_is_a_valid_user_but_not_a_valid_password(written: Path) -> None:
    written.write_text("certificate: [{domain: a.example, issuer: ca, owner: 0, group: 1000, format_password: 0000}]\n")
    config, refused = checked(written)
    (certificate,) = config.certificates
    assert (certificate.owner, certificate.group, certificate.format_password) == ("0", "1000", "")
    assert set(refused) == {"certificate[0].format_password"}
    assert "as the number 0, not as text" in refused["certificate[0].format_password"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("common", "certificates", "where", "reason"),
    [
        ({"post_cmd_run": "systemctl reload nginx && touch done"}, [A], "common.post_cmd_run", "'&&'"),
        ({}, [{**A, "post_cmd_run": "a > b"}], "certificate[0].post_cmd_run", "cmd_shell"),
        ({"cmd_shell": True, "post_cmd_run": "sh -c “a b”"}, [], "common.post_cmd_run", "character '“'"),
        ({}, [{**A, "post_cmd_run": "a \u2013now 'it\u2019s'"}], "certificate[0].post_cmd_run", "character '\u2013'"),
        ({"certificate_file_ext": "pem"}, [A], "common.certificate_file_ext", "'.pem'"),
        ({"certificate_dir_perm": 0o640}, [A], "common.certificate_dir_perm", "0700"),
        ({"certificate_dir": "$HOME/certs"}, [A], "common.certificate_dir", "absolute path"),
        ({}, [{**A, "name": "shop"}, {**B, "name": "shop.ca"}], "certificate[0] certificate[1]", "'shop.ca.crt'"),
        ({}, [{**A, "domain": "lan"}, {**B, "domain": "lan.ca"}], "certificate[0] certificate[1]", "'lan.ca.crt'"),
        ({"certificate_file_ext": ".p12"}, [{**A, "formats": ["pkcs12"]}], "certificate[0].formats", "extension"),
        ({}, [{**A, "owner": "no-such-user"}], "certificate[0].owner", "no user 'no-such-user'"),
        ({}, [{**A, "group": "no-such-group"}], "certificate[0].group", "no group 'no-such-group'"),
    ],
)
def test_misleading_settings_fail_the_check_but_still_load(
    written: Path, common: dict[str, Any], certificates: list[dict[str, Any]], where: str, reason: str
) -> None:
    _, refused = read(written, {"cmd_enabled": True, **common}, *certificates)
    assert set(refused) == set(where.split())
    assert all(reason in message for message in refused.values())


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("program", "first", "second", "refused"),
    [
        (
            "ssh",
            {"FULLCHAIN_PATH": "/a", "CHAIN_PATH": "/chain"},
            {"FULLCHAIN_PATH": "/b", "CHAIN_PATH": "/chain"},
            True,
        ),
        ("ssh", {"SSH_HOST": "nas", "KEY_PATH": "/a"}, {"SSH_HOST": "board", "KEY_PATH": "/a"}, False),
        ("kubernetes", {"SECRET_NAME": "tls"}, {"SECRET_NAME": "tls", "SECRET_NAMESPACE": "shop"}, False),
        ("redfish", {"REDFISH_URL": "https://board"}, {"REDFISH_URL": "https://board"}, True),
        ("aws-acm", {"AWS_REGION": "eu-central-1"}, {"AWS_REGION": "eu-central-1"}, False),
        ("acmesh", NAS, NAS, True),
    ],
)
def test_two_certificates_in_the_same_destination_slot_are_rejected(
    written: Path, program: str, first: dict[str, str], second: dict[str, str], refused: bool
) -> None:
    places = [{"name": name, "program": program, "env": env} for name, env in (("one", first), ("two", second))]
    certificates = [{**A, "destinations": ["one"]}, {**B, "destinations": ["two"]}]
    content = {"common": {"certificate_dir": "certs"}, "certificate": certificates, "destinations": places}
    written.write_text(yaml.safe_dump(content))
    messages = checked(written)[1]
    assert set(messages) == ({"certificate[1].destinations"} if refused else set())
    assert all(f"{NAME} and ca/{B['domain']} overwrite each other" in message for message in messages.values())


def test_key_type_unsupported_by_the_device_is_rejected(written: Path) -> None:
    switch = {"name": "switch", "program": "acmesh", "env": {"ACMESH_HOOK": "zyxel_gs1900"}}
    certificates = [{**A, "destinations": ["switch"]}, {**B, "key_type": "rsa2048", "destinations": ["switch"]}]
    content = {"common": {"certificate_dir": "certs"}, "certificate": certificates, "destinations": [switch]}
    written.write_text(yaml.safe_dump(content))
    reason = "Zyxel GS1900 does not support ec256 keys: set 'key_type: rsa2048' on the certificate (line 2)"
    assert checked(written)[1] == {"certificate[0].key_type": reason}
    assert not load_agent_config(written, {}, pull=True).invalid_settings  # the server may have another


def test_file_extensions_may_begin_with_any_character(written: Path) -> None:
    assert read(written, {"certificate_file_ext": "-cert.pem"}, A, {**B, "owner": "1000", "group": "root"})[1] == {}


def test_a_tilde_is_the_home_folder_unless_there_is_a_folder_of_that_name(
    written: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", "/home/alice")
    config, refused = read(written, {"certificate_dir": "~/certs"}, A)
    assert (config.common.certificate_dir, refused) == (Path("/home/alice/certs"), {})
    Path("~/certs").mkdir(parents=True)
    config, refused = read(written, {"certificate_dir": "~/certs"}, A)
    assert config.common.certificate_dir == Path("~/certs")
    assert str(Path.cwd() / "~/certs") in refused["common.certificate_dir"]


@pytest.mark.parametrize("key", ["labels", "profile", "owner", "domain", "key_type", "renewal_days", "check"])
def test_a_private_key_is_refused_and_never_quoted(written: Path, capsys: pytest.CaptureFixture[str], key: str) -> None:
    written.write_text(yaml.safe_dump({"certificate": [{**A, key: PASTED}]}))
    assert main(["--config-check", f"--client.config-path={written}"]) == 1
    output = "".join(capsys.readouterr())
    assert f"certificate[0].{key}: contains a private key" in output
    assert not any(line in output for line in PASTED.splitlines())


async def test_private_key_is_never_sent_to_the_server(host: Host) -> None:
    host.configure({**A, "labels": PASTED})
    with capture_logs() as logs:
        outcome = await host.run()
    assert "it contains a private key" in outcome.problems[0]
    assert host.server.calls == []
    assert not any(line in f"{outcome.problems}{logs}" for line in PASTED.splitlines())


@pytest.mark.exhaustive
async def test_invalid_setting_that_stops_no_entry_fails_the_run_and_is_reported(host: Host) -> None:
    host.configure({**A, "name": "shop"}, certificate_file_ext="pem")
    assert (await host.run()).exit_code == INCOMPLETE
    assert "invalid setting common.certificate_file_ext" in host.server.reports[-1]["undone"][0]
    assert host.text("shoppem") == host.server.stored["shop"].cert
    assert host.counted("client_config_objections") == 1
    host.configure({**A, "name": "shop"})
    await host.run()
    assert host.counted("client_config_objections") == 0


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("configured", "reason"),
    [
        ({**A, "owner": "no-such-user"}, "no user 'no-such-user'"),
        ({**A, "name": "other.ca"}, "'other.ca.crt'"),
        ({**A, "formats": ["pkcs12"], "format_password": 0}, "format_password: is ignored"),
    ],
)
async def test_certificate_that_cannot_be_installed_is_not_ordered(
    host: Host, configured: dict[str, Any], reason: str
) -> None:
    host.configure({**B, "name": "other"})
    await host.run()
    host.configure({**B, "name": "other"}, configured)
    outcome = await host.run()
    assert outcome.exit_code == INCOMPLETE
    assert reason in outcome.problems[0]
    assert host.server.calls == ["create"]


@pytest.mark.skipif(os.geteuid() == 0, reason="the test needs a user other than root")
async def test_certificate_for_another_owner_is_not_ordered_without_root(host: Host) -> None:
    host.configure({**A, "owner": "root"})
    assert "can't change the owner of the files to root" in (await host.run()).problems[0]
    assert host.server.calls == []


@pytest.mark.exhaustive
async def test_unknown_file_owner_does_not_stop_renewals(host: Host) -> None:
    host.configure(A)
    await host.run()
    host.configure({**A, "owner": "no-such-user"})
    host.server.renew_by_itself(NAME)
    assert (await host.run()).exit_code == INCOMPLETE
    assert host.text(f"{NAME}.crt") == host.server.stored[NAME].cert


@pytest.mark.exhaustive
@pytest.mark.parametrize("plain", [False, True])
async def test_hosts_with_colliding_file_names_keep_their_files(host: Host, plain: bool) -> None:
    names = ("shop", "shop.ca")
    for name in names:  # one after the other, as earlier versions allowed it
        host.configure({**A, "name": name}, certificate_plain_files=plain)
        await host.run(max_deletions="0")
    host.configure(*({**A, "name": name} for name in names), certificate_plain_files=plain)
    for renewed in ((), names, names[:1], names[1:]):
        for name in renewed:
            host.server.renew_by_itself(name)
        assert (await host.run()).exit_code == INCOMPLETE
        for name in names:
            assert host.text(f"{name}.crt") == host.server.stored[name].cert
        assert {result.step.action for result in (await host.run()).step_results} == {"keep"}


@pytest.mark.exhaustive
@pytest.mark.parametrize("command", ["touch ran && touch ran", "touch ran; true", "touch ran $HOME", "X=1 touch ran"])
async def test_truncated_command_is_never_run(host: Host, monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    monkeypatch.chdir(host.folder)
    host.configure({**A, "rollback": True})
    await host.run()
    host.server.renew_by_itself(NAME)
    host.configure({**A, "rollback": True}, cmd_enabled=True, post_cmd_run=command)
    for _ in range(2):
        outcome = await host.run()
        assert outcome.exit_code == INCOMPLETE
        assert "which only a shell understands" in outcome.problems[0]
    assert not (host.folder / "ran").exists()
    assert host.text(f"{NAME}.crt") != host.server.stored[NAME].cert
    assert host.counted("client_config_objections") == 1
    host.configure({**A, "rollback": True}, cmd_enabled=True, cmd_shell=True, post_cmd_run=command)
    assert (await host.run()).exit_code == OK
    assert (host.folder / "ran").exists()
