"""A restore keeps or names the decisions that were made after the backup."""

import json
from unittest.mock import AsyncMock

import pytest

from acme_manager.common.storage import keys
from acme_manager.server.services.backup.inventory import (
    RestoredEntries,
    combine_consecutive_restores,
    read_inventory,
)
from acme_manager.server.services.backup.review_record import RESTORE_REVIEWS, REVIEW_KEY
from acme_manager.server.services.collections.catalog import list_declarations
from acme_manager.server.services.monitoring.notifications.stored_receiver import StoredReceiver
from tests.unit.server.cli.data.backup_commands import create_storage
from tests.unit.server.services.backup.helpers import create_backup_bytes, restore
from tests.unit.server.services.collections.old_data import read_entries, write_old_entries
from tests.unit.server.services.features.imports.buyer import open_buyer
from tests.unit.server.web.browser import administrator

CA = {"ca_dir_url": "https://stored.test/dir"}
DNS = {
    "provider": "rfc2136",
    "zones": ["example.com"],
    "fields": {"RFC2136_NAMESERVER": "127.0.0.1:1", "RFC2136_TSIG_KEY": "key", "RFC2136_TSIG_SECRET": "c2VjcmV0"},
}
CHAT = StoredReceiver(name="chat", to="ntfys://ntfy.example.com/topic")


async def add_entries(buyer):
    await buyer.buy()
    for name in ("ca", "untouched"):
        await buyer.admin.send("PUT", f"issuers/{name}", 201, **CA)
    await buyer.admin.send("PUT", "dns/credentials/zone", 201, **DNS)
    await buyer.api.services.monitoring.receivers.save_receiver("chat", lambda _stored: CHAT)


async def restrict_entries(buyer):
    await buyer.admin.send("PUT", "issuers/ca", **CA, restricted=True)
    await buyer.admin.send("PUT", "dns/credentials/zone", **DNS, owners=["alice"])
    await buyer.api.services.monitoring.receivers.delete_receiver("chat")
    await buyer.send("POST", "certificate/replace-key", 202, name="shop")
    await buyer.api.services.certificates.leaked_keys.run_once()
    await buyer.api.harness.base.collections.flush()


async def has_leaked_key(storage):
    entries = await read_entries(storage)
    return any(key.startswith("leaked/") for key in entries or ())


@pytest.mark.exhaustive
@pytest.mark.parametrize("replacing", [True, False])
async def test_review_names_the_entries_of_a_restored_backup(replacing):
    storage = create_storage("production", "")
    async with open_buyer(storage=storage) as buyer:
        await add_entries(buyer)
        backup = await create_backup_bytes(storage)
        await restrict_entries(buyer)
    target = storage if replacing else create_storage("", "")
    await restore(backup, target, replacing=replacing)
    assert await has_leaked_key(target) == replacing

    async with open_buyer(storage=target) as buyer:
        await buyer.api.services.resync()
        await buyer.api.harness.base.collections.open(RESTORE_REVIEWS).reread(REVIEW_KEY)
        review = await buyer.admin.send("GET", "restore-review")
        page = await (await administrator(buyer.api)).get("restore-review")
    assert "zone" in page.id("restored-entries").text
    entries = [(group["kind"], group["change"], *group["names"]) for group in review["entries"]]
    if replacing:
        assert entries == [
            ("Bulk operations", "lost", "1 (replace)"),
            ("DNS credentials", "reverted", "zone"),
            ("Notification receivers", "back", "chat"),
            ("Stored issuers", "reverted", "ca"),
        ]
    else:
        assert entries == [
            ("DNS credentials", "unknown", "zone"),
            ("Notification receivers", "unknown", "chat"),
            ("Stored issuers", "unknown", "ca", "untouched"),
            ("Certificates", "unknown", "alice/shop"),
            ("Keys of imported certificates", "unknown", "alice/shop"),
        ]


