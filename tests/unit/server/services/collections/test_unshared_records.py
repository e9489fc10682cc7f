"""The records of certificates and private CAs are read and written exactly as release 0.2.0 stores them."""

import pytest

from acme_manager.common.errors import StorageDenied
from acme_manager.common.storage.keys import OnRestore
from acme_manager.domain.certificates.certificate import certificate_to_json, stored_certificate_to_json
from acme_manager.server.services.certificate_store.archive import DELETED_CERTIFICATES
from acme_manager.server.services.certificate_store.pending_csrs import PENDING_CSRS
from acme_manager.server.services.collections.offline import OfflineCollection
from acme_manager.server.services.features.private_ca import declarations as ca
from acme_manager.server.services.revocation.copies import REVOCATION_COPIES
from tests.unit.server.services.collections.harness import FaultyStorage, Node, Note, declare_notes
from tests.unit.server.services.collections.samples.certificates import CERTIFICATE, STORED

SECRET = stored_certificate_to_json(STORED)
TIME = "2026-01-02T03:04:05"
OLD_RECORDS = {
    "csrs/alice/www": (
        PENDING_CSRS,
        {"request": certificate_to_json(CERTIFICATE), "csr_pem": "CSR", "private_key": "KEY", "created_at": 1},
    ),
    "deleted/alice/0/0a-1-0b": (
        DELETED_CERTIFICATES,
        {"secret": SECRET, "version": 2, "written_at": f"{TIME}Z"},
    ),
    "unrevoked/alice/www/a1": (
        REVOCATION_COPIES,
        {
            **SECRET,
            "unrevoked_version": 2,
            "unrevoked_created": f"{TIME}+00:00",
            "unrevoked_reason": 4,
            "unrevoked_error": "timeout",
        },
    ),
    "house-ca": (ca.BUILTIN_CA, {"pem": "PEM"}),
    "house-ca-revoked/a1": (ca.REVOKED_CERTIFICATES, {"pem": "PEM"}),
    "private-ca/retired-roots": (ca.RETIRED_ROOTS, {"pem": "PEM"}),
    "private-ca/lost-roots": (ca.LOST_ROOTS, {"fingerprints": ["ab"]}),
    "private-ca/crl-additions/1": (ca.CRL_ADDITIONS, {"crl_scope": "a", "pem": "PEM", "ca_expiry": f"{TIME}Z"}),
}


@pytest.mark.parametrize("name", OLD_RECORDS)
async def test_encoding_is_unchanged(name: str) -> None:
    declaration, fields = OLD_RECORDS[name]
    path = f"certificates/.acme-manager/{name}"
    value = {"owner": ".acme-manager", **fields}
    storage = FaultyStorage()
    storage.seed(path, value)
    stored = OfflineCollection(declaration, storage, "certificates")
    [(key, entry)] = (await stored.read_all()).entries.items()
    node = await Node(declaration, storage).lead()
    await node.collection.expire(key)
    assert not (await storage.get(path)).value
    await stored.edit(key, lambda _: entry)
    assert (await storage.get(path)).value == value


async def test_record_that_may_not_be_removed_is_emptied_and_loses_its_secret() -> None:
    class StorageWithoutPurge(FaultyStorage):
        async def purge(self, key: str) -> None:
            raise StorageDenied(key)

    storage = StorageWithoutPurge()
    node = await Node(declare_notes(OnRestore.REVERT, sharing=None, has_secrets=True), storage).lead()
    await node.collection.edit("a", lambda _: Note(1))
    await node.collection.delete("a")
    assert await node.collection.stored.read("a") is None
    assert (await storage.get(node.collection.stored.locate_path("a"), 1)).value is None


async def test_reviewed_record_leaves_a_tombstone_that_even_another_leader_purges_later() -> None:
    storage = FaultyStorage()
    notes = declare_notes(PENDING_CSRS.kind.on_restore, sharing=None, has_secrets=True)
    node = await Node(notes, storage).lead()
    await node.collection.edit("a", lambda _: Note(1, "hunter2"))
    await node.collection.delete("a")
    assert "hunter2" not in str(storage.take_snapshot())
    node = await Node(notes, storage).lead()
    assert not await node.collection.stored.read_all_or_skip()
    for names in (["a"], []):
        await node.registry.clean_up()
        assert await node.collection.stored.list_names() == names


async def test_unshared_kind_has_no_table_that_would_look_empty() -> None:
    node = await Node(declare_notes(OnRestore.REVERT, sharing=None), FaultyStorage()).lead()
    await node.collection.edit("a", lambda _: Note(1))
    assert not node.collection.is_complete
    with pytest.raises(ValueError, match="not shared"):
        node.collection.table.get("a")
