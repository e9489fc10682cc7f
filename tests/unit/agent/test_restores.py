"""After a restore of the server's storage or a host's disk, newer certificates are kept and renewals continue."""

from __future__ import annotations

import shutil
from datetime import timedelta
from typing import Any

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.agent.run.runner import INCOMPLETE, OK
from acme_manager.domain.certificates.keys import hash_pem_text
from tests.unit.agent.harness import Host, host
from tests.unit.agent.sample_certificate import NAME, WWW, read_installed_pair

pytestmark = pytest.mark.exhaustive

__all__ = ["host"]


async def _replaced(host: Host, *, new_key: bool) -> tuple[str, str]:
    """Replace a certificate, then restore the server's storage. Return the certificate that the host has."""
    await host.run()
    snapshot = dict(host.server.stored)
    if new_key:
        host.lose(f"{NAME}.key")
    else:
        host.server.renew_by_itself(NAME)
    assert (await host.run()).exit_code == OK
    host.server.stored = snapshot
    host.server.calls.clear()
    return read_installed_pair(host)


@pytest.mark.parametrize(
    ("change", "new_key"),
    [
        ({}, True),
        ({"labels": "team=web"}, False),
        pytest.param({}, False, marks=pytest.mark.long),
        pytest.param({"labels": "team=web"}, True, marks=pytest.mark.long),
    ],
)
async def test_a_newer_certificate_is_kept_until_the_server_has_another_for_the_same_key(
    host: Host, change: dict[str, Any], *, new_key: bool
) -> None:
    host.configure(WWW)
    newer, key = await _replaced(host, new_key=new_key)
    host.configure(WWW | change)

    host.server.failing = True
    assert (await host.run()).exit_code == INCOMPLETE
    assert read_installed_pair(host) == (newer, key)

    host.server.failing = False
    assert (await host.run()).exit_code == OK
    latest, same = read_installed_pair(host)
    assert same == key
    assert hash_pem_text(latest) == host.server.stored[NAME].certificate.fingerprint != hash_pem_text(newer)
    calls = len(host.server.calls)
    assert (await host.run()).exit_code == OK
    assert read_installed_pair(host) == (latest, key)
    assert "renew" not in host.server.calls[calls:]


async def test_pull_mode_keeps_a_newer_certificate_until_the_server_renews(host: Host) -> None:
    host.configure(WWW, backup=True)
    await host.run()
    newer = await _replaced(host, new_key=False)
    outcome = await host.run(pull_only=True)
    assert outcome.exit_code == INCOMPLETE
    assert "the server has an older version of the certificate" in outcome.problems[0]
    assert read_installed_pair(host) == newer
    assert host.server.calls == []
    latest = host.server.renew_by_itself(NAME).cert
    assert (await host.run(pull_only=True)).exit_code == OK
    assert read_installed_pair(host)[0] == latest


@pytest.mark.parametrize("pull_only", [False, True])
async def test_newer_imported_certificate_is_kept_with_the_advice_to_import_it(host: Host, *, pull_only: bool) -> None:
    host.configure(WWW, backup=True)
    newer = await _replaced(host, new_key=False)
    stored = host.server.stored[NAME]
    host.server.stored[NAME] = attrs.evolve(stored, certificate=replace(stored.certificate, imported=True))
    outcome = await host.run(pull_only=pull_only)
    assert "import this host's certificate files" in outcome.problems[0]
    assert read_installed_pair(host) == newer
    assert host.server.calls == []


@pytest.mark.parametrize("release", ["reload", "expiry", "revocation"])
async def test_lost_name_is_kept_until_a_reload_a_revocation_or_shortly_before_expiry(host: Host, release: str) -> None:
    host.configure(WWW, backup=True)
    await host.run()
    snapshot = dict(host.server.stored)
    host.configure(WWW | {"san": "api.example.com,new.example.com"}, backup=True)
    await host.run()
    host.server.stored = snapshot
    renewed = host.server.renew_by_itself(NAME).cert
    host.clock.at += timedelta(days=86)
    (problem,) = (await host.run(pull_only=True)).problems
    assert "lacks new.example.com" in problem
    assert "--add-domain new.example.com" in problem
    if release == "expiry":
        host.clock.at += timedelta(days=1)
    elif release == "revocation":
        host.server.recalled.add(hash_pem_text(read_installed_pair(host)[0]))
    await host.run(pull_only=True, forced=release == "reload")
    assert read_installed_pair(host)[0] == renewed


async def test_lost_move_is_reported_instead_of_renewing_at_the_former_issuer(host: Host) -> None:
    host.configure(WWW)
    await host.run()
    snapshot = dict(host.server.stored)
    moved = host.server.renew_by_itself(NAME)
    host.server.stored[NAME] = attrs.evolve(moved, certificate=moved.certificate.with_renewal_issuer("new-ca"))
    await host.run()
    host.server.stored = snapshot
    assert "--new-issuer new-ca --allow-in-use`" in (await host.run()).problems[0]
    assert read_installed_pair(host)[0] == moved.cert


