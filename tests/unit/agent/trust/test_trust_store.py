"""The agent's trust files: what it installs, what it holds back, and when it warns of a CRL's expiry."""

from __future__ import annotations

import errno
import json
import os
from datetime import timedelta
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256

from acme_manager.agent.cli.subcommands import AgentSubcommands
from acme_manager.agent.run.runner import INCOMPLETE, OK, UNREACHABLE
from acme_manager.agent.server.errors import ServerRejectedRequest, ServerUnavailable
from acme_manager.agent.state.state_file import AgentStateFile
from acme_manager.domain.private_ca.retired_root import RetiredRoot
from acme_manager.domain.times import format_rfc3339
from tests.fakes.crl_ca import CrlCa
from tests.unit.agent.fake_server import Server
from tests.unit.agent.harness import Host, host

__all__ = ["host"]

DAY = timedelta(days=1)
HOUR = timedelta(hours=1)
ROOTS = "private/CA.pem"
CRL = "private/CA.crl"


@pytest.fixture
def ca(host):
    """The CA of the issuer `private`, which the host trusts. Its CRL has the serial numbers 1 and 2."""
    authority = CrlCa()
    host.configure(trust=["private"])
    publish(host, authority, [1, 2])
    return authority


def publish(host: Host, ca: CrlCa, serials=(), *, ahead=timedelta(), **options) -> str:
    crl = ca.crl(host.clock.at + ahead, serials, **options)
    host.server.trust_bundle = ca.root, crl
    return crl


def mock_restore(monkeypatch, *, droppable, restore=None):
    """Set what the server does for the two restore requests, and return the mock of the second."""
    restore_mock = AsyncMock(side_effect=restore)
    monkeypatch.setattr(
        Server, "find_serials_droppable_from_crl", AsyncMock(side_effect=[droppable] * 5), raising=False
    )
    monkeypatch.setattr(Server, "restore_revocations", restore_mock, raising=False)
    return restore_mock


async def test_roots_file_with_a_private_key_is_not_overwritten(host, ca):
    own_ca = f"{ca.root}-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n"
    (host.certificates / "private").mkdir(parents=True)
    (host.certificates / ROOTS).write_text(own_ca)
    assert "contains a private key" in (await host.run()).problems[0]
    assert host.text(ROOTS) == own_ca


async def test_files_are_readable_as_soon_as_they_appear(host, ca, monkeypatch):
    modes = {}
    replace = Path.replace

    def record_mode(new, target):
        modes[target.name] = new.stat().st_mode & 0o777
        return replace(new, target)

    monkeypatch.setattr(Path, "replace", record_mode)
    host.configure(trust=["private"], certificate_dir_perm=0o711)
    umask = os.umask(0o077)
    try:
        assert (await host.run()).exit_code == OK
    finally:
        os.umask(umask)
    assert (host.text(ROOTS), host.text(CRL)) == host.server.trust_bundle
    assert (modes["CA.pem"], modes["CA.crl"]) == (0o644, 0o644)
    assert (host.certificates / "private").stat().st_mode & 0o777 == 0o711


async def test_command_runs_after_a_run_that_found_the_disk_full(host, ca, monkeypatch):
    reloaded = host.folder / "reloaded"
    host.configure(trust=["private"], cmd_enabled=True, post_cmd_run=f"touch {reloaded}")
    with monkeypatch.context() as full_disk:
        full_disk.setattr(AgentStateFile, "_write_change", Mock(side_effect=OSError(errno.ENOSPC, "full")))
        assert (await host.run()).exit_code == INCOMPLETE
    assert (await host.run()).exit_code == OK
    assert reloaded.exists()


@pytest.mark.exhaustive
async def test_crl_of_an_issuer_that_is_no_longer_configured_is_updated_and_watched(host, ca, monkeypatch):
    await host.run()
    host.configure(cmd_enabled=True)
    newer = publish(host, ca, [1, 2, 3])
    assert (await host.run()).exit_code == OK
    assert host.text(CRL) == newer
    monkeypatch.setattr(
        Server, "fetch_roots_and_crls", AsyncMock(side_effect=ServerRejectedRequest("no such issuer", 404))
    )
    assert (await host.run()).exit_code == OK
    host.clock.at += 11 * DAY
    [problem] = (await host.run()).problems
    assert "delete the file" in problem
    assert list(host.server.reports[-1]["undone"]) == [problem]
    (host.certificates / CRL).unlink()
    assert (await host.run()).exit_code == OK


