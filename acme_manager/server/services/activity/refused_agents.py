"""Counts the agents that are refused again and again, because no host's status can show an unknown agent.

The requests are unauthenticated, so the counts are bounded, stay out of storage, and lead only to one warning.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from operator import attrgetter

import msgspec
import trio
from msgspec.structs import replace

from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.cluster import ClusterPort
from acme_manager.domain.access.token import Token
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.state.tables import NodeAttribute

_MIN_REPEAT_INTERVAL = timedelta(minutes=10)  # longer than one run, or than the correction of a mistyped token
_RETENTION = timedelta(hours=25)  # an agent may run only once a day
_MAX_FIRST_REFUSALS = 1000
_MAX_REPEATED_REFUSALS = 100  # a node attribute takes at most 64 KiB
_PUBLISH_INTERVAL_SECONDS = 10.0


class RefusedAgent(msgspec.Struct, frozen=True, kw_only=True):
    """An agent whose token the server does not accept. Times are in Unix milliseconds."""

    address: str
    token_id: str
    first_at: int
    last_at: int


class _RefusalTable:
    """Refusals by address and token ID. When the table is full, the address with the oldest refusal loses an entry."""

    def __init__(self, max_size: int) -> None:
        self.by_address: dict[str, dict[str, RefusedAgent]] = {}
        self._max_size = max_size
        self._size = 0

    def get(self, address: str, token_id: str) -> RefusedAgent | None:
        return self.by_address.get(address, {}).get(token_id)

    def add(self, agent: RefusedAgent) -> None:
        self.discard(agent)
        by_token = self.by_address.pop(agent.address, {})
        by_token[agent.token_id] = agent
        self.by_address[agent.address] = by_token
        self._size += 1
        if self._size > self._max_size:
            oldest = next(iter(self.by_address.values()))
            self.discard(next(iter(oldest.values())))

    def discard(self, agent: RefusedAgent) -> None:
        by_token = self.by_address.get(agent.address, {})
        if by_token.pop(agent.token_id, None):
            self._size -= 1
            if not by_token:
                del self.by_address[agent.address]


class RefusedAgentMonitor:
    """Counts this node's refusals, and shares the repeated refusals with the other nodes. Removed hosts don't count."""

    def __init__(self, ring: ClusterPort, clock: Clock, is_refusal_intended: Callable[[str], bool]) -> None:
        self._is_refusal_intended = is_refusal_intended  # receives a token ID
        self._clock = clock
        self._node_name = ring.name
        self._attribute = NodeAttribute(ring, "refused-agents")
        # With two tables, a flood of single requests can't displace an agent that the warning lists.
        self._first = _RefusalTable(_MAX_FIRST_REFUSALS)
        self._repeated = _RefusalTable(_MAX_REPEATED_REFUSALS)

    @property
    def has_refusals(self) -> bool:
        """Whether this node remembers any refusal."""
        return bool(self._first.by_address or self._repeated.by_address)

    def record_refusal(self, address: str, token_id: str) -> None:
        """Record that an agent has sent an unknown token, or a secret that the token does not have."""
        if self._is_refusal_intended(token_id):
            return
        now = self._clock.now()
        now_ms = to_unix_milliseconds(now)
        agent = self._repeated.get(address, token_id) or self._first.get(address, token_id)
        if agent is None:
            self._first.add(RefusedAgent(address=address, token_id=token_id, first_at=now_ms, last_at=now_ms))
        elif agent.last_at <= to_unix_milliseconds(now - _MIN_REPEAT_INTERVAL):
            self._first.discard(agent)
            self._repeated.add(replace(agent, last_at=now_ms))

    def record_acceptance(self, address: str, token: Token) -> None:
        """Forget the refusals that an accepted token ends. Behind NAT, an older token belongs to another agent."""
        for table in (self._first, self._repeated):
            for agent in list(table.by_address.get(address, {}).values()):
                if agent.token_id == token.id or agent.first_at < token.updated_at:
                    table.discard(agent)

    def list_agents(self) -> Sequence[RefusedAgent]:
        """Return the agents that any running node still refuses repeatedly, the earliest first."""
        agents = self._list_local_agents()
        for encoded in self._attribute.values_of_other_nodes().values():
            with suppress(msgspec.DecodeError):  # written by a node of another version
                agents += msgspec.json.decode(encoded, type=list[RefusedAgent])
        agents = [agent for agent in agents if not self._is_refusal_intended(agent.token_id)]
        return sorted(agents, key=attrgetter("first_at", "address"))

    async def publish_forever(self) -> None:
        """Publish this node's repeated refusals whenever they change. Never returns."""
        while True:
            agents = self._list_local_agents()
            if agents or self._attribute.value_of_node(self._node_name) is not None:
                self._attribute.publish(msgspec.json.encode(agents))
            await trio.sleep(_PUBLISH_INTERVAL_SECONDS)

    def _list_local_agents(self) -> list[RefusedAgent]:
        since = to_unix_milliseconds(self._clock.now() - _RETENTION)
        agents = (agent for by_token in self._repeated.by_address.values() for agent in by_token.values())
        return [agent for agent in agents if agent.last_at > since]
