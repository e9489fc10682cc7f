"""Waits until TXT records have propagated to the name servers that a CA will query."""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address
from math import inf

import msgspec
import structlog
import trio
from dns.rdatatype import SOA, TXT

from acme_manager.common.errors import DnsFailed
from acme_manager.common.util.backoff import Backoff
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.server.dns.challenge import TxtQueryResult, TxtRecord
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.query import DnsServer, NoDnsResponse
from acme_manager.server.dns.responses import NO_RESPONSE_YET, evaluate_txt_response, get_soa_serials

# Polling starts fast, because most servers return a new record immediately.
_INITIAL_POLL_DELAY_SECONDS = 0.05
_POLL_DELAY_GROWTH = 1.6
_MAX_LISTED_FAILURES = 5
_SILENT_SERVER_GRACE_SECONDS = 5.0  # once all other servers return the record
_VISIBILITY_TIMEOUT_SECONDS = 5.0
_STALE_SERIAL_ADVICE = (
    "Name servers with and without the record have the same SOA serial, so secondaries do not transfer the zone: "
    "make the primary increase the serial. "
)
_SPLIT_HORIZON_ADVICE = (
    "These name servers have private addresses. If they serve an internal copy of the zone (split-horizon DNS), set "
    "dns_zones.ZONE.resolvers to public resolvers. "
)

_log = structlog.get_logger(__name__)


class PropagationTiming(msgspec.Struct, frozen=True, kw_only=True):
    """A provider's propagation timeout, and the maximum interval between checks, in seconds."""

    timeout: float = 60.0
    interval: float = 2.0


def make_propagation_timeout_error(
    results: Mapping[tuple[str, DnsServer], TxtQueryResult], timeout: float, advice: str = ""
) -> DnsFailed:
    """Return the error for records that did not propagate in time, with each failing server and its response."""
    missing = sorted(
        (server, name, result.description) for (name, server), result in results.items() if not result.has_all_values
    )
    if not missing:
        return DnsFailed(
            f"the zone's name servers could not be found within {timeout:g} s; check the zone's NS records and this "
            "server's DNS resolvers"
        )
    parts = [
        f"{server} does not return the TXT record of {name}: it {description}" for server, name, description in missing
    ]
    if len(parts) > _MAX_LISTED_FAILURES:
        parts[_MAX_LISTED_FAILURES:] = [f"and {len(parts) - _MAX_LISTED_FAILURES} more"]
    remedy = (
        f"{advice}If propagation is just slow, increase dns_zones.ZONE.timeout (seconds) in the server's config.yml"
    )
    return DnsFailed(
        f"TXT record not visible in DNS after {timeout:g} s: {'; '.join(parts)}. {remedy}",
        server=str(missing[0][0]),
        cause="propagation",
    )


def _diagnose_split_horizon(name: str, results: Mapping[tuple[str, DnsServer], TxtQueryResult]) -> str:
    """Return advice if no server has the record, and only servers that a public CA can't reach deny the record."""
    name_results = {server: result for (queried_name, server), result in results.items() if queried_name == name}
    denying = [server for server, result in name_results.items() if result.is_record_missing]
    if not denying or any(result.has_all_values for result in name_results.values()):
        return ""
    try:
        is_public = any(ip_address(server.address).is_global for server in denying)
    except ValueError:  # a server that is configured by its host name
        return ""
    return "" if is_public else _SPLIT_HORIZON_ADVICE


class PropagationResult(msgspec.Struct, frozen=True, kw_only=True):
    """The final state of an order's records on the name servers."""

    replaced: frozenset[tuple[str, str]] = frozenset()  # names and values that other values have displaced
    ttls: Mapping[str, int] = {}  # by name: seconds for which resolvers cache its values; unknown if missing
    was_seen: bool = False  # for each name, a server has returned all values


