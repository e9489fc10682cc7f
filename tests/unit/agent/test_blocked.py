"""Certificates that the agent can't manage are reported in every run until the cause is fixed."""

from __future__ import annotations

import errno
import os
import shutil
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import attrs
import pytest
import trio
from cryptography import x509
from msgspec.structs import replace

from acme_manager.agent.cli.subcommands import AgentSubcommands
from acme_manager.agent.files import install as installer
from acme_manager.agent.files.layout import CertificatePaths
from acme_manager.agent.host.listeners import LocalServiceId, TcpListener
from acme_manager.agent.run import installed_files
from acme_manager.agent.run.runner import COMMAND_FAILED, INCOMPLETE, OK
from acme_manager.agent.verification import services
from acme_manager.common.tls_probe import sampling
from acme_manager.common.tls_probe.leaf import LeafCertificate
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.unit.agent.harness import Host, host

pytestmark = pytest.mark.exhaustive

__all__ = ["host"]

WWW: dict[str, Any] = {"domain": "www.example.com", "issuer": "ca"}
OTHER: dict[str, Any] = {"domain": "other.example.com", "issuer": "ca"}
STAYS: dict[str, Any] = {"domain": "stays.example.com", "issuer": "ca"}
NAME = "ca/www.example.com"


async def incomplete(host: Host, reason: str, **flags: Any) -> None:
    """Assert that two runs report the reason and do not count as successful."""
    good = host.counted("client_last_run_timestamp_seconds")
    host.clock.at = host.clock.at.replace(hour=5)
    for _ in range(2):
        outcome = await host.run(**flags)
        assert outcome.exit_code == INCOMPLETE
        assert any(reason in problem for problem in outcome.problems)
    assert host.counted("client_last_run_timestamp_seconds") == good


async def test_unreadable_files_are_reported(host: Host) -> None:
    host.configure(WWW)
    await host.run()
    key = host.certificates / f"{NAME}.key"
    key.unlink()
    key.mkdir()
    await incomplete(host, "the installed files can't be read")
    await incomplete(host, "the installed files can't be read", pull_only=True)


