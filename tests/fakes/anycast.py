"""The name servers of a hosted DNS provider, which show a change late, and to the CA later than to the server."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

import attrs
import dns.message
import dns.rrset
import trio
from dns.flags import AA
from dns.rdatatype import TXT, RdataType
from trio.testing import MockClock

from acme_manager.common.errors import AcmeProblemDocument, DomainValidationFailed
from acme_manager.common.ports.challenges import ChallengeRecord
from acme_manager.server.dns.challenge import TxtQueryResult
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.query import DnsServer
from acme_manager.server.dns.solver import DnsProgressObserver

VALIDATION_SECONDS = 2.0
_CA_CACHE_SECONDS = 60.0
_NEGATIVE_TTL_SECONDS = 900.0


@attrs.define
class AnycastZone:
    """The history of TXT records. The lags are the seconds from a change until a location shows the change."""

    local_lag: float = 10.0
    ca_lag: float = 70.0
    _changes: dict[str, list[tuple[float, frozenset[str]]]] = attrs.field(factory=dict)
    _ca_cache: dict[str, tuple[float, frozenset[str]]] = attrs.field(factory=dict)
    _absent_until: dict[str, float] = attrs.field(factory=dict)  # the negative cache of the server's resolver

    def change(self, name: str, values: Collection[str]) -> None:
        """Replace the values of a name."""
        self._changes.setdefault(name, []).append((trio.current_time(), frozenset(values)))

    def get_values(self, name: str, lag: float = 0.0) -> frozenset[str]:
        """Return the values at a location with this lag."""
        arrived = [values for at, values in self._changes.get(name, ()) if at + lag <= trio.current_time()]
        return arrived[-1] if arrived else frozenset()

    def connect(self, lookup: DnsLookup) -> None:
        """Answer a lookup's TXT queries for changed names from the nearest location."""
        query_server = lookup.client.query_server

        async def answer(
            server: DnsServer, name: str, kind: RdataType, *, recurse: bool, **options: Any
        ) -> dns.message.Message:
            values = self.get_values(name, self.local_lag)
            if recurse and trio.current_time() < self._absent_until.get(name, 0.0):
                values = frozenset()
            elif recurse and not values:
                self._absent_until[name] = trio.current_time() + _NEGATIVE_TTL_SECONDS
            if kind != TXT or name not in self._changes:
                return await query_server(server, name, kind, recurse=recurse, **options)
            response = dns.message.make_response(dns.message.make_query(name, kind))
            if not recurse:
                response.flags |= AA
            if values:
                texts = [f'"{value}"' for value in values]
                response.answer.append(dns.rrset.from_text_list(f"{name}.", 60, "IN", "TXT", texts))
            return response

        lookup.client.query_server = answer

    async def validate(self, records: Sequence[ChallengeRecord]) -> None:
        """Look up the records as a CA does: first through a caching resolver, and later from a second location."""
        missing = [record for record in records if record["value"] not in self._resolve_for_ca(record["name"])]
        await trio.sleep(VALIDATION_SECONDS)
        missing += [record for record in records if record["value"] not in self.get_values(record["name"])]
        if missing:
            detail = f"No TXT record found at {missing[0]['name']}"
            raise DomainValidationFailed(detail, AcmeProblemDocument("urn:ietf:params:acme:error:unauthorized", detail))

    def _resolve_for_ca(self, name: str) -> frozenset[str]:
        if name not in self._ca_cache or self._ca_cache[name][0] <= trio.current_time():
            self._ca_cache[name] = trio.current_time() + _CA_CACHE_SECONDS, self.get_values(name, self.ca_lag)
        return self._ca_cache[name][1]


@attrs.define
class WaitSkipper(DnsProgressObserver):
    """Speeds up a running clock from the start of the propagation check until `scope` is cancelled."""

    clock: MockClock
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)
    _check_started: trio.Event = attrs.field(factory=trio.Event)

    def on_server_queried(self, name: str, server: DnsServer, result: TxtQueryResult) -> None:
        self._check_started.set()

    async def run(self) -> None:
        with self.scope:
            await self._check_started.wait()
            while True:
                await trio.lowlevel.checkpoint()
                self.clock.jump(0.25)