def find_displaced_values(
    timed_out_names: Collection[str],
    results: Mapping[tuple[str, DnsServer], TxtQueryResult],
    records: Mapping[str, ExpectedTxtRecord],
) -> frozenset[tuple[str, str]]:
    """Return the names and values that other values of the same order have displaced.

    Some providers keep only one value per name, or even per domain. The result is empty if displacement does not
    explain every timed-out name, or if no value would remain.
    """
    own_values = {value for record in records.values() for value in record.values}
    displaced = set[tuple[str, str]]()
    for name in timed_out_names:
        conclusive = [
            result
            for (queried_name, _), result in results.items()
            if queried_name == name and not (result.is_inconclusive or result.is_cached)
        ]
        if not conclusive or any(
            result.has_all_values or own_values.isdisjoint(result.values) for result in conclusive
        ):
            return frozenset()
        for value in records[name].values:
            if any(value not in result.values for result in conclusive):
                displaced.add((name, value))
    value_count = sum(len(record.values) for record in records.values())
    return frozenset(displaced) if len(displaced) < value_count else frozenset()


TxtResultCallback = Callable[[str, DnsServer, TxtQueryResult], None]
"""Called with a server's result for a name, at every check. Must neither block nor raise."""


class ExpectedTxtRecord(msgspec.Struct, frozen=True):
    """The values that a name must have, and the timing of its provider."""

    values: Collection[str]
    timing: PropagationTiming


class RecordVisibility(enum.Enum):
    """What the authoritative name servers show of a record."""

    VISIBLE = enum.auto()  # on at least one server
    ABSENT = enum.auto()  # on every server that gives a clear answer
    UNKNOWN = enum.auto()  # no server gives a clear answer
    NOT_CHECKED = enum.auto()  # the zone has a fixed wait, or its name servers must not be queried


