"""Records in restored storage that a restore took place, so that the nodes ask an administrator to review it."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime

import msgspec
from msgspec.structs import replace

from acme_manager.domain.audit.entries import build_gap_entry
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.ports.storage import Storage
from acme_manager.services.audit.outbox import AuditInbox
from acme_manager.services.audit.segments import AuditSegmentStore
from acme_manager.services.backup.inventory import (
    Inventory,
    RestoredEntries,
    combine_consecutive_restores,
    compare_inventories,
    merge_entries,
    read_certificate_inventory,
    read_inventory,
)
from acme_manager.services.collections.catalog import list_declarations
from acme_manager.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.services.collections.kept_entries import edit_kept_entries, read_kept_entries
from acme_manager.services.collections.layouts import RecordPerKey
from acme_manager.services.collections.stored import StoredCollection
from acme_manager.services.issuers.dns_status import drop_successful_results
from acme_manager.services.state.revoking_issuers import REVOKED_CLIENT_PREFIX, REVOKED_PREFIX
from acme_manager.storage import keys
from acme_manager.storage.records import list_record_paths

REVIEW_KEY = "latest"
_REVOCATION_PREFIXES = (REVOKED_PREFIX, REVOKED_CLIENT_PREFIX)
_REVIEWED_WITHOUT_NODES = (keys.OnRestore.KEEP, keys.OnRestore.MERGE, keys.OnRestore.REVIEW)


class RestoreReview(msgspec.Struct, frozen=True, kw_only=True):
    """An open review.

    - `token_ids`: the tokens that came back or were reverted; None if that is unknown.
    - `teams`: deleted teams that the restore has brought back. A long list is truncated.
    - `unknown_serials`: the serial numbers of revoked certificates that the restored data lacks. A long list is
      truncated.
    - `entries`: the other entries that the restore has changed, or may have changed.
    - `may_lack_leaked_keys`: nothing shows which keys were reported as compromised after the backup.
    - `compared_cluster`: the ID of the backup's cluster, if `entries` are the differences from that cluster's data.
    """

    restored_at: datetime
    token_ids: tuple[str, ...] | None = None
    teams: tuple[str, ...] = ()
    unknown_serials: tuple[str, ...] = ()
    entries: tuple[RestoredEntries, ...] = ()
    may_lack_leaked_keys: bool = False
    compared_cluster: str = ""


RESTORE_REVIEWS = Declaration[RestoreReview](
    kind=keys.RESTORE_REVIEW,
    title="Reviews of restores",
    entry_type=RestoreReview,
    layout=RecordPerKey(),
    sharing=ShareValues("restore-review/"),
    retention=Retention("Until the review is complete"),
)


class OverwrittenState(msgspec.Struct, frozen=True, kw_only=True):
    """What storage held before a restore. `inventory` is None unless that was a later state of the backup's cluster."""

    inventory: Inventory | None = None
    unrelated_inventory: Inventory = {}  # of data with another cluster ID, which shows only what the restore erases
    compared_cluster: str = ""
    unreviewed_entries: tuple[RestoredEntries, ...] = ()  # of an earlier restore of the same cluster
    lasting_entries: Mapping[str, str] = {}


async def read_overwritten_state(
    storage: Storage, prefix: str, backup_cluster: str, *, is_same_cluster: bool
) -> OverwrittenState:
    """Read what the review needs from the data that a restore is about to erase. Raises the errors of storage."""
    entries = await read_kept_entries(storage, prefix, list_declarations())
    lasting_entries = await _select_lasting_entries(storage, prefix, entries)
    unreviewed_entries: tuple[RestoredEntries, ...] = ()
    inventory = await _read_reviewed_entries(storage, prefix, with_certificates=True)
    if not is_same_cluster:  # a restore changes the cluster's ID, but its open review has the original ID
        review = (await StoredCollection(RESTORE_REVIEWS, storage, prefix).read_all()).entries.get(REVIEW_KEY)
        if review is None or not backup_cluster or review.compared_cluster != backup_cluster:
            return OverwrittenState(unrelated_inventory=inventory, lasting_entries=lasting_entries)
        unreviewed_entries = review.entries
    return OverwrittenState(
        inventory=inventory,
        compared_cluster=backup_cluster,
        unreviewed_entries=unreviewed_entries,
        lasting_entries=lasting_entries,
    )


async def _read_reviewed_entries(storage: Storage, prefix: str, *, with_certificates: bool) -> Inventory:
    entries = await read_inventory(storage, prefix, *_REVIEWED_WITHOUT_NODES)
    certificates = await read_certificate_inventory(storage, prefix) if with_certificates else {}
    return {**entries, **certificates}


async def _select_lasting_entries(storage: Storage, prefix: str, entries: Mapping[str, str]) -> Mapping[str, str]:
    """Return the persisted entries that stay true after a restore: compromised keys, and revocations at other CAs.

    A restore can revert the CRL of a private CA. An entry for that CA would keep a revocation from being repeated.
    """
    private_serials = {
        path.rpartition("/")[2] for path in await storage.list(keys.PRIVATE_CA_REVOKED.build_path(prefix))
    }
    return {
        key: value
        for key, value in entries.items()
        if key.startswith(("leaked/", "retired/"))
        or (key.startswith(_REVOCATION_PREFIXES) and key.split("/")[1] not in private_serials)
    }


async def record_restore(
    storage: Storage, prefix: str, now: datetime, overwritten: OverwrittenState | None = None
) -> None:
    """Open the review of storage that was restored while no node was running. Raises the errors of storage."""
    await end_sessions_and_install_commands(storage, prefix)
    overwritten = overwritten or OverwrittenState()
    await edit_kept_entries(
        storage,
        prefix,
        list_declarations(),
        lambda entries: {**overwritten.lasting_entries, **drop_successful_results(entries)},
    )
    restored = await _read_reviewed_entries(storage, prefix, with_certificates=overwritten.inventory is not None)
    reviews = StoredCollection(RESTORE_REVIEWS, storage, prefix)
    restored_reviews = await reviews.read_all()
    for path in restored_reviews.unreadable_paths:  # damage must not prevent the new review
        await storage.purge(path)
    earlier = restored_reviews.entries.get(REVIEW_KEY)  # a review that was open at the time of the backup
    review = earlier or RestoreReview(restored_at=now)
    changes = compare_inventories(overwritten.inventory, restored)
    if overwritten.unrelated_inventory:
        certificates = await read_certificate_inventory(storage, prefix)
        differences = compare_inventories(overwritten.unrelated_inventory, {**restored, **certificates})
        changes += [group for group in differences if group.change == "lost"]
    review = replace(
        review,
        restored_at=now,
        token_ids=None,
        entries=merge_entries(
            [*review.entries, *combine_consecutive_restores(overwritten.unreviewed_entries, changes)]
        ),
        compared_cluster=overwritten.compared_cluster,
        may_lack_leaked_keys=review.may_lack_leaked_keys or overwritten.inventory is None,
    )
    await reviews.edit(REVIEW_KEY, lambda _earlier: review)
    segments = AuditSegmentStore(storage, prefix)
    last_entry_at = await segments.read_last_entry_time(await segments.read_head())
    gap = build_gap_entry(last_entry_at, to_unix_milliseconds(now), "storage was restored")
    await AuditInbox(storage, prefix).submit_batch([gap])


async def end_sessions_and_install_commands(storage: Storage, prefix: str) -> None:
    """End all sessions and install commands, because the restored data doesn't show which of them had ended."""
    for kind in keys.list_record_kinds(keys.OnRestore.ERASE):
        for path in await list_record_paths(storage, prefix, kind):
            await storage.purge(path)
