"""Determines which discovered names belong to an owner, and who may ignore a discovered certificate."""

from __future__ import annotations

from collections.abc import Iterable
from collections.abc import Set as AbstractSet

from acme_manager.domain.access.patterns import NamePatternMatcher
from acme_manager.domain.access.team import Team
from acme_manager.domain.certificates.wildcards import get_covering_wildcard
from acme_manager.server.services.state.team_index import TeamIndex


class OwnedNames:
    """The names of one owner: those that its team may use or protects, and those that its certificates are valid for.

    The `*` of a team's pattern matches any number of labels. The `*` of a certificate matches exactly one.
    """

    def __init__(self, team: Team, certificate_names: AbstractSet[str]) -> None:
        self._patterns = NamePatternMatcher((*team.names, *team.protected_names))
        self._has_patterns = bool(team.names or team.protected_names)
        self._certificate_names = certificate_names

    def __contains__(self, name: str) -> bool:
        wildcard = get_covering_wildcard(name)
        if name in self._certificate_names or wildcard in self._certificate_names:
            return True
        return self._has_patterns and self._patterns.matches_name(name)


def find_other_protecting_teams(teams: TeamIndex, owner: str, names: Iterable[str]) -> list[str]:
    """Return the other teams that protect one of these names, unless the owner's team protects that name too."""
    other_teams = set[str]()
    for name in names:
        protectors = teams.find_protecting_teams(name)
        if owner not in protectors:
            other_teams.update(protectors)
    return sorted(other_teams)
