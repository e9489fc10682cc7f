"""A cluster of one node without a network, for tests, benchmarks and tools."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import Any

import trio

from acme_manager.common.errors import Conflict, NotFound, NotLeader, StorageUnavailable, Unavailable, WrongStorage
from acme_manager.domain.cluster import formats
from acme_manager.server.ring.shared_map.store import MapChangeCallback, PrefixWatchers


class SingleStorage:
    """The StorageGuard of a node that has no peers to compare its storage with."""

    def __init__(self) -> None:
        self.error: WrongStorage | None = None
        self.rolled_back = False
        self.storage_id = "single"
        self.awaits_conversion = False
        self.older_nodes: list[str] = []

    def list_older_nodes(self) -> list[str]:
        return self.older_nodes

    async def finish_conversion(self) -> None:
        self.awaits_conversion = False

    async def require_usable(self) -> None:
        if self.error is not None:
            raise self.error
        if self.awaits_conversion:
            raise StorageUnavailable("storage has not been converted")

    def record_write(self, key: str, is_still_stored: Callable[[], Awaitable[bool]]) -> None:
        pass

    async def wait_for_rollback(self) -> None:
        await trio.sleep_forever()

    async def is_rolled_back(self) -> bool:
        return self.rolled_back

    def acknowledge_rollback(self) -> None:
        self.rolled_back = False

    async def adopt_storage(self) -> None:
        raise Conflict("this node is alone with its storage")


class SingleNode:
    """SharedMap and Cluster of a node that is always the leader, or never (`leading = False`)."""

    def __init__(self, name: str = "alone") -> None:
        self.name = name
        self.leading = True
        self.term = 1
        self.is_replica_current = True  # whether a leader confirms the shared map of a node that does not lead
        self.leadership_expiring = False
        self.leaderless_seconds = 3600.0  # reported while there is no leader
        self.unreachable_leader: str | None = None
        self.tls: bool | None = None  # the value advertised to other nodes
        self.storage = SingleStorage()
        self._entries: dict[str, bytes] = {}
        self._watchers = PrefixWatchers()
        self._writes = 0
        self.subscriptions = ExitStack()  # for watchers that last as long as the node

    def get(self, key: str) -> bytes | None:
        return self._entries.get(key)

    def items(self, prefix: str) -> Iterable[tuple[str, bytes]]:
        return [(key, value) for key, value in self._entries.items() if key.startswith(prefix)]

    def put(self, key: str, value: bytes) -> None:
        self._write(key, value)

    def put_all(self, values: Mapping[str, bytes]) -> None:
        for key, value in values.items():
            if value != self.get(key):
                self._write(key, value)

    def remove(self, key: str) -> None:
        self._write(key, None)

    def watch(self, prefix: str, on_change: MapChangeCallback) -> AbstractContextManager[None]:
        return self._watchers.watch(prefix, on_change, self.items(prefix))

    def _write(self, key: str, value: bytes | None) -> None:
        if not self.is_leader():
            raise self.explain_why_not_writable()
        self._set(key, value)

    def _set(self, key: str, value: bytes | None) -> None:
        self._writes += 1
        if value is None:
            self._entries.pop(key, None)
        else:
            self._entries[key] = value
        self._watchers.notify([(key, value)])

    def is_leader(self) -> bool:
        return self.leading

    def leader_term(self) -> int | None:
        return self.term if self.is_leader() else None

    def leader_scope(self, error_if_cancelled: Unavailable) -> AbstractContextManager[int]:
        return nullcontext(self.term)

    async def confirm_with_leader(self) -> int | None:
        return self.term if self.is_replica_current else None

    async def sync_with_majority(self) -> bool:
        return True

    def is_leader_silent(self) -> bool:
        return False

    async def confirm_leadership(self, *, max_age: float = 0.0) -> None:
        if not self.leading:
            raise self.explain_why_not_writable()

    def get_leader_name(self) -> str | None:
        return self.name if self.leading else None

    def is_leadership_expiring(self) -> bool:
        return self.leadership_expiring

    def get_leaderless_seconds(self) -> float:
        return self.leaderless_seconds if self.get_leader_name() is None else 0.0

    def get_unreachable_leader(self) -> str | None:
        return self.unreachable_leader

    async def wait_for_leader_change(self) -> None:
        before = self.get_leader_name()
        while self.get_leader_name() == before:  # noqa: ASYNC110 tests set attributes
            await trio.sleep(0.01)

    def get_leader_url(self) -> str | None:
        return None

    def explain_why_not_writable(self) -> Unavailable:
        return self.storage.error or NotLeader("there is no leader")

    def get_latest_stamp(self) -> str:
        return f"{self.term}.{self._writes}"

    async def wait_for_stamp(self, stamp: str) -> None:
        pass

    async def wait_until_replicated(self) -> None:
        pass

    def describe_members(self) -> Sequence[Mapping[str, Any]]:
        return [{"name": self.name, "state": "ACTIVE"}]

    def get_statistics(self) -> Mapping[str, Any]:
        return {"entries": len(self._entries), "writes": self._writes}

    def get_data_format(self) -> int:
        return formats.NEWEST

    def publish_node_attribute(self, name: str, value: bytes) -> None:
        self._set(f"member/{self.name}/{name}", value)

    def get_authenticated_node_attribute(self, member: str | None, name: str) -> bytes | None:
        return self.get(f"member/{member}/{name}")

    def advertise_tls(self, enabled: bool) -> None:
        self.tls = enabled

    def forget_member(self, name: str) -> None:
        raise NotFound(f"there is no member '{name}' to forget")


class Seat(SingleNode):
    """A member of a fake cluster whose nodes share one map."""

    def __init__(self, name: str, shared: SingleNode, *, leads: bool = False) -> None:
        super().__init__(name)
        self.leading = leads
        self._shared = shared
        self._entries = shared._entries
        self._watchers = shared._watchers

    def _set(self, key: str, value: bytes | None) -> None:
        self._shared._set(key, value)
