"""Retirements of roots outlast damage and rollbacks, and the records of CRLs expire as declared."""

from datetime import timedelta

import pytest

from acme_manager.common.errors import Unavailable
from acme_manager.server.services.collections.offline import OfflineCollection
from acme_manager.server.services.features.private_ca import declarations as ca
from acme_manager.server.services.features.private_ca.records import PrivateCaRecords
from tests.fakes.hierarchy import to_pem
from tests.fakes.offline_ca import ROOT
from tests.unit.server.services.collections.harness import FaultyStorage, Node
from tests.unit.server.services.harness import NOW


@pytest.mark.parametrize("is_shared", [True, False])
@pytest.mark.parametrize(
    ("declaration", "entry", "list_roots"),
    [
        (ca.RETIRED_ROOTS, ca.PemRecord(to_pem(ROOT.certificate)), PrivateCaRecords.list_retired_roots),
        (ca.LOST_ROOTS, ca.Fingerprints(("ab",)), PrivateCaRecords.list_lost_roots),
    ],
)
async def test_root_stays_retired_after_rollback_and_damage(declaration, entry, list_roots, is_shared) -> None:
    storage = FaultyStorage()
    node = await Node(declaration, storage).lead()
    records = PrivateCaRecords(node.registry)
    snapshot = storage.take_snapshot()
    await OfflineCollection(declaration, storage, "certificates").edit("", lambda _: entry)
    if is_shared:
        await node.registry.reconcile(after_rollback=False)
    else:
        await list_roots(records)

    storage.restore(snapshot)
    assert len(await list_roots(records)) == 1
    storage.seed(node.collection.stored.locate_path(""), {"damaged": True})
    assert len(await list_roots(records)) == 1

    restarted = await Node(declaration, storage).lead()
    with pytest.raises(Unavailable, match=declaration.kind.path):
        await list_roots(PrivateCaRecords(restarted.registry))


async def test_cleanup_of_collections_removes_only_expired_records() -> None:
    node = await Node(ca.CRL_ADDITIONS, FaultyStorage()).lead()
    records = PrivateCaRecords(node.registry)
    for days in (89, 91):
        await records.add_expired([days], NOW - timedelta(days=days))
        expiry = NOW + timedelta(days=90 - days)
        await records.add_crl_addition(ca.CrlAddition(crl_scope=str(days), pem="PEM", ca_expiry=expiry))
    await node.registry.clean_up()
    assert await records.list_expired_serials() == {89}
    assert [addition.crl_scope for addition in await records.list_crl_additions()] == ["89"]
