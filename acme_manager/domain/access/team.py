"""Teams: owners that manage their own certificates, within limits that an administrator sets."""

from __future__ import annotations

from typing import Any

import attrs
import msgspec

from acme_manager.domain.access.patterns import name_overlaps_patterns
from acme_manager.domain.certificates.names import clean_pasted_patterns


@attrs.frozen(kw_only=True)
class TeamSettings:
    """An owner's members and limits. An empty list or 0 means no limit. Limits never block renewals.

    Members of `groups` at the identity provider act for the owner, and create its tokens. `guards` are the protected
    names, for which other owners need this team's approval. `agreed` are the names for which this team needs no
    approval, from any issuer.
    """

    names: tuple[str, ...] = ()  # patterns, as tokens have them
    issuers: tuple[str, ...] = ()  # patterns
    most_certificates: int = 0  # the certificate quota
    orders_a_week: int = 0  # the weekly order limit
    max_token_days: int = 0  # how long a new token may be valid, including renewals by its holder
    allow_lasting_tokens: bool = False  # whether members may create machine tokens that never expire
    groups: tuple[str, ...] = ()
    contact: str = ""  # shown to people who need this team's approval
    guards: tuple[str, ...] = ()  # patterns
    agreed: tuple[str, ...] = ()


@attrs.frozen(kw_only=True)
class Team(TeamSettings):
    """A stored team. `issuer_uids` are the UIDs of the granted issuers that have the name of an earlier issuer."""

    issuer_uids: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET

    @property
    def settings(self) -> dict[str, Any]:
        """The values that an administrator sets, by field name."""
        return {field: getattr(self, field) for field in attrs.fields_dict(TeamSettings)}

    def normalized(self) -> Team:
        """Return the team with its patterns spelled as those of tokens are."""
        return attrs.evolve(
            self,
            names=clean_pasted_patterns(self.names),
            issuers=tuple(pattern.strip() for pattern in self.issuers),
            guards=clean_pasted_patterns(self.guards),
        )

    def protects_name(self, name: str) -> bool:
        """Return True if the team protects a name, or any name that a wildcard certificate is valid for."""
        return name_overlaps_patterns(name, self.guards)
