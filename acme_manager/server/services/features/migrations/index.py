"""Remembers a summary of each stored migration, so that a list reads only the proposals that it shows."""

from __future__ import annotations

from datetime import datetime

import attrs
import msgspec

from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.common.util.paging import SortKey
from acme_manager.domain.hosts.migration import MigrationState
from acme_manager.server.services.access.invitations import TEAM_FIELD
from acme_manager.server.services.collections.stored import StoredCollection
from acme_manager.server.services.features.migrations.record import Migration

MAX_CONCURRENT_READS = 8


class MigrationSummary(msgspec.Struct, frozen=True, kw_only=True):
    """What a node has last read of a migration.

    The leader may have changed the migration since, but can only postpone `expires_at`, only set `is_closed`, and
    only clear `is_proposed`.
    """

    id: str
    owner: str
    host: str
    sort_key: SortKey
    is_from_member: bool  # a team member, and not an administrator, has created the install command
    proposal_bytes: int
    expires_at: datetime
    is_closed: bool  # no person has anything to decide or to follow
    is_proposed: bool  # no person has decided yet
    grant_id: str
    sync_token_id: str  # empty unless a host has created the migration with its own token
    sync_created_at: datetime | None

    @classmethod
    def from_migration(cls, migration: Migration) -> MigrationSummary:
        """Summarize a migration that has a proposal."""
        return cls(
            id=migration.id,
            owner=migration.owner,
            host=migration.host,
            sort_key=migration.sort_key,
            is_from_member=TEAM_FIELD in migration.creator_fields,
            proposal_bytes=len(msgspec.json.encode(migration.proposal)),
            expires_at=migration.expires_at,
            is_closed=migration.is_declined or migration.is_complete or migration.uses_permission,
            is_proposed=migration.state is MigrationState.PROPOSED,
            grant_id=migration.grant_id,
            sync_token_id=migration.token_id if migration.sync else "",
            sync_created_at=migration.sync.created_at if migration.sync else None,
        )


@attrs.frozen(eq=False, repr=False)
class MigrationIndex:
    """Lists the stored migrations on any node. Methods that wait raise storage errors."""

    _stored: StoredCollection[Migration]
    _clock: Clock
    _summaries: dict[str, MigrationSummary] = attrs.field(factory=dict, init=False)

    async def list_summaries(self) -> list[MigrationSummary]:
        """Return the unexpired migrations. Reads only the records that are new, or that may have expired."""
        stored_ids = set(await self._stored.list_names())
        now = self._clock.now()
        for summary in list(self._summaries.values()):
            if summary.id not in stored_ids or now >= summary.expires_at:
                del self._summaries[summary.id]
        unknown_ids = sorted(stored_ids - self._summaries.keys())
        summaries = dict(self._summaries)  # a concurrent call may remove entries

        async def summarize(migration_id: str) -> None:
            migration = await self.read(migration_id)
            if migration is not None:
                summaries[migration_id] = self._summaries[migration_id]

        await map_concurrently(summarize, unknown_ids, max_concurrency=MAX_CONCURRENT_READS)
        return list(summaries.values())

    async def read(self, migration_id: str) -> Migration | None:
        """Return a migration, and update its summary. Return None if the record is gone, unreadable or expired."""
        migration = await self._stored.read_or_skip(migration_id)
        if migration is None or self._clock.now() >= migration.expires_at:
            self._summaries.pop(migration_id, None)
            return None
        self._summaries[migration_id] = MigrationSummary.from_migration(migration)
        return migration
