"""`storage restore` keeps the facts, and the review names the revoked certificates that the snapshot lacks."""

from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest

from acme_manager.cli import storage as command
from acme_manager.services.backup.restore_record import RESTORE_REVIEWS, REVIEW_KEY
from acme_manager.services.collections.catalog import list_declarations
from acme_manager.services.collections.stored import StoredCollection
from acme_manager.services.private_ca.declarations import REVOKED_CERTIFICATES
from tests.unit.services.backup.sample_records import store_sample_records
from tests.unit.services.collections.all_samples import SAMPLES
from tests.unit.services.collections.harness import FaultyStorage
from tests.unit.services.world import open_world


@pytest.mark.parametrize("snapshot_cluster", ["same", "other"])
async def test_facts_are_merged_into_the_restored_snapshot(monkeypatch, tmp_path, snapshot_cluster):
    samples = {sample.declaration: sample for sample in SAMPLES}
    fact_samples = [samples[declaration] for declaration in list_declarations() if declaration.holds_facts]
    storage = FaultyStorage()
    await store_sample_records(storage, samples[REVOKED_CERTIFICATES], {"ea": 1})
    snapshot = storage.take_snapshot()
    collections = [await store_sample_records(storage, sample, {sample.keys[0]: 1}) for sample in fact_samples]
    expected = [(await stored.read_all()).entries for stored in collections]
    monkeypatch.setattr(command, "open_vault", lambda *_: nullcontext(storage))
    monkeypatch.setattr(command, "snapshots", AsyncMock())
    command.snapshots.restore_snapshot.side_effect = lambda *_: storage.restore(snapshot)
    admin_client = AsyncMock()
    admin_client.fetch_health.side_effect = [Mock(cluster_id="same"), Mock(cluster_id=snapshot_cluster)]
    vault = Mock(certificate_prefix="certificates", token_prefix="tokens")

    await command._restore_into_running_cluster(Mock(folder=Mock(path=tmp_path)), admin_client, vault, tmp_path)

    assert [(await stored.read_all()).entries for stored in collections] == expected
    if snapshot_cluster == "other":
        review = await StoredCollection(RESTORE_REVIEWS, storage, "certificates").read(REVIEW_KEY)
        assert review.unknown_serials == (samples[REVOKED_CERTIFICATES].keys[0],)


async def test_leader_that_never_saw_the_complete_crl_lists_the_merged_revocations():
    async with open_world() as world:
        reviews = world.services.access.restore_reviews
        await reviews.record_rollback([], [])
        handler = world.services.private_cas._recovered_revocations
        await handler.hold_restored_certificates([0xC], are_all_after_backup=False)
        assert reviews.require_open_review().unknown_serials == ("c",)
