"""dns-persist-01: a permanent TXT record says which of a CA's accounts may get certificates for a name.

draft-ietf-acme-dns-persist. We only read the record: the owner of the zone creates it, once.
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
_TAGS = ("accounturi", "policy", "persistuntil")  # all others are ignored, even twice
_SPACE = " \t"
_VALUE = re.compile("[!-:<-~]*")
_SECONDS = re.compile("[+-]?0*[0-9]{1,18}")


class PersistRecord(msgspec.Struct, frozen=True, kw_only=True):
    """What a record must say: one of the CA's names, our account there and, for a wildcard, that it is included."""

    issuers: tuple[str, ...]
    account: str
    wildcard: bool = False

    def value(self) -> str:
        """Return the text of the record."""
        policy = "; policy=wildcard" if self.wildcard else ""
        return f"{self.issuers[0]}; accounturi={self.account}{policy}"

    def given(self, value: str, at: datetime) -> bool:
        """Return whether a record grants this at a given time, by the rules of Boulder, Let's Encrypt's CA.

        The record is an issue-value (RFC 8659 section 4.2). Anything malformed makes all of it invalid.
        """
        issuer, *parts = value.split(";")
        known: dict[str, str] = {}
        for part in parts:
            tag, equals, text = (one.strip(_SPACE) for one in part.partition("="))
            tag = tag.lower()
            if not (tag and equals and _VALUE.fullmatch(text)) or tag in known:
                return False
            if tag in _TAGS:
                known[tag] = text
        until = known.get("persistuntil")
        if until is not None and not (_SECONDS.fullmatch(until) and int(until) >= at.timestamp()):
            return False
        named = _normalized(issuer.strip(_SPACE)) in set(map(_normalized, self.issuers))
        covered = not self.wildcard or known.get("policy", "").lower() == "wildcard"
        return named and covered and known.get("accounturi") == self.account


def _normalized(issuer: str) -> str:
    return issuer.lower().removesuffix(".")


def persist_name(identifier: Identifier) -> str:
    """Return the name of the record."""
    return f"{_LABEL}.{identifier.base}"


def record_line(identifier: Identifier, grant: PersistRecord) -> str:
    """Return the record to create, as a line of a zone file."""
    return f'{persist_name(identifier)}. IN TXT "{grant.value()}"'


async def is_granted(lookup: Lookup, identifier: Identifier, grant: PersistRecord, at: datetime) -> bool:
    """Return whether the zone has such a record. Raises DnsFailed if that can't be determined."""
    found = await lookup.records(persist_name(identifier), TXT)
    return any(grant.given(value, at) for value in txt_values(found.data))


class PersistSolver(msgspec.Struct, frozen=True):
    """The Solver port for dns-persist-01. It writes nothing, so it leaves nothing behind."""

    lookup: Callable[[], Lookup]
    clock: Clock

    @property
    def type(self) -> str:
        """Always `dns-persist-01`."""
        return PERSIST_TYPE

    async def plan(self, challenges: Sequence[Challenge]) -> Sequence[Trace]:
        """Check that the records exist. Raises DnsFailed with all those that must be created."""
        usable = [one for one in challenges if one.identifier.type is IdentifierType.DNS and one.issuers]
        if unknown := [one.identifier for one in challenges if one not in usable]:
            raise DnsFailed(
                f"{PERSIST_TYPE}: the CA did not provide the details needed to create a TXT record for "
                f"{listed(unknown)}; choose another challenge type",
                cause="input",
            )

        async def missing(challenge: Challenge) -> str:
            grant = PersistRecord(issuers=challenge.issuers, account=challenge.account, wildcard=challenge.wildcard)
            there = await is_granted(self.lookup(), challenge.identifier, grant, self.clock.now())
            return "" if there else record_line(challenge.identifier, grant)

        lines = [line for line in dict.fromkeys(await together(missing, challenges, at_once=_AT_ONCE)) if line]
        if lines:
            raise DnsFailed(
                f"{PERSIST_TYPE} requires DNS records that do not exist; create: {', '.join(lines)}", cause="input"
            )
        return ()

    @asynccontextmanager
    async def presented(self, traces: Sequence[Trace]) -> AsyncIterator[Sequence[Trace]]:  # noqa: ARG002 required by the port
        """Do nothing."""
        yield ()

    async def remove(self, traces: Sequence[Trace]) -> None:
        """Raise DnsFailed if another kind of solver left something behind."""
        if traces:
            raise DnsFailed(
                "an old _acme-challenge TXT record of an earlier order was not removed, because the certificate's "
                f"challenge type has since changed to {PERSIST_TYPE}. If the record still exists, delete it manually"
            )