@pytest.mark.exhaustive
@pytest.mark.parametrize("damage", ["empty", "text", "truncated", "garbled"])
async def test_unusable_files_are_never_installed(host, ca, damage):
    def damaged(pem):
        return {"empty": "\n", "text": "<html>", "truncated": pem + pem[:100], "garbled": pem.replace("MI", "AA")}[
            damage
        ]

    good = host.server.trust_bundle
    host.server.trust_bundle = bad = tuple(map(damaged, good))
    crl_problem, root_problem = (await host.run()).problems
    assert "no usable CRL" in crl_problem
    assert "no readable root certificate" in root_problem
    assert not (host.certificates / "private").exists()
    host.server.trust_bundle = good
    assert (await host.run()).exit_code == OK
    host.server.trust_bundle = bad
    assert (await host.run()).exit_code == INCOMPLETE
    assert (host.text(ROOTS), host.text(CRL)) == good


async def test_damaged_installed_crl_is_replaced(host, ca):
    await host.run()
    (host.certificates / CRL).write_text(host.text(CRL)[:200])
    assert (await host.run()).exit_code == OK
    assert host.text(CRL) == host.server.trust_bundle[1]


@pytest.mark.exhaustive
async def test_crl_is_installed_only_once_it_is_valid_by_the_hosts_clock(host, ca):
    first = publish(host, ca, ahead=HOUR)
    assert (await host.run()).exit_code == INCOMPLETE
    assert not (host.certificates / CRL).exists()
    host.clock.at += HOUR
    assert (await host.run()).exit_code == OK
    second = publish(host, ca, [3], ahead=timedelta(minutes=2))
    host.server.server_time = host.clock.at + timedelta(minutes=2)
    [problem] = (await host.run()).problems
    assert "clock is 2 minutes behind" in problem
    assert host.text(CRL) == first
    assert host.server.reports[-1]["crls"][0]["update_failed"]
    host.clock.at += timedelta(minutes=2)
    assert (await host.run()).exit_code == OK
    assert host.text(CRL) == second


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_known_signer", [True, False])
async def test_expired_crl_replaces_no_valid_crl(host, ca, is_known_signer):
    valid = host.server.trust_bundle[1] + CrlCa().crl(host.clock.at)
    host.server.trust_bundle = ca.root, valid
    await host.run()
    signer = ca if is_known_signer else CrlCa()
    host.server.trust_bundle = ca.root, signer.crl(host.clock.at - 60 * DAY, [1, 2])
    assert "by this host's clock" in (await host.run()).problems[0]
    assert host.text(CRL) == valid
    current = publish(host, ca, [1, 2])
    assert (await host.run()).exit_code == OK
    assert host.text(CRL) == current


async def test_dropped_revocations_are_reported_and_the_repaired_crl_is_installed(host, ca, monkeypatch):
    await host.run()
    installed = host.text(CRL)
    publish(host, ca, [9], number=1)

    def revoke_again(_issuer, _crl):
        publish(host, ca, [2, 9])
        return frozenset({1})

    restore = mock_restore(monkeypatch, droppable=frozenset({1}), restore=revoke_again)
    assert (await host.run()).exit_code == OK
    restore.assert_awaited_once_with("private", installed)
    assert host.text(CRL) == host.server.trust_bundle[1] != installed


async def test_expired_revocations_are_dropped_without_uploading_the_crl(host, ca, monkeypatch):
    await host.run()
    tidied = publish(host, ca, [2])
    restore = mock_restore(monkeypatch, droppable=frozenset({1}))
    assert (await host.run()).exit_code == OK
    assert host.text(CRL) == tidied
    restore.assert_not_awaited()


@pytest.mark.exhaustive
@pytest.mark.parametrize("answer", [ServerUnavailable("sealed"), ServerRejectedRequest("denied", 403), frozenset()])
async def test_crl_is_kept_until_the_server_has_revoked_again_and_other_crls_are_updated(host, ca, monkeypatch, answer):
    other_ca = CrlCa()
    original_crl = ca.crl(host.clock.at, [0xABC])
    host.server.trust_bundle = ca.root, original_crl + other_ca.crl(host.clock.at)
    await host.run()
    updated = other_ca.crl(host.clock.at, [7])
    host.server.trust_bundle = ca.root, ca.crl(host.clock.at) + updated
    mock_restore(monkeypatch, droppable=frozenset(), restore=[answer])
    [problem] = (await host.run()).problems
    assert "lacks 1 of the revocations in the installed CRL (for example serial abc)" in problem
    assert host.text(CRL) == original_crl + updated


