"""The interfaces of the cluster: membership, leadership and the replicated map."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol

from acme_manager.common.errors import Unavailable, WrongStorage

TLS_CERTIFICATE_ATTRIBUTE = "tls"  # the gossiped node attribute that holds a node's certificate


class SharedMap(Protocol):
    """State of which every node holds a copy. Reads are local; only the leader writes."""

    def get(self, key: str) -> bytes | None:
        """Return the value of a key in this node's copy."""

    def items(self, prefix: str) -> Iterable[tuple[str, bytes]]:
        """Return every entry whose key starts with `prefix`, in no particular order.

        Entries are read lazily, and the caller may let other tasks run between them.
        """

    def put(self, key: str, value: bytes) -> None:
        """Write an entry and send it to the other nodes. Raises NotLeader or NoQuorum."""

    def put_all(self, values: Mapping[str, bytes]) -> None:
        """Write the new entries among `values`, which reach the other nodes more slowly than with `put`.

        Raises NotLeader or NoQuorum.
        """

    def remove(self, key: str) -> None:
        """Permanently remove an entry from all nodes. Raises NotLeader or NoQuorum."""

    def watch(self, prefix: str, on_change: Callable[[str, bytes | None], None]) -> AbstractContextManager[None]:
        """Call `on_change(key, value or None)` for every change below a prefix, until the block ends.

        The callback is called immediately for existing entries, and before `put` returns for the node's own writes.
        """


class StorageGuard(Protocol):
    """Checks that this node uses the cluster's storage, and that the storage has not been rolled back."""

    @property
    def error(self) -> WrongStorage | None:
        """The reason why this node must not use its storage, or None if no reason is known."""

    @property
    def storage_id(self) -> str:
        """The ID of this node's storage, or an empty string while it is unknown."""

    @property
    def awaits_conversion(self) -> bool:
        """Whether storage is too old for the services, so that a leader must convert it first."""

    def list_older_nodes(self) -> list[str]:
        """Return the names of the running nodes that can't read this node's newest format."""

    async def finish_conversion(self) -> None:
        """As the leader, record that converted storage has the newest format. Raises Unavailable."""

    async def require_usable(self) -> None:
        """Raise `error`, or StorageUnavailable while storage is unchecked or unconverted. Waits after start-up."""

    def record_write(self, key: str, is_still_stored: Callable[[], Awaitable[bool]]) -> None:
        """Record a write to storage. `is_still_stored` checks whether storage still has the written data."""

    async def wait_for_rollback(self) -> None:
        """As the leader, wait until storage is rolled back to an older state, such as a restored snapshot."""

    async def is_rolled_back(self) -> bool:
        """Check now whether storage was rolled back. Raises StorageUnavailable."""

    def acknowledge_rollback(self) -> None:
        """As the leader, continue from the rolled-back state, once the cluster's state matches storage again."""

    async def adopt_storage(self) -> None:
        """Switch the cluster to this node's storage.

        Raises Conflict unless that storage differs from the cluster's, and there is no leader.
        """


class Cluster(Protocol):
    """The nodes of the cluster, and which of them is the leader."""

    @property
    def storage(self) -> StorageGuard:
        """The guard of the storage that this node uses."""

    @property
    def name(self) -> str:
        """This node's name."""

    def is_leader(self) -> bool:
        """Return whether this node is the leader right now, by its own clock."""

    def leader_term(self) -> int | None:
        """Return the term that this node leads right now, or None if this node is not the leader."""

    def leader_scope(self, error_if_cancelled: Unavailable) -> AbstractContextManager[int]:
        """Return a context that yields the term, cancels its block when the term ends, and then raises the error.

        Raises Unavailable if this node is not the leader at the start.
        """

    async def confirm_leadership(self, *, max_age: float = 0.0) -> None:
        """Check in storage that no other node has taken over. Raises NotLeader, NoQuorum, StorageUnavailable.

        If storage was checked in the last `max_age` seconds, only this node's lease is checked.
        """

    def get_leader_name(self) -> str | None:
        """Return the leader's name; None if no leader has the support of a majority."""

    def is_leadership_expiring(self) -> bool:
        """Return True if this node leads, but steps down within seconds unless storage accepts its heartbeat."""

    def is_leader_silent(self) -> bool:
        """Return True if the known leader has stopped renewing its lease. It will resume, or an election follows."""

    def get_leaderless_seconds(self) -> float:
        """Return for how long this node has known no leader, or 0 if it knows one."""

    def get_unreachable_leader(self) -> str | None:
        """Return the name of a leader that keeps writing its heartbeat to storage, but that this node can't reach."""

    async def wait_for_leader_change(self) -> None:
        """Return when another node becomes the leader, or the cluster loses its leader."""

    def get_leader_url(self) -> str | None:
        """Return the URL of the leader's API; None if there is no leader or its URL is not known yet."""

    def explain_why_not_writable(self) -> Unavailable:
        """Return the reason why this node can't write: NotLeader, RingNotReady, NoQuorum or StorageUnavailable."""

    def get_latest_stamp(self) -> str:
        """Return the stamp (logical version) of the newest write in this node's copy, as text for an HTTP header."""

    async def wait_for_stamp(self, stamp: str) -> None:
        """Return once this node's copy has every write up to a stamp. Never times out: the caller must set a limit."""

    async def wait_until_replicated(self) -> None:
        """As the leader, wait until another node has all writes so far.

        Also returns if there is no other node. The caller must set a timeout.
        """

    async def confirm_with_leader(self) -> int | None:
        """As a follower, wait until this node's copy has every write that the leader made before the call.

        Return the leader's term, or None if no leader answers. The caller must set a timeout.
        """

    async def sync_with_majority(self) -> bool:
        """Exchange the shared map with a majority of the voters. Return True on success. The caller sets a timeout."""

    def describe_members(self) -> Sequence[Mapping[str, Any]]:
        """Return the fields that `/ring` shows for each member.

        The fields are name, address, state, url, version, heartbeat, tokens, health, voter and trouble (the reason why
        the member does not use its storage). `heartbeat` is a timezone-aware datetime, and `tokens` is a list of
        numbers. Unknown values are omitted.
        """

    def get_statistics(self) -> Mapping[str, Any]:
        """Return this node's cluster statistics by name: the size of the map, queue lengths and counters."""

    def get_data_format(self) -> int:
        """Return the format version in which to write stored and shared records (domain/cluster/formats.py).

        The leader raises the version permanently once every node can read a newer format.
        """

    def publish_node_attribute(self, name: str, value: bytes) -> None:
        """Publish an attribute of this node. All nodes find it in the shared map as `member/<node name>/<name>`.

        Any node may do this at any time, leader or not. The attribute is removed when the node leaves.
        """

    def get_authenticated_node_attribute(self, member: str | None, name: str) -> bytes | None:
        """Return an attribute that a member has published. None if the cluster has no key to authenticate members."""

    def advertise_tls(self, enabled: bool) -> None:
        """Tell the other nodes whether this node's API uses HTTPS, unless the API's URL is configured."""

    def forget_member(self, name: str) -> None:
        """Remove a dead member, also as a voter. Raises NotFound, or Conflict if the member is alive."""


class ClusterPort(Cluster, SharedMap, Protocol):
    """A node's combined interface to the cluster and to the shared map."""


def has_responsive_leader(cluster: Cluster) -> bool:
    """Return True if a leader is known and renews its lease. A crashed leader stays known until its lease expires."""
    return cluster.get_leader_name() is not None and not cluster.is_leader_silent()
