"""Waits until TXT records have propagated to the name servers that a CA will query."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from math import inf

import msgspec
import structlog
import trio
from dns.rdatatype import SOA, TXT

from acme_manager.dns.challenge import ServerAnswer, TxtRecord
from acme_manager.dns.lookup import Lookup
from acme_manager.dns.query import NoReply, Server
from acme_manager.dns.responses import UNSEEN, see, serials
from acme_manager.errors import DnsFailed
from acme_manager.util.backoff import Pauses
from acme_manager.util.concurrency import together

# Polling starts fast, because most servers return a new record immediately.
_FIRST_PAUSE = 0.05
_GROWTH = 1.6
_COMPLAINTS = 5
_SILENCE = 5.0  # once all other servers return the record
_STUCK = (
    "Name servers with and without the record have the same SOA serial, so secondaries do not transfer the zone: "
    "make the primary increase the serial. "
)

_log = structlog.get_logger(__name__)


class Timing(msgspec.Struct, frozen=True, kw_only=True):
    """A provider's propagation timeout, and the maximum interval between checks, in seconds."""

    timeout: float = 60.0
    interval: float = 2.0


def explain(answers: Mapping[tuple[str, Server], ServerAnswer], timeout: float, why: str = "") -> DnsFailed:
    """Return the error for records that did not propagate in time, with each failing server and its response."""
    missing = sorted((server, name, result.words) for (name, server), result in answers.items() if not result.complete)
    if not missing:
        return DnsFailed(
            f"the zone's name servers could not be found within {timeout:g} s; check the zone's NS records and this "
            "server's DNS resolvers"
        )
    parts = [
        f"{server} does not return the TXT record of {name}: it {description}" for server, name, description in missing
    ]
    if len(parts) > _COMPLAINTS:
        parts[_COMPLAINTS:] = [f"and {len(parts) - _COMPLAINTS} more"]
    remedy = f"{why}If propagation is just slow, increase dns_zones.ZONE.timeout (seconds) in the server's config.yml"
    return DnsFailed(
        f"TXT record not visible in DNS after {timeout:g} s: {'; '.join(parts)}. {remedy}",
        server=str(missing[0][0]),
    )


class Visibility(msgspec.Struct, frozen=True, kw_only=True):
    """The final state of an order's records on the name servers."""

    replaced: frozenset[tuple[str, str]] = frozenset()  # names and values that other values have displaced
    ttls: Mapping[str, int] = {}  # by name: seconds for which resolvers cache its values; unknown if missing


def replaced(
    late: Collection[str], answers: Mapping[tuple[str, Server], ServerAnswer], records: Mapping[str, Awaited]
) -> frozenset[tuple[str, str]]:
    """Return the names and values that other values of the same order have displaced.

    Some providers keep only one value per name, or even per domain. The result is empty if displacement does not
    explain every timed-out name, or if no value would remain.
    """
    own_values = {value for record in records.values() for value in record.values}
    displaced = set[tuple[str, str]]()
    for name in late:
        conclusive = [
            result
            for (queried_name, _), result in answers.items()
            if queried_name == name and not (result.silent or result.cached)
        ]
        if not conclusive or any(result.complete or own_values.isdisjoint(result.values) for result in conclusive):
            return frozenset()
        for value in records[name].values:
            if any(value not in result.values for result in conclusive):
                displaced.add((name, value))
    value_count = sum(len(record.values) for record in records.values())
    return frozenset(displaced) if len(displaced) < value_count else frozenset()


OnAnswer = Callable[[str, Server, ServerAnswer], None]
"""Called with a server's result for a name, at every check. Must neither block nor raise."""


class Awaited(msgspec.Struct, frozen=True):
    """The values that a name must have, and the timing of its provider."""

    values: Collection[str]
    timing: Timing


