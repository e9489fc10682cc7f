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

from acme_manager.common.errors import DnsFailed
from acme_manager.common.ports.challenges import Challenge, ChallengeRecord
from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.certificates.names import Identifier, IdentifierType
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.dns.challenge import DNS_PERSIST_01_TYPE
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.responses import decode_txt_values

_RECORD_LABEL = "_validation-persist"
_MAX_CONCURRENT_LOOKUPS = 16
_KNOWN_TAGS = ("accounturi", "policy", "persistuntil")  # other tags are ignored, even if repeated
_WHITESPACE = " \t"
_TAG_VALUE_PATTERN = re.compile("[!-:<-~]*")
_TIMESTAMP_PATTERN = re.compile("[+-]?0*[0-9]{1,18}")


class DnsPersistGrant(msgspec.Struct, frozen=True, kw_only=True):
    """The required content of a dns-persist-01 record: a name of the CA, our account, and the wildcard policy."""

    issuers: tuple[str, ...]
    account: str
    wildcard: bool = False

    def format_txt_value(self) -> str:
        """Return the text of the record."""
        policy = "; policy=wildcard" if self.wildcard else ""
        return f"{self.issuers[0]}; accounturi={self.account}{policy}"

    def is_granted_by(self, txt_value: str, now: datetime) -> bool:
        """Return whether a TXT value gives this grant at a given time, by the rules of Let's Encrypt's Boulder.

        The value is an issue-value (RFC 8659 section 4.2). Any malformed part makes the whole value invalid.
        """
        issuer, *parts = txt_value.split(";")
        parameters: dict[str, str] = {}
        for part in parts:
            tag, equals, text = (piece.strip(_WHITESPACE) for piece in part.partition("="))
            tag = tag.lower()
            if not (tag and equals and _TAG_VALUE_PATTERN.fullmatch(text)) or tag in parameters:
                return False
            if tag in _KNOWN_TAGS:
                parameters[tag] = text
        persist_until = parameters.get("persistuntil")
        if persist_until is not None and not (
            _TIMESTAMP_PATTERN.fullmatch(persist_until) and int(persist_until) >= now.timestamp()
        ):
            return False
        names_issuer = _normalize_issuer_name(issuer.strip(_WHITESPACE)) in set(
            map(_normalize_issuer_name, self.issuers)
        )
        covers_wildcard = not self.wildcard or parameters.get("policy", "").lower() == "wildcard"
        return names_issuer and covers_wildcard and parameters.get("accounturi") == self.account


def _normalize_issuer_name(issuer: str) -> str:
    return issuer.lower().removesuffix(".")


def get_persist_record_name(identifier: Identifier) -> str:
    """Return the name of an identifier's dns-persist-01 record."""
    return f"{_RECORD_LABEL}.{identifier.base}"


def format_persist_zone_file_line(identifier: Identifier, grant: DnsPersistGrant) -> str:
    """Return the record to create, as a line of a zone file."""
    return f'{get_persist_record_name(identifier)}. IN TXT "{grant.format_txt_value()}"'


async def has_persist_record(lookup: DnsLookup, identifier: Identifier, grant: DnsPersistGrant, now: datetime) -> bool:
    """Return whether DNS has a record that gives the grant. Raises DnsFailed if the lookup fails."""
    records = await lookup.fetch_records(get_persist_record_name(identifier), TXT)
    return any(grant.is_granted_by(value, now) for value in decode_txt_values(records.data))


class DnsPersistSolver(msgspec.Struct, frozen=True):
    """The ChallengeSolver for dns-persist-01. It writes no records, so it needs no cleanup."""

    get_lookup: Callable[[], DnsLookup]
    clock: Clock

    @property
    def type(self) -> str:
        """Always `dns-persist-01`."""
        return DNS_PERSIST_01_TYPE

    async def plan_records(self, challenges: Sequence[Challenge]) -> Sequence[ChallengeRecord]:
        """Check that the records exist. Raises DnsFailed, which lists all records that must be created."""
        usable = [
            challenge
            for challenge in challenges
            if challenge.identifier.type is IdentifierType.DNS and challenge.issuers
        ]
        unsupported = [challenge.identifier for challenge in challenges if challenge not in usable]
        if unsupported:
            raise DnsFailed(
                f"{DNS_PERSIST_01_TYPE}: the CA did not provide the details needed to create a TXT record for "
                f"{format_truncated_name_list(unsupported)}; choose another challenge type",
                cause="input",
            )

        async def format_record_if_missing(challenge: Challenge) -> str:
            grant = DnsPersistGrant(issuers=challenge.issuers, account=challenge.account, wildcard=challenge.wildcard)
            exists = await has_persist_record(self.get_lookup(), challenge.identifier, grant, self.clock.now())
            return "" if exists else format_persist_zone_file_line(challenge.identifier, grant)

        results = await map_concurrently(format_record_if_missing, challenges, max_concurrency=_MAX_CONCURRENT_LOOKUPS)
        lines = [line for line in dict.fromkeys(results) if line]
        if lines:
            raise DnsFailed(
                f"{DNS_PERSIST_01_TYPE} requires DNS records that do not exist; create: {', '.join(lines)}",
                cause="input",
            )
        return ()

    @asynccontextmanager
    async def present(self, records: Sequence[ChallengeRecord]) -> AsyncIterator[Sequence[ChallengeRecord]]:  # noqa: ARG002 required by the port
        """Do nothing, because the records are permanent."""
        yield ()

    async def remove_records(self, records: Sequence[ChallengeRecord]) -> None:
        """Raise DnsFailed if another kind of solver left something behind."""
        if records:
            raise DnsFailed(
                "an old _acme-challenge TXT record of an earlier order was not removed, because the certificate's "
                f"challenge type has since changed to {DNS_PERSIST_01_TYPE}. If the record still exists, delete it "
                "manually"
            )
