"""Records in restored storage that a restore took place, so that the nodes ask an administrator to review it.

`OnRestore` in common/storage/keys.py states the restore rule.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from acme_manager.common.errors import Conflict
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage import keys
from acme_manager.domain.audit.entries import build_gap_entry
from acme_manager.domain.bulk_operations.operation import BulkOperationState
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.ring.fence_store import FenceRecordStore
from acme_manager.server.ring.storage_guard.identity import StorageIdentity, identity_to_json
from acme_manager.server.services.audit.outbox import AuditInbox
from acme_manager.server.services.audit.segments import AuditSegmentStore
from acme_manager.server.services.backup.inventory import (
    CERTIFICATES_TITLE,
    Inventory,
    RestoredEntries,
    combine_consecutive_restores,
    compare_inventories,
    find_holds,
    list_serials,
    merge_entries,
    read_certificates_and_tokens,
    read_inventory,
)
from acme_manager.server.services.backup.review_record import (
    HELD_NAMES,
    MAX_LISTED_SERIALS,
    RESTORE_REVIEWS,
    REVIEW_KEY,
    RestoreReview,
    end_sessions_and_install_commands,
)
from acme_manager.server.services.collections.catalog import list_declarations
from acme_manager.server.services.collections.declaration import Declaration
from acme_manager.server.services.collections.offline import OfflineCollection
from acme_manager.server.services.collections.stored import StoredCollection
from acme_manager.server.services.issuers.dns_status import DNS_ORDER_RESULTS, DNS_TEST_RESULTS
from acme_manager.server.services.runtime.bulk_operation_records import BULK_OPERATIONS
from acme_manager.server.storage_upgrade.kept_entries import move_kept_entries

_UNREADABLE_FACTS_TITLE = "Unreadable records of revocations, keys or offboardings"


class OverwrittenState(msgspec.Struct, frozen=True, kw_only=True):
    """What storage held before a restore. `inventory` is None unless that was a later state of the backup's cluster."""

    inventory: Inventory | None = None
    unrelated_inventory: Inventory = {}  # of data with another cluster ID, which shows only what the restore erases
    compared_cluster: str = ""
    unreviewed_entries: tuple[RestoredEntries, ...] = ()  # of an earlier restore of the same cluster
    later_revocations: frozenset[str] = frozenset()  # serial numbers that a private CA revoked after the backup
    unreadable_fact_paths: tuple[str, ...] = ()  # the backup may lack what these records held


async def read_overwritten_state(
    storage: Storage, prefix: str, token_prefix: str, backup_cluster: str, *, is_same_cluster: bool
) -> OverwrittenState:
    """Read what the review needs from the data that a restore is about to erase. Raises the errors of storage."""
    unreviewed_entries: tuple[RestoredEntries, ...] = ()
    inventory = {
        **await _read_reviewed_entries(storage, prefix),
        **await read_certificates_and_tokens(storage, prefix, token_prefix),
    }
    if not is_same_cluster:  # a restore changes the cluster's ID, but its open review has the original ID
        review = (await StoredCollection(RESTORE_REVIEWS, storage, prefix).read_all()).entries.get(REVIEW_KEY)
        if review is None or not backup_cluster or review.compared_cluster != backup_cluster:
            return OverwrittenState(unrelated_inventory=inventory)
        unreviewed_entries = review.entries
    return OverwrittenState(
        inventory=inventory,
        compared_cluster=backup_cluster,
        unreviewed_entries=unreviewed_entries,
    )


def _list_reviewed_declarations() -> list[Declaration[Any]]:
    return [declaration for declaration in list_declarations() if declaration.kind is not keys.RESTORE_REVIEW]


async def _read_reviewed_entries(storage: Storage, prefix: str) -> Inventory:
    with suppress(Conflict):  # the inventory names damaged records, and a running leader moves the entries too
        await move_kept_entries(storage, prefix)
    return await read_inventory(storage, prefix, _list_reviewed_declarations())


async def _list_changes(
    storage: Storage, prefix: str, token_prefix: str, overwritten: OverwrittenState
) -> list[RestoredEntries]:
    """Compare restored storage with the overwritten data. Without such data, the nodes list certificates and tokens."""
    entries = await _read_reviewed_entries(storage, prefix)
    if overwritten.inventory is None and not overwritten.unrelated_inventory:
        return compare_inventories(None, entries)
    restored = {**entries, **await read_certificates_and_tokens(storage, prefix, token_prefix)}
    if overwritten.inventory is not None:
        return compare_inventories(overwritten.inventory, restored)
    differences = compare_inventories(overwritten.unrelated_inventory, restored)
    return [*compare_inventories(None, entries), *(group for group in differences if group.change == "lost")]


