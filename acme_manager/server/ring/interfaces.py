"""The interfaces through which the parts of a node call each other.

`Ring` (node.py) builds the parts from the bottom up: gossip, shared map, storage guard, election, peer discovery. Each
part receives the finished parts below it as constructor arguments. Events and queries that go upward are passed to
`Ring`, through a listener or status interface. A part must not call those interfaces from its constructor.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Protocol

from acme_manager.common.errors import NoQuorum, Unavailable
from acme_manager.server.ring.election.fence import FenceRecord
from acme_manager.server.ring.election.messages import FenceWriteOutcome
from acme_manager.server.ring.shared_map.store import MapChangeCallback, ReplicatedMap
from acme_manager.server.ring.storage_guard.identity import StorageVerificationState
from acme_manager.server.ring.types import Address, Member, MemberStatus

# --- implemented by the membership driver


class MapTransport(Protocol):
    """Carries the shared map's entries, summaries and sync requests to other nodes."""

    def broadcast(self, key: str, payload: bytes) -> bool:
        """Gossip a payload. Return False if the payload could not be queued."""

    def announce_map_summary(self, is_local_change: bool) -> None:
        """Send the map's summary to some members. `is_local_change` is True if this node made the changes."""

    def pick_random_peer(self) -> Member | None:
        """Return a random live peer, or None if there is no peer."""

    async def send_request(self, peer: Member, request: bytes) -> bytes:
        """Send a request over TCP and return the reply. Raises OSError or BadPacket."""


class ElectionTransport(Protocol):
    """Carries votes and leases to other nodes."""

    def send_election_message(self, name: str, body: bytes) -> None:
        """Send an election message to the named member. Delivery is not guaranteed."""

    def has_name_conflict(self) -> bool:
        """Return True if this node has peers, and another node uses this node's name."""


class SeedConnector(Protocol):
    """Contacts the nodes that peer discovery finds."""

    def set_seeds(self, addresses: Sequence[Address]) -> None:
        """Replace the addresses through which this node joins the cluster."""

    def exchange_state(self, member: Member) -> None:
        """Start a push/pull exchange with a member."""


# --- implemented by the replica


class MapAccess(Protocol):
    """Reads, writes and watches single entries of the shared map."""

    local_map: ReplicatedMap

    def write(self, key: str, value: bytes | None) -> None:
        """Write an entry as the leader. Raises Unavailable on any other node."""

    def watch(self, prefix: str, on_change: MapChangeCallback) -> AbstractContextManager[None]:
        """Call `on_change` for each existing key with the prefix, then for each change until the block ends."""


# --- implemented by the storage guard


class GuardedFence(Protocol):
    """The fence record, accessible only while this node uses the cluster's storage."""

    view: StorageVerificationState
    fence_read_attempted: bool  # True after the first attempt to read the record

    async def read(self) -> tuple[FenceRecord | None, int]:
        """Return the fence record and its version. Raises Unavailable, or ValueError if the record is damaged."""

    async def confirm_unchanged(self, fence: FenceRecord, version: int) -> bool:
        """Return True if a read in a quiet period finds exactly this record and version. Raises Unavailable."""

    async def write(self, fence: FenceRecord, expected: int) -> FenceWriteOutcome:
        """Replace the fence record if its version is `expected`. Raises Unavailable."""


# --- implemented by the gossip key driver


class GossipKeyChecks(Protocol):
    """What the generated gossip key requires of a node that is about to lead."""

    async def prepare_for_election(self) -> None:
        """Make sure that this node and its storage have the same key. Raises Unavailable."""

    def explain_why_not_to_start_empty(self) -> str:
        """Return why this node must not found a cluster, or an empty string."""


# --- implemented by Ring


class GossipListener(Protocol):
    """Receives membership events and payloads from the membership driver, immediately and in order."""

    def on_member_changed(self, member: Member) -> None:
        """Handle a change of a member's status or metadata."""

    def on_foreign_node_seen(self, foreign_node: Member) -> None:
        """Handle contact with a node of another cluster."""

    def on_state_exchange_ended(self, address: Address) -> None:
        """Handle the end of a push/pull exchange that this node started, whether or not it succeeded."""

    def on_election_message(self, body: bytes) -> None:
        """Handle an untrusted election message. Raises BadPacket."""

    def on_map_entries_received(self, body: bytes) -> None:
        """Handle an untrusted packet of shared map entries."""

    def on_map_summary_received(self, peer: Member, body: bytes) -> None:
        """Handle a peer's untrusted summary of the shared map. Raises BadPacket."""

    def handle_sync_request(self, body: bytes) -> bytes:
        """Return the reply to an untrusted sync request. Raises BadPacket."""

    def handle_stamp_request(self) -> bytes:
        """Return the reply to a follower that asks for the leader's newest stamp."""


class ElectionListener(Protocol):
    """Receives the results of elections from the election driver."""

    def on_leader_changed(self, name: str | None) -> None:
        """Handle a change of leader. `name` is None if there is no leader."""

    def publish_fence(self) -> None:
        """Share the changed fence record with the other nodes."""


class LeaderStatus(Protocol):
    """Reports which node is the leader."""

    def leader_term(self) -> int | None:
        """Return the term that this node leads, or None if this node is not the leader."""

    def get_remote_leader(self) -> Member | None:
        """Return the leader, or None if there is no leader or this node is the leader."""

    def explain_why_not_writable(self) -> Unavailable:
        """Return the error that explains why this node can't write."""


class QuorumStatus(Protocol):
    """Reports the leader and the voters, combined from the election, the shared map and storage."""

    @property
    def voters(self) -> tuple[str, ...]:
        """The names of the voting nodes."""

    @property
    def fence(self) -> FenceRecord | None:
        """The fence record of the newest known term."""

    def get_leader_name(self) -> str | None:
        """Return the name of the leader, if known."""

    def find_quorum_error(self, *accepted_statuses: MemberStatus) -> NoQuorum | None:
        """Return an error unless a majority of the voters is alive or has one of the given statuses."""
