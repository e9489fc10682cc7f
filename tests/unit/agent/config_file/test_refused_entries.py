"""A misread value, an unknown key or a hook that would never run stops the affected entries, and only those."""

from __future__ import annotations

import hashlib
from pathlib import Path

import pytest
import trio

from acme_manager.agent.cli.main import main
from acme_manager.agent.config_file.load import load_agent_config
from acme_manager.agent.operations.adopt import import_from_folder
from acme_manager.agent.operations.delivery import deliver_to_destinations
from acme_manager.agent.run.runner import INCOMPLETE, OK
from acme_manager.common.errors import AcmeManagerError
from tests.unit.agent.harness import Host, host
from tests.unit.agent.released_hosts.recording import load_hosts

__all__ = ["host"]

VALID = """\
x-note: "{{ ignored }}"
common:
  certificate_deploy: true
  certificate_dir: FOLDER/certificates
  cmd_enabled: true
  revoke_on_delete: true
  revoke_on_update: true
certificate:
  - name: app
    domain: app.example.com
    issuer: ca
    formats: [pkcs12]
    format_password: secret
    post_cmd_run: touch FOLDER/app-hook
    exports:
      - folder: FOLDER/export
        x-team: shop
        formats: [pkcs12]
        format_password: other
  - name: www
    domain: www.example.com
    issuer: ca
"""
APP = {"app", "export"}
EVERYTHING = {*APP, "www"}


async def configure(host: Host, text: str) -> int:
    """Write the configuration, and return the exit code of `--config-check`."""
    host.write(text.replace("FOLDER", str(host.folder)))
    arguments = ["--config-check", f"--client.config-path={host.folder}/client-config.yml"]
    return await trio.to_thread.run_sync(main, arguments)


def read_files(host: Host) -> dict[str, dict[Path, bytes]]:
    groups = {name: host.certificates.glob(f"{name}.*") for name in ("app", "www")}
    groups["export"] = host.folder.glob("export/*.p*")
    return {name: {file: file.read_bytes() for file in files} for name, files in groups.items()}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("old", "new", "where", "stopped"),
    [
        pytest.param(
            "password: secret", "password: &Xk29fpQ", "certificate[0].format_password", APP, marks=pytest.mark.long
        ),
        pytest.param(
            "password: secret",
            "password: ${KEYSTORE_PASSWORD}",
            "certificate[0].format_password",
            APP,
            marks=pytest.mark.long,
        ),
        ("password: secret", "password: 0000", "certificate[0].format_password", APP),
        pytest.param(
            "password: secret", "pasword: secret", "certificate[0].format_pasword", APP, marks=pytest.mark.long
        ),
        ("name: app", "nmae: app", "certificate[0].nmae", APP),
        ("name: app", "name: ${APP}", "certificate[0].name", APP),
        ("app-hook", "app-hook && true", "certificate[0].post_cmd_run", APP),
        ("app-hook\n", "app-hook\n    days: 070\n", "certificate[0].days", APP),
        ("  cmd_enabled: true\n", "", "certificate[0].post_cmd_run", APP),
        ("password: other", "pasword: other", "certificate[0].exports[0].format_pasword", {"export"}),
        ("password: other", "password: &Xk29fpQ", "certificate[0].exports[0].format_password", {"export"}),
        pytest.param(
            "password: other",
            "password: 0000",
            "certificate[0].exports[0].format_password",
            {"export"},
            marks=pytest.mark.long,
        ),
        ("revoke_on_update", "revoke_on_updat", "common.revoke_on_updat", EVERYTHING),
        ("common:", "post_cmd_run: 'true'\ncommon:", "post_cmd_run", EVERYTHING),
        ("x-note", "note", "note", set()),
    ],
)
async def test_only_affected_entries_stop(host: Host, old: str, new: str, where: str, stopped: set[str]) -> None:
    assert await configure(host, VALID) == 0
    assert (await host.run()).exit_code == OK
    (host.folder / "app-hook").unlink()
    before = read_files(host)
    for name in ("app", "www"):
        host.server.renew_by_itself(name)

    assert await configure(host, VALID.replace(old, new)) == 1
    for _ in range(2):
        assert (await host.run(forced=True, cleanup=True)).exit_code == INCOMPLETE
    after = read_files(host)
    assert {name for name in before if before[name] == after[name]} == stopped
    assert (host.folder / "app-hook").exists() == ("app" not in stopped)
    assert (set(host.server.stored), host.server.calls.count("create")) == ({"app", "www"}, 2)
    report = host.server.reports[-1]
    assert any("invalid setting" in message and f" {where}: " in message for message in report["undone"])
    assert "Xk29fpQ" not in str(report)

    assert await configure(host, VALID) == 0
    assert (await host.run()).exit_code == OK
    assert all(read_files(host)[name] != before[name] for name in before)
    assert "undone" not in host.server.reports[-1]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("old", "new"), [("cmd_enabled: true", "cmd_enabled: false"), ("password: other", "password: 'a${b}c'")]
)
async def test_deliberate_settings_are_valid(host: Host, old: str, new: str) -> None:
    assert await configure(host, VALID.replace(old, new)) == 0
    assert (await host.run()).exit_code == OK
    assert "undone" not in host.server.reports[-1]
    assert all(read_files(host).values())


