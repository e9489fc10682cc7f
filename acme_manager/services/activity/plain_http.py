"""Detects an unencrypted API, and records the clients that still use plain HTTP although TLS is enabled."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime, timedelta

import msgspec
import trio
from prometheus_client import CollectorRegistry, Gauge

from acme_manager.domain.times import milliseconds
from acme_manager.ports.clock import Clock
from acme_manager.ports.cluster import RingPort
from acme_manager.services.activity.fetches import program_of
from acme_manager.services.state.tables import Fact

_MAX_FIELD_LENGTH = 90  # characters of a client address or an owner
_CALLER_RETENTION = timedelta(days=1)


_MOST_CALLERS = 300  # callers that a node remembers; a fact takes at most 64 KiB
_EVERY = 10.0  # seconds


class PlainCaller(msgspec.Struct, frozen=True, array_like=True):
    """Who has come without TLS. `owner` is that of the token, if there was one; `at` is in Unix milliseconds."""

    address: str
    owner: str
    program: str
    at: int

    def __str__(self) -> str:
        return f"{self.address} ({', '.join(filter(None, (self.program, self.owner)))})".removesuffix(" ()")


class PlainHttp:
    """Whether strangers could read requests without TLS, and who still comes without it where it is on.

    Each node knows who has come to it. The API keeps `exposed` and `beside_tls` up to date.
    """

    exposed = False  # there is no TLS, other hosts reach the API, and nobody has said that this is right
    since: datetime | None = None  # when requests without TLS began to be served beside those with it

    def __init__(self, ring: RingPort, clock: Clock, registry: CollectorRegistry) -> None:
        self._clock, self._fact = clock, Fact(ring, "plain")
        self._seen: dict[tuple[str, str, str], int] = {}
        self._told: Sequence[tuple[str, str, str]] = ()
        Gauge(
            "acme_manager_api_unencrypted",
            "1 if this node's API has no TLS and is reachable from other hosts, so API tokens cross the network "
            "unencrypted; otherwise 0",
            registry=registry,
        ).set_function(lambda: self.exposed)
        Gauge(
            "acme_manager_plain_http_callers",
            "Number of API clients that used plain HTTP on this node in the last 24 hours, although TLS is enabled. "
            "If above 0, switch these clients to HTTPS",
            registry=registry,
        ).set_function(lambda: len(self._recent()))

    @property
    def beside_tls(self) -> bool:
        """Whether there is TLS, and requests without it are served, too."""
        return self.since is not None

    def serve_beside_tls(self, yes: bool) -> None:
        """Change that."""
        self.since = (self.since or self._clock.now()) if yes else None

    @property
    def is_left_over(self) -> bool:
        """Whether nobody has come without TLS for as long as callers are remembered."""
        return self.since is not None and self.since < self._clock.now() - _CALLER_RETENTION and not self.callers()

    def note(self, address: str, owner: str, user_agent: str) -> None:
        """Record that somebody has come without TLS."""
        if not self.beside_tls:
            return
        caller = address[:_MAX_FIELD_LENGTH], owner[:_MAX_FIELD_LENGTH], program_of(user_agent)
        if caller in self._seen or len(self._seen) < _MOST_CALLERS:
            self._seen[caller] = milliseconds(self._clock.now())

    def _recent(self) -> list[PlainCaller]:
        """Forget who has not come for a day, and return the others."""
        since = milliseconds(self._clock.now() - _CALLER_RETENTION) if self.beside_tls else None
        self._seen = {one: at for one, at in self._seen.items() if since is not None and at > since}
        return [PlainCaller(*one, at) for one, at in self._seen.items()]

    async def run(self) -> None:
        """Publish who comes to this node, whenever there is a change. Never returns."""
        while True:
            found = self._recent()
            if self._told != (callers := sorted(self._seen)):
                self._fact.tell(msgspec.json.encode(found))
                self._told = callers
            await trio.sleep(_EVERY)

    def callers(self) -> Sequence[PlainCaller]:
        """Return who has come without TLS to any node within a day, each once, the latest first."""
        found = dict[tuple[str, str, str], PlainCaller]()
        for one in sorted((*self._recent(), *self._of_others()), key=lambda one: -one.at):
            found.setdefault((one.address, one.owner, one.program), one)
        return list(found.values())

    def _of_others(self) -> Iterator[PlainCaller]:
        since = milliseconds(self._clock.now() - _CALLER_RETENTION)
        for told in self._fact.others(alive=False).values():
            with suppress(ValueError):  # written by a node of another version
                yield from (one for one in msgspec.json.decode(told, type=list[PlainCaller]) if one.at > since)
