"""Translates between the grants of bindings and format 35, in which a migration lists the IDs that it has granted.

The list is written only while a node of release 0.5.0 may become the leader. Afterwards, a migration's next failure or
undo moves its list into the bindings.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence

import attrs
from msgspec.structs import replace

from acme_manager.domain.access.binding import BindingGrant
from acme_manager.domain.hosts.migration import OrderState
from acme_manager.server.services.access.tokens.service import Tokens
from acme_manager.server.services.features.migrations.record import Migration, Selection
from acme_manager.server.services.features.migrations.rights import MigrationRights
from acme_manager.server.services.features.migrations.store import MigrationStore


@attrs.frozen(kw_only=True, eq=False, repr=False)
class LegacyGrants:
    """Reads and changes `Migration.legacy_grants`, which has the `certificate_key` of each granted selection."""

    store: MigrationStore
    rights: MigrationRights
    tokens: Tokens

    @property
    def is_obsolete(self) -> bool:
        """Whether bindings can store their grants."""
        return True

    def add(self, migration: Migration, granted: Iterable[Selection]) -> Migration:
        """Return the migration with further selections in its list. Call this before the token is changed."""
        if self.is_obsolete:
            return migration
        keys = {*migration.legacy_grants, *(selection.certificate_key for selection in granted)}
        return replace(migration, legacy_grants=tuple(sorted(keys)))

    async def derive_grants(
        self, migration: Migration, just_abandoned: Collection[Selection]
    ) -> Mapping[str, Sequence[BindingGrant]]:
        """Return, by UID, the grants that the listed bindings would have recorded. Raises storage errors."""
        uid_by_selection = self._find_bound_uids(migration)
        if not uid_by_selection:
            return {}
        grants_by_uid = defaultdict[str, list[BindingGrant]](list)
        for selection, uid in uid_by_selection.items():
            if not selection.is_abandoned or selection in just_abandoned:
                grants_by_uid[uid].append(migration.build_grant(selection))
        for other in await self.store.list_of_owner(migration.owner):
            if other.id != migration.id and other.token_id == migration.token_id:
                for selection in other.selections:
                    if selection.order is OrderState.ISSUED and selection.reused_uid in uid_by_selection.values():
                        grants_by_uid[selection.reused_uid].append(other.build_grant(selection))
        return grants_by_uid

    def prune(self, migration: Migration, *, is_converted: bool) -> Migration:
        """Return the migration without the IDs whose bindings are gone, or have stored their grants."""
        remaining = () if is_converted else self._find_bound_uids(migration)
        return replace(migration, legacy_grants=tuple(sorted({selection.certificate_key for selection in remaining})))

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
