"""`storage restore-snapshot` keeps the facts, pauses bulk operations, notifies the nodes and opens a review."""

from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest

from acme_manager.domain.bulk_operations.operation import BulkOperationState
from acme_manager.domain.cluster import formats
from acme_manager.server.cli.data import storage as command
from acme_manager.server.ring.storage_guard.identity import StorageIdentity, StorageVerificationState, StorageWatermark
from acme_manager.server.services.backup.inventory import RestoredEntries
from acme_manager.server.services.backup.restore_record import open_fence_store
from acme_manager.server.services.backup.review_record import RESTORE_REVIEWS, REVIEW_KEY
from acme_manager.server.services.collections.catalog import list_declarations
from acme_manager.server.services.collections.stored import StoredCollection
from acme_manager.server.services.features.private_ca.declarations import REVOKED_CERTIFICATES
from tests.unit.server.services.backup.sample_records import store_sample_records
from tests.unit.server.services.collections.all_samples import SAMPLES
from tests.unit.server.services.collections.harness import FaultyStorage
from tests.unit.server.services.collections.samples import bulk_operations
from tests.unit.server.services.harness import open_harness

VAULT = Mock(certificate_prefix="certificates", token_prefix="tokens")


@pytest.fixture
def storage(monkeypatch):
    storage = FaultyStorage()
    monkeypatch.setattr(command, "open_vault", lambda *_: nullcontext(storage))
    monkeypatch.setattr(command, "snapshots", AsyncMock())
    return storage


@pytest.mark.parametrize("snapshot_cluster", ["same", "other"])
async def test_facts_are_merged_into_the_restored_snapshot(storage, tmp_path, snapshot_cluster):
    samples = {sample.declaration: sample for sample in SAMPLES}
    fact_samples = [samples[declaration] for declaration in list_declarations() if declaration.holds_facts]
    await store_sample_records(storage, samples[REVOKED_CERTIFICATES], {"ea": 1})
    snapshot = storage.take_snapshot()
    collections = [await store_sample_records(storage, sample, {sample.keys[0]: 1}) for sample in fact_samples]
    expected = [(await stored.read_all()).entries for stored in collections]
    command.snapshots.restore_snapshot.side_effect = lambda *_: storage.restore(snapshot)
    admin_client = AsyncMock()
    admin_client.fetch_health.side_effect = [Mock(cluster_id="same"), Mock(cluster_id=snapshot_cluster)]

    await command._restore_into_running_cluster(Mock(folder=Mock(path=tmp_path)), admin_client, VAULT, tmp_path)

    assert [(await stored.read_all()).entries for stored in collections] == expected
    if snapshot_cluster == "other":
        review = await StoredCollection(RESTORE_REVIEWS, storage, "certificates").read(REVIEW_KEY)
        assert review.unknown_serials == (samples[REVOKED_CERTIFICATES].keys[0],)


@pytest.mark.parametrize("are_nodes_running", [False, True])
async def test_restored_bulk_operation_is_paused(storage, monkeypatch, tmp_path, are_nodes_running):
    operations = await store_sample_records(storage, bulk_operations.SAMPLES[0], {"1": 1})
    node = Mock(folder=Mock(path=tmp_path))
    if are_nodes_running:
        await command._restore_into_running_cluster(node, AsyncMock(), VAULT, tmp_path)
    else:
        monkeypatch.setattr(command, "run_embedded_storage_for_command", Mock(return_value=nullcontext()))
        monkeypatch.setattr(command, "audit_command", Mock(return_value=nullcontext()))
        await command._restore_before_first_start(node, Mock(vault=VAULT), Mock(), tmp_path)
    assert (await operations.read("1")).state is BulkOperationState.PAUSED


@pytest.mark.parametrize(("known_version", "is_copy_used"), [(5, True), (4, False)])
async def test_only_a_current_copy_outranks_the_review_of_the_command(storage, tmp_path, known_version, is_copy_used):
    records = open_fence_store(storage, "certificates")
    identity = StorageIdentity(id="cluster", format=formats.NEWEST)
    await records.write_identity(identity, 0)
    snapshot = storage.take_snapshot()
    for version in range(1, 5):
        await records.write_identity(identity, version)
    command.snapshots.restore_snapshot.side_effect = lambda *_: storage.restore(snapshot)

    await command._restore_into_running_cluster(Mock(folder=Mock(path=tmp_path)), AsyncMock(), VAULT, tmp_path)

    restored, version = await records.read_identity()
    view = StorageVerificationState(identity=restored, version=version, is_proven_original=True)
    watermark = StorageWatermark(identity=identity, version=known_version)
    assert view.after_watermark_check(watermark, None, None, is_leader=True).is_rolled_back == is_copy_used


async def test_entry_that_two_rollbacks_have_changed_is_listed_once():
    async with open_harness() as harness:
        reviews = harness.services.access.restore_reviews
        for change in ("lost", "back"):
            await reviews.record_rollback([], [], [RestoredEntries.from_names("Tokens", change, ["a"])])
        assert reviews.require_open_review().entries == (RestoredEntries.from_names("Tokens", "unknown", ["a"]),)


async def test_leader_that_never_saw_the_complete_crl_lists_the_merged_revocations():
    async with open_harness() as harness:
        reviews = harness.services.access.restore_reviews
        await reviews.record_rollback([], [])
        handler = harness.services.features.private_cas._recovered_revocations
        await handler.hold_restored_certificates([0xC], are_all_after_backup=False)
        assert reviews.require_open_review().unknown_serials == ("c",)
