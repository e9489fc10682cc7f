"""Records the clients that use plain HTTP, and those that were refused a key for that reason."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta

import msgspec
import trio
from prometheus_client import CollectorRegistry, Gauge

from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.cluster import ClusterPort
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.activity.fetches import product_from_user_agent
from acme_manager.server.services.state.tables import NodeAttribute

_MAX_FIELD_LENGTH = 90  # characters of a client address or an owner
_CALLER_RETENTION = timedelta(days=1)
_REFUSAL_RETENTION = timedelta(hours=25)  # an agent may run only once a day
_MAX_CALLERS = 300  # per node; a node attribute takes at most 64 KiB
_PUBLISH_INTERVAL_SECONDS = 10.0
_REPUBLISH_INTERVAL_MILLISECONDS = 3_600_000  # for a client that keeps calling, which other nodes would forget


class PlainHttpCaller(msgspec.Struct, frozen=True, array_like=True):
    """A client that connected without TLS. `owner` is the token's owner, if any; `at` is in Unix milliseconds."""

    address: str
    owner: str
    program: str
    at: int

    def __str__(self) -> str:
        return f"{self.address} ({', '.join(filter(None, (self.program, self.owner)))})".removesuffix(" ()")


class RecentCallers:
    """The clients of the last day. Each node records its own clients, and shares them in a node attribute."""

    def __init__(self, attribute: NodeAttribute, clock: Clock) -> None:
        self._attribute = attribute
        self._clock = clock
        self._last_seen: dict[tuple[str, str, str], int] = {}
        self._published: Mapping[tuple[str, str, str], int] = {}

    def record(self, address: str, owner: str, user_agent: str) -> None:
        """Record a client's request."""
        caller = _identify_caller(address, owner, user_agent)
        if caller in self._last_seen or len(self._last_seen) < _MAX_CALLERS:
            self._last_seen[caller] = to_unix_milliseconds(self._clock.now())

    def forget(self, address: str, owner: str, user_agent: str) -> None:
        """Forget one of this node's clients."""
        self._last_seen.pop(_identify_caller(address, owner, user_agent), None)

    def clear(self) -> None:
        """Forget all of this node's clients."""
        self._last_seen.clear()

    @property
    def has_local_callers(self) -> bool:
        """Whether this node remembers any client."""
        return bool(self._last_seen)

    def list_local(self) -> list[PlainHttpCaller]:
        """Drop the clients that were not seen for a day, and return this node's other clients."""
        since = to_unix_milliseconds(self._clock.now() - _CALLER_RETENTION)
        self._last_seen = {caller: at for caller, at in self._last_seen.items() if at > since}
        return [PlainHttpCaller(*caller, at) for caller, at in self._last_seen.items()]

    def publish_changes(self) -> None:
        """Publish this node's clients if they have changed."""
        recent = self.list_local()
        intervals = {caller: at // _REPUBLISH_INTERVAL_MILLISECONDS for caller, at in self._last_seen.items()}
        if self._published != intervals:
            self._attribute.publish(msgspec.json.encode(recent))
            self._published = intervals

    def list_all(self) -> Sequence[PlainHttpCaller]:
        """Return the distinct clients of all nodes, the latest first."""
        latest = dict[tuple[str, str, str], PlainHttpCaller]()
        for caller in sorted((*self.list_local(), *self._iter_callers_of_other_nodes()), key=lambda caller: -caller.at):
            latest.setdefault((caller.address, caller.owner, caller.program), caller)
        return list(latest.values())

    def _iter_callers_of_other_nodes(self) -> Iterator[PlainHttpCaller]:
        since = to_unix_milliseconds(self._clock.now() - _CALLER_RETENTION)
        for encoded in self._attribute.values_of_other_nodes(alive_only=False).values():
            with suppress(ValueError):  # written by a node of another version
                yield from (
                    caller for caller in msgspec.json.decode(encoded, type=list[PlainHttpCaller]) if caller.at > since
                )


def _identify_caller(address: str, owner: str, user_agent: str) -> tuple[str, str, str]:
    return address[:_MAX_FIELD_LENGTH], owner[:_MAX_FIELD_LENGTH], product_from_user_agent(user_agent)


class PlainHttpMonitor:
    """Tracks whether the API is exposed without TLS, and which clients use plain HTTP.

    Each node records its own clients. The API keeps `exposed` and `serves_plain_with_tls` up to date.
    """

    exposed = False  # no TLS, reachable from other hosts, and not declared as intended
    since: datetime | None = None  # when the node began to serve plain HTTP in addition to TLS

    def __init__(self, ring: ClusterPort, clock: Clock, registry: CollectorRegistry) -> None:
        self._clock = clock
        self._transition_callers = RecentCallers(NodeAttribute(ring, "plain"), clock)
        self.exposed_callers = RecentCallers(NodeAttribute(ring, "exposed"), clock)  # their credentials were readable
        self._refusals: dict[tuple[str, str], PlainHttpCaller] = {}  # by address and actor, the oldest first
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
        ).set_function(lambda: len(self._transition_callers.list_local()))
        Gauge(
            "acme_manager_plain_http_refused_clients",
            "Number of clients that this node has refused a private key or a backup, because they use plain HTTP",
            registry=registry,
        ).set_function(lambda: len(self.list_refused_clients()))

    def set_exposed(self, exposed: bool) -> None:
        """Record whether the API is exposed without TLS. The end of the exposure ends the alert about its clients."""
        if self.exposed and not exposed:
            self._refusals.clear()
            self.exposed_callers.clear()
        self.exposed = exposed

    @property
    def has_refusals(self) -> bool:
        """Whether this node remembers any refusal."""
        return bool(self._refusals)

    def record_refusal(self, address: str, actor: str, owner: str, user_agent: str) -> None:
        """Record that a client was refused a private key or a backup. `actor` identifies the client's credential."""
        self.forget_refusal(address, actor)
        self._refusals[address, actor] = PlainHttpCaller(
            address=address[:_MAX_FIELD_LENGTH],
            owner=owner[:_MAX_FIELD_LENGTH],
            program=product_from_user_agent(user_agent),
            at=to_unix_milliseconds(self._clock.now()),
        )
        if len(self._refusals) > _MAX_CALLERS:
            del self._refusals[next(iter(self._refusals))]

    def forget_refusal(self, address: str, actor: str) -> None:
        """Forget the refusal of a client, whose connection is protected now."""
        self._refusals.pop((address, actor), None)

    def list_refused_clients(self) -> Sequence[PlainHttpCaller]:
        """Return the clients that this node has refused recently, the latest first."""
        since = to_unix_milliseconds(self._clock.now() - _REFUSAL_RETENTION)
        self._refusals = {key: client for key, client in self._refusals.items() if client.at > since}
        return list(reversed(self._refusals.values()))

    @property
    def serves_plain_with_tls(self) -> bool:
        """Whether there is TLS, and requests without it are served, too."""
        return self.since is not None

    def set_serves_plain_with_tls(self, enabled: bool) -> None:
        """Record whether plain HTTP is served in addition to TLS."""
        self.since = (self.since or self._clock.now()) if enabled else None
        if not enabled:
            self._transition_callers.clear()

    @property
    def is_plain_http_unused(self) -> bool:
        """Whether no client has used plain HTTP during the whole retention period."""
        return (
            self.since is not None and self.since < self._clock.now() - _CALLER_RETENTION and not self.recent_callers()
        )

    def record_caller(self, address: str, owner: str, user_agent: str) -> None:
        """Record that a client has connected without TLS, although this node has TLS."""
        if self.serves_plain_with_tls:
            self._transition_callers.record(address, owner, user_agent)

    async def publish_callers_forever(self) -> None:
        """Publish this node's plain HTTP clients whenever they change. Never returns."""
        while True:
            self._transition_callers.publish_changes()
            self.exposed_callers.publish_changes()
            await trio.sleep(_PUBLISH_INTERVAL_SECONDS)

    def recent_callers(self) -> Sequence[PlainHttpCaller]:
        """Return the distinct clients that used plain HTTP on any node with TLS within a day, the latest first."""
        return self._transition_callers.list_all()
