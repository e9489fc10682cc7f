"""Indexes of the teams' protected and approved names, so that checking a name needs no pass over all teams."""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet

from acme_manager.domain.access.pattern_index import PatternIndex
from acme_manager.domain.access.team import Team
from acme_manager.server.services.state.tables import ObservableTable


class TeamIndex:
    """Finds the teams that protect a name, and the approved names of a team. Follows the table of teams."""

    def __init__(self, teams: ObservableTable[Team]) -> None:
        self._teams = teams
        self._protecting_teams: dict[str, Team] = {}
        self._protected_patterns = PatternIndex[str]()
        self._approved_names: dict[str, frozenset[str]] = {}
        teams.add_listener(self._on_team_changed)

    @property
    def has_protected_names(self) -> bool:
        """Whether any team protects names."""
        return bool(self._protecting_teams)

    @property
    def approved_names(self) -> Mapping[str, AbstractSet[str]]:
        """The approved names of each team that has any."""
        return self._approved_names

    def is_name_approved(self, owner: str, name: str) -> bool:
        """Return True if a name is among the approved names of an owner's team."""
        return name in self._approved_names.get(owner, ())

    def find_protecting_teams(self, name: str) -> list[str]:
        """Return the sorted names of the teams that protect a name."""
        candidates = self._protected_patterns.find_overlap_candidates(name)
        return sorted(owner for owner in candidates if self._protecting_teams[owner].protects_name(name))

    def _on_team_changed(self, owner: str) -> None:
        if owner in self._protecting_teams:
            self._protected_patterns.remove(owner, self._protecting_teams.pop(owner).protected_names)
        self._approved_names.pop(owner, None)
        team = self._teams.get(owner) or Team()
        if team.protected_names:
            self._protecting_teams[owner] = team
            self._protected_patterns.add(owner, team.protected_names)
        if team.approved_names:
            self._approved_names[owner] = frozenset(team.approved_names)
