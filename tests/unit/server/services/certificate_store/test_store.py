from __future__ import annotations

from datetime import timedelta
from functools import partial

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from acme_manager.common.errors import CertificateNotFound, StorageUnavailable
from acme_manager.domain.certificates.certificate import CertificateId, StoredCertificate
from acme_manager.domain.certificates.keys import parse_leaf_certificate
from acme_manager.server.services.certificate_store.store import CertificateStore
from tests.unit.server.services.harness import ALICE, NOW, Harness, MovableClock, certificate_params, open_harness

EXAMPLE = CertificateId("alice", "test", "example.com")
KEY = "certificates/alice/test/example.com"


async def renew(harness: Harness, times: int) -> None:
    for _ in range(times):
        await harness.certificates.renew(EXAMPLE, "a test")


@pytest.mark.exhaustive
async def test_history_lists_newest_ten_and_all_valid_versions_with_details() -> None:
    clock = MovableClock()
    async with open_harness(clock=clock) as harness:
        first = await harness.certificates.request(ALICE, certificate_params())
        (only,) = await harness.certificates.list_versions(EXAMPLE)
        assert (only.version, only.created, only.deleted, only.destroyed) == (1, NOW, False, False)
        assert (only.serial, only.fingerprint) == (first.certificate.serial, first.certificate.fingerprint)
        assert (only.issuer, only.key, only.not_before, only.error) == ("test", "ECDSA-256", NOW, "")
        await renew(harness, 10)
        versions = await harness.certificates.list_versions(replace(EXAMPLE, domain="EXAMPLE.com"))
        assert [version.version for version in versions] == [11, 10, 9, 8, 7, 6, 5, 4, 3, 2, 1]
        assert len({version.serial for version in versions if version.valid}) == 11
        clock.at += timedelta(days=90)
        expired = await harness.certificates.list_versions(EXAMPLE)
        assert [(version.version, version.valid) for version in expired] == [
            (number, False) for number in range(11, 1, -1)
        ]


async def test_missing_or_unreadable_version_is_marked_without_hiding_others() -> None:
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params())
        await renew(harness, 1)
        for value in ({"cert": "no certificate"}, {"days": "many"}):
            version = (await harness.storage.get(KEY)).version
            await harness.storage.put(
                KEY, {"owner": "alice", "issuer": "test", "domain": "example.com", **value}, expected=version
            )
        await harness.storage.destroy_versions(KEY, [1])
        await harness.removal.delete(EXAMPLE, revoke=False)
        unread, broken, good, destroyed = await harness.certificates.list_versions(EXAMPLE)
        assert (unread.deleted, unread.error) == (True, "")
        assert broken.error
        assert good.serial
        assert (destroyed.destroyed, destroyed.serial) == (True, "")


def other_store(harness: Harness) -> CertificateStore:
    """Return the store of another node."""
    with_others = harness.issuing.open_orders.revocations.attach_other_certificates
    return CertificateStore(
        harness.storage,
        harness.state,
        "certificates",
        with_others,
        harness.services.hosts.token_binder.update_bindings,
        harness.services.revocation.archiver.archive_before_reuse,
    )


async def test_undecodable_record_raises_a_clear_error() -> None:
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params())
        await harness.storage.put(KEY, {"days": "many"}, expected=1)
        newest, first = await harness.certificates.list_versions(EXAMPLE)
        assert "can't be read" in newest.error
        assert first.serial


async def test_node_with_stale_storage_reads_the_latest_write() -> None:
    async with open_harness() as harness:
        for write in (harness.certificates.request(ALICE, certificate_params()), renew(harness, 1)):
            await write
            harness.storage.behind = {KEY}
            there = other_store(harness)
            read = await there.read(EXAMPLE)
            assert read.certificate == harness.state.certificates.get(EXAMPLE.key)
            assert parse_leaf_certificate(read.cert).serial == read.certificate.serial
            harness.storage.behind = {KEY}
            assert await harness.certificates.list_versions(EXAMPLE)
            harness.storage.behind = set()


async def test_unknown_certificate_is_not_found_and_storage_outage_is_reported() -> None:
    async with open_harness() as harness:
        with pytest.raises(CertificateNotFound):
            await harness.certificates.list_versions(EXAMPLE)
        harness.storage.down = StorageUnavailable("sealed")
        with pytest.raises(StorageUnavailable):
            await harness.certificates.list_versions(EXAMPLE)


@pytest.mark.parametrize("bundle", [True, False])
async def test_chain_is_returned_leaf_first(bundle: bool) -> None:
    async with open_harness() as harness:
        stored = await harness.certificates.request(ALICE, certificate_params(bundle=bundle))
        leaf, issuer, _ = await harness.certificates.get_chain(EXAMPLE)
        assert (leaf.serial, leaf.names, issuer.subject) == (
            stored.certificate.serial,
            ("example.com",),
            "CN=Memory CA",
        )


async def test_unreadable_chain_raises_a_clear_error() -> None:
    async with open_harness() as harness:
        await harness.storage.put(
            KEY, {"owner": "alice", "issuer": "test", "domain": "example.com", "cert": "x"}, expected=0
        )
        await harness.reconciler.resync()
        with pytest.raises(StorageUnavailable, match="can't be read"):
            await harness.certificates.get_chain(EXAMPLE)


async def test_storing_retries_with_backoff_while_the_previous_record_is_unreadable(
    autojump_clock: MockClock,
) -> None:
    async with open_harness() as harness:
        issued = await harness.certificates.request(ALICE, certificate_params())
        await harness.storage.put(KEY, {"days": "many"}, expected=1)
        store, errors = other_store(harness), []

        async def outdated() -> tuple[StoredCertificate, int]:
            _, version = await store.read_version(EXAMPLE)
            return issued, version

        def failed(error: Exception) -> None:
            errors.append(error)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                partial(store.write_with_retries, issued, expected=1, on_conflict=outdated, on_failure=failed)
            )
            await trio.sleep(100)
            assert 1 < len(errors) < 10
            await harness.storage.put(KEY, {"owner": "alice", "issuer": "test", "domain": "example.com"}, expected=2)
        assert (await store.read_version(EXAMPLE))[1] == 4
