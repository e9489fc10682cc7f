"""The interfaces of the cluster: membership, leadership and the replicated map."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol

from acme_manager.errors import Unavailable, WrongStorage


class SharedMap(Protocol):
    """State of which every node holds a copy. Reads are local; only the leader writes."""

    def get(self, key: str) -> bytes | None:
        """Return the value of a key in this node's copy."""

    def items(self, prefix: str) -> Iterable[tuple[str, bytes]]:
        """Return every entry whose key starts with `prefix`, in no particular order.

        They are read as the caller goes on, who may let other tasks run in between.
        """

    def put(self, key: str, value: bytes) -> None:
        """Write an entry and send it to the other nodes. Raises NotLeader or NoQuorum."""

    def put_all(self, values: Mapping[str, bytes]) -> None:
        """Write those of many entries that are new, which takes longer to reach the other nodes. Raises as `put`."""

    def remove(self, key: str) -> None:
        """Permanently remove an entry from all nodes. Raises NotLeader or NoQuorum."""

    def watch(self, prefix: str, changed: Callable[[str, bytes | None], None]) -> AbstractContextManager[None]:
        """Until the block ends, call `changed(key, value or None)` for every change below a prefix.

        It is called immediately for existing entries, and before `put` returns for the node's own writes.
        """


class StorageGuard(Protocol):
    """Whether this node's storage is the cluster's, and still has what the cluster has written there."""

    @property
    def trouble(self) -> WrongStorage | None:
        """Why this node must not use its storage; None if it may, as far as known."""

    async def require(self) -> None:
        """Raise `trouble`, if there is any, or StorageUnavailable while that can't be known. Waits after the start."""

    def wrote(self, key: str, still: Callable[[], Awaitable[bool]]) -> None:
        """Record that something in storage has changed; `still` reads whether it has what was written there."""

    async def wait_until_behind(self) -> None:
        """As the leader, wait until storage has gone back to an older state, such as a restored snapshot."""

    async def is_behind(self) -> bool:
        """Check that now. Raises StorageUnavailable."""

    def caught_up(self) -> None:
        """As the leader, continue from the older state, now that the cluster agrees with it."""

    async def accept(self) -> None:
        """Move the cluster to this node's storage. Raises Conflict unless it is another one, and nobody leads."""


class Cluster(Protocol):
    """The nodes of the cluster, and which of them is the leader."""

    @property
    def storage(self) -> StorageGuard:
        """What is known about the storage that this node uses."""

    @property
    def name(self) -> str:
        """This node's name."""

    def leads(self) -> bool:
        """Return whether this node is the leader right now, by its own clock."""

    async def confirm(self, *, recent: float = 0.0) -> None:
        """Check in storage that no other node has taken over. Raises NotLeader, NoQuorum, StorageUnavailable.

        If that was done in the last `recent` seconds, only this node's lease is checked.
        """

    def leader(self) -> str | None:
        """Return the leader's name; None if no leader has the support of a majority."""

    async def leader_changed(self) -> None:
        """Return when another node becomes the leader, or none is any more."""

    def leader_url(self) -> str | None:
        """Return the URL of the leader's API; None if there is no leader or its URL is not known yet."""

    def why_not(self) -> Unavailable:
        """Return the reason why this node can't write: NotLeader, RingNotReady, NoQuorum or StorageUnavailable."""

    def stamp(self) -> str:
        """Return the stamp of the newest write in this node's copy, as text for a header."""

    async def wait_for(self, stamp: str) -> None:
        """Return once this node's copy has every write up to a stamp. Never times out: the caller must set a limit."""

    async def replicated(self) -> None:
        """As the leader, return once another node has every write so far, or there is none. The caller sets a limit."""

    def members(self) -> Sequence[Mapping[str, Any]]:
        """Return what `/ring` shows for each member.

        These are name, address, state, url, version, heartbeat, tokens, health, voter and trouble, which is why it
        does not use its storage. `heartbeat` is a timezone-aware datetime, `tokens` a list of numbers; unknown values
        are left out.
        """

    def statistics(self) -> Mapping[str, Any]:
        """Return figures about this node's part in the cluster, by name: size of the map, queue lengths, counters."""

    def format(self) -> int:
        """Return the version of stored and shared records to write; see domain/formats.py.

        The leader raises it for good once every node reads a newer one.
        """

    def put_fact(self, name: str, value: bytes) -> None:
        """Publish a fact about this node. All nodes find it in the shared map as `member/<its name>/<name>`.

        Any node may do this at any time, leader or not. The fact is removed when the node leaves.
        """

    def proven_fact(self, member: str | None, name: str) -> bytes | None:
        """Return a fact that a member has published, if it must be from one of us: None in a ring without a key."""

    def use_tls(self, yes: bool) -> None:
        """Tell the other nodes whether this one's API is reached by https, unless its URL was given."""

    def forget(self, name: str) -> None:
        """Forget a dead member, which is then no longer a voter. Raises NotFound, and Conflict if it is alive."""


class RingPort(Cluster, SharedMap, Protocol):
    """A node's place in the ring: the cluster, and the map of which every node holds a copy."""