async def record_restore(
    storage: Storage, prefix: str, token_prefix: str, now: datetime, overwritten: OverwrittenState | None = None
) -> None:
    """Open the review of storage that was restored while no node was running. Raises the errors of storage."""
    await _stop_restored_activity(storage, prefix)
    overwritten = overwritten or OverwrittenState()
    await move_kept_entries(storage, prefix)
    await _forget_working_dns_credentials(storage, prefix)
    reviews = OfflineCollection(RESTORE_REVIEWS, storage, prefix)
    restored_reviews = await reviews.read_all()
    for path in restored_reviews.unreadable_paths:  # damage must not prevent the new review
        await storage.purge(path)
    earlier = restored_reviews.entries.get(REVIEW_KEY)  # a review that was open at the time of the backup
    review = earlier or RestoreReview(restored_at=now)
    changes = await _list_changes(storage, prefix, token_prefix, overwritten)
    if overwritten.unreadable_fact_paths:
        changes.append(RestoredEntries.from_names(_UNREADABLE_FACTS_TITLE, "lost", overwritten.unreadable_fact_paths))
    unknown_serials = overwritten.later_revocations
    if unknown_serials:
        restored = await read_certificates_and_tokens(storage, prefix, token_prefix)
        unknown_serials -= list_serials(restored)
        # The PKI engine may still list these revocations, so no node would notice that the backup lacks them.
        holds = find_holds(restored, overwritten.later_revocations)
        await _add_holds(storage, prefix, holds)
    review = replace(
        review,
        restored_at=now,
        token_ids=None,
        unknown_serials=tuple(sorted(unknown_serials.union(review.unknown_serials))[:MAX_LISTED_SERIALS]),
        entries=merge_entries(
            [*review.entries, *combine_consecutive_restores(overwritten.unreviewed_entries, changes)]
        ),
        compared_cluster=overwritten.compared_cluster,
        may_lack_leaked_keys=review.may_lack_leaked_keys or overwritten.inventory is None,
        is_after_rollback=msgspec.UNSET,
    )
    await reviews.edit(REVIEW_KEY, lambda _earlier: review)
    segments = AuditSegmentStore(storage, prefix)
    last_entry_at = await segments.read_last_entry_time(await segments.read_head())
    gap = build_gap_entry(last_entry_at, to_unix_milliseconds(now), "storage was restored")
    await AuditInbox(storage, prefix).submit_batch([gap])


async def _forget_working_dns_credentials(storage: Storage, prefix: str) -> None:
    """Remove the results of the DNS credentials whose latest use worked, because a restored secret may be outdated."""
    tests = OfflineCollection(DNS_TEST_RESULTS, storage, prefix)
    orders = OfflineCollection(DNS_ORDER_RESULTS, storage, prefix)
    latest_results = (await tests.read_all()).entries | (await orders.read_all()).entries
    names = [name for name, result in latest_results.items() if result.ok]
    await tests.remove_entries(names)
    await orders.remove_entries(names)


async def _add_holds(storage: Storage, prefix: str, holds: Mapping[str, set[str]]) -> None:
    def add_certificates(certificate_keys: set[str], earlier: list[str] | None) -> list[str]:
        return sorted(certificate_keys.union(earlier or ()))

    held_names = OfflineCollection(HELD_NAMES, storage, prefix)
    for hold_key, certificate_keys in holds.items():
        await held_names.edit(hold_key, partial(add_certificates, certificate_keys))


def open_fence_store(storage: Storage, prefix: str) -> FenceRecordStore:
    """Return the store of the fence record and the storage identity, for a command."""
    return FenceRecordStore(
        storage, keys.FENCE.build_path(prefix), keys.IDENTITY.build_path(prefix), keys.GOSSIP_KEY.build_path(prefix)
    )


async def announce_restore(
    storage: Storage, prefix: str, previous: StorageIdentity | None, previous_version: int
) -> None:
    """Tell running nodes which state a snapshot has replaced. Raises the errors of storage, including StaleVersion."""
    await _stop_restored_activity(storage, prefix)
    if previous is None:
        return  # the nodes still compare versions, as after a restore of Vault
    try:
        restored, version = await open_fence_store(storage, prefix).read_identity()
    except ValueError:  # the nodes report the damage, and refuse this storage
        return
    if restored is not None and restored.id == previous.id:
        announced = replace(
            restored,
            generation=max(restored.generation, previous.generation) + 1,
            overwritten=previous.overwritten or (previous.generation, previous_version),
        )
        await storage.put(keys.IDENTITY.build_path(prefix), identity_to_json(announced), expected=version)


async def record_restore_under_running_nodes(storage: Storage, prefix: str, started_at: datetime) -> None:
    """Open a review, in case the nodes stop before they notice a restored snapshot. Raises the errors of storage.

    Call `announce_restore` first. A leader with a current copy replaces this review with the exact differences.
    """
    entries = compare_inventories(None, await _read_reviewed_entries(storage, prefix))
    paths = await storage.list(prefix, skip=keys.build_internal_records_prefix(prefix))
    certificate_ids = filter(None, (keys.parse_certificate_path(prefix, path) for path in paths))
    certificate_keys = {certificate_id.key for certificate_id in certificate_ids}
    if certificate_keys:
        entries.append(RestoredEntries.from_names(CERTIFICATES_TITLE, "unknown", certificate_keys))

    def open_review(earlier: RestoreReview | None) -> RestoreReview:
        if earlier is not None and earlier.restored_at >= started_at:
            return earlier
        review = earlier or RestoreReview(restored_at=started_at)
        return replace(
            review.with_rollback(),
            restored_at=started_at,
            token_ids=None,
            entries=merge_entries([*review.entries, *entries]),
        )

    await OfflineCollection(RESTORE_REVIEWS, storage, prefix).edit(REVIEW_KEY, open_review)


async def _stop_restored_activity(storage: Storage, prefix: str) -> None:
    """As the first step after any restore, stop everything that may have been stopped since the data was saved."""
    operations = OfflineCollection(BULK_OPERATIONS, storage, prefix)
    contents = await operations.read_all()
    for key, operation in contents.entries.items():
        if operation.state is BulkOperationState.RUNNING:
            paused = operation.transition_to(BulkOperationState.PAUSED, operation.since + 1)  # the newer version
            await operations.merge_entries({key: BULK_OPERATIONS.encode(key, paused, contents.encoded[key])})
    await end_sessions_and_install_commands(storage, prefix)
