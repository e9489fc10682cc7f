"""Stores host migrations.

Any node can create an install command, so a migration begins as the payload of an invitation. The host's proposal
uses up the invitation, and the leader then keeps the migration in a collection. A sync has no invitation.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from operator import attrgetter

import msgspec
import trio
from msgspec.structs import replace

from acme_manager.common.errors import Conflict, InvalidRequest, NotFound, RateLimited
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import KeyedLocks, map_concurrently
from acme_manager.domain.hosts.machine_id import is_same_machine
from acme_manager.domain.hosts.migration import MigrationState
from acme_manager.domain.limits.sizes import (
    MAX_MEMBER_PROPOSAL_BYTES,
    MAX_MEMBER_PROPOSALS,
    MAX_STORED_SYNCS,
    MAX_SYNCS_PER_HOUR,
)
from acme_manager.domain.relations import UNFINISHED_WORK
from acme_manager.server.services.access.invitations import (
    INVITATION_ID_PATTERN,
    MIGRATION_FIELD,
    Invitation,
    InvitationStore,
)
from acme_manager.server.services.collections.declaration import Declaration, Retention
from acme_manager.server.services.collections.layouts import RecordPerKey
from acme_manager.server.services.features.migrations.index import (
    MAX_CONCURRENT_READS,
    MigrationIndex,
    MigrationSummary,
)
from acme_manager.server.services.features.migrations.record import CONFIRMATION_LIFETIME, PROPOSAL_LIFETIME, Migration
from acme_manager.server.services.runtime.dependencies import NodeDeps

UNKNOWN_MIGRATION_MESSAGE = (
    "this proposal does not exist, or has expired: run 'sync' again, or create a new install command"
)
_SECRET_HASH_FIELD = "secret_hash"  # noqa: S105 the name of an invitation's field

HOST_MIGRATIONS = Declaration[Migration](
    kind=keys.HOST_MIGRATION,
    title="Host migrations",
    entry_type=Migration,
    layout=RecordPerKey(),
    sharing=None,
    retention=Retention(
        f"A day after the proposal, or {CONFIRMATION_LIFETIME.days} days after the confirmation",
        lambda migration, now: now >= migration.expires_at,
    ),
    references=UNFINISHED_WORK,
)


class MigrationStore:
    """Reads migrations on any node, and changes them on the leader. Methods that wait raise storage errors.

    Reading a stored migration builds the index by which `MigrationRights` finds its certificates without waiting.
    """

    def __init__(self, deps: NodeDeps, invitations: InvitationStore) -> None:
        self._clock = deps.clock
        self._uid_index = deps.state.uid_index
        self._invitations = invitations
        self._entries = deps.collections.open(HOST_MIGRATIONS)
        self._index = MigrationIndex(self._entries.stored, deps.clock)
        self._locks = KeyedLocks()
        self._owner_locks = KeyedLocks()
        self._token_locks = KeyedLocks()
        self._listeners: list[Callable[[str, Migration | None], None]] = []
        self.changed = trio.Event()  # replaced after each change

    def add_listener(self, listener: Callable[[str, Migration | None], None]) -> None:
        """Call `listener` with the ID and the content of each stored or deleted migration. It must not raise."""
        self._listeners.append(listener)

    async def create_command(self, migration: Migration) -> None:
        """Store a new install command. Raises RateLimited."""
        fields = {**migration.creator_fields, MIGRATION_FIELD: msgspec.json.encode(migration).decode()}
        await self._invitations.create_invitation(migration.id, migration.owner, creator_fields=fields)

    async def find(self, migration_id: str) -> Migration | None:
        """Return a migration in any state, or None for the ID of another kind of invitation. Raises NotFound."""
        cache_key = _build_cache_key(migration_id)
        is_known_missing = self._invitations.missing_ids.get(cache_key)
        if INVITATION_ID_PATTERN.fullmatch(migration_id) and not is_known_missing:
            migration = await self._entries.stored.read(migration_id)
            if migration is not None and not HOST_MIGRATIONS.is_expired(migration, self._clock.now()):
                await self._uid_index.ensure_built()
                return migration
        try:
            invitation = await self._invitations.get_invitation(migration_id)
        except NotFound:
            if INVITATION_ID_PATTERN.fullmatch(migration_id) and not is_known_missing:
                self._invitations.missing_ids[cache_key] = True
            raise
        if not invitation.is_for_migration:
            return None
        migration = msgspec.json.decode(invitation.record[MIGRATION_FIELD], type=Migration)
        return replace(migration, is_declined=invitation.is_cancelled)

    async def get(self, migration_id: str) -> Migration:
        """Return a migration in any state. Raises NotFound."""
        try:
            migration = await self.find(migration_id)
        except NotFound:
            migration = None
        if migration is None:
            raise NotFound(UNKNOWN_MIGRATION_MESSAGE)
        return migration

    async def list_summaries(self) -> list[MigrationSummary]:
        """Return the summaries of the migrations that have a proposal."""
        return await self._index.list_summaries()

    async def read_listed(self, summaries: Iterable[MigrationSummary]) -> list[Migration]:
        """Return the current migrations in the order of their summaries, without those that have expired since."""
        migration_ids = [summary.id for summary in summaries]
        migrations = await map_concurrently(self._index.read, migration_ids, max_concurrency=MAX_CONCURRENT_READS)
        if migrations:
            await self._uid_index.ensure_built()
        return [migration for migration in migrations if migration is not None]

    async def list_of_owner(self, owner: str, host: str | None = None) -> list[Migration]:
        """Return an owner's migrations that have a proposal, optionally only those of one host."""
        summaries = await self.list_summaries()
        return await self.read_listed(
            summary for summary in summaries if summary.owner == owner and host in {None, summary.host}
        )

    @asynccontextmanager
    async def lock(self, migration_id: str) -> AsyncIterator[Migration]:
        """Yield the current migration, which no other task changes while the block runs. Raises NotFound."""
        async with self._locks.hold(migration_id):
            yield await self.get(migration_id)

    @asynccontextmanager
    async def lock_new(self, migration_id: str, token_id: str) -> AsyncIterator[Migration | None]:
        """Like `lock`, for the ID of a sync: yield None if the ID is unused. Raises InvalidRequest, Conflict.

        The block also excludes the token's other new syncs.
        """
        if not INVITATION_ID_PATTERN.fullmatch(migration_id):
            raise InvalidRequest("'id' needs 32 random hexadecimal digits in lower case", "id")
        async with self._token_locks.hold(token_id), self._locks.hold(migration_id):
            self._invitations.missing_ids.pop(_build_cache_key(migration_id), None)
            try:
                migration = await self.find(migration_id)
            except NotFound:
                await self._uid_index.ensure_built()
                migration = None
            else:
                if migration is None:
                    raise Conflict("an install command has this 'id': send a new random ID")
            yield migration

    async def save_new(self, migration: Migration) -> Migration:
        """Store and return a sync whose ID was unused."""
        try:
            return await self.save(migration)
        finally:
            self._invitations.missing_ids.pop(_build_cache_key(migration.id), None)

    async def list_syncs(self, token_id: str) -> list[MigrationSummary]:
        """Return the syncs of a host's token, the oldest first."""
        summaries = [summary for summary in await self.list_summaries() if summary.sync_token_id == token_id]
        return sorted(summaries, key=attrgetter("sync_created_at"))

    async def make_room_for_sync(self, token_id: str) -> None:
        """Delete the oldest syncs of a host that has too many. Raises RateLimited."""
        summaries = await self.list_syncs(token_id)
        an_hour_ago = self._clock.now() - timedelta(hours=1)
        times = filter(None, (summary.sync_created_at for summary in summaries))
        recent_times = [created_at for created_at in times if created_at > an_hour_ago]
        if len(recent_times) >= MAX_SYNCS_PER_HOUR:
            raise RateLimited(
                f"this host has reached the limit of {MAX_SYNCS_PER_HOUR} syncs with changes per hour: try again "
                "later, and change several sites with one sync",
                (recent_times[0] - an_hour_ago).total_seconds(),
            )
        for summary in summaries[: max(0, len(summaries) + 1 - MAX_STORED_SYNCS)]:
            async with self._locks.hold(summary.id):
                await self._entries.delete(summary.id)
                self._notify_listeners(summary.id, None)

    async def postpone_expiry(self, migration_id: str) -> None:
        """Give a proposal that stays open a new lifetime, once half of its lifetime has passed. Raises NotFound."""
        async with self.lock(migration_id) as migration:
            now = self._clock.now()
            if migration.stays_open and migration.expires_at - now <= PROPOSAL_LIFETIME / 2:
                await self.save(replace(migration, expires_at=now + PROPOSAL_LIFETIME))

    async def decline_earlier_sync_proposals(self, newest: Migration) -> None:
        """Decline the proposals that a host has sent before this one, and that nobody has decided on."""
        assert newest.sync is not None
        for summary in await self.list_syncs(newest.token_id):
            is_earlier = summary.sync_created_at is not None and summary.sync_created_at <= newest.sync.created_at
            if summary.is_closed or summary.id == newest.id or not is_earlier or newest.is_declined:
                continue
            with suppress(NotFound):  # the migration has just expired
                async with self.lock(summary.id) as migration:
                    if migration.state is MigrationState.PROPOSED:
                        await self.save(migration.as_replaced())

    async def decline_fulfilled_proposal(self, migration_id: str, later: Migration) -> None:
        """Decline an undecided proposal if the host has deployed all of its certificates with a later sync."""
        deployed = [set(selection.names) for selection in later.selections if selection.is_deployed]
        with suppress(NotFound):  # the migration has just expired
            async with self.lock(migration_id) as migration:
                wanted = [set(proposed.names) for proposed in migration.proposal.certificates]
                is_fulfilled = bool(wanted) and all(names in deployed for names in wanted)
                if is_fulfilled and migration.state is MigrationState.PROPOSED and migration.token_id == later.token_id:
                    await self.save(migration.as_replaced())

    async def decline_earlier_install_proposals(self, proposed: Migration) -> None:
        """Decline the undecided proposals that the same machine has sent with earlier install commands.

        Call this only once a person has confirmed `proposed`, because a proposal can claim any host and machine ID.
        """
        for listed in await self.list_of_owner(proposed.owner, proposed.host):
            has_same_id = bool(listed.machine_id) and is_same_machine(listed.machine_id, proposed.machine_id)
            if listed.sync or not has_same_id or listed.expires_at > proposed.expires_at:
                continue
            with suppress(NotFound):  # the migration has just expired
                async with self.lock(listed.id) as migration:
                    if migration.state is MigrationState.PROPOSED:
                        await self.save(migration.as_replaced())

    async def decline_without_token(self, owner: str, host: str) -> None:
        """Decline a host's migrations that have no token, and that therefore no revocation ends."""
        for listed in await self.list_of_owner(owner, host):
            if not (listed.token_id or listed.is_declined):
                with suppress(NotFound):  # the migration has just expired
                    async with self.lock(listed.id) as migration:
                        await self.save(replace(migration, is_declined=True))

    async def save_proposal(self, migration: Migration, invitation: Invitation) -> Migration:
        """Use up the invitation, and store the migration.

        Raises Conflict if another host has used the invitation, or if the team has stored too many proposals.
        """
        async with self._owner_locks.hold(migration.owner):
            await self._check_team_limit(MigrationSummary.from_migration(migration))
            # The invitation remembers the host, which can therefore repeat a request that fails between the two writes.
            if invitation.record.get(_SECRET_HASH_FIELD) != migration.secret_hash:
                claimed = replace(invitation, record={**invitation.record, _SECRET_HASH_FIELD: migration.secret_hash})
                await self._invitations.redeem_invitation(claimed, f"{migration.source}, by '{migration.host}'")
            return await self.save(migration)

    async def _check_team_limit(self, new: MigrationSummary) -> None:
        """Raise Conflict at a team's limit. Declined and finished migrations count, because they stay in storage."""
        if not new.is_from_member:
            return
        stored = [summary for summary in await self.list_summaries() if summary.is_from_member]
        sizes = [summary.proposal_bytes for summary in (*stored, new) if summary.owner == new.owner]
        if len(sizes) > MAX_MEMBER_PROPOSALS or sum(sizes) > MAX_MEMBER_PROPOSAL_BYTES:
            raise Conflict(
                f"the members of '{new.owner}' have reached the limit of {MAX_MEMBER_PROPOSALS:,} stored proposals or "
                f"{MAX_MEMBER_PROPOSAL_BYTES >> 20} MiB. A proposal is stored for a day, or for "
                f"{CONFIRMATION_LIFETIME.days} days after its confirmation: try again later, or ask an administrator "
                "to create the install command"
            )

    async def save(self, migration: Migration) -> Migration:
        """Store and return a locked migration."""
        try:
            await self._entries.edit(migration.id, lambda _earlier: migration)
        finally:
            self.changed.set()
            self.changed = trio.Event()
        self._notify_listeners(migration.id, migration)
        return migration

    def _notify_listeners(self, migration_id: str, migration: Migration | None) -> None:
        for listener in self._listeners:
            listener(migration_id, migration)


def _build_cache_key(migration_id: str) -> str:
    """Return the key of an unknown migration among the unknown invitations. A migration outlives its invitation."""
    return f"migration {migration_id}"
