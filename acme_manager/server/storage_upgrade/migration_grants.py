"""Moves the grants of host migrations into the bindings. In format 35, a migration lists its granted IDs."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import NotFound, TokenNotFound
from acme_manager.domain.access.binding import BindingGrant
from acme_manager.domain.hosts.migration import OrderState
from acme_manager.server.services.access.tokens.service import Tokens
from acme_manager.server.services.features.migrations.record import Migration, Selection
from acme_manager.server.services.features.migrations.rights import MigrationRights
from acme_manager.server.services.features.migrations.store import MigrationStore


@attrs.frozen(kw_only=True, eq=False, repr=False)
class MigrationGrantConverter:
    """Empties `Migration.legacy_grants`, which has the `certificate_key` of each granted selection."""

    store: MigrationStore
    rights: MigrationRights
    tokens: Tokens

    async def move_grants_into_bindings(self) -> None:
        """Convert all migrations. Raises Conflict and storage errors."""
        for listed in await self.store.read_listed(await self.store.list_summaries()):
            if listed.legacy_grants:
                with suppress(NotFound):  # the migration has just expired
                    await self._convert(listed.id)

    async def _convert(self, migration_id: str) -> None:
        async with self.store.lock(migration_id) as migration:
            with suppress(TokenNotFound):  # a revoked token has no bindings
                grants_by_uid = await self._derive_grants(migration)
                await self.tokens.change_grants(
                    migration.token_id,
                    lambda binding: binding.with_grants(binding.grants or grants_by_uid.get(binding.uid, ())),
                )
            await self.store.save(replace(migration, legacy_grants=()))

    async def _derive_grants(self, migration: Migration) -> Mapping[str, Sequence[BindingGrant]]:
        """Return, by UID, the grants that the listed bindings would have recorded."""
        uid_by_selection = self._find_bound_uids(migration)
        grants_by_uid = defaultdict[str, list[BindingGrant]](list)
        for selection, uid in uid_by_selection.items():
            if not selection.is_abandoned:
                grants_by_uid[uid].append(migration.build_grant(selection))
        for other in await self.store.list_of_owner(migration.owner):
            if other.id != migration.id and other.token_id == migration.token_id:
                for selection in other.selections:
                    if selection.order is OrderState.ISSUED and selection.reused_uid in uid_by_selection.values():
                        grants_by_uid[selection.reused_uid].append(other.build_grant(selection))
        return grants_by_uid

    def _find_bound_uids(self, migration: Migration) -> dict[Selection, str]:
        """Return the UID of each listed selection's binding, which may have passed to a replacement."""
        bindings = self.tokens.get_token(migration.token_id).bindings
        bound_uids = {binding.uid for binding in bindings}
        uid_by_key = {binding.key: binding.uid for binding in bindings}
        uid_by_selection = {}
        for selection in migration.selections:
            if selection.certificate_key not in migration.legacy_grants:
                continue
            if selection.issued_uid in bound_uids:
                uid_by_selection[selection] = selection.issued_uid
            elif selection.certificate_key in uid_by_key and not self.rights.find_issued(migration, selection):
                uid_by_selection[selection] = uid_by_key[selection.certificate_key]
        return uid_by_selection
