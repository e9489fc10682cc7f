"""Implements dns-persist-01: a permanent TXT record authorizes an account at a CA to get certificates for a name.

See draft-ietf-acme-dns-persist. This program only reads the record, which the zone's owner creates once.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from datetime import datetime

import msgspec
from dns.rdatatype import TXT

from acme_manager.dns.challenge import PERSIST_TYPE
from acme_manager.dns.lookup import Lookup
from acme_manager.dns.responses import txt_values
from acme_manager.domain.names import Identifier, IdentifierType
from acme_manager.domain.request import listed
from acme_manager.errors import DnsFailed
from acme_manager.ports.challenges import Challenge, Trace
from acme_manager.ports.clock import Clock
from acme_manager.util.concurrency import together

_LABEL = "_validation-persist"
_AT_ONCE = 16
_TAGS = ("accounturi", "policy", "persistuntil")  # other tags are ignored, even if repeated
_SPACE = " \t"
_VALUE = re.compile("[!-:<-~]*")
_SECONDS = re.compile("[+-]?0*[0-9]{1,18}")


class PersistRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The required content of a dns-persist-01 record: a name of the CA, our account, and the wildcard policy."""

    issuers: tuple[str, ...]
    account: str
    wildcard: bool = False

    def value(self) -> str:
        """Return the text of the record."""
        policy = "; policy=wildcard" if self.wildcard else ""
        return f"{self.issuers[0]}; accounturi={self.account}{policy}"

    def given(self, value: str, at: datetime) -> bool:
        """Return whether a TXT value gives this grant at a given time, by the rules of Let's Encrypt's Boulder.

        The value is an issue-value (RFC 8659 section 4.2). Any malformed part makes the whole value invalid.
        """
        issuer, *parts = value.split(";")
        parameters: dict[str, str] = {}
        for part in parts:
            tag, equals, text = (piece.strip(_SPACE) for piece in part.partition("="))
            tag = tag.lower()
            if not (tag and equals and _VALUE.fullmatch(text)) or tag in parameters:
                return False
            if tag in _TAGS:
                parameters[tag] = text
        persist_until = parameters.get("persistuntil")
        if persist_until is not None and not (
            _SECONDS.fullmatch(persist_until) and int(persist_until) >= at.timestamp()
        ):
            return False
        names_issuer = _normalized(issuer.strip(_SPACE)) in set(map(_normalized, self.issuers))
        covers_wildcard = not self.wildcard or parameters.get("policy", "").lower() == "wildcard"
        return names_issuer and covers_wildcard and parameters.get("accounturi") == self.account


def _normalized(issuer: str) -> str:
    return issuer.lower().removesuffix(".")


def persist_name(identifier: Identifier) -> str:
    """Return the name of an identifier's dns-persist-01 record."""
    return f"{_LABEL}.{identifier.base}"


def record_line(identifier: Identifier, grant: PersistRecord) -> str:
    """Return the record to create, as a line of a zone file."""
    return f'{persist_name(identifier)}. IN TXT "{grant.value()}"'


async def is_granted(lookup: Lookup, identifier: Identifier, grant: PersistRecord, at: datetime) -> bool:
    """Return whether DNS has a record that gives the grant. Raises DnsFailed if the lookup fails."""
    records = await lookup.records(persist_name(identifier), TXT)
    return any(grant.given(value, at) for value in txt_values(records.data))


class PersistSolver(msgspec.Struct, frozen=True):
    """The ChallengeSolver for dns-persist-01. It writes no records, so it needs no cleanup."""

    lookup: Callable[[], Lookup]
    clock: Clock

    @property
    def type(self) -> str:
        """Always `dns-persist-01`."""
        return PERSIST_TYPE

    async def plan(self, challenges: Sequence[Challenge]) -> Sequence[Trace]:
        """Check that the records exist. Raises DnsFailed, which lists all records that must be created."""
        usable = [
            challenge
            for challenge in challenges
            if challenge.identifier.type is IdentifierType.DNS and challenge.issuers
        ]
        unsupported = [challenge.identifier for challenge in challenges if challenge not in usable]
        if unsupported:
            raise DnsFailed(
                f"{PERSIST_TYPE}: the CA did not provide the details needed to create a TXT record for "
                f"{listed(unsupported)}; choose another challenge type",
                cause="input",
            )

        async def format_record_if_missing(challenge: Challenge) -> str:
            grant = PersistRecord(issuers=challenge.issuers, account=challenge.account, wildcard=challenge.wildcard)
            exists = await is_granted(self.lookup(), challenge.identifier, grant, self.clock.now())
            return "" if exists else record_line(challenge.identifier, grant)

        results = await together(format_record_if_missing, challenges, at_once=_AT_ONCE)
        lines = [line for line in dict.fromkeys(results) if line]
        if lines:
            raise DnsFailed(
                f"{PERSIST_TYPE} requires DNS records that do not exist; create: {', '.join(lines)}", cause="input"
            )
        return ()

    @asynccontextmanager
    async def presented(self, traces: Sequence[Trace]) -> AsyncIterator[Sequence[Trace]]:  # noqa: ARG002 required by the port
        """Do nothing, because the records are permanent."""
        yield ()

    async def remove(self, traces: Sequence[Trace]) -> None:
        """Raise DnsFailed if another kind of solver left something behind."""
        if traces:
            raise DnsFailed(
                "an old _acme-challenge TXT record of an earlier order was not removed, because the certificate's "
                f"challenge type has since changed to {PERSIST_TYPE}. If the record still exists, delete it manually"
            )
