"""Stores teams (domain/team.py) and checks their limits."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import attrs
import trio

from acme_manager.config.ui import OidcConfig, rights_of
from acme_manager.domain import formats
from acme_manager.domain.certificate import OWNER, RESERVED
from acme_manager.domain.patterns import check_effort, check_issuer_pattern, check_name_pattern, matches
from acme_manager.domain.request import listed
from acme_manager.domain.session import Identity, LoginRights
from acme_manager.domain.sizes import check_sizes
from acme_manager.domain.team import Team
from acme_manager.domain.validation_errors import Complaints
from acme_manager.errors import Conflict, InvalidRequest, LoginDenied, NotFound
from acme_manager.services.access.owners import Owners
from acme_manager.services.runtime.dependencies import Base
from acme_manager.storage import keys
from acme_manager.storage.records import Records


@attrs.frozen(eq=False, repr=False)
class Teams:
    """Stores the teams. Every node enforces their limits; only the leader writes."""

    base: Base
    owners: Owners
    _turn: trio.Lock = attrs.field(factory=trio.Lock, init=False)

    @property
    def _records(self) -> Records[Team]:
        return self.base.records(keys.TEAM, Team)

    async def stored(self) -> Mapping[str, Team]:
        """Return the teams in storage, by owner. Raises StorageUnavailable, StorageDenied."""
        return {path.rpartition("/")[2]: team for path, team in (await self._records.all()).items()}

    async def load(self) -> None:
        """As the leader, update the shared map from storage, after restoring teams that a storage rollback lost.

        Raises StorageUnavailable, StorageDenied.
        """
        async with self._turn:  # a concurrent change would otherwise be lost
            stored = dict(await self.stored())
            if await self.base.ring.storage.is_behind():
                for owner, team in {*self.base.state.teams.items()} - stored.items():
                    await self._records.put(team, owner)
                    stored[owner] = team
            self.base.state.teams.match(stored)

    def all(self) -> Mapping[str, Team]:
        """Return all teams, by owner. Raises StillStarting."""
        self.base.state.require_loaded()
        return dict(self.base.state.teams.items())

    def get(self, owner: str) -> Team:
        """Return a team. Raises NotFound, StillStarting."""
        team = self.all().get(owner)
        if team is None:
            raise NotFound(f"there is no team '{owner}': check the name on the Teams page")
        return team

    def rights_of(self, person: Identity, config: OidcConfig) -> LoginRights:
        """Return an SSO user's rights. Raises LoginDenied, and StillStarting if the teams are not loaded yet."""
        try:
            return rights_of(person, config, dict(self.base.state.teams.items()))
        except LoginDenied:
            self.base.state.require_loaded()
            raise

    async def put(self, owner: str, team: Team) -> None:
        """Create or replace a team. Raises InvalidRequest, Conflict, StorageUnavailable, StorageDenied."""
        await self.change(owner, lambda _: team)

    async def change(self, owner: str, change: Callable[[Team], Team]) -> None:
        """Apply a function to a team under the write lock, and store the result. Raises the errors of `save_team`."""
        if self.base.ring.format() < formats.TEAMS:
            raise Conflict("teams can't be used while some nodes run an older release: upgrade all nodes first")
        async with self._turn:
            current = self.base.state.team(owner)
            team = change(current).normalized()
            _check(owner, team)
            if team.max_token_days and self.base.ring.format() < formats.TOKEN_LIFETIMES:
                raise Conflict(
                    "'max_token_days' can't be set while some nodes run an older release: upgrade all nodes first"
                )
            self._check_issuers_exist([pattern for pattern in team.issuers if pattern not in current.issuers])
            if owner not in self.owners.all():
                self.owners.check_new(owner, "owner")
            await self._records.put(team, owner)
            self.base.state.teams.publish(owner, team)

    def _check_issuers_exist(self, patterns: Sequence[str]) -> None:
        configured = list(self.base.context.settings.issuers)
        for pattern in patterns:
            if not any(matches(issuer, (pattern,)) for issuer in configured):
                raise InvalidRequest(
                    f"invalid 'issuers' parameter: '{pattern}' matches no issuer. Choose from: {listed(configured)}",
                    "issuers",
                )

    async def remove(self, owner: str) -> None:
        """Remove a team's record; `TeamDeletion` does the rest. Raises NotFound and the errors of `save_team`."""
        self.get(owner)
        async with self._turn:
            await self._records.forget(owner)
            self.base.state.teams.withdraw(owner)


def _check(owner: str, team: Team) -> None:
    check_sizes(team)
    errors = Complaints()
    errors.collect(keys.check_owner, owner, "owner")
    if owner == OWNER:
        errors.add("owner", f"invalid 'owner' parameter: '{OWNER}' {RESERVED}")
    for field in ("names", "guards"):
        for pattern in getattr(team, field):
            errors.collect(check_name_pattern, pattern, field)
        errors.collect(check_effort, getattr(team, field), field)
    for pattern in team.issuers:
        errors.collect(check_issuer_pattern, pattern, "issuers")
    for field in ("most_certificates", "orders_a_week", "max_token_days"):
        if getattr(team, field) < 0:
            errors.add(field, f"invalid '{field}' parameter: enter a whole number, or 0 for no limit")
    errors.raise_if_any()