async def test_expired_certificate_does_not_replace_a_valid_one(host: Host) -> None:
    host.configure(WWW)
    await host.run()
    old = host.server.stored[NAME]
    host.server.ahead = timedelta(days=10)
    host.clock.at += host.server.ahead
    host.server.renew_by_itself(NAME)
    await host.run()
    newer = read_installed_pair(host)
    # Records of the Go program have no issuance time.
    host.server.stored[NAME] = attrs.evolve(old, certificate=replace(old.certificate, issued_at=0))
    host.clock.at += timedelta(days=81)
    host.server.failing = True
    assert (await host.run()).exit_code == INCOMPLETE
    assert read_installed_pair(host) == newer
    host.clock.at += timedelta(days=10)  # there is nothing left to lose
    await host.run()
    assert read_installed_pair(host)[0] == old.cert


@pytest.mark.parametrize("trigger", ["fetch", "labels", "names", "unknown certificate", "lost key"])
async def test_server_in_the_past_causes_no_expired_files_and_no_repeated_orders(host: Host, trigger: str) -> None:
    host.configure(WWW)
    await host.run()
    snapshot = dict(host.server.stored)
    snapshot_time = host.clock.at
    lag = timedelta(days=100)
    host.server.ahead = lag
    host.clock.at += lag
    valid = host.server.renew_by_itself(NAME).cert
    await host.run()

    host.server.stored = {} if trigger == "unknown certificate" else snapshot
    host.server.ahead = timedelta()
    host.server.server_time = snapshot_time
    changes = {"labels": {"labels": "team=web"}, "names": {"san": "api.example.com,new.example.com"}}
    host.configure(WWW | changes.get(trigger, {}))
    if trigger == "lost key":
        host.lose(f"{NAME}.key")
    host.server.calls.clear()
    for _ in range(3):
        assert "by this host's clock" in (await host.run()).problems[0]
        assert host.text(f"{NAME}.crt") == valid
    assert len(host.server.calls) <= 1

    host.server.ahead = lag
    host.server.server_time = host.clock.at
    host.server.renew_by_itself(NAME)
    assert (await host.run()).exit_code == OK
    assert read_installed_pair(host)[0] == host.server.stored[NAME].cert


async def test_a_server_whose_clock_was_ahead_can_still_replace_a_certificate(host: Host) -> None:
    host.configure(WWW)
    host.server.issued += 10**9
    await host.run()
    host.server.issued -= 10**9
    host.server.ahead = timedelta(days=1)  # the CA's dates go on
    host.clock.at += host.server.ahead
    latest = host.server.renew_by_itself(NAME).cert
    assert (await host.run()).exit_code == OK
    assert read_installed_pair(host)[0] == latest
    assert host.server.calls == ["create"]


async def test_host_restored_with_an_earlier_key_gets_a_matching_certificate_in_time(host: Host) -> None:
    host.configure(WWW, revoke_on_update=True, verify=False)
    await host.run()
    before = read_installed_pair(host)
    host.certificates.rename(host.folder / "disk")
    assert (await host.run()).exit_code == OK  # with a new key, as the disk was not mounted
    shutil.rmtree(host.certificates)
    (host.folder / "disk").rename(host.certificates)
    for other, reason in (
        ({"another": ""}, "because another requests the same"),
        ({}, "will be ordered on 2026-02-15"),
    ):
        host.server.others = other
        assert reason in (await host.run()).problems[0]
        assert read_installed_pair(host) == before
    host.clock.at += timedelta(days=45)
    assert (await host.run()).exit_code == OK
    latest, key = read_installed_pair(host)
    assert (hash_pem_text(latest), key) == (host.server.stored[NAME].certificate.fingerprint, before[1])
    assert (await host.run()).exit_code == OK
    assert (host.server.calls, host.server.revoked) == (["create", "update", "update"], [])


async def test_file_restored_from_a_backup_is_rewritten(host: Host) -> None:
    host.configure({**WWW, "formats": ["fullchain", "combined", "der", "pkcs12", "jks"], "format_password": "secret"})
    await host.run()
    endings = ("fullchain.pem", "combined.pem", "der", "p12", "jks")
    files = [host.certificates / f"{NAME}.{extension}" for extension in endings]
    before = [path.read_bytes() for path in files]
    host.server.renew_by_itself(NAME)
    assert (await host.run()).exit_code == OK
    for file, old in zip(files, before, strict=True):
        file.write_bytes(old)  # as `cp` does, through the link
        [done] = (await host.run()).step_results
        assert done.step.reason == f"{file.name} does not have the expected certificate"
        [done] = (await host.run()).step_results
        assert (done.step.reason, file.read_bytes() != old) == ("up to date", True)
