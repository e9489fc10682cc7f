"""Every issued certificate is tracked until it expires or is revoked, however often its record is written."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import pytest

from acme_manager.common.ports.storage import VersionedValue
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.issued import list_current_and_previous_serials
from tests.fakes.storage import MemoryStorage
from tests.unit.server.formats.old_writers import without_version_lists
from tests.unit.server.services.harness import (
    ALICE,
    FixedClock,
    Harness,
    MovableClock,
    certificate_params,
    open_harness,
)

pytestmark = pytest.mark.exhaustive

EXAMPLE = CertificateId("alice", "test", "example.com")
KEY = "certificates/alice/test/example.com"


async def make(harness: Harness, number: int) -> list[str]:
    """Renew the given number of times, and return the serial numbers."""
    return [(await harness.certificates.renew(EXAMPLE, "a test")).certificate.serial for _ in range(number)]


async def valid(harness: Harness) -> set[str]:
    return {version.serial for version in await harness.certificates.list_versions(EXAMPLE) if version.valid}


def known_serials(harness: Harness) -> Sequence[str]:
    """Return the other certificates as every node sees them."""
    certificate = harness.state.certificates.get(EXAMPLE.key)
    return () if certificate is None else list_current_and_previous_serials(certificate)


async def secret(harness: Harness) -> dict[str, Any]:
    return dict((await harness.storage.get(KEY)).value or {})


async def test_old_record_gains_its_version_list_with_its_next_change() -> None:
    with without_version_lists():
        async with open_harness() as harness:
            made = [
                (await harness.certificates.request(ALICE, certificate_params())).certificate.serial,
                *await make(harness, 4),
            ]
    async with open_harness(harness.storage, ca=harness.ca) as harness:
        assert {"others", "issued"}.isdisjoint(await secret(harness))
        assert (known_serials(harness), await valid(harness)) == (made[-1:], set(made))
        await harness.certificates.update(ALICE, certificate_params(labels="team=web"))
        assert sorted(known_serials(harness)) == sorted(made)
        made += await make(harness, 12)
        assert sorted(known_serials(harness)) == sorted(made)
        assert await valid(harness) == set(made)
        assert await harness.storage.list("certificates/.acme-manager/unrevoked") == []
    async with open_harness(harness.storage, ca=harness.ca) as following:
        assert sorted(known_serials(following)) == sorted(made)
        await following.removal.delete(EXAMPLE, revoke=True)
        assert len({cert for cert, _ in harness.ca.revoked}) == len(made) == 17


async def test_expired_and_revoked_versions_are_dropped_at_the_next_write() -> None:
    async with open_harness(clock=(clock := MovableClock())) as harness:
        harness.ca.now = clock.now
        await harness.certificates.request(ALICE, certificate_params())
        clock.at += timedelta(days=60)
        (second,) = await make(harness, 1)
        clock.at += timedelta(days=31)
        (third,) = await make(harness, 1)
        assert known_serials(harness) == [third, second]
        await harness.removal.revoke_replaced_versions(EXAMPLE)
        assert await valid(harness) == {third}
        await harness.certificates.update(ALICE, certificate_params(labels="team=web"))
        assert known_serials(harness) == [third]


async def test_revoked_version_does_not_return_after_a_cluster_restart() -> None:
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params())
        (*_, last) = await make(harness, 3)
        await harness.removal.revoke_replaced_versions(EXAMPLE)
    async with open_harness(harness.storage, ca=harness.ca) as following:
        assert await valid(following) == {last}
        (new,) = await make(following, 1)
        assert (await valid(following), known_serials(following)) == ({last, new}, [new, last])


class Counting(MemoryStorage):
    """Counts how often a certificate's record is read."""

    reads = 0

    async def get(self, key: str, version: int | None = None) -> VersionedValue:
        self.reads += key == KEY
        return await super().get(key, version)


async def test_an_order_reads_and_writes_once_and_keeps_no_second_key() -> None:
    async with open_harness(storage := Counting(FixedClock())) as harness:
        await harness.certificates.request(ALICE, certificate_params())
        await make(harness, 1)
        storage.reads = 0
        await make(harness, 10)
        assert storage.reads == 10
        assert len(await harness.storage.list_versions(KEY)) == 10
        assert (await harness.storage.get(KEY)).version == 12
        assert "PRIVATE KEY" not in (await secret(harness))["issued"]


@pytest.mark.parametrize("text", ["no JSON", '[{"serial": 1}]', "{}"])
async def test_manually_edited_version_entry_does_not_hide_other_entries(text: str) -> None:
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params())
        made = await make(harness, 2)
        await harness.storage.put(KEY, await secret(harness) | {"issued": text, "others": text}, expected=3)
        assert len(await valid(harness)) == 3
        await harness.reconciler.resync()
        made += await make(harness, 1)
        assert made[-1] in known_serials(harness)
        await harness.removal.delete(EXAMPLE, revoke=True)
        assert len({cert for cert, _ in harness.ca.revoked}) == 4
