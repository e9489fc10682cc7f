"""A restore hides no compromised key, revocation or lost certificate."""

import json
from contextlib import nullcontext
from datetime import timedelta
from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest
import trio
import trio.testing

from acme_manager.common.errors import NameOnHold
from acme_manager.common.storage import keys
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.access.token import Token
from acme_manager.server.cli.data import storage as storage_commands
from acme_manager.server.services.backup.inventory import describe_token
from acme_manager.server.services.backup.restore_record import record_restore_under_running_nodes
from acme_manager.server.services.backup.review_record import RESTORE_REVIEWS, REVIEW_KEY, RestoreReview
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.collections.batch import write_batch
from acme_manager.server.services.collections.offline import OfflineCollection
from acme_manager.server.services.collections.stored import StoredCollection
from acme_manager.server.services.leader.token_reconciler import TokenReconciler
from tests.unit.server.cli.data.backup_commands import create_storage
from tests.unit.server.services.backup.helpers import create_backup_bytes, restore
from tests.unit.server.services.collections.old_data import read_entries, write_old_entries
from tests.unit.server.services.features.imports.buyer import open_buyer


async def test_paused_key_replacement_still_alerts_the_owner_and_the_administrators():
    async with open_buyer() as buyer:
        await buyer.buy()
        started = await buyer.send("POST", "certificate/replace-key", 202, name="shop")
        await buyer.admin.send("POST", f"operations/{started['operation']}/pause")
        [certificate] = await buyer.send("GET", "certificates")
        assert certificate["health"]["level"] == "at_risk"
        alerts = await buyer.admin.send("GET", "alerts")
        assert [alert["severity"] for alert in alerts if "is paused" in alert["title"]] == ["critical"]


async def test_review_of_a_snapshot_names_lost_certificates(monkeypatch):
    async with open_buyer() as buyer:
        harness = buyer.api.harness
        await buyer.buy()
        await harness.storage.purge("certificates/alice/shop")
        monkeypatch.setattr(harness.cluster.storage, "is_rolled_back", AsyncMock(return_value=True))
        await buyer.api.services.resync()
        group = (await buyer.admin.send("GET", "restore-review"))["entries"][0]
        assert (group["kind"], group["change"], group["names"]) == ("Certificates", "lost", ["alice/shop"])


async def test_replacing_restore_keeps_revocations_and_the_record_that_the_earlier_release_reads():
    storage = create_storage("production")
    await write_old_entries(storage, {"revoked/a0/public": "1"})
    backup = await create_backup_bytes(storage)
    later = {"revoked/a1/public": "1", "revoked-client/a2/public": "1"}
    await write_old_entries(storage, later)
    await restore(backup, storage, replacing=True)
    record = await storage.get(keys.PERSISTED_ENTRIES.build_path("certificates"))
    assert json.loads(record.value["entries"]) == {"revoked/a0/public": "1"}
    assert await read_entries(storage) == {"revoked/a0/public": "1", **later}


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_row_cached", [True, False])
async def test_stored_certificate_with_a_revoked_serial_number_is_an_outage(is_row_cached):
    async with open_buyer() as buyer:
        services = buyer.api.services
        issued = await buyer.send("POST", "certificate", 201, issuer="test", domain="shop.example.com")
        if is_row_cached:
            await buyer.send("GET", "certificates")
        until = services.clock.now().replace(year=2100)
        async with write_batch() as batch:
            RevokedSerials(buyer.api.harness.base).record_serial(batch, issued["serial"], "test", until)
        [certificate] = await buyer.send("GET", "certificates")
        assert (certificate["status"], certificate["health"]["level"]) == ("revoked", "outage")


async def test_review_names_lost_entries_although_an_earlier_restore_has_changed_the_cluster_id():
    backup = await create_backup_bytes(create_storage("production", ""))
    storage = create_storage("restored", "")
    storage.seed(keys.TEAM.build_path("certificates", "web"), {"owner": "web"})
    await restore(backup, storage, replacing=True)
    review = await StoredCollection(RESTORE_REVIEWS, storage, "certificates").read(REVIEW_KEY)
    assert [(group.kind, group.change, *group.names) for group in review.entries] == [("Teams", "lost", "web")]
    assert review.may_lack_leaked_keys