class DnsPropagationChecker:
    """Queries TXT records until all required servers return them. `dns_zones` selects the servers for a zone."""

    def __init__(self, lookup: DnsLookup) -> None:
        self._lookup = lookup

    async def wait_for_propagation(
        self, records: Mapping[str, ExpectedTxtRecord], on_result: TxtResultCallback
    ) -> PropagationResult:
        """Return once every server returns all values of all names. Raises DnsFailed after the longest timeout.

        If some of the values have displaced others by then, the result lists the displaced values.

        A silent server is not waited for if another server returns the record. A cached response is no reason to fail,
        because only the CA can tell whether it matters. A configured wait replaces the checks. Resolvers are checked
        last, so that they do not cache the absence of a record.
        """
        results: dict[tuple[str, DnsServer], TxtQueryResult] = {}
        timed_out: dict[str, float] = {}

        def record_result(name: str, server: DnsServer, result: TxtQueryResult) -> None:
            results[name, server] = result
            on_result(name, server, result)

        async def wait_for_name(name: str) -> None:
            timing = self._get_effective_timing(name, records[name].timing)
            with trio.move_on_after(timing.timeout) as scope:
                await self._wait_for_txt_values(name, records[name].values, timing.interval, record_result)
            if scope.cancelled_caught:
                self._lookup.invalidate_cached_zone(name)
                name_results = [result for (queried_name, _), result in results.items() if queried_name == name]
                if any(result.is_record_missing for result in name_results) or all(
                    result.is_inconclusive for result in name_results
                ):
                    timed_out[name] = timing.timeout

        await map_concurrently(wait_for_name, list(records), max_concurrency=max(1, len(records)))
        displaced = find_displaced_values(timed_out, results, records)
        if timed_out and not displaced:
            timeout = max(timed_out.values())
            name = next(iter(timed_out))
            advice = _diagnose_split_horizon(name, results) or await self._diagnose_stale_zone_serial(name, results)
            raise make_propagation_timeout_error(results, timeout, advice)
        unconfirmed = {
            f"{server} {result.description}": None
            for (_, server), result in results.items()
            if not (result.has_all_values or result.is_record_missing)
        }
        if unconfirmed:
            _log.warning(
                "some name servers did not confirm the TXT record; asking the CA to validate anyway. No action is "
                "needed unless the validation fails",
                servers=list(unconfirmed),
            )
        ttls = dict[str, int]()
        for (name, _), result in results.items():
            if result.values:
                ttls[name] = max(result.ttl, ttls.get(name, 0))
        seen_names = {name for (name, _), result in results.items() if result.has_all_values}
        return PropagationResult(replaced=displaced, ttls=ttls, was_seen=seen_names == records.keys())

    async def _diagnose_stale_zone_serial(
        self, name: str, results: Mapping[tuple[str, DnsServer], TxtQueryResult]
    ) -> str:
        """Return advice if servers with and without the record have the same SOA serial. Empty otherwise."""
        serials_by_has_record: dict[bool, set[str]] = {True: set(), False: set()}
        for (queried_name, server), result in results.items():
            if queried_name == name and (result.has_all_values or result.is_record_missing):
                with suppress(NoDnsResponse):
                    serials_by_has_record[result.has_all_values] |= get_soa_serials(
                        await self._lookup.client.query_server(server, name, SOA, recurse=False)
                    )
        return _STALE_SERIAL_ADVICE if serials_by_has_record[True] & serials_by_has_record[False] else ""

    async def check_visibility(self, record: TxtRecord) -> RecordVisibility:
        """Query each authoritative server once for a record. Resolvers are no evidence, because they cache."""
        rules = self._lookup.get_query_settings(record.name)
        if rules.wait or not rules.ask_authoritative:
            return RecordVisibility.NOT_CHECKED
        results: list[TxtQueryResult] = []

        async def query_server(server: DnsServer) -> None:
            results.append(await self.query_txt_values(record.name, server, [record.value], recurse=False))

        with trio.move_on_after(_VISIBILITY_TIMEOUT_SECONDS), suppress(DnsFailed):
            await map_concurrently(query_server, await self._lookup.find_authoritative_servers(record.name))
        if any(result.has_all_values for result in results):
            return RecordVisibility.VISIBLE
        if any(result.is_record_missing for result in results):
            return RecordVisibility.ABSENT
        return RecordVisibility.UNKNOWN

    def _get_effective_timing(self, name: str, provider_timing: PropagationTiming) -> PropagationTiming:
        rules = self._lookup.get_query_settings(name)
        timeout = rules.wait + 1 if rules.wait else (rules.timeout or provider_timing.timeout)
        return PropagationTiming(timeout=timeout, interval=min(rules.interval or provider_timing.interval, timeout / 2))

    async def _wait_for_txt_values(
        self, name: str, values: Collection[str], interval: float, on_result: TxtResultCallback
    ) -> None:
        rules = self._lookup.get_query_settings(name)
        if rules.wait:
            await trio.sleep(rules.wait)
            return
        if rules.ask_authoritative:
            servers = await self._lookup.find_authoritative_servers(name)
            await self._poll_servers_until_visible(name, servers, values, interval, on_result, recurse=False)
        if rules.ask_resolvers:
            if not rules.ask_authoritative:
                await trio.sleep(interval)  # a resolver that is queried too early caches the record's absence
            await self._poll_servers_until_visible(
                name, self._lookup.get_resolvers(name), values, interval, on_result, recurse=True
            )

    async def _poll_servers_until_visible(
        self,
        name: str,
        servers: Sequence[DnsServer],
        values: Collection[str],
        interval: float,
        on_result: TxtResultCallback,
        *,
        recurse: bool,
    ) -> None:
        latest_results = dict.fromkeys(servers, NO_RESPONSE_YET)
        for server in servers:
            on_result(name, server, NO_RESPONSE_YET)

        async def poll_server(server: DnsServer) -> None:
            for delay in Backoff(_INITIAL_POLL_DELAY_SECONDS, interval, _POLL_DELAY_GROWTH):
                result = await self.query_txt_values(name, server, values, recurse=recurse)
                latest_results[server] = result
                is_confirmed = any(other.has_all_values for other in latest_results.values())
                is_denied = any(other.is_record_missing for other in latest_results.values())
                if is_confirmed and not is_denied:
                    # After a grace period, continue without the servers that give no clear result.
                    grace_scope.deadline = min(grace_scope.deadline, trio.current_time() + _SILENT_SERVER_GRACE_SECONDS)
                else:
                    grace_scope.deadline = inf
                on_result(name, server, result)
                if result.has_all_values:
                    return
                await trio.sleep(delay)

        with trio.CancelScope() as grace_scope:
            await map_concurrently(poll_server, servers)

    async def query_txt_values(
        self, name: str, server: DnsServer, values: Collection[str], *, recurse: bool
    ) -> TxtQueryResult:
        """Query a server once, and return whether the name has the given TXT values."""
        try:
            return evaluate_txt_response(
                await self._lookup.client.query_server(server, name, TXT, recurse=recurse), values
            )
        except NoDnsResponse as error:
            return TxtQueryResult(has_all_values=False, description=str(error), is_inconclusive=True)
