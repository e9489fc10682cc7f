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

    Members of `groups` at the identity provider act for the owner, and create its tokens. Other owners need this team's
    approval for its `protected_names`. For its `approved_names`, this team needs no approval, from any issuer.
    """

    names: tuple[str, ...] = ()  # patterns, as tokens have them
    issuers: tuple[str, ...] = ()  # patterns
    max_certificates: int = 0
    max_orders_per_week: int = 0
    max_token_days: int = 0  # how long a new token may be valid, including renewals by its holder
    allow_lasting_tokens: bool = False  # whether members may create machine tokens that never expire
    groups: tuple[str, ...] = ()
    contact: str = ""  # shown to people who need this team's approval
    protected_names: tuple[str, ...] = ()  # patterns
    approved_names: tuple[str, ...] = ()


class Team(msgspec.Struct, frozen=True, kw_only=True):
    """A stored team: the fields of `TeamSettings`, under their stored names.

    `issuer_uids` are the UIDs of the granted issuers that have the name of an earlier issuer.
    """

    names: tuple[str, ...] = ()
    issuers: tuple[str, ...] = ()
    max_certificates: int = msgspec.field(default=0, name="most_certificates")
    max_orders_per_week: int = msgspec.field(default=0, name="orders_a_week")
    max_token_days: int = 0
    allow_lasting_tokens: bool = False
    groups: tuple[str, ...] = ()
    contact: str = ""
    protected_names: tuple[str, ...] = msgspec.field(default=(), name="guards")
    approved_names: tuple[str, ...] = msgspec.field(default=(), name="agreed")
    issuer_uids: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET

    @property
    def settings(self) -> dict[str, Any]:
        """The values that an administrator sets, by field name."""
        return {field: getattr(self, field) for field in attrs.fields_dict(TeamSettings)}

    def normalized(self) -> Team:
        """Return the team with its patterns spelled as those of tokens are."""
        return msgspec.structs.replace(
            self,
            names=clean_pasted_patterns(self.names),
            issuers=tuple(pattern.strip() for pattern in self.issuers),
            protected_names=clean_pasted_patterns(self.protected_names),
        )

    def protects_name(self, name: str) -> bool:
        """Return True if the team protects a name, or any name that a wildcard certificate is valid for."""
        return name_overlaps_patterns(name, self.protected_names)