async def test_inaccessible_certificate_does_not_block_the_others(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    def source(paths: CertificatePaths, public: Path) -> Path:
        if public.name.startswith("other"):
            raise PermissionError(errno.EACCES, "Permission denied", str(public))
        return installer.resolve_path_to_read(paths, public)

    host.configure(WWW, OTHER)
    await host.run()
    renewed, record = host.server.renew_by_itself(NAME), host.certificates / ".acme-manager-client.json"
    monkeypatch.setattr(installed_files, "resolve_path_to_read", source)
    record.unlink()
    record.mkdir()
    await incomplete(host, "other.example.com.crt: Permission denied")
    assert host.text(f"{NAME}.crt") == renewed.cert


async def test_file_on_a_hanging_drive_blocks_nothing(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    away = host.folder / "away.pem"
    os.mkfifo(away)

    def read_from_hanging_drive(path: Path) -> None:
        path.read_bytes()  # opening a FIFO blocks too, but the real function skips a FIFO

    monkeypatch.setattr("acme_manager.agent.host.service_config.read_first_leaf", read_from_hanging_drive)
    (host.folder / "etc").mkdir()
    (host.folder / "etc/dovecot.conf").write_text(f"ssl_cert = <{away}\n")
    monkeypatch.setattr("acme_manager.agent.host.service_config._CONFIG_ROOT", host.folder / "etc")
    monkeypatch.setattr("acme_manager.agent.verification.verifier._FILES_TIMEOUT_SECONDS", 0.1)
    host.configure(WWW)
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        assert (await host.run()).exit_code == OK
        assert host.counted("client_optional_failures_total", task="discovery", reason="timeout") == 1
        os.close(os.open(away, os.O_WRONLY | os.O_NONBLOCK))


async def test_a_backup_that_is_due_does_not_hide_files_that_can_not_be_read(host: Host) -> None:
    host.configure(WWW, backup=True)
    await host.run()
    record = host.certificates / ".acme-manager-client.json"
    record.write_text(record.read_text().replace('"unsaved": false', '"unsaved": true'))
    (host.certificates / f"{NAME}.key").unlink()
    (host.certificates / f"{NAME}.key").write_text("no key")
    await incomplete(host, "the installed files can't be read")


async def test_rolled_back_version_is_reported(host: Host) -> None:
    rolling = {**WWW, "rollback": True}
    host.configure(rolling)
    await host.run()
    host.server.renew_by_itself(NAME)
    host.configure(rolling, cmd_enabled=True, post_cmd_run=host.only_with(NAME))
    assert (await host.run()).exit_code == COMMAND_FAILED
    host.configure(rolling)
    await incomplete(host, "rolled back because post_cmd_run failed")


async def test_exceeded_deletion_limit_is_reported_unless_deletion_is_disabled(host: Host) -> None:
    host.configure(WWW, OTHER, STAYS)
    await host.run()
    host.configure(STAYS)
    await incomplete(host, "2 deletions are due at once")
    assert (await host.run(max_deletions="0")).exit_code == OK
    assert len(host.server.stored) == 3


async def test_exceeded_cleanup_limit_is_reported(host: Host) -> None:
    host.configure(WWW, OTHER, backup=True)
    await host.run()
    host.configure(certificate_dir=str(host.folder / "puller"))
    await host.run(pull_only=True)
    host.server.stored.clear()
    outcome = await host.run(pull_only=True, cleanup=True)
    assert outcome.exit_code == INCOMPLETE
    assert (host.folder / "puller" / f"{NAME}.crt").exists()


async def test_nothing_is_deleted_while_its_replacement_is_blocked(host: Host) -> None:
    host.configure(WWW, STAYS)
    await host.run()
    host.configure(OTHER, STAYS, certificate_keyfile_no_generate=True)
    await incomplete(host, "1 deletion(s) postponed until the steps for all other certificates have succeeded")
    assert NAME in host.server.stored


async def test_certificate_referenced_or_served_by_a_service_is_not_deleted(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The service would fail to restart, and would stop receiving renewals of its other certificates."""
    enabled, available = host.folder / "etc/nginx/sites-enabled/www", host.folder / "etc/nginx/sites-available/www"
    copy = host.folder / "etc/acme-manager/set-ups/1/after/www"  # of `setup`, for rollback
    for path in (enabled, available, copy):
        path.parent.mkdir(parents=True)
    enabled.symlink_to(available)
    line = f"ssl_certificate {host.certificates}/{NAME}.crt;\n"
    for path in (available, copy, enabled.with_name(".www.swp")):  # the last one is an editor's
        path.write_text(f"server {{\n    {line}}}\n")
    monkeypatch.setattr("acme_manager.agent.host.service_config._CONFIG_ROOT", host.folder / "etc")
    host.configure(WWW, STAYS)
    await host.run()
    host.configure(STAYS)
    advice = "configure that service to use another certificate, or restore the certificate's entry"
    await incomplete(host, f"{enabled} still refers to its files: {advice}")
    assert host.counted("client_deletions_held_back") == 1
    available.write_text(f"# {line}ssl_certificate {host.certificates}/{NAME}.crt.pem;\n")
    leaf = LeafCertificate.from_certificate(x509.load_pem_x509_certificate(host.text(f"{NAME}.crt").encode()))
    monkeypatch.setattr(sampling, "fetch_served_certificate", AsyncMock(return_value=leaf))
    with monkeypatch.context() as here:
        here.setattr(
            services,
            "find_tcp_listeners",
            lambda: [TcpListener(LocalServiceId(), "caddy", "127.0.0.1", 443, frozenset())],
        )
        await incomplete(host, "caddy still serves the certificate: configure that service")
    assert (await host.run()).exit_code == OK
    assert (NAME in host.server.stored, (host.certificates / f"{NAME}.crt").exists()) == (False, False)


async def test_served_certificate_of_another_entry_does_not_hold_back_a_deletion(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a rename is undone, the served certificate looks like an older version of the removed certificate."""
    host.configure(WWW, {**WWW, "name": "renamed"})
    await host.run()
    leaf = LeafCertificate.from_pem_chain(host.text(f"{NAME}.crt") + host.text(f"{NAME}.ca.crt"))
    older_leaf = replace(leaf, not_before=leaf.not_before - timedelta(hours=1))
    listener = TcpListener(LocalServiceId(), "caddy", "127.0.0.1", 443, frozenset())
    monkeypatch.setattr(sampling, "fetch_served_certificate", AsyncMock(return_value=older_leaf))
    monkeypatch.setattr(services, "find_tcp_listeners", lambda: [listener])
    await host.run()
    host.configure(WWW)
    assert not (await host.run()).problems
    assert not (host.certificates / "renamed.crt").exists()


async def test_certificate_missing_on_the_server_is_reported_in_pull_mode(
    host: Host, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The certificate is no longer renewed, which matters if it is configured or used by a service."""
    monkeypatch.setattr("acme_manager.agent.host.service_config._CONFIG_ROOT", host.folder / "etc")
    host.configure(WWW, OTHER, backup=True)
    await host.run()
    puller = host.folder / "puller"
    host.configure(WWW, STAYS, certificate_dir=str(puller))
    assert (await host.run(pull_only=True)).exit_code == OK
    host.server.stored.clear()
    await incomplete(host, "the server no longer lists the certificate for this agent: it was deleted", pull_only=True)
    await AgentSubcommands(runner=host.runner(pull_only=True)).run("status", ())
    assert "the server no longer lists the certificate for this agent" in capsys.readouterr().out
    host.configure(STAYS, certificate_dir=str(puller))
    assert (await host.run(pull_only=True)).exit_code == OK
    (host.folder / "etc").mkdir()
    (host.folder / "etc/postfix").write_text(f"smtpd_tls_cert_file = {puller}/{NAME}.crt\n")
    await incomplete(host, "etc/postfix still refers to its files", pull_only=True)


async def test_names_that_only_the_configuration_has_in_pull_mode_are_in_the_plan(host: Host) -> None:
    host.configure(WWW, backup=True)
    await host.run()
    host.configure(WWW | {"san": "new.example.com"}, certificate_dir=str(host.folder / "puller"))
    assert (await host.run(pull_only=True)).exit_code == OK
    async with host.runner(pull_only=True).prepare_run() as view:
        (step,) = view.steps
    assert step.reason.startswith("up to date, but the certificate lacks new.example.com: ")


@pytest.mark.parametrize("edit", [{}, {"san": "new.example.com"}])
async def test_lost_key_of_an_imported_certificate_is_reported_until_the_next_import(
    host: Host, edit: dict[str, str]
) -> None:
    host.configure(WWW)
    await host.run()
    stored = host.server.stored[NAME]
    host.server.stored[NAME] = attrs.evolve(stored, certificate=replace(stored.certificate, imported=True))
    host.server.slow = True
    host.configure(WWW | edit)
    assert (await host.run()).exit_code == OK
    shutil.rmtree(host.certificates)
    await incomplete(host, "private key is missing")
    assert "acme-manager certificate csr" in str(host.server.reports[-1])
    host.server.slow = False
    assert (await host.run()).exit_code == OK


@pytest.mark.parametrize("new_name", ["a", "z"])
async def test_old_and_new_files_of_a_certificate_renamed_without_uid_are_reported_once(
    host: Host, monkeypatch: pytest.MonkeyPatch, new_name: str
) -> None:
    host.configure(WWW | {"name": "old"})
    await host.run()
    leaf = LeafCertificate.from_pem_chain(host.text("old.crt") + host.text("old.ca.crt"))
    listener = TcpListener(LocalServiceId(), "caddy", "127.0.0.1", 443, frozenset())
    monkeypatch.setattr(sampling, "fetch_served_certificate", AsyncMock(return_value=leaf))
    monkeypatch.setattr(services, "find_tcp_listeners", lambda: [listener])
    stored = host.server.stored.pop("old")
    host.server.stored[new_name] = attrs.evolve(stored, certificate=replace(stored.certificate, name=new_name, uid=""))
    (host.certificates / f"{new_name}.key").write_text(host.text("old.key"))
    host.configure(WWW | {"name": new_name})
    assert (await host.run(pull_only=True)).exit_code == OK
    served = {entry["name"]: bool(entry.get("served")) for entry in host.server.reports[-1]["certificates"]}
    assert served == {new_name: True}
