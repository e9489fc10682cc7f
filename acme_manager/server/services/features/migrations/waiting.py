"""Tells every node which proposals wait for a person, so that alerts and pages need no storage."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime

import msgspec
from msgspec.structs import replace

from acme_manager.common.errors import NotFound, Unavailable
from acme_manager.common.util.concurrency import CooperativeIterator, map_concurrently
from acme_manager.domain.certificates.titles import build_page_url
from acme_manager.domain.hosts.migration import MigrationState
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.features.migrations.index import MAX_CONCURRENT_READS
from acme_manager.server.services.features.migrations.record import Migration
from acme_manager.server.services.features.migrations.rights import MigrationRights
from acme_manager.server.services.features.migrations.store import MigrationStore
from acme_manager.server.services.runtime.background_tasks import WorkerStats
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.state.tables import ReplicatedTable, SharedMapRecords

_MAX_LISTED_SITE_NAMES = 3  # for a title


class WaitingProposal(msgspec.Struct, frozen=True, kw_only=True):
    """A proposal on which nobody has decided.

    - `migration`: without the certificates and the host's secret. The rest shows whether the proposal has ended.
    - `names`: the first of the `name_count` names that the host lacks.
    - `related_uids`: the certificates that the host takes over or replaces, if they have no key holder.
    """

    migration: Migration
    names: tuple[str, ...]
    name_count: int
    related_uids: tuple[str, ...] = ()

    @classmethod
    def from_migration(cls, migration: Migration) -> WaitingProposal:
        """Summarize a migration that has a proposal."""
        names = _list_requested_names(migration)
        summary = Migration(
            id=migration.id,
            owner=migration.owner,
            issuer=migration.issuer,
            expires_at=migration.expires_at,
            has_team=migration.has_team,
            host=migration.host,
            creator_fields=migration.creator_fields,
            token_id=migration.token_id,
            sync=replace(migration.sync, changed=()) if migration.sync and migration.stays_open else None,
        )
        siblings = [sibling for sibling in migration.siblings if sibling.issuer == migration.issuer]
        related = () if migration.uses_server_keys else (*siblings, *migration.splits)
        return cls(
            migration=summary,
            names=tuple(names[:_MAX_LISTED_SITE_NAMES]),
            name_count=len(names),
            related_uids=tuple(certificate.uid for certificate in related),
        )

    @property
    def site_names(self) -> str:
        """The names as a short list. A host without sites asks only for its enrollment."""
        return format_truncated_name_list(self.names, self.name_count) if self.names else "the enrollment"

    @property
    def proposed_at(self) -> datetime:
        """When the host has sent the proposal."""
        return self.migration.last_step_at

    @property
    def page(self) -> str:
        """The page on which a person decides, relative to `/ui/`."""
        return build_page_url("host-migration", id=self.migration.id)


def _list_requested_names(migration: Migration) -> list[str]:
    """Return the proposed names. A changed certificate counts with its added names, or else with its dropped names."""
    names = list[str]()
    for proposed in migration.proposal.certificates:
        changed = migration.find_changed(proposed.changed_uid)
        current_names = changed.names if changed else ()
        added_names = [name for name in proposed.names if name not in current_names]
        dropped_names = [name for name in current_names if name not in proposed.names]
        names += added_names or dropped_names or proposed.names
    return list(dict.fromkeys(names))


class WaitingProposals:
    """The leader publishes the proposals in the shared map, and every node reads them."""

    def __init__(self, deps: NodeDeps, store: MigrationStore, rights: MigrationRights) -> None:
        self._deps = deps
        self._store = store
        self._rights = rights
        self.table = ReplicatedTable(SharedMapRecords(deps.ring, "proposal/", WaitingProposal))  # by migration ID
        store.add_listener(self._on_migration_changed)

    async def list_all(self) -> list[WaitingProposal]:
        """Return the proposals that a person can still confirm, the oldest first."""
        now = self._deps.clock.now()
        proposals = [
            proposal
            async for _, proposal in CooperativeIterator(tuple(self.table.items()))
            if now < proposal.migration.expires_at and not self._rights.explain_early_end(proposal.migration)
        ]
        return sorted(proposals, key=lambda proposal: (proposal.proposed_at, proposal.migration.id))

    async def list_of_host(self, owner: str, host: str) -> list[WaitingProposal]:
        """Like `list_all`, for one host."""
        proposals = await self.list_all()
        return [item for item in proposals if (item.migration.owner, item.migration.host) == (owner, host)]

    async def compare_with_storage(self) -> WorkerStats:
        """As the leader, publish what a restart or a failover has lost, and remove the expired proposals.

        Raises storage errors.
        """
        proposed_ids = [summary.id for summary in await self._store.list_summaries() if summary.is_proposed]

        async def compare(migration_id: str) -> None:
            try:
                async with self._store.lock(migration_id) as migration:
                    self._publish(migration_id, migration)
            except NotFound:
                self._publish(migration_id, None)

        await map_concurrently(compare, {*proposed_ids, *self.table.keys()}, max_concurrency=MAX_CONCURRENT_READS)
        return {"waiting": len(self.table)}

    def _on_migration_changed(self, migration_id: str, migration: Migration | None) -> None:
        with suppress(Unavailable):  # the next leader compares with storage
            self._publish(migration_id, migration)

    def _publish(self, migration_id: str, migration: Migration | None) -> None:
        """Publish the entry of an undecided proposal, and remove the entry of any other migration."""
        if migration is None or migration.state is not MigrationState.PROPOSED:
            if self.table.is_shared(migration_id):
                self.table.unpublish(migration_id)
        else:
            proposal = WaitingProposal.from_migration(migration)
            if proposal != self.table.get(migration_id):
                self.table.publish(migration_id, proposal)
