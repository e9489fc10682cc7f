"""Waits until a record is visible to the world."""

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

_FIRST_PAUSE, _GROWTH = 0.05, 1.6  # short at first, because most servers show a record immediately
_COMPLAINTS = 5
_SILENCE = 5.0  # seconds that silent servers are waited for once all others show the record
_STUCK = (
    "Name servers with and without the record have the same SOA serial, so secondaries do not transfer the zone: "
    "make the primary increase the serial. "
)

_log = structlog.get_logger(__name__)


class Timing(msgspec.Struct, frozen=True, kw_only=True):
    """How long a provider's servers may take to show a record, and the longest pause between checks, in seconds."""

    timeout: float = 60.0
    interval: float = 2.0


def explain(answers: Mapping[tuple[str, Server], ServerAnswer], timeout: float, why: str = "") -> DnsFailed:
    """Return the error for what was not visible in time: the servers concerned, and what each returned instead."""
    missing = sorted((server, name, one.words) for (name, server), one in answers.items() if not one.complete)
    if not missing:
        return DnsFailed(
            f"the zone's name servers could not be found within {timeout:g} s; check the zone's NS records and this "
            "server's DNS resolvers"
        )
    parts = [f"{server} does not return the TXT record of {name}: it {words}" for server, name, words in missing]
    if len(parts) > _COMPLAINTS:
        parts[_COMPLAINTS:] = [f"and {len(parts) - _COMPLAINTS} more"]
    remedy = f"{why}If propagation is just slow, increase dns_zones.ZONE.timeout (seconds) in the server's config.yml"
    return DnsFailed(
        f"TXT record not visible in DNS after {timeout:g} s: {'; '.join(parts)}. {remedy}",
        server=str(missing[0][0]),
    )


class Visibility(msgspec.Struct, frozen=True, kw_only=True):
    """What name servers show in the end."""

    replaced: frozenset[tuple[str, str]] = frozenset()  # names and values that had to make room for others
    ttls: Mapping[str, int] = {}  # name to the seconds for which a resolver remembers its values; unknown if missing


def replaced(
    late: Collection[str], answers: Mapping[tuple[str, Server], ServerAnswer], records: Mapping[str, Awaited]
) -> frozenset[tuple[str, str]]:
    """Return the names and values that others of the same records have replaced.

    Some providers keep one value of a name, or even of a domain. Empty if that does not explain everything that is
    `late`, or if nothing else is left.
    """
    ours = {value for one in records.values() for value in one.values}
    found = set[tuple[str, str]]()
    for name in late:
        said = [answer for (at, _), answer in answers.items() if at == name and not (answer.silent or answer.cached)]
        if not said or any(answer.complete or ours.isdisjoint(answer.values) for answer in said):
            return frozenset()
        found |= {(name, value) for value in records[name].values if any(value not in one.values for one in said)}
    return frozenset(found) if len(found) < sum(len(one.values) for one in records.values()) else frozenset()


OnAnswer = Callable[[str, Server, ServerAnswer], None]
"""Called with what a server returned for a name, at every check. It must neither block nor raise."""


class Awaited(msgspec.Struct, frozen=True):
    """The values that a name must have, and the timing of its provider."""

    values: Collection[str]
    timing: Timing


class Propagation:
    """Queries TXT records until all required servers return them. Which these are depends on the zone (`dns_zones`)."""

    def __init__(self, lookup: Lookup) -> None:
        self._lookup = lookup

    async def wait(self, records: Mapping[str, Awaited], on_answer: OnAnswer) -> Visibility:
        """Return once every server returns all values of all names. Raises DnsFailed after the longest timeout.

        If some of the values have replaced others by then, it returns which.

        A server that says nothing is not waited for if another one shows the record, and the memory of a cache is no
        reason to fail: only the CA can tell. A configured wait replaces the checks. Resolvers are checked last, so that
        they do not cache that a record is missing.
        """
        answers: dict[tuple[str, Server], ServerAnswer] = {}
        late: dict[str, float] = {}

        def note(name: str, server: Server, answer: ServerAnswer) -> None:
            answers[name, server] = answer
            on_answer(name, server, answer)

        async def one(name: str) -> None:
            timing = self._timing(name, records[name].timing)
            with trio.move_on_after(timing.timeout) as scope:
                await self._watch(name, records[name].values, timing.interval, note)
            if scope.cancelled_caught:
                self._lookup.forget(name)
                found = [answer for (at, _), answer in answers.items() if at == name]
                if any(answer.denies for answer in found) or all(answer.silent for answer in found):
                    late[name] = timing.timeout

        await together(one, list(records), at_once=max(1, len(records)))
        gone = replaced(late, answers, records)
        if late and not gone:
            raise explain(answers, max(late.values()), await self._why(next(iter(late)), answers))
        unsure = {f"{at} {one.words}": None for (_, at), one in answers.items() if not (one.complete or one.denies)}
        if unsure:
            _log.warning(
                "some name servers did not confirm the TXT record; asking the CA to validate anyway. No action is "
                "needed unless the validation fails",
                servers=list(unsure),
            )
        ttls = dict[str, int]()
        for (name, _), answer in answers.items():
            if answer.values:
                ttls[name] = max(answer.ttl, ttls.get(name, 0))
        return Visibility(replaced=gone, ttls=ttls)

    async def _why(self, name: str, answers: Mapping[tuple[str, Server], ServerAnswer]) -> str:
        """Return why some servers will never have a record that others show, if it is known; else an empty string."""
        found: dict[bool, set[str]] = {True: set(), False: set()}
        for (at, server), one in answers.items():
            if at == name and (one.complete or one.denies):
                with suppress(NoReply):
                    found[one.complete] |= serials(await self._lookup.queries.ask(server, name, SOA, recurse=False))
        return _STUCK if found[True] & found[False] else ""

    async def denied(self, record: TxtRecord) -> bool:
        """Return whether every server of a record's zone answers, and none has it. Raises DnsFailed."""

        async def look(server: Server) -> ServerAnswer:
            return await self.look(record.name, server, [record.value], recurse=False)

        return all(answer.denies for answer in await together(look, await self._lookup.authoritative(record.name)))

    def _timing(self, name: str, provider: Timing) -> Timing:
        rules = self._lookup.rules(name)
        limit = rules.wait + 1 if rules.wait else rules.timeout or provider.timeout
        return Timing(timeout=limit, interval=min(rules.interval or provider.interval, limit / 2))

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
                await trio.sleep(interval)  # a resolver that is asked too early remembers that nothing was there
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
        latest = dict.fromkeys(servers, UNSEEN)
        for server in servers:
            note(name, server, UNSEEN)

        async def watch(server: Server) -> None:
            for pause in Pauses(_FIRST_PAUSE, interval, _GROWTH):
                latest[server] = answer = await self.look(name, server, values, recurse=recurse)
                seen = latest.values()
                silence = any(one.complete for one in seen) and not any(one.denies for one in seen)
                # Then go on without the servers that don't show the record.
                enough.deadline = min(enough.deadline, trio.current_time() + _SILENCE) if silence else inf
                note(name, server, answer)
                if answer.complete:
                    return
                await trio.sleep(pause)

        with trio.CancelScope() as enough:
            await together(watch, servers)

    async def look(self, name: str, server: Server, values: Collection[str], *, recurse: bool) -> ServerAnswer:
        """Ask a server once whether a name has those values."""
        try:
            return see(await self._lookup.queries.ask(server, name, TXT, recurse=recurse), values)
        except NoReply as error:
            return ServerAnswer(complete=False, words=str(error), silent=True)
