"""Lists the owners of an installation, chooses the default owner, and detects owner names that could be confused."""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence

import attrs

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.portable.object_ids import DEFAULT_OWNER
from acme_manager.domain.certificates.certificate import SERVER_OWNER
from acme_manager.domain.certificates.confusables import (
    find_confusable_name,
    group_confusable_names,
    normalize_confusable_name,
)
from acme_manager.domain.endpoints.endpoint import MonitoredEndpoint
from acme_manager.server.services.settings import Settings
from acme_manager.server.services.state.state import ClusterState
from acme_manager.server.services.state.tables import ObservableTable

_MAX_OWNERS_IN_MESSAGE = 10


@attrs.define(eq=False, repr=False)
class OwnerDirectory:
    """The owner names that this node knows. Works on every node."""

    state: ClusterState
    settings: Settings
    endpoints: ObservableTable[MonitoredEndpoint] = attrs.field(factory=ObservableTable)
    _cached_owners: frozenset[str] = attrs.field(default=frozenset(), init=False)
    _cached_version: object = attrs.field(default=None, init=False)

    def list_owners(self) -> frozenset[str]:
        """Return the owners of all certificates, endpoints, teams, `ui.oidc` entries and tokens."""
        tables = (self.state.certificates, self.state.tokens, self.state.teams, self.endpoints)
        version = ([table.change_count for table in tables], self.settings.config.ui.oidc)
        if version != self._cached_version:
            owners = self._collect_owners(excluded_token_id="")
            if owners != self._cached_owners:  # `_group_by_appearance` recognizes the same object without comparing
                self._cached_owners = owners
            self._cached_version = version
        return self._cached_owners

    def _collect_owners(self, excluded_token_id: str) -> frozenset[str]:
        oidc = self.settings.config.ui.oidc
        configured = (entry.owner for entry in oidc.owners) if oidc else ()
        tokens = self.state.token_index.list_owners(excluded_token_id)
        return self.state.certificates.owners().union(
            configured, tokens, self.state.teams.keys(), self.endpoints.owners()
        )

    def find_default_owner(self) -> str:
        """Return the only owner, or `default` if there is no owner yet. The server's own certificates don't count.

        The result is empty if there are several owners, or if this node has not loaded all owners yet.
        """
        owners = self.list_owners()
        if len(owners) - (SERVER_OWNER in owners) > 1 or not self.state.loaded.is_set():
            return ""
        return next(iter(owners - {SERVER_OWNER}), DEFAULT_OWNER)

    def require_default_owner(self, field: str) -> str:
        """Return the default owner. Raises StillStarting, and InvalidRequest for `field` with several owners."""
        self.state.require_loaded()
        owner = self.find_default_owner()
        if owner:
            return owner
        owners = sorted(self.list_owners() - {SERVER_OWNER})
        listed = ", ".join(owners[:_MAX_OWNERS_IN_MESSAGE])
        if len(owners) > _MAX_OWNERS_IN_MESSAGE:
            listed += f" and {len(owners) - _MAX_OWNERS_IN_MESSAGE:,} more"
        raise InvalidRequest(f"missing '{field}': there are several owners, so specify one of {listed}", field)

    def resolve_owner_name(self, text: str) -> str:
        """Return the owner that a user typed or selected. Surrounding spaces are kept only if that owner exists."""
        return text if text in self.list_owners() else text.strip()

    def find_confusable_owners(self) -> Mapping[str, tuple[str, ...]]:
        """Return each owner that could be confused with other owners, mapped to these owners."""
        return group_confusable_names(self.list_owners())

    def find_similar_owners(self, owner: str) -> Sequence[str]:
        """Return the other owners whose names could be mistaken for `owner`."""
        lookalikes = _group_by_appearance(self.list_owners()).get(normalize_confusable_name(owner), ())
        return [other for other in lookalikes if other != owner]

    def check_new_owner_name(self, owner: str, field: str, *, excluded_token_id: str = "") -> None:
        """Raise InvalidRequest if a new owner's name resembles that of an existing owner, or of this server."""
        candidates = self.list_owners() & {owner, *self.find_similar_owners(owner)}
        resembles_other_name = find_confusable_name(owner, {*candidates, SERVER_OWNER} - {owner}) is not None
        if excluded_token_id and resembles_other_name:
            candidates &= self._collect_owners(excluded_token_id)
        existing = find_confusable_name(owner, sorted({*candidates, SERVER_OWNER}))
        if existing is not None:
            reason = f"'{owner}' is too similar to the existing owner '{existing}'"
            remedy = (
                "choose a different name"
                if existing == SERVER_OWNER
                else "use exactly the existing name, or choose a clearly different name"
            )
            raise InvalidRequest(f"invalid '{field}' parameter: {reason}: {remedy}", field)


@functools.lru_cache(maxsize=1)
def _group_by_appearance(owners: frozenset[str]) -> Mapping[str, Sequence[str]]:
    groups: dict[str, list[str]] = {}
    for owner in owners:
        groups.setdefault(normalize_confusable_name(owner), []).append(owner)
    return groups