@pytest.mark.exhaustive
async def test_replacing_restore_keeps_more_compromised_keys_than_one_record_holds():
    storage = create_storage("production")
    compromised = [(f"leaked/{number:064x}", "1900000000000") for number in range(12_500)]
    await write_old_entries(storage, dict(compromised[:6_000]))
    backup = await create_backup_bytes(storage)
    await write_old_entries(storage, dict(compromised))
    await restore(backup, storage, replacing=True)
    assert await read_entries(storage) == dict(compromised)


@pytest.mark.exhaustive
async def test_restore_holds_no_certificate_that_was_revoked_before_the_backup():
    storage = create_storage("production", "")
    async with open_buyer(storage=storage) as buyer:
        serials = []
        for name in ("before", "after"):
            issued = await buyer.send("POST", "certificate", 201, issuer="test", domain="example.com", name=name)
            serials.append(int(issued["serial"], 16))
    storage.seed(keys.PRIVATE_CA_REVOKED.build_path("certificates", f"{serials[0]:x}"), {"pem": ""})
    backup = await create_backup_bytes(storage)
    storage.seed(keys.PRIVATE_CA_REVOKED.build_path("certificates", f"{serials[1]:x}"), {"pem": ""})
    await restore(backup, storage, replacing=True)
    async with open_buyer(storage=storage) as buyer:
        handler = buyer.api.services.features.private_cas._recovered_revocations
        await handler.hold_restored_certificates(serials, are_all_after_backup=False)  # a new engine lacks both
        assert handler.restore_reviews.list_held_certificates() == ["alice/after"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("noticed_by", ["leader", "command"])
async def test_snapshot_with_the_open_review_of_a_backup_holds_later_revocations(noticed_by):
    storage = create_storage("production", "")
    async with open_buyer(storage=storage) as buyer:
        issued = await buyer.send("POST", "certificate", 201, issuer="test", domain="example.com", name="shop")
    await restore(await create_backup_bytes(storage), storage, replacing=True)
    if noticed_by == "command":
        later = SystemClock().now() + timedelta(hours=1)
        await record_restore_under_running_nodes(storage, "certificates", later)
    async with open_buyer(storage=storage) as buyer:
        handler = buyer.api.services.features.private_cas._recovered_revocations
        if noticed_by == "leader":
            await handler.restore_reviews.record_rollback([], [])
        await handler.hold_restored_certificates([int(issued["serial"], 16)], are_all_after_backup=False)
        assert handler.restore_reviews.list_held_certificates() == ["alice/shop"]


@pytest.mark.exhaustive
async def test_replacing_restore_holds_a_revoked_certificate_before_any_node_starts():
    storage = create_storage("production", "")
    async with open_buyer(storage=storage) as buyer:
        await buyer.send("POST", "certificate", 201, issuer="test", domain="valid.example.com", name="valid")
        await buyer.send("POST", "certificate", 201, issuer="test", domain="shop.example.com", name="shop")
        revoked = buyer.api.harness.state.certificates.get("alice/shop")
    backup = await create_backup_bytes(storage)
    storage.seed(keys.PRIVATE_CA_REVOKED.build_path("certificates", f"{int(revoked.serial, 16):x}"), {"pem": ""})
    await restore(backup, storage, replacing=True)
    async with open_buyer(storage=storage) as buyer:
        reviews = buyer.api.services.access.restore_reviews
        assert reviews.list_held_certificates() == ["alice/shop"]
        with pytest.raises(NameOnHold):
            reviews.reject_held_names(None, revoked, revoked)


@pytest.mark.parametrize("have_nodes_noticed", [False, True])
async def test_snapshot_command_leaves_a_review_in_storage(monkeypatch, tmp_path, have_nodes_noticed):
    storage = create_storage("production", "")
    storage.seed("certificates/alice/shop", {"cert": "PEM"})
    reviews = OfflineCollection(RESTORE_REVIEWS, storage, "certificates")

    async def restore_snapshot(*_arguments):
        if have_nodes_noticed:
            await reviews.edit(
                REVIEW_KEY, lambda _: RestoreReview(restored_at=SystemClock().now(), token_ids=("back",))
            )

    monkeypatch.setattr(storage_commands, "snapshots", AsyncMock(restore_snapshot=restore_snapshot))
    monkeypatch.setattr(storage_commands, "open_vault", lambda *_: nullcontext(storage))
    vault = Mock(certificate_prefix="certificates", token_prefix="tokens")
    node = Mock(folder=Mock(path=tmp_path))
    await storage_commands._restore_into_running_cluster(node, AsyncMock(), vault, tmp_path / "snapshot")
    review = await reviews.read(REVIEW_KEY)
    assert review.is_from_running_nodes
    assert any("alice/shop" in group.names for group in review.entries) != have_nodes_noticed
    assert review.token_ids == (("back",) if have_nodes_noticed else None)


def test_review_describes_a_token_without_a_name():
    token = Token(id="t1", token_hash="", username="web", purpose="Anna, laptop")
    assert describe_token(token)["Tokens", "t1"].label == "t1 (web/Anna, laptop)"


@pytest.mark.parametrize(
    "path", [keys.OFFBOARDED_USER.build_path("certificates", "ann"), keys.PERSISTED_ENTRIES.build_path("certificates")]
)
async def test_restores_name_the_unreadable_facts_that_they_erase(monkeypatch, capsys, path):
    storage = create_storage("production")
    backup = await create_backup_bytes(storage)
    storage.seed(path, {"record": "[1", "entries": "[1"})
    monkeypatch.setattr(storage_commands, "open_vault", lambda *_: nullcontext(storage))
    await storage_commands._read_facts(Mock(certificate_prefix="certificates"))
    snapshot_output = capsys.readouterr().out
    await restore(backup, storage, replacing=True)
    review = await StoredCollection(RESTORE_REVIEWS, storage, "certificates").read(REVIEW_KEY)
    assert [(group.change, *group.names) for group in review.entries] == [("lost", path)]
    assert f"Warning: {path} can't be read" in snapshot_output


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_hold_early", [False, True])
async def test_certificate_that_is_renewed_while_a_snapshot_is_reloaded_is_held(monkeypatch, is_hold_early):
    async with open_buyer() as buyer:
        harness = buyer.api.harness
        clock = harness.base.clock
        services = buyer.api.services
        await buyer.send("POST", "certificate", 201, issuer="test", domain="shop.example.com", name="shop")
        revoked_serial = int(harness.state.certificates.get("alice/shop").serial, 16)
        handler = services.features.private_cas._recovered_revocations
        hold = partial(handler.hold_restored_certificates, [revoked_serial], are_all_after_backup=True)
        reviews = services.access.restore_reviews
        record_rollback = reviews.record_rollback

        async def renew_before_the_review(*differences):
            clock.at += timedelta(seconds=5)
            await buyer.send("POST", "certificate/renew", name="shop")
            clock.at += timedelta(seconds=5)
            if is_hold_early:
                nursery.start_soon(hold)
                await trio.testing.wait_all_tasks_blocked()
            await record_rollback(*differences)

        clock.at += timedelta(hours=1)
        monkeypatch.setattr(TokenReconciler, "reconcile_all_tokens", AsyncMock())  # the test token is not in storage
        monkeypatch.setattr(reviews, "record_rollback", renew_before_the_review)
        monkeypatch.setattr(harness.cluster.storage, "is_rolled_back", AsyncMock(return_value=True))
        async with trio.open_nursery() as nursery:
            await services.resync()
        if not is_hold_early:
            await hold()
        assert reviews.list_held_certificates() == ["alice/shop"]
