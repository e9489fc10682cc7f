"""Deleted certificates can be restored, and leftovers of the deletion cause no harm."""

from __future__ import annotations

import attrs
import pytest

from acme_manager.common.errors import (
    CertificateExists,
    CertificateNotFound,
    Conflict,
    InputRejected,
    IssuerUnavailable,
    NameNotAllowed,
    RevocationPending,
    StorageDenied,
)
from acme_manager.domain.request_bodies import RevocationReason
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import ALICE, FixedClock, certificate_params, open_harness
from tests.unit.server.services.revocation.samples import (
    EXAMPLE,
    KEY,
    UNREVOKED_PATH,
    create_sample_certificates,
    list_valid_versions,
    pending_revocations,
)

SHOP_ONLY = attrs.evolve(ALICE, id="t-shop", domains=("shop.example",))
WILDCARD_TOKEN = attrs.evolve(ALICE, id="t-looks", domains=("*example.com",))


@pytest.mark.exhaustive
async def test_restore_returns_the_same_certificate_with_its_other_versions() -> None:
    async with open_harness() as harness:
        made = await create_sample_certificates(harness)
        before = await harness.certificates.get(EXAMPLE)
        for _ in range(2):
            await harness.removal.delete(EXAMPLE, revoke=False, caller=ALICE)
            await harness.services.certificates.restoration.restore(EXAMPLE, WILDCARD_TOKEN)
            assert await harness.certificates.get(EXAMPLE) == before
            # New labels make another version, of which the next deletion has to know.
            before = await harness.certificates.update(
                ALICE, certificate_params(san="www.example.com", labels=f"n={_}")
            )
        assert len(harness.ca.placed) == 3
        await harness.removal.delete(EXAMPLE, revoke=True)
        assert {cert for cert, _ in harness.ca.revoked} == {stored.cert for stored in made}
        assert (await list_valid_versions(harness), await harness.storage.list(UNREVOKED_PATH)) == ([], [])


async def test_restore_is_refused_over_a_later_certificate_or_without_permission() -> None:
    async with open_harness() as harness:
        with pytest.raises(CertificateNotFound):
            await harness.services.certificates.restoration.restore(EXAMPLE, ALICE)
        await harness.certificates.request(ALICE, certificate_params())
        with pytest.raises(CertificateExists):
            await harness.services.certificates.restoration.restore(EXAMPLE, ALICE)
        await harness.removal.delete(EXAMPLE, revoke=False)
        with pytest.raises(NameNotAllowed):
            await harness.services.certificates.restoration.restore(EXAMPLE, SHOP_ONLY)
        with pytest.raises(CertificateNotFound):
            await harness.services.certificates.restoration.restore(
                EXAMPLE, attrs.evolve(SHOP_ONLY, limits_reading=True)
            )
        second = await harness.certificates.request(ALICE, certificate_params())
        with pytest.raises(CertificateExists):
            await harness.services.certificates.restoration.restore(EXAMPLE, ALICE)
        assert (await harness.certificates.get(EXAMPLE)).cert == second.cert


async def test_revoked_certificate_cannot_be_restored_even_if_still_in_vault() -> None:
    class Strict(MemoryStorage):
        async def destroy_versions(self, key: str, versions: object) -> None:
            raise StorageDenied(f"Vault denies update on secret/destroy/{key}")

    async with open_harness(Strict(FixedClock())) as harness:
        await harness.certificates.request(ALICE, certificate_params())
        await harness.removal.delete(EXAMPLE, revoke=True, reason=RevocationReason.keyCompromise)
        with pytest.raises(InputRejected, match="revoked"):
            await harness.services.certificates.restoration.restore(EXAMPLE, ALICE)
        assert (await harness.storage.get(KEY)).value is None
        assert harness.certificates.list(ALICE.read_access) == []


async def test_certificate_with_a_pending_revocation_is_not_restored() -> None:
    async def before(step: str) -> None:
        if step == "revoke":
            raise IssuerUnavailable("away")

    async with open_harness(before=before) as harness:
        made = await harness.certificates.request(ALICE, certificate_params())
        with pytest.raises(RevocationPending):
            await harness.removal.delete(EXAMPLE, revoke=True)
        await harness.removal.delete(EXAMPLE, revoke=False)
    async with open_harness(harness.storage) as following:
        with pytest.raises(Conflict, match="its revocation is pending"):
            await following.services.certificates.restoration.restore(EXAMPLE, ALICE)
        await pending_revocations(following).run_once()
        assert following.ca.revoked == [(made.cert, None)]