@pytest.mark.exhaustive
async def test_review_names_imports_that_a_restore_has_undone():
    storage = create_storage("production", "")
    async with open_buyer(storage=storage) as buyer:
        await buyer.buy()
        backup = await create_backup_bytes(storage)
        await buyer.buy()
    await restore(backup, storage, replacing=True)
    async with open_buyer(storage=storage) as buyer:
        await buyer.api.services.resync()
        await buyer.api.harness.base.collections.open(RESTORE_REVIEWS).reread(REVIEW_KEY)
        (group,) = (await buyer.admin.send("GET", "restore-review"))["entries"]
    assert (group["kind"], group["change"], group["names"]) == ("Certificates", "reverted", ["alice/shop"])


@pytest.mark.exhaustive
@pytest.mark.parametrize("had_newer_data", [True, False])
async def test_second_restore_lists_what_either_restore_has_changed(had_newer_data):
    storage = create_storage("production", "")
    async with open_buyer(storage=storage) as buyer:
        await add_entries(buyer)
        older_backup = await create_backup_bytes(storage)
        await buyer.admin.send("PUT", "issuers/added", 201, **CA)
        newer_backup = await create_backup_bytes(storage)
        await buyer.admin.send("PUT", "issuers/ca", **CA, restricted=True)
    target = storage if had_newer_data else create_storage("", "")
    await restore(older_backup, target, replacing=True)
    await restore(newer_backup, target, replacing=True)
    async with open_buyer(storage=target) as buyer:
        await buyer.api.services.resync()
        await buyer.api.harness.base.collections.open(RESTORE_REVIEWS).reread(REVIEW_KEY)
        groups = (await buyer.admin.send("GET", "restore-review"))["entries"]
    issuers = {group["change"]: group["names"] for group in groups if group["kind"] == "Stored issuers"}
    if had_newer_data:
        assert issuers == {"reverted": ["ca"], "unknown": ["added"]}
    else:
        assert issuers == {"unknown": ["added", "ca", "untouched"]}


def test_truncated_list_makes_the_changes_of_two_restores_unknown():
    first = RestoredEntries(kind="Teams", change="lost", names=("blog",), omitted=1)
    second = RestoredEntries(kind="Teams", change="back", names=("shop",))
    assert list(combine_consecutive_restores([], [first])) == [first]
    assert [group.change for group in combine_consecutive_restores([first], [second])] == ["unknown", "unknown"]


async def test_restore_keeps_only_the_failures_of_dns_credentials():
    result = {"at": "2026-01-01T00:00:00Z", "domain": "example.com", "error": ""}
    passed = json.dumps({**result, "ok": True})
    failed = json.dumps({**result, "ok": False})
    kept = {"dns-test/broken": passed, "dns-order/broken": failed, "leaked/key": "1"}
    dropped = {"dns-test/damaged": "{", "dns-test/tested": passed, "dns-test/used": failed, "dns-order/used": passed}
    storage = create_storage("production", "")
    await write_old_entries(storage, {**kept, **dropped})
    await restore(await create_backup_bytes(storage), storage, replacing=True)
    entries = await read_entries(storage)
    assert entries == kept


@pytest.mark.exhaustive
async def test_running_nodes_keep_their_entries_through_a_snapshot_restore(monkeypatch):
    async with open_buyer() as buyer:
        harness = buyer.api.harness
        await add_entries(buyer)
        backup = await create_backup_bytes(harness.storage)
        await restrict_entries(buyer)
        kept_kinds = [kept for kept in list_declarations() if kept.kind in {keys.ISSUER_SETTINGS, keys.RECEIVER}]
        current = await read_inventory(harness.storage, "certificates", kept_kinds)
        await write_old_entries(harness.storage, {})
        await restore(backup, harness.storage, replacing=True)
        monkeypatch.setattr(harness.cluster.storage, "is_rolled_back", AsyncMock(return_value=True))
        await buyer.api.services.resync()
        assert await read_inventory(harness.storage, "certificates", kept_kinds) == current
        assert await has_leaked_key(harness.storage)


async def test_damaged_record_does_not_stop_a_restore():
    storage = create_storage("production")
    backup = await create_backup_bytes(storage)
    path = keys.ISSUER_SETTINGS.build_path("certificates")
    storage.seed(path, {"record": "[1"})
    await restore(backup, storage, replacing=True)
    assert (await storage.get(path)).value is None
