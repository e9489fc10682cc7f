"""Stores teams (domain/access/team.py) and checks their limits."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence

import msgspec
import trio

from acme_manager.common.config.ui import OidcConfig, resolve_login_rights
from acme_manager.common.errors import Conflict, InvalidRequest, LoginDenied, NotFound
from acme_manager.common.storage import keys
from acme_manager.domain.access.patterns import (
    matches_any_pattern,
    validate_issuer_pattern,
    validate_name_pattern,
    validate_pattern_complexity,
)
from acme_manager.domain.access.session import LoginPermissions, OidcIdentity
from acme_manager.domain.access.team import Team, TeamSettings
from acme_manager.domain.certificates.certificate import IMPORTED_ISSUER, RESERVED_OWNER_MESSAGE, SERVER_OWNER
from acme_manager.domain.limits.sizes import validate_field_sizes
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.relations import UNFINISHED_WORK, Relation
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.text.validation_errors import ValidationErrorCollector
from acme_manager.server.services.access.pending_requests import PendingRequests
from acme_manager.server.services.access.teams.owners import OwnerDirectory
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import RecordPerKey
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.identities import Identities
from acme_manager.server.services.state.state import TEAM_PREFIX

TEAMS = Declaration[Team](
    kind=keys.TEAM,
    title="Teams",
    entry_type=Team,
    layout=RecordPerKey(None),
    sharing=ShareValues(TEAM_PREFIX),
    retention=Retention("Until deleted"),
    references={Relation.TEAM_LIMITED_TO_ISSUER: lambda _key, team: map(str.lower, team.issuers)},
)


class PendingTeamDeletion(msgspec.Struct, frozen=True, kw_only=True):
    """A team as it was when its deletion was confirmed. `token_ids` is None if the tokens stay valid.

    Saving the team cancels the deletion by removing this record. A former leader's write can create the record even
    later, so only a second write sets `has_started`: check-and-set refuses that write once the record was removed.
    """

    owner: str
    team: Team
    token_ids: tuple[str, ...] | None
    has_started: bool = False


PENDING_TEAM_DELETIONS = Declaration[PendingTeamDeletion](
    kind=keys.PENDING_TEAM_DELETION,
    title="Team deletions in progress",
    entry_type=PendingTeamDeletion,
    layout=RecordPerKey(),
    sharing=None,
    retention=Retention("Until finished"),
    references=UNFINISHED_WORK,
)


class TeamStore:
    """Stores the teams. Every node enforces their limits; only the leader writes."""

    def __init__(self, deps: NodeDeps, owners: OwnerDirectory) -> None:
        self.deps = deps
        self.owners = owners
        self.identities = Identities(deps)
        self.pending_deletions = PendingRequests(deps, PENDING_TEAM_DELETIONS)
        self._teams = deps.collections.open(TEAMS, deps.state.teams)
        self._write_lock = trio.Lock()  # a new team's name is compared with the names of all other teams

    def list_teams(self) -> Mapping[str, Team]:
        """Return all teams, by owner. Raises StillStarting."""
        self._teams.require_loaded()
        return dict(self.deps.state.teams.items())

    def get_team(self, owner: str) -> Team:
        """Return a team. Raises NotFound, StillStarting."""
        self._teams.require_loaded()
        team = self.deps.state.teams.get(owner)
        if team is None:
            raise NotFound(f"there is no team '{owner}': check the name on the Teams page (`acme-manager team list`)")
        return team

    def get_login_rights(self, person: OidcIdentity, config: OidcConfig) -> LoginPermissions:
        """Return an SSO user's rights. Raises LoginDenied, and StillStarting if the teams are not loaded yet."""
        try:
            return resolve_login_rights(person, config, dict(self.deps.state.teams.items()))
        except LoginDenied:
            self._teams.require_loaded()
            raise

    async def save_team(self, owner: str, team: Team) -> None:
        """Create or replace a team. Raises InvalidRequest, Conflict, StorageUnavailable, StorageDenied."""
        await self.update_team(owner, lambda _: team)

    async def update_team(
        self, owner: str, transform: Callable[[Team], Team], *, inherit: bool = False, has_leftovers: bool = False
    ) -> None:
        """Apply a function to the stored team, and store the result. Raises the errors of `save_team`.

        With `inherit`, the team gets the decisions and the history of deleted teams with its name. `has_leftovers`
        is recorded in the identity of a successor.
        """
        keys.TEAM.build_path(self.deps.certificate_prefix, owner)  # validates the name

        def transform_and_validate(stored: Team | None) -> Team:
            team = transform(stored or Team()).normalized()
            self.validate_team(owner, team)
            return self.bind_issuer_grants(team, stored or Team())

        async with self._write_lock:
            await self.pending_deletions.discard(owner)  # an interrupted deletion must not undo this later request
            if self.identities.is_recorded(ObjectKind.TEAM, owner) and not self._teams.is_unreadable(owner):
                await self._teams.reread(owner)  # the outcome of a deletion or creation may have been unknown
            if self.is_deleted(owner):
                transform_and_validate(None)  # a refused request changes nothing
                await self.identities.prepare_creation(ObjectKind.TEAM, owner, has_leftovers=has_leftovers)
            await self._teams.edit(owner, transform_and_validate)
            if inherit:
                await self.identities.inherit(ObjectKind.TEAM, owner)

    def is_deleted(self, owner: str) -> bool:
        """Return True if an owner has no team, but has had a team."""
        exists = self._teams.table.get(owner) is not None or self._teams.is_unreadable(owner)
        return not exists and self.identities.is_recorded(ObjectKind.TEAM, owner)

    def bind_issuer_grants(self, team: Team, previous: Team) -> Team:
        """Return an edited team with the UIDs of the issuers that are granted to the team."""
        uids = self.identities.bind_issuer_grants(team.issuers, previous.issuers, previous.issuer_uids or ())
        return msgspec.structs.replace(team, issuer_uids=uids or msgspec.UNSET)

    async def matches_storage(self, owner: str) -> bool:
        """Return True if this node's copy of a team equals storage. Raises StorageUnavailable, StorageDenied."""
        try:
            return await self._teams.stored.read(owner) == self._teams.table.get(owner)
        except Conflict:  # an unreadable record confirms nothing
            return False

    def validate_team(self, owner: str, team: Team, planned_issuers: Collection[str] = ()) -> None:
        """Check that a normalized team can be stored for an owner. Raises InvalidRequest."""
        _validate_team_settings(owner, team)
        current = self.deps.state.get_team(owner)
        self._check_issuers_exist(
            [pattern for pattern in team.issuers if pattern not in current.issuers], planned_issuers
        )
        if owner not in self.owners.list_owners():
            self.owners.check_new_owner_name(owner, "owner")

    def _check_issuers_exist(self, patterns: Sequence[str], planned_issuers: Collection[str]) -> None:
        configured = [*self.deps.settings.issuers, *planned_issuers, IMPORTED_ISSUER]
        for pattern in patterns:
            if not any(matches_any_pattern(issuer, (pattern,)) for issuer in configured):
                raise InvalidRequest(
                    f"invalid 'issuers' parameter: '{pattern}' matches no issuer. Choose from: "
                    f"{format_truncated_name_list(configured)}",
                    "issuers",
                )

    async def remove_team(self, owner: str) -> None:
        """Remove a team's record; `TeamDeletion` does the rest. Raises NotFound and the errors of `save_team`."""
        async with self._write_lock:
            await self.identities.prepare_team_deletion(owner, self.get_team(owner).groups)
            await self._teams.delete(owner)


def describe_unreadable_team(owner: str) -> str:
    """Return why a request that depends on the limits of an unreadable team is refused."""
    return f"the limits of the team '{owner}' can't be read: save the team again (needs administrator rights)"


def _validate_team_settings(owner: str, team: Team) -> None:
    validate_field_sizes(TeamSettings(**team.settings))
    errors = ValidationErrorCollector()
    errors.run_and_collect(keys.reject_reserved_owner, owner, "owner")
    if owner == SERVER_OWNER:
        errors.add_error("owner", f"invalid 'owner' parameter: '{SERVER_OWNER}' {RESERVED_OWNER_MESSAGE}")
    for field in ("names", "protected_names"):
        for pattern in getattr(team, field):
            errors.run_and_collect(validate_name_pattern, pattern, field)
        errors.run_and_collect(validate_pattern_complexity, getattr(team, field), field)
    for pattern in team.issuers:
        errors.run_and_collect(validate_issuer_pattern, pattern, "issuers")
    for field in ("max_certificates", "max_orders_per_week", "max_token_days"):
        if getattr(team, field) < 0:
            errors.add_error(field, f"invalid '{field}' parameter: enter a whole number, or nothing for no limit")
    errors.raise_if_any()
