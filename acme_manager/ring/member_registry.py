"""Combines SWIM membership with the records that the nodes publish about themselves in the shared map."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Annotated, Any

import msgspec

from acme_manager.config.address import join_host_port
from acme_manager.domain import formats
from acme_manager.ring.election.fence import Candidate
from acme_manager.ring.members.membership import Membership
from acme_manager.ring.protocol.meta import parse_untrusted as parse_meta
from acme_manager.ring.types import Member, MemberStatus

_LIVE = frozenset({MemberStatus.ALIVE, MemberStatus.SUSPECT})
FACT = "node"  # the node attribute that holds a NodeRecord
LEADER_TOKEN = 0  # reserved for the leader


class NodeRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """The status that a node publishes about itself. The field names are part of the wire format.

    `health` is Lifeguard's score; 0 is healthy. There is deliberately no heartbeat: membership already shows that a
    node is alive, and a record that changes every few seconds would keep the copies of the map from ever being equal.
    """

    version: str = ""
    token: Annotated[int, msgspec.Meta(ge=0, lt=2**32)] = 0
    health: Annotated[int, msgspec.Meta(ge=0, lt=2**16)] = 0
    joining: bool = False  # True until the node has received the cluster's state
    trouble: str = ""  # the error that keeps the node from using its storage
    storage: str | None = None  # the ID of the node's storage; None from an earlier release
    reads: Annotated[int, msgspec.Meta(ge=formats.FIRST)] = formats.FIRST  # newest readable storage format
    strangers: tuple[str, ...] = ()  # some recently seen nodes of other clusters

    def has(self, storage: str) -> bool | None:
        """Return whether the node uses the storage with this ID (empty if unknown); None if it has not checked yet."""
        if self.trouble:
            return False
        return True if not storage or self.storage in {storage, None} else None


_decoder = msgspec.msgpack.Decoder(NodeRecord)


def key_of(name: str) -> str:
    """Return the key of a member's record in the shared map."""
    return f"member/{name}/{FACT}"


def token_of(name: str) -> int:
    """Return a node's hash ring token, which is stable for a name and never equals the leader's token."""
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:4]) or 1


def shown(
    member: Member,
    record: NodeRecord | None,
    heard: datetime | None,
    *,
    leader: str | None,
    voters: Collection[str],
    format: int = formats.FIRST,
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
    if heard is not None:
        description["heartbeat"] = heard
    if record is not None:
        description |= {"version": record.version, "health": record.health, "tokens": [record.token]}
        if member.status in _LIVE and (record.trouble or record.reads < format):
            too_old = f"its version is too old for the storage format: upgrade ACME Manager on {member.name}"
            description["trouble"] = record.trouble or too_old
    if member.name == leader:
        description["tokens"] = [LEADER_TOKEN, *description["tokens"]]
    return description


class Directory:
    """One node's view of the members. `read_map_value` reads a key of the shared map."""

    def __init__(self, name: str, membership: Membership, value: Callable[[str], bytes | None], now: float) -> None:
        self._name = name
        self._membership = membership
        self._value = value
        self._joined = {name: now}

    def noted(self, member: Member, now: float) -> None:
        """Record when a member became live, or forget that time if the member is gone."""
        if member.status in _LIVE:
            self._joined.setdefault(member.name, now)
        else:
            self._joined.pop(member.name, None)

    def we_joined(self, now: float) -> None:
        """Set this node's join time, which ranks it in elections, to the end of its startup discovery."""
        self._joined[self._name] = now

    def members(self) -> Sequence[Member]:
        """Return all members, including this node and gone members."""
        return self._membership.members()

    def get(self, name: str | None) -> Member | None:
        """Return the member of that name, if known."""
        return self._membership.member(name) if name else None

    def peers(self) -> list[Member]:
        """Return the other ACME Manager nodes that are alive and not suspected."""
        return [member for member in self.members() if self.is_peer(member)]

    def ours(self) -> list[Member]:
        """Return all ACME Manager nodes, including this node and gone nodes."""
        return [member for member in self.members() if parse_meta(member.meta) is not None]

    def is_peer(self, member: Member) -> bool:
        """Return True if a member is another ACME Manager node that is alive and not suspected."""
        is_live_node = member.status is MemberStatus.ALIVE and parse_meta(member.meta) is not None
        return is_live_node and member.name != self._name

    def record(self, name: str) -> NodeRecord | None:
        """Return a member's record from the shared map, or None if the record is missing or unreadable."""
        value = self._value(key_of(name))
        try:
            return None if value is None else _decoder.decode(value)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            return None

    def strangers(self) -> list[str]:
        """Return the nodes of other clusters that live members have seen recently."""
        records = (self.record(member.name) for member in self.members() if member.status in _LIVE)
        return sorted({foreign_node for record in records if record for foreign_node in record.strangers})

    def reads(self, name: str) -> int:
        """Return the newest storage format that a member can read, or the first format if it has no record."""
        record = self.record(name)
        return record.reads if record else formats.FIRST

    def api_url(self, name: str | None) -> str | None:
        """Return the URL of a member's API, if known."""
        member = self.get(name)
        meta = parse_meta(member.meta) if member else None
        return (meta.api or None) if meta else None

    def electorate(self, format: int = formats.FIRST, storage: str = "") -> Iterator[Candidate]:
        """Yield all members as the election sees them.

        `data_format` is the format version of the records in storage, and `storage_id` the storage's ID, if known.
        """
        for member in self.members():
            record = self.record(member.name)
            health = record.health if record else 0
            if member.name == self._name:
                health = self._membership.health_score
            yield Candidate(
                name=member.name,
                status=member.status,
                since=member.since,
                joined=self._joined.get(member.name, member.since),
                health=health,
                capable=parse_meta(member.meta) is not None,
                outdated=record is not None and record.reads < format,
                storage=record.has(storage) if record else None,
            )
