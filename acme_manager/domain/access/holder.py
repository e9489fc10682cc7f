"""Who holds a token, and the rules that follow from the holder.

`Token.holder` derives the holder from the record. The holder is not stored.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping

import attrs


class MachineKind(enum.StrEnum):
    """The values of `machine` in requests and records. Decisions about an existing token use `Token.rules`."""

    AGENT = "agent"
    ACME_CLIENT = "acme-client"


class TokenHolder(enum.StrEnum):
    """The kind of program that a token was created for."""

    ENROLLED_AGENT = "enrolled_agent"  # has run an install command
    LEGACY_AGENT = "legacy_agent"  # is enrolled, but has expiring secrets
    MANUAL_AGENT = "manual_agent"  # was given an agent token by a person
    ACME_CLIENT = "acme_client"
    SCRIPT = "script"  # or any other user of an ordinary API token


@attrs.frozen(kw_only=True)
class HolderRules:
    """How the server treats the tokens of one kind of holder.

    - `is_agent`: the holder should appear on the Hosts page, and its requests are no manual actions. The removal of
      its host revokes the token, unless something else may need the token.
    - `is_enrolled`: the token belongs to one host, whose name no report can change. A hand-over keeps the secret,
      unless a rotation has shown the secret to a person.
    - `rotates_secret`: the holder replaces its secret regularly, which leaves the end date unchanged (agent_secret.py).
    - `is_lasting`: the token has no renewal period, and by default no end date.
    - `needs_names`: without `domains` and `installs`, the token gets no certificates instead of all certificates.
    - `may_be_person`: the holder can name and end the downloaded files of people.
    """

    is_agent: bool = False
    is_enrolled: bool = False
    rotates_secret: bool = False
    is_lasting: bool = False
    needs_names: bool = False
    may_be_person: bool = False


HOLDER_RULES: Mapping[TokenHolder, HolderRules] = {
    TokenHolder.ENROLLED_AGENT: HolderRules(
        is_agent=True, is_enrolled=True, rotates_secret=True, is_lasting=True, needs_names=True
    ),
    TokenHolder.LEGACY_AGENT: HolderRules(is_agent=True, is_enrolled=True),
    TokenHolder.MANUAL_AGENT: HolderRules(is_agent=True, rotates_secret=True, is_lasting=True, needs_names=True),
    TokenHolder.ACME_CLIENT: HolderRules(is_lasting=True),
    TokenHolder.SCRIPT: HolderRules(may_be_person=True),
}


def derive_holder(machine: str, enrolled_host: str) -> TokenHolder:
    """Return the holder of a token with this `machine` field, and this host in its provenance."""
    if machine == MachineKind.ACME_CLIENT:
        return TokenHolder.ACME_CLIENT
    if machine == MachineKind.AGENT:
        return TokenHolder.ENROLLED_AGENT if enrolled_host else TokenHolder.MANUAL_AGENT
    return TokenHolder.LEGACY_AGENT if enrolled_host else TokenHolder.SCRIPT