@pytest.mark.exhaustive
async def test_hook_of_a_refused_entry_waits(host: Host) -> None:
    await configure(host, VALID.replace("cmd_enabled: true", "cmd_enabled: false"))
    await host.run()
    await configure(host, VALID.replace("password: secret", "pasword: secret"))
    await host.run(forced=True)
    assert not (host.folder / "app-hook").exists()
    with pytest.raises(AcmeManagerError, match="nothing was imported"):
        await import_from_folder(host.runner(), host.folder, "")
    await configure(host, VALID)
    await host.run()
    assert (host.folder / "app-hook").exists()


@pytest.mark.exhaustive
async def test_refused_destination_is_not_contacted_but_its_certificate_is_installed(host: Host) -> None:
    program = host.folder / "deliver"
    program.write_text(f"#!/bin/sh\ntouch {host.folder}/contacted\necho {{}}\n")
    program.chmod(0o755)
    checksum = hashlib.sha256(program.read_bytes()).hexdigest()
    entry = {"name": "www", "domain": "www.example.com", "issuer": "ca", "destinations": ["nas"]}
    destination = {"name": "nas", "program": str(program), "checksum": checksum}
    host.configure(entry, destinations=[destination | {"env": {"PASSWORD": "${PASSWORD}"}}])
    result = await host.run()
    assert "invalid setting destinations[0].env.PASSWORD" in result.problems[0]
    with pytest.raises(AcmeManagerError, match="invalid setting"):
        await deliver_to_destinations(host.runner(), ["nas"])
    assert (host.certificates / "www.crt").exists()
    assert not (host.folder / "contacted").exists()
    host.configure(entry, destinations=[destination])
    await host.run()
    assert (host.folder / "contacted").exists()


def test_misread_value_is_followed_through_anchors(tmp_path: Path) -> None:
    path = tmp_path / "client-config.yml"
    path.write_text(
        "x-java: &java\n  format_password: &Xk29fpQ\nx-unused: {days: 030}\ncommon: {certificate_dir: /certs}\n"
        "certificate: [{install: shop, <<: *java}, {install: wiki, <<: *java, format_password: a}, {install: www}]\n"
    )
    loaded = load_agent_config(path, {})
    assert [error.where for error in loaded.invalid_settings] == ["certificate[0].format_password"]
    assert set(loaded.config.refused.certificates) == {"shop"}


def test_trust_export_is_refused_only_for_its_own_settings(tmp_path: Path) -> None:
    path = tmp_path / "client-config.yml"
    path.write_text(
        "common: {certificate_dir: /certs, typo: 1}\ntrust_exports:\n- {issuer: ca, target: openvpn, folder: /vpn}\n"
        "- {issuer: ca, target: freeradius, folder: /radius, post_cmd_run: 'true'}\n"
    )
    assert set(load_agent_config(path, {}).config.refused.exports) == {"/radius"}


@pytest.mark.exhaustive
@pytest.mark.parametrize("release", ["0.4.0", "0.5.0", "0.6.0", "0.7.0"])
def test_files_that_released_setups_wrote_are_valid(tmp_path: Path, release: str) -> None:
    path = tmp_path / "client-config.yml"
    files = (recording["files"].get("etc/acme-manager/client-config.yml") for recording in load_hosts(release).values())
    texts = {file["text"] for file in files if file}
    assert texts
    for text in texts:
        path.write_text(text)
        assert load_agent_config(path, {}).invalid_settings == ()