class Propagation:
    """Queries TXT records until all required servers return them. `dns_zones` selects the servers for a zone."""

    def __init__(self, lookup: Lookup) -> None:
        self._lookup = lookup

    async def wait(self, records: Mapping[str, Awaited], on_answer: OnAnswer) -> Visibility:
        """Return once every server returns all values of all names. Raises DnsFailed after the longest timeout.

        If some of the values have displaced others by then, the result lists the displaced values.

        A silent server is not waited for if another server returns the record. A cached response is no reason to fail,
        because only the CA can tell whether it matters. A configured wait replaces the checks. Resolvers are checked
        last, so that they do not cache the absence of a record.
        """
        results: dict[tuple[str, Server], ServerAnswer] = {}
        timed_out: dict[str, float] = {}

        def record_result(name: str, server: Server, result: ServerAnswer) -> None:
            results[name, server] = result
            on_answer(name, server, result)

        async def wait_for_name(name: str) -> None:
            timing = self._timing(name, records[name].timing)
            with trio.move_on_after(timing.timeout) as scope:
                await self._watch(name, records[name].values, timing.interval, record_result)
            if scope.cancelled_caught:
                self._lookup.forget(name)
                name_results = [result for (queried_name, _), result in results.items() if queried_name == name]
                if any(result.denies for result in name_results) or all(result.silent for result in name_results):
                    timed_out[name] = timing.timeout

        await together(wait_for_name, list(records), at_once=max(1, len(records)))
        displaced = replaced(timed_out, results, records)
        if timed_out and not displaced:
            timeout = max(timed_out.values())
            advice = await self._why(next(iter(timed_out)), results)
            raise explain(results, timeout, advice)
        unconfirmed = {
            f"{server} {result.words}": None
            for (_, server), result in results.items()
            if not (result.complete or result.denies)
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
        return Visibility(replaced=displaced, ttls=ttls)

    async def _why(self, name: str, answers: Mapping[tuple[str, Server], ServerAnswer]) -> str:
        """Return advice if servers with and without the record have the same SOA serial. Empty otherwise."""
        serials_by_has_record: dict[bool, set[str]] = {True: set(), False: set()}
        for (queried_name, server), result in answers.items():
            if queried_name == name and (result.complete or result.denies):
                with suppress(NoReply):
                    serials_by_has_record[result.complete] |= serials(
                        await self._lookup.queries.ask(server, name, SOA, recurse=False)
                    )
        return _STUCK if serials_by_has_record[True] & serials_by_has_record[False] else ""

    async def denied(self, record: TxtRecord) -> bool:
        """Return whether every server of a record's zone responds, and none has the record. Raises DnsFailed."""

        async def query_server(server: Server) -> ServerAnswer:
            return await self.look(record.name, server, [record.value], recurse=False)

        servers = await self._lookup.authoritative(record.name)
        results = await together(query_server, servers)
        return all(result.denies for result in results)

    def _timing(self, name: str, provider: Timing) -> Timing:
        rules = self._lookup.rules(name)
        timeout = rules.wait + 1 if rules.wait else (rules.timeout or provider.timeout)
        return Timing(timeout=timeout, interval=min(rules.interval or provider.interval, timeout / 2))

    async def _watch(self, name: str, values: Collection[str], interval: float, note: OnAnswer) -> None:
        rules = self._lookup.rules(name)
        if rules.wait:
            await trio.sleep(rules.wait)
            return
        if rules.ask_authoritative:
            servers = await self._lookup.authoritative(name)
            await self._watch_all(name, servers, values, interval, note, recurse=False)
        if rules.ask_resolvers:
            if not rules.ask_authoritative:
                await trio.sleep(interval)  # a resolver that is queried too early caches the record's absence
            await self._watch_all(name, self._lookup.resolvers(name), values, interval, note, recurse=True)

    async def _watch_all(
        self,
        name: str,
        servers: Sequence[Server],
        values: Collection[str],
        interval: float,
        note: OnAnswer,
        *,
        recurse: bool,
    ) -> None:
        latest_results = dict.fromkeys(servers, UNSEEN)
        for server in servers:
            note(name, server, UNSEEN)

        async def poll_server(server: Server) -> None:
            for delay in Pauses(_FIRST_PAUSE, interval, _GROWTH):
                result = await self.look(name, server, values, recurse=recurse)
                latest_results[server] = result
                is_confirmed = any(other.complete for other in latest_results.values())
                is_denied = any(other.denies for other in latest_results.values())
                if is_confirmed and not is_denied:
                    # After a grace period, continue without the servers that give no clear result.
                    grace_scope.deadline = min(grace_scope.deadline, trio.current_time() + _SILENCE)
                else:
                    grace_scope.deadline = inf
                note(name, server, result)
                if result.complete:
                    return
                await trio.sleep(delay)

        with trio.CancelScope() as grace_scope:
            await together(poll_server, servers)

    async def look(self, name: str, server: Server, values: Collection[str], *, recurse: bool) -> ServerAnswer:
        """Query a server once, and return whether the name has the given TXT values."""
        try:
            return see(await self._lookup.queries.ask(server, name, TXT, recurse=recurse), values)
        except NoReply as error:
            return ServerAnswer(complete=False, words=str(error), silent=True)
