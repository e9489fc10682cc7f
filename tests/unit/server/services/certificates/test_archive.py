"""A deleted certificate stays listed and restorable for its retention, whatever takes its ID."""

from __future__ import annotations

import itertools
import random
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime, timedelta

import attrs
import pytest
import trio
from msgspec.structs import replace

from acme_manager.common.errors import (
    CertificateExists,
    CertificateNotFound,
    NameNotAllowed,
    OperationInProgress,
    StorageUnavailable,
)
from acme_manager.common.storage import keys
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.certificates.certificate import CertificateId, StoredCertificate
from acme_manager.domain.certificates.issued import list_current_and_previous_serials
from acme_manager.server.services.certificate_store.archive import compute_deletion_id
from tests.fakes.ca import MemoryCa
from tests.fakes.storage import MemoryStorage
from tests.unit.server.formats.old_writers import without_archive
from tests.unit.server.services.backup.helpers import STORAGE_PREFIXES, create_backup_bytes, restore
from tests.unit.server.services.certificates.helpers import read_page
from tests.unit.server.services.harness import (
    ALICE,
    FixedClock,
    Harness,
    MovableClock,
    certificate_params,
    open_harness,
)

pytestmark = pytest.mark.exhaustive

TOKENS = {owner: attrs.evolve(ALICE, id=f"t-{owner}", username=owner) for owner in ("alice", "bob")}
IDS = [CertificateId(owner, name=name) for owner in TOKENS for name in ("www", "mail")]
WWW, MAIL = IDS[:2]
ARCHIVE = keys.DELETED_CERTIFICATE.build_path("certificates")
RETENTION = timedelta(days=398)


async def request(harness: Harness, id: CertificateId, domain: str = "example.com") -> StoredCertificate:
    return await harness.certificates.request(TOKENS[id.owner], certificate_params(name=id.name, domain=domain))


@attrs.frozen
class Deleted:
    """A deleted certificate in the model."""

    id: CertificateId
    stored: StoredCertificate
    written_at: datetime

    @property
    def deletion_id(self) -> str:
        return compute_deletion_id(self.stored.certificate)


@attrs.define
class Model:
    """Applies random actions to a node, and knows which certificates must exist and be restorable afterwards."""

    rng: random.Random
    clock: MovableClock
    current: dict[CertificateId, StoredCertificate] = attrs.field(factory=dict)
    deleted: list[Deleted] = attrs.field(factory=list)

    async def step(self, harness: Harness) -> None:
        self.clock.at += timedelta(seconds=1)
        id = self.rng.choice(IDS)
        if self.deleted and self.rng.random() < 0.2:
            await self.restore(harness, self.rng.choice(self.deleted), self.rng.choice(["", id.name]))
        elif id not in self.current:
            self.current[id] = await request(harness, id, self.rng.choice(["a.example", "b.example"]))
        else:
            actions = [self.delete, self.move, self.renew, self.relabel, self.revoke]
            await self.rng.choices(actions, [5, 4, 1, 2, 1])[0](harness, id)

    async def delete(self, harness: Harness, id: CertificateId) -> None:
        history = await harness.storage.list_versions(f"certificates/{id.key}")
        self.deleted.append(Deleted(id, await harness.certificates.get(id), history[-1].created))
        await harness.removal.delete(id, revoke=False)
        del self.current[id]

    async def move(self, harness: Harness, id: CertificateId) -> None:
        """Rename or transfer a certificate."""
        free_ids = [other for other in IDS if other not in self.current]
        if free_ids:
            target = self.rng.choice(free_ids)
            certificate = harness.certificates.get_metadata(id)
            moved = replace(certificate, owner=target.owner, name=target.name)
            await harness.services.certificate_moves.move(certificate, moved, preview=False)
            self.current[target] = self.current.pop(id)

    async def renew(self, harness: Harness, id: CertificateId) -> None:
        self.current[id] = await harness.certificates.renew(id, "a test")

    async def relabel(self, harness: Harness, id: CertificateId) -> None:
        await harness.certificates.change_labels(id, [f"n={self.rng.random()}"], [])

    async def revoke(self, harness: Harness, id: CertificateId) -> None:
        """Revoke a certificate. The deleted certificates with its ID stay valid."""
        await harness.removal.delete(id, revoke=True)
        del self.current[id]

    async def restore(self, harness: Harness, entry: Deleted, new_name: str) -> None:
        target = replace(entry.id, name=new_name or entry.id.name)
        attempt = harness.services.certificates.restoration.restore(
            entry.id, TOKENS[entry.id.owner], deletion_id=entry.deletion_id, new_name=new_name
        )
        if target in self.current:
            with pytest.raises(CertificateExists):
                await attempt
            return
        await attempt
        self.current[target] = entry.stored
        self.deleted.remove(entry)

    async def clean_up(self, harness: Harness, days: int) -> None:
        self.clock.at += timedelta(days=days)
        await harness.services.cleanup.run_once()
        passed_time = self.clock.certainly_passed_time()
        self.deleted = [entry for entry in self.deleted if entry.written_at + RETENTION > passed_time]

    async def verify(self, harness: Harness) -> None:
        assert set(harness.state.certificates.keys()) == {id.key for id in self.current}
        for id, expected in self.current.items():
            stored = await harness.certificates.get(id)
            assert (stored.cert, stored.private_key) == (expected.cert, expected.private_key)
            assert stored.certificate.uid == expected.certificate.uid
        needed = [*self.current.values(), *(entry.stored for entry in self.deleted)]
        assert {cert for cert, _ in harness.ca.revoked}.isdisjoint(stored.cert for stored in needed)
        serials = {list_current_and_previous_serials(stored.certificate)[0] for stored in needed}
        for certificate in map(harness.certificates.get_metadata, self.current):
            earlier_versions = list_current_and_previous_serials(certificate)[1:]
            assert serials.isdisjoint(earlier_versions), "another certificate counts as an earlier version"
        assert len(await harness.storage.list(ARCHIVE)) == len(self.deleted)
        for access in (
            CertificateAccessFilter(),
            CertificateAccessFilter("bob"),
            CertificateAccessFilter("alice", domains=("a.example",)),
        ):
            await self.verify_list(
                harness, access, [entry for entry in self.deleted if access.covers(entry.stored.certificate)]
            )

    async def verify_list(self, harness: Harness, access: CertificateAccessFilter, expected: Sequence[Deleted]) -> None:
        pages = [await read_page(harness, access, limit=2), await read_page(harness, access, offset=2)]
        entries = [entry for page in pages for entry in page.rows]
        assert len(entries) == pages[0].total
        assert [(entry.id, entry.deletion_id, entry.is_id_taken) for entry in entries if not entry.obstacle] == [
            (entry.id, entry.deletion_id, entry.id in self.current) for entry in reversed(expected)
        ]


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 25))])
async def test_deleted_certificates_agree_with_a_model(seed: int) -> None:
    clock = MovableClock()
    storage = MemoryStorage(clock, kept=3)
    ca = MemoryCa()
    model = Model(random.Random(seed), clock)
    for days in (0, 85, 200, 200):  # each round has a new leader
        async with open_harness(storage, clock=clock, ca=ca) as harness:
            for _ in range(20):
                await model.step(harness)
                await model.verify(harness)
            await model.clean_up(harness, days)
            await model.verify(harness)


