"""Teams: owners that run themselves. What an administrator has set for one of them holds at every door."""

from __future__ import annotations

import attrs
import msgspec

from acme_manager.domain.names import bare_patterns
from acme_manager.domain.patterns import overlaps


@attrs.frozen(kw_only=True)
class Team:
    """What an owner may have, and who acts for it. What is empty or 0 is no limit. Renewals are never held up.

    Members of `groups` at the log-in provider do everything for the owner, and make its tokens. Others need this team's
    word for names that it `guards`, and `agreed` are the names for which this owner has somebody else's.
    """

    names: tuple[str, ...] = ()  # patterns, as tokens have them
    issuers: tuple[str, ...] = ()  # patterns
    most_certificates: int = 0
    orders_a_week: int = 0
    groups: tuple[str, ...] = ()
    contact: str = ""  # where people reach it, for whoever needs its word
    guards: tuple[str, ...] = ()  # patterns
    agreed: tuple[str, ...] = ()

    def normalized(self) -> Team:
        """Return the team with its patterns spelled as those of tokens are."""
        return attrs.evolve(
            self,
            names=bare_patterns(self.names),
            issuers=tuple(pattern.strip() for pattern in self.issuers),
            guards=bare_patterns(self.guards),
        )

    def has_a_say(self, name: str) -> bool:
        """Return True if the team protects a name, or any name that a wildcard certificate is valid for."""
        return overlaps(name, self.guards)


class Asked(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A name for which an owner needs somebody's word: who has asked, when (Unix milliseconds), and who has said no.

    `person` is who has made the token that asked.
    """

    by: str
    at: int
    refused_by: str = ""
    person: str = ""