@pytest.mark.exhaustive
@pytest.mark.parametrize("had_key_id", [False, True])
async def test_crl_that_gains_or_loses_its_key_id_must_keep_its_revocations(host, ca, monkeypatch, had_key_id):
    installed = publish(host, ca, [1], has_key_id=had_key_id)
    await host.run()
    mock_restore(monkeypatch, droppable=frozenset(), restore=[frozenset()])
    publish(host, ca, has_key_id=not had_key_id)
    await host.run()
    assert host.text(CRL) == installed
    complete = publish(host, ca, [1], has_key_id=not had_key_id)
    assert (await host.run()).exit_code == OK
    assert host.text(CRL) == complete


@pytest.mark.exhaustive
async def test_missing_crl_is_kept_while_its_root_is_trusted(host, ca):
    await host.run()
    root_crl = host.text(CRL)
    successor = CrlCa()
    successor_crl = successor.crl(host.clock.at)
    host.server.trust_bundle = ca.root + successor.root, successor_crl
    [problem] = (await host.run()).problems
    assert "no CRL for the root" in problem
    assert host.text(CRL) == successor_crl + root_crl
    host.server.trust_bundle = successor.root, successor_crl
    fingerprint = x509.load_pem_x509_certificate(ca.root.encode()).fingerprint(SHA256()).hex()
    host.server.retired_roots = (RetiredRoot(fingerprint=fingerprint),)
    assert (await host.run()).exit_code == OK
    assert host.text(CRL) == successor_crl


@pytest.mark.exhaustive
async def test_another_signature_of_the_same_crl_is_not_installed(host, ca):
    installed = publish(host, ca, [1], number=5)
    await host.run()
    host.clock.at += timedelta(seconds=20)
    publish(host, ca, [1], number=5)
    assert (await host.run()).exit_code == OK
    assert host.text(CRL) == installed
    publish(host, ca, [1], number=5, ahead=-DAY)  # from a node that has been running for longer
    assert (await host.run()).exit_code == OK
    assert host.text(CRL) == installed
    longer = publish(host, ca, [1, 2], number=5)
    await host.run()
    assert host.text(CRL) == longer


@pytest.mark.exhaustive
@pytest.mark.parametrize("entry_count", [24_000, pytest.param(100_000, marks=pytest.mark.long)])
async def test_large_crl_is_compared(host, ca, monkeypatch, entry_count):
    serials = range(2**150, 2**150 + entry_count)
    installed = publish(host, ca, serials)
    assert (await host.run()).exit_code == OK
    publish(host, ca, serials[: entry_count // 2])
    restore = mock_restore(monkeypatch, droppable=AssertionError("too many for a query"), restore=[frozenset()])
    [problem] = (await host.run()).problems
    assert f"lacks {entry_count // 2:,}" in problem
    restore.assert_awaited_once_with("private", installed)
    assert host.text(CRL) == installed


async def test_run_status_and_metrics_warn_while_the_servers_are_down(host, ca, capsys):
    async def status():
        await AgentSubcommands(runner=host.runner(json=True)).status([])
        return next(row for row in json.loads(capsys.readouterr().out) if row["certificate"] == "private/CA")

    expiry = host.clock.at + 14 * DAY
    await host.run()
    assert host.server.reports[-1]["crls"] == [
        {"issuer": "private", "this_update": format_rfc3339(host.clock.at), "next_update": format_rfc3339(expiry)}
    ]
    capsys.readouterr()
    row = await status()
    assert (row["days_left"], row["to_do"]) == (14, None)
    host.server.away = True
    host.clock.at = expiry - 3.5 * DAY
    warning = f"expires on {expiry:%Y-%m-%d %H:%M} UTC"
    assert warning in (await status())["to_do"]
    result = await host.run()
    assert result.exit_code == UNREACHABLE
    assert any(warning in problem for problem in result.problems)
    assert host.counted("local_crl_expiry_timestamp_seconds", issuer="private") == expiry.timestamp()
    assert host.counted("local_crl_warning_timestamp_seconds", issuer="private") == (expiry - 4 * DAY).timestamp()


@pytest.mark.exhaustive
@pytest.mark.parametrize("lifetime", [HOUR, 3 * DAY, 14 * DAY])
async def test_healthy_host_gets_no_warning_whatever_the_crl_lifetime(host, ca, lifetime):
    publish(host, ca, lifetime=lifetime)
    host.clock.at += lifetime * 2 / 3  # the latest time at which any server replaces it
    assert (await host.run()).exit_code == OK
    host.clock.at += lifetime / 6
    assert (await host.run()).exit_code == INCOMPLETE


async def test_failed_run_still_reports_the_crls(host, ca):
    await host.run()
    await host.runner().report_failed_run("the disk is read-only")
    assert host.server.reports[-1]["crls"] == host.server.reports[0]["crls"]
    assert len(host.server.reports) == 2
