"""Stores host migrations.

Any node can create an install command, so a migration begins as the payload of an invitation. The host's proposal
uses up the invitation, and the leader then keeps the migration in a collection.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import msgspec
import trio
from msgspec.structs import replace

from acme_manager.common.errors import Conflict, NotFound
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import KeyedLocks
from acme_manager.domain.cluster import formats
from acme_manager.domain.relations import UNFINISHED_WORK
from acme_manager.server.services.access.invitations import (
    INVITATION_ID_PATTERN,
    MIGRATION_FIELD,
    Invitation,
    InvitationStore,
)
from acme_manager.server.services.collections.declaration import Declaration, Retention
from acme_manager.server.services.collections.layouts import RecordPerKey
from acme_manager.server.services.features.migrations.record import CONFIRMATION_LIFETIME, Migration
from acme_manager.server.services.runtime.dependencies import NodeDeps

UNKNOWN_MIGRATION_MESSAGE = "this migration does not exist, or has expired: create a new install command"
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
    first_format=formats.HOST_MIGRATIONS,
)


class MigrationStore:
    """Reads migrations on any node, and changes them on the leader. Methods that wait raise storage errors."""

    def __init__(self, deps: NodeDeps, invitations: InvitationStore) -> None:
        self._clock = deps.clock
        self._tokens = deps.state.tokens
        self._invitations = invitations
        self._entries = deps.collections.open(HOST_MIGRATIONS)
        self._locks = KeyedLocks()
        self.changed = trio.Event()  # replaced after each change

    async def create_command(self, migration: Migration) -> None:
        """Store a new install command. Raises Conflict while versions mix, and RateLimited."""
        if not self._entries.is_supported:
            raise Conflict(
                "an install command needs a certificate while some nodes run an older release: choose a certificate, "
                "or upgrade all nodes first"
            )
        fields = {**migration.creator_fields, MIGRATION_FIELD: msgspec.json.encode(migration).decode()}
        await self._invitations.create_invitation(migration.id, migration.owner, creator_fields=fields)

    async def find(self, migration_id: str) -> Migration | None:
        """Return a migration in any state, or None for the ID of another kind of invitation. Raises NotFound."""
        cache_key = f"migration {migration_id}"  # a migration outlives its invitation
        is_known_missing = self._invitations.missing_ids.get(cache_key)
        if INVITATION_ID_PATTERN.fullmatch(migration_id) and not is_known_missing:
            migration = await self._entries.stored.read(migration_id)
            if migration is not None and not HOST_MIGRATIONS.is_expired(migration, self._clock.now()):
                return self._follow_renames(migration)
        try:
            invitation = await self._invitations.get_invitation(migration_id)
        except NotFound:
            if INVITATION_ID_PATTERN.fullmatch(migration_id) and not is_known_missing:
                self._invitations.missing_ids.put(cache_key, True)
            raise
        if not invitation.is_for_migration:
            return None
        migration = msgspec.json.decode(invitation.record[MIGRATION_FIELD], type=Migration)
        return replace(migration, is_declined=invitation.is_cancelled)

    def _follow_renames(self, migration: Migration) -> Migration:
        """Take the certificates' current keys from the host's token, which every rename updates."""
        token = self._tokens.get(migration.token_id)
        bindings = token.bindings if token else ()
        return migration.with_current_keys({binding.uid: binding.key for binding in bindings if binding.uid})

    async def get(self, migration_id: str) -> Migration:
        """Return a migration in any state. Raises NotFound."""
        try:
            migration = await self.find(migration_id)
        except NotFound:
            migration = None
        if migration is None:
            raise NotFound(UNKNOWN_MIGRATION_MESSAGE)
        return migration

    async def list_proposed(self) -> list[Migration]:
        """Return the migrations that have a proposal."""
        migrations = map(self._follow_renames, (await self._entries.stored.read_all_or_skip()).values())
        return [migration for migration in migrations if not HOST_MIGRATIONS.is_expired(migration, self._clock.now())]

    @asynccontextmanager
    async def lock(self, migration_id: str) -> AsyncIterator[Migration]:
        """Yield the current migration, which no other task changes while the block runs. Raises NotFound."""
        async with self._locks.hold(migration_id):
            yield await self.get(migration_id)

    async def decline_without_token(self, owner: str, host: str) -> None:
        """Decline a host's migrations that have no token, and that therefore no revocation ends."""
        for listed in await self.list_proposed():
            if (listed.owner, listed.host) == (owner, host) and not (listed.token_id or listed.is_declined):
                with suppress(NotFound):  # the migration has just expired
                    async with self.lock(listed.id) as migration:
                        await self.save(replace(migration, is_declined=True))

    async def save_proposal(self, migration: Migration, invitation: Invitation) -> Migration:
        """Use up the invitation, and store the migration. Raises Conflict if another host has used the invitation."""
        # The invitation remembers the host, which can therefore repeat a request that fails between the two writes.
        if invitation.record.get(_SECRET_HASH_FIELD) != migration.secret_hash:
            claimed = replace(invitation, record={**invitation.record, _SECRET_HASH_FIELD: migration.secret_hash})
            await self._invitations.redeem_invitation(claimed, f"{migration.source}, by '{migration.host}'")
        return await self.save(migration)

    async def save(self, migration: Migration) -> Migration:
        """Store and return a locked migration."""
        try:
            await self._entries.edit(migration.id, lambda _earlier: migration)
        finally:
            self.changed.set()
            self.changed = trio.Event()
        return migration
