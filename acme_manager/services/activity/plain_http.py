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


_MOST_CALLERS = 300  # per node; a node attribute takes at most 64 KiB
_EVERY = 10.0


class PlainCaller(msgspec.Struct, frozen=True, array_like=True):
    """A client that connected without TLS. `owner` is the token's owner, if any; `at` is in Unix milliseconds."""

    address: str
    owner: str
    program: str
    at: int

    def __str__(self) -> str:
        return f"{self.address} ({', '.join(filter(None, (self.program, self.owner)))})".removesuffix(" ()")


class PlainHttp:
    """Tracks whether the API is exposed without TLS, and which clients use plain HTTP although TLS is enabled.

    Each node records its own clients. The API keeps `exposed` and `serves_plain_with_tls` up to date.
    """

    exposed = False  # no TLS, reachable from other hosts, and not declared as intended
    since: datetime | None = None  # when the node began to serve plain HTTP in addition to TLS

    def __init__(self, ring: RingPort, clock: Clock, registry: CollectorRegistry) -> None:
        self._clock = clock
        self._fact = Fact(ring, "plain")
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
        """Record whether plain HTTP is served in addition to TLS."""
        self.since = (self.since or self._clock.now()) if yes else None

    @property
    def is_left_over(self) -> bool:
        """Whether no client has used plain HTTP during the whole retention period."""
        return self.since is not None and self.since < self._clock.now() - _CALLER_RETENTION and not self.callers()

    def note(self, address: str, owner: str, user_agent: str) -> None:
        """Record that a client has connected without TLS."""
        if not self.beside_tls:
            return
        caller = address[:_MAX_FIELD_LENGTH], owner[:_MAX_FIELD_LENGTH], program_of(user_agent)
        if caller in self._seen or len(self._seen) < _MOST_CALLERS:
            self._seen[caller] = milliseconds(self._clock.now())

    def _recent(self) -> list[PlainCaller]:
        """Drop the clients that were not seen for a day, and return the others."""
        since = milliseconds(self._clock.now() - _CALLER_RETENTION) if self.beside_tls else None
        self._seen = {caller: at for caller, at in self._seen.items() if since is not None and at > since}
        return [PlainCaller(*caller, at) for caller, at in self._seen.items()]

    async def run(self) -> None:
        """Publish this node's plain HTTP clients whenever they change. Never returns."""
        while True:
            recent = self._recent()
            callers = sorted(self._seen)
            if self._told != callers:
                self._fact.tell(msgspec.json.encode(recent))
                self._told = callers
            await trio.sleep(_EVERY)

    def callers(self) -> Sequence[PlainCaller]:
        """Return the distinct clients that used plain HTTP on any node within a day, the latest first."""
        latest = dict[tuple[str, str, str], PlainCaller]()
        for caller in sorted((*self._recent(), *self._of_others()), key=lambda caller: -caller.at):
            latest.setdefault((caller.address, caller.owner, caller.program), caller)
        return list(latest.values())

    def _of_others(self) -> Iterator[PlainCaller]:
        since = milliseconds(self._clock.now() - _CALLER_RETENTION)
        for encoded in self._fact.others(alive=False).values():
            with suppress(ValueError):  # written by a node of another version
                yield from (
                    caller for caller in msgspec.json.decode(encoded, type=list[PlainCaller]) if caller.at > since
                )
