"""Combines SWIM membership with the records that the nodes publish about themselves in the shared map."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Annotated, Any

import msgspec

from acme_manager.common.config.address import join_host_port
from acme_manager.domain.cluster import formats
from acme_manager.server.ring.election.fence import ElectionPeer
from acme_manager.server.ring.members.membership import SwimMembership
from acme_manager.server.ring.protocol.meta import parse_meta_untrusted as parse_meta
from acme_manager.server.ring.types import Member, MemberStatus

_LIVE_STATUSES = frozenset({MemberStatus.ALIVE, MemberStatus.SUSPECT})
NODE_RECORD_ATTRIBUTE = "node"  # the node attribute that holds a NodeRecord
LEADER_TOKEN = 0  # reserved for the leader


class NodeRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """The status that a node publishes about itself. The encoded names are part of the wire format.

    `health` is Lifeguard's score; 0 is healthy. There is deliberately no heartbeat: membership already shows that a
    node is alive, and a record that changes every few seconds would keep the copies of the map from ever being equal.
    """

    version: str = ""
    token: Annotated[int, msgspec.Meta(ge=0, lt=2**32)] = 0
    health: Annotated[int, msgspec.Meta(ge=0, lt=2**16)] = 0
    joining: bool = False  # True until the node has received the cluster's state
    storage_error: str = msgspec.field(default="", name="trouble")  # why the node can't use its storage
    storage: str | None = None  # the ID of the node's storage; None from an earlier release
    reads: Annotated[int, msgspec.Meta(ge=formats.FIRST)] = formats.FIRST  # newest readable storage format
    strangers: tuple[str, ...] = ()  # some recently seen nodes of other clusters
    storage_host: str = ""  # the node's host in the cluster of embedded storage; empty from an earlier release
    gossip_key_step: int = 0  # a KeyStep: how far the node uses the generated gossip key

    def uses_storage(self, storage_id: str) -> bool | None:
        """Return whether the node uses the storage with this ID (empty if unknown); None if it has not checked yet."""
        if self.storage_error:
            return False
        return True if not storage_id or self.storage in {storage_id, None} else None


_decoder = msgspec.msgpack.Decoder(NodeRecord)


def build_node_record_key(name: str) -> str:
    """Return the key of a member's record in the shared map."""
    return f"member/{name}/{NODE_RECORD_ATTRIBUTE}"


def compute_ring_token(name: str) -> int:
    """Return a node's hash ring token, which is stable for a name and never equals the leader's token."""
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:4]) or 1


def describe_member(
    member: Member,
    record: NodeRecord | None,
    last_seen: datetime | None,
    *,
    leader: str | None,
    voters: Collection[str],
    data_format: int = formats.FIRST,
) -> Mapping[str, Any]:
    """Return a member's description for `Cluster.describe_members`.

    `data_format` is the format version of the records in storage. The states are those of the Go original.
    """
    meta = parse_meta(member.meta)
    state = "ACTIVE"
    if member.status is not MemberStatus.ALIVE:
        state = "LEAVING" if member.status is MemberStatus.LEFT else "Unhealthy"
    elif meta is not None and (record is None or record.joining):
        state = "JOINING"
    description: dict[str, Any] = {
        "name": member.name,
        "state": state,
        "address": join_host_port(*member.address),
        "status": member.status.name.lower(),
        "incarnation": member.incarnation,
        "voter": member.name in voters,
        "tokens": [],
    }
    if meta is not None and meta.api:
        description["url"] = meta.api
    if last_seen is not None:
        description["heartbeat"] = last_seen
    if record is not None:
        description |= {"version": record.version, "health": record.health, "tokens": [record.token]}
        if member.status in _LIVE_STATUSES and (record.storage_error or record.reads < data_format):
            too_old = f"its version is too old for the storage format: upgrade ACME Manager on {member.name}"
            description["trouble"] = record.storage_error or too_old
    if member.name == leader:
        description["tokens"] = [LEADER_TOKEN, *description["tokens"]]
    return description


class MemberRegistry:
    """One node's view of the members. `read_map_value` reads a key of the shared map."""

    def __init__(
        self, name: str, membership: SwimMembership, read_map_value: Callable[[str], bytes | None], now: float
    ) -> None:
        self._name = name
        self._membership = membership
        self._read_map_value = read_map_value
        self._joined_at = {name: now}

    def track_join_time(self, member: Member, now: float) -> None:
        """Record when a member became live, or forget that time if the member is gone."""
        if member.status in _LIVE_STATUSES:
            self._joined_at.setdefault(member.name, now)
        else:
            self._joined_at.pop(member.name, None)

    def reset_local_join_time(self, now: float) -> None:
        """Set this node's join time, which ranks it in elections, to the end of its startup discovery."""
        self._joined_at[self._name] = now

    def list_members(self) -> Sequence[Member]:
        """Return all members, including this node and gone members."""
        return self._membership.list_members()

    def get_member(self, name: str | None) -> Member | None:
        """Return the member of that name, if known."""
        return self._membership.get_member(name) if name else None

    def list_live_peers(self) -> list[Member]:
        """Return the other ACME Manager nodes that are alive and not suspected."""
        return [member for member in self.list_members() if self.is_live_peer(member)]

    def list_acme_manager_nodes(self) -> list[Member]:
        """Return all ACME Manager nodes, including this node and gone nodes."""
        return [member for member in self.list_members() if parse_meta(member.meta) is not None]

    def is_live_peer(self, member: Member) -> bool:
        """Return True if a member is another ACME Manager node that is alive and not suspected."""
        is_live_node = member.status is MemberStatus.ALIVE and parse_meta(member.meta) is not None
        return is_live_node and member.name != self._name

    def get_node_record(self, name: str) -> NodeRecord | None:
        """Return a member's record from the shared map, or None if the record is missing or unreadable."""
        value = self._read_map_value(build_node_record_key(name))
        try:
            return None if value is None else _decoder.decode(value)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            return None

    def list_foreign_nodes(self) -> list[str]:
        """Return the nodes of other clusters that live members have seen recently."""
        records = (
            self.get_node_record(member.name) for member in self.list_members() if member.status in _LIVE_STATUSES
        )
        return sorted({foreign_node for record in records if record for foreign_node in record.strangers})

    def get_max_readable_format(self, name: str) -> int:
        """Return the newest storage format that a member can read, or the first format if it has no record."""
        record = self.get_node_record(name)
        return record.reads if record else formats.FIRST

    def get_api_url(self, name: str | None) -> str | None:
        """Return the URL of a member's API, if known."""
        member = self.get_member(name)
        meta = parse_meta(member.meta) if member else None
        return (meta.api or None) if meta else None

    def iter_election_peers(self, data_format: int = formats.FIRST, storage_id: str = "") -> Iterator[ElectionPeer]:
        """Yield all members as the election sees them.

        `data_format` is the format version of the records in storage, and `storage_id` the storage's ID, if known.
        """
        for member in self.list_members():
            record = self.get_node_record(member.name)
            health = record.health if record else 0
            if member.name == self._name:
                health = self._membership.health_score
            yield ElectionPeer(
                name=member.name,
                status=member.status,
                since=member.since,
                joined_at=self._joined_at.get(member.name, member.since),
                health=health,
                capable=parse_meta(member.meta) is not None,
                outdated=record is not None and record.reads < data_format,
                has_cluster_storage=record.uses_storage(storage_id) if record else None,
            )
