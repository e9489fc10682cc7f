"""Deleted certificates can be restored, and leftovers of the deletion cause no harm."""

from __future__ import annotations

import attrs
import pytest

from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.errors import CertificateExists, CertificateNotFound, InputRejected, NameNotAllowed, StorageDenied
from acme_manager.services.certificates.deletion import PendingDeletion
from tests.fakes.storage import MemoryStorage
from tests.unit.services.harness import ALICE, NOW, FixedClock, certificate_params, open_world
from tests.unit.services.revocation.samples import (
    EXAMPLE,
    KEY,
    UNREVOKED_PATH,
    create_sample_certificates,
    list_valid_versions,
    unrevoked,
)

SHOP_ONLY = attrs.evolve(ALICE, id="t-shop", domains=("shop.example",))
WILDCARD_TOKEN = attrs.evolve(ALICE, id="t-looks", domains=("*example.com",))


async def test_restore_returns_the_same_certificate_with_its_other_versions() -> None:
    async with open_world() as world:
        made = await create_sample_certificates(world)
        before = await world.certificates.get(EXAMPLE)
        for _ in range(2):
            await world.removal.delete(EXAMPLE, revoke=False, caller=ALICE)
            await world.services.certificates.restoration.restore(EXAMPLE, WILDCARD_TOKEN)
            assert await world.certificates.get(EXAMPLE) == before
            # New labels make another version, of which the next deletion has to know.
            before = await world.certificates.update(ALICE, certificate_params(san="www.example.com", labels=f"n={_}"))
        assert len(world.ca.placed) == 3
        await world.removal.delete(EXAMPLE, revoke=True)
        assert {cert for cert, _ in world.ca.revoked} == {stored.cert for stored in made}
        assert (await list_valid_versions(world), await world.storage.list(UNREVOKED_PATH)) == ([], [])


async def test_restore_is_refused_over_a_later_certificate_or_without_permission() -> None:
    async with open_world() as world:
        with pytest.raises(CertificateNotFound):
            await world.services.certificates.restoration.restore(EXAMPLE, ALICE)
        await world.certificates.request(ALICE, certificate_params())
        with pytest.raises(CertificateExists):
            await world.services.certificates.restoration.restore(EXAMPLE, ALICE)
        await world.removal.delete(EXAMPLE, revoke=False)
        with pytest.raises(NameNotAllowed):
            await world.services.certificates.restoration.restore(EXAMPLE, SHOP_ONLY)
        with pytest.raises(CertificateNotFound):
            await world.services.certificates.restoration.restore(EXAMPLE, attrs.evolve(SHOP_ONLY, limits_reading=True))
        second = await world.certificates.request(ALICE, certificate_params())
        with pytest.raises(CertificateExists):
            await world.services.certificates.restoration.restore(EXAMPLE, ALICE)
        assert (await world.certificates.get(EXAMPLE)).cert == second.cert


async def test_revoked_certificate_cannot_be_restored_even_if_still_in_vault() -> None:
    class Strict(MemoryStorage):
        async def destroy_versions(self, key: str, versions: object) -> None:
            raise StorageDenied(f"Vault denies update on secret/destroy/{key}")

    async with open_world(Strict(FixedClock())) as world:
        await world.certificates.request(ALICE, certificate_params())
        await world.removal.delete(EXAMPLE, revoke=True, reason=RevocationReason.keyCompromise)
        with pytest.raises(InputRejected, match="revoked"):
            await world.services.certificates.restoration.restore(EXAMPLE, ALICE)
        assert (await world.storage.get(KEY)).value is None
        assert world.certificates.list(ALICE.read_access) == []


async def test_old_deletion_marker_does_not_revoke_a_restored_certificate() -> None:
    async with open_world() as world:
        made = await world.certificates.request(ALICE, certificate_params())
        noted = PendingDeletion(certificate=EXAMPLE.key, serial=made.certificate.serial, at=to_unix_milliseconds(NOW))
        await world.removal.pending_deletions.edit(noted.certificate, lambda _: noted)
        await world.removal.delete(EXAMPLE, revoke=False)
        await world.services.certificates.restoration.restore(EXAMPLE, ALICE)
    async with open_world(world.storage, ca=world.ca) as world:
        await world.certificates.wait_for_order(EXAMPLE)
        assert (await world.certificates.get(EXAMPLE)).cert == made.cert
        assert (await unrevoked(world).run_once(), world.ca.revoked) == ({"revoked": 0, "left": 0}, [])
