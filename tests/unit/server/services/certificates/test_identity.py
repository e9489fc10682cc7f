"""A certificate keeps its UID, and inherits nothing from a deleted certificate that had its ID."""

from __future__ import annotations

from contextlib import nullcontext

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.common.errors import CertificateNotFound
from acme_manager.domain.certificates.certificate import CertificateId, StoredCertificate
from acme_manager.domain.certificates.identity import has_derived_uid
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.server.services.certificate_store.archive import compute_deletion_id
from acme_manager.server.services.certificate_store.shared_names import find_shared_names
from tests.unit.server.formats.old_writers import without_archive, without_uids
from tests.unit.server.services.harness import ALICE, Harness, certificate_params, open_harness

pytestmark = pytest.mark.exhaustive

WWW = CertificateId("alice", name="www")
BLOG = attrs.evolve(ALICE, domains=("blog.example",), limits_reading=True)


async def create_and_renew(harness: Harness, domain: str) -> list[StoredCertificate]:
    first = await harness.certificates.request(ALICE, certificate_params(name="www", domain=domain))
    return [first, await harness.certificates.renew(WWW, "a test")]


async def create_deleted(harness: Harness, domain: str) -> list[StoredCertificate]:
    versions = await create_and_renew(harness, domain)
    await harness.removal.delete(WWW, revoke=False)
    return versions


def assert_revoked(harness: Harness, versions: list[StoredCertificate]) -> None:
    assert {cert for cert, _ in harness.ca.revoked} == {stored.cert for stored in versions}


@pytest.mark.parametrize("is_deleted_first", [False, True])
@pytest.mark.parametrize(
    ("deleted_in", "created_in"),
    [
        (without_archive, without_archive),
        (without_uids, without_uids),
        (without_uids, nullcontext),
        (nullcontext, nullcontext),
    ],
)
async def test_successor_neither_lists_nor_revokes_a_hidden_certificate(deleted_in, created_in, is_deleted_first):
    async with open_harness() as harness:
        with deleted_in():
            await create_deleted(harness, "checkout.example")
        with created_in():
            own = await create_and_renew(harness, "blog.example")
        assert has_derived_uid(own[0].certificate) == (created_in != nullcontext)
        listed = await harness.certificates.list_versions(WWW)
        assert {version.serial for version in listed} == {stored.certificate.serial for stored in own}
        assert len(harness.certificates.get_visible_attempts(WWW, BLOG.read_access)) == len(own)
        await harness.removal.revoke_replaced_versions(WWW, BLOG)
        assert_revoked(harness, own[:1])
        if is_deleted_first:
            await harness.removal.delete(WWW, revoke=False)
        await harness.removal.delete(WWW, revoke=True, reason=RevocationReason.keyCompromise, caller=BLOG)
        assert_revoked(harness, own)
        assert not await harness.certificates.list_valid_versions(WWW)


@pytest.mark.parametrize("data_format", [without_uids, nullcontext])
async def test_deleted_certificate_is_revoked_by_its_deletion_id(data_format):
    async with open_harness() as harness:
        with data_format():
            deleted = await create_deleted(harness, "checkout.example")
            await create_and_renew(harness, "blog.example")
        deletion_id = compute_deletion_id(deleted[-1].certificate)
        with pytest.raises(CertificateNotFound):
            await harness.removal.revoke_deleted(WWW, deletion_id, BLOG, None)
        await harness.removal.revoke_deleted(WWW, deletion_id, ALICE, None)
        assert_revoked(harness, deleted)
        assert len(await harness.certificates.list_valid_versions(WWW)) == 2


async def test_key_compromise_includes_the_certificate_that_was_replaced():
    async with open_harness() as harness:
        versions = await create_deleted(harness, "blog.example") + await create_and_renew(harness, "blog.example")
        await harness.removal.delete(WWW, revoke=True, reason=RevocationReason.keyCompromise)
        assert_revoked(harness, versions)


async def test_old_certificates_with_one_id_get_different_uids_and_keep_their_versions():
    async with open_harness() as harness:
        with without_uids():
            deleted = await create_deleted(harness, "blog.example")
            successor = (await create_and_renew(harness, "blog.example"))[-1].certificate
        moves = harness.services.certificate_moves
        renamed = await moves.move(successor, replace(successor, name="new"), preview=False)
        restored = await harness.services.certificates.restoration.restore(WWW, ALICE)
        assert successor.ref.uid == renamed.ref.uid != restored.certificate.ref.uid
        assert len(await harness.certificates.list_valid_versions(renamed.id)) == 2
        await harness.removal.delete(WWW, revoke=True)
        assert_revoked(harness, deleted)


@pytest.mark.parametrize("data_format", [without_uids, nullcontext])
async def test_transferred_certificate_shares_no_name_with_itself(data_format):
    async with open_harness() as harness:
        with data_format():
            issued = (await harness.certificates.request(ALICE, certificate_params())).certificate
            moved = await harness.services.certificate_moves.move(issued, replace(issued, owner="bob"), preview=False)
        assert not await find_shared_names(harness.state, [issued, moved])