async def test_certificate_that_an_earlier_release_deleted_survives_the_reuse_of_its_id() -> None:
    async with open_harness() as harness:
        with without_archive():
            first = await request(harness, WWW)
            await harness.removal.delete(WWW, revoke=False)
            assert await harness.services.certificates.restoration.restore(WWW, ALICE) == first
            await harness.removal.delete(WWW, revoke=False)
        assert not await harness.storage.list(ARCHIVE)
        [entry] = (await read_page(harness, search="example.com")).rows
        await request(harness, WWW)
        restored = await harness.services.certificates.restoration.restore(
            WWW, ALICE, deletion_id=entry.deletion_id, new_name="mail"
        )
        assert (restored.cert, restored.private_key) == (first.cert, first.private_key)


async def test_backup_has_deleted_certificates() -> None:
    async with open_harness() as harness:
        await request(harness, WWW)
        renewed = await harness.certificates.renew(WWW, "a test")
        await harness.removal.delete(WWW, revoke=False)
        backup = await create_backup_bytes(harness.storage)
    storage = MemoryStorage(MovableClock(FixedClock().now() + timedelta(hours=1)))
    await restore(backup, storage, STORAGE_PREFIXES)
    async with open_harness(storage, ca=harness.ca) as harness:
        restored = await harness.services.certificates.restoration.restore(WWW, ALICE)
        assert (restored.cert, restored.private_key) == (renewed.cert, renewed.private_key)


async def test_host_that_is_bound_to_an_id_cannot_restore_an_earlier_certificate_with_other_names() -> None:
    host = attrs.evolve(ALICE, domains=("host.example",), certificates=(WWW.key,))
    async with open_harness() as harness:
        for domain in ("secret.example", "host.example"):
            await request(harness, WWW, domain)
            await harness.removal.delete(WWW, revoke=False)
        [entry] = (await read_page(harness, search="secret")).rows
        with pytest.raises((CertificateNotFound, NameNotAllowed)):
            await harness.services.certificates.restoration.restore(WWW, host, deletion_id=entry.deletion_id)


class InterruptedStorage(MemoryStorage):
    """Storage that fails after a number of requests."""

    requests_left: int | None = None

    async def _checkpoint(self) -> None:
        await super()._checkpoint()
        if self.requests_left == 0:
            raise StorageUnavailable("interrupted")
        if self.requests_left is not None:
            self.requests_left -= 1


async def test_next_leader_completes_a_restore_that_was_interrupted_at_any_request() -> None:
    for allowed_requests in itertools.count():
        storage = InterruptedStorage(FixedClock())
        async with open_harness(storage) as harness:
            first = await request(harness, WWW)
            await harness.removal.delete(WWW, revoke=False)
            second = await request(harness, WWW)
            storage.requests_left = allowed_requests
            with suppress(StorageUnavailable):
                await harness.services.certificates.restoration.restore(WWW, ALICE, new_name="mail")
                return
        storage.requests_left = None
        async with open_harness(storage, ca=harness.ca) as harness:
            if (await read_page(harness)).total:
                await harness.services.certificates.restoration.restore(WWW, ALICE, new_name="mail")
            await harness.removal.delete(WWW, revoke=True)
            assert [cert for cert, _ in harness.ca.revoked] == [second.cert]
            assert (await harness.certificates.get(MAIL)).private_key == first.private_key


async def test_deletion_during_the_first_order_does_not_claim_that_the_certificate_is_gone(autojump_clock) -> None:
    async def validate_slowly(step: str) -> None:
        await trio.sleep(10 if step == "validate" else 0)

    async with open_harness(before=validate_slowly) as harness:
        await harness.certificates.begin_request(ALICE, certificate_params(name=WWW.name))
        await trio.sleep(1)
        for revoke in (False, True):
            with pytest.raises(OperationInProgress, match="nothing was deleted"):
                await harness.removal.delete(WWW, revoke=revoke, caller=ALICE)
        outsider = attrs.evolve(ALICE, domains=("other.example",), limits_reading=True)
        with pytest.raises(CertificateNotFound):
            await harness.removal.delete(WWW, revoke=False, caller=outsider)
