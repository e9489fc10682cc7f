"""The review that follows a restore, and the other steps that running nodes share with the restore command."""

from __future__ import annotations

from datetime import datetime

import msgspec
from msgspec.structs import replace

from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage import keys
from acme_manager.common.storage.records import list_record_paths
from acme_manager.domain.relations import HISTORY, STANDALONE
from acme_manager.server.services.backup.inventory import (
    RestoredEntries,
)
from acme_manager.server.services.collections.declaration import Codec, Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import GrowingShards, RecordPerKey

REVIEW_KEY = "latest"
MAX_LISTED_SERIALS = 100  # the review has to fit into an entry of the shared map


class RestoreReview(msgspec.Struct, frozen=True, kw_only=True):
    """An open review.

    - `token_ids`: the tokens that came back or were reverted; None if that is unknown.
    - `teams`: deleted teams that the restore has brought back. A long list is truncated.
    - `unknown_serials`: the serial numbers of revoked certificates that the restored data lacks. A long list is
      truncated.
    - `entries`: the other entries that the restore has changed, or may have changed.
    - `may_lack_leaked_keys`: nothing shows which keys were compromised or certificates edited after the backup.
    - `compared_cluster`: the ID of the backup's cluster, if `entries` are the differences from that cluster's data.
    - `is_after_rollback`: the latest restore took place under running nodes. Unset if unknown.
    """

    restored_at: datetime
    token_ids: tuple[str, ...] | None = None
    teams: tuple[str, ...] = ()
    unknown_serials: tuple[str, ...] = ()
    entries: tuple[RestoredEntries, ...] = ()
    may_lack_leaked_keys: bool = False
    compared_cluster: str = ""
    is_after_rollback: bool | msgspec.UnsetType = msgspec.UNSET

    def with_rollback(self) -> RestoreReview:
        """Return the review after a rollback under running nodes, which may have brought back a backup's review."""
        return replace(self, is_after_rollback=True)

    @property
    def is_from_running_nodes(self) -> bool:
        """Whether the latest restore was a rollback under running nodes, which `record_restore` has not examined."""
        return self.is_after_rollback is True or not (self.compared_cluster or self.may_lack_leaked_keys)


RESTORE_REVIEWS = Declaration[RestoreReview](
    kind=keys.RESTORE_REVIEW,
    title="Reviews of restores",
    entry_type=RestoreReview,
    layout=RecordPerKey(),
    sharing=ShareValues("restore-review/"),
    retention=Retention("Until the review is complete"),
    references=HISTORY,
)


# By owner and name: the keys of the revoked certificates.
HELD_NAMES = Declaration[list[str]](
    kind=keys.HELD_NAMES,
    title="Names on hold after a restore",
    entry_type=Codec(lambda _key, value: msgspec.json.decode(value, type=list[str])),
    layout=GrowingShards(),
    sharing=ShareValues("restore-hold/"),
    retention=Retention("Until the review of the restore is completed"),
    references=STANDALONE,
    allows_batches=True,
)


async def end_sessions_and_install_commands(storage: Storage, prefix: str) -> None:
    """End all sessions and install commands, because the restored data doesn't show which of them had ended."""
    for kind in keys.list_record_kinds(keys.OnRestore.ERASE):
        for path in await list_record_paths(storage, prefix, kind):
            await storage.purge(path)
