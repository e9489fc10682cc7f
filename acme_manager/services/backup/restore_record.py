"""Records in restored storage that a restore took place, so that the nodes ask an administrator to review it."""

from __future__ import annotations

from datetime import datetime

import msgspec
from msgspec.structs import replace

from acme_manager.domain.audit.entries import build_gap_entry
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.ports.storage import Storage
from acme_manager.services.audit.outbox import AuditInbox
from acme_manager.services.audit.segments import AuditSegmentStore
from acme_manager.services.runtime.stored_entries import make_json_record_store
from acme_manager.storage import keys

REVIEW_KEY = "latest"


class RestoreReview(msgspec.Struct, frozen=True, kw_only=True):
    """An open review.

    - `token_ids`: the tokens that came back or were reverted; None if that is unknown.
    - `teams`: deleted teams that the restore has brought back. A long list is truncated.
    - `unknown_serials`: the serial numbers of revoked certificates that the restored data lacks. A long list is
      truncated.
    """

    restored_at: datetime
    token_ids: tuple[str, ...] | None = None
    teams: tuple[str, ...] = ()
    unknown_serials: tuple[str, ...] = ()


async def record_restore(storage: Storage, prefix: str, now: datetime) -> None:
    """Open the review of storage that was restored while no node was running. Raises the errors of storage."""
    await end_sessions_and_install_commands(storage, prefix)
    reviews = make_json_record_store(storage, prefix, keys.RESTORE_REVIEW, RestoreReview)
    earlier, _ = await reviews.get(REVIEW_KEY)  # a review that was open at the time of the backup
    review = earlier or RestoreReview(restored_at=now)
    await reviews.put(replace(review, restored_at=now, token_ids=None), REVIEW_KEY)
    segments = AuditSegmentStore(storage, prefix)
    last_entry_at = await segments.read_last_entry_time(await segments.read_head())
    gap = build_gap_entry(last_entry_at, to_unix_milliseconds(now), "storage was restored")
    await AuditInbox(storage, prefix).submit_batch([gap])


async def end_sessions_and_install_commands(storage: Storage, prefix: str) -> None:
    """End all sessions and install commands, because the restored data doesn't show which of them had ended."""
    for path in await storage.list(keys.INVITATION.build_path(prefix)):
        await storage.purge(path)
    await storage.purge(keys.SESSION_KEY.build_path(prefix))
