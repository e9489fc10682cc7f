"""The members as the layers above see them: which are ACME Manager nodes, and what they publish."""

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
FACT = "node"  # the name of the fact that holds a NodeRecord
LEADER_TOKEN = 0  # reserved for the leader


class NodeRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """`health` is Lifeguard's score; 0 is healthy.

    There is no heartbeat here on purpose: membership already shows that a node is alive, and a record that changes
    every few seconds would keep the copies of the map from ever being equal.
    """

    version: str = ""
    token: Annotated[int, msgspec.Meta(ge=0, lt=2**32)] = 0
    health: Annotated[int, msgspec.Meta(ge=0, lt=2**16)] = 0
    joining: bool = False  # it has not received the others' state yet
    trouble: str = ""  # why it does not use its storage
    storage: str | None = None  # the identity that it has found there; None: an earlier release, which doesn't say
    reads: Annotated[int, msgspec.Meta(ge=formats.FIRST)] = formats.FIRST  # the newest version: domain/formats.py
    strangers: tuple[str, ...] = ()  # some nodes of other clusters that it has met lately

    def has(self, storage: str) -> bool | None:
        """Return whether it has the storage of that identity, empty if unknown; None if it has yet to find out."""
        if self.trouble:
            return False
        return True if not storage or self.storage in {storage, None} else None


_decoder = msgspec.msgpack.Decoder(NodeRecord)


def key_of(name: str) -> str:
    """Return the key of a member's record in the shared map."""
    return f"member/{name}/{FACT}"


def token_of(name: str) -> int:
    """Return a node's own token: always the same for a name, and never the leader's."""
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
    """Return what is known about a member, for `members` of ports.Cluster.

    `heard`: when it last gave a sign of life; `format`: the version of the records in storage. The states are those of
    the Go original.
    """
    meta, state = parse_meta(member.meta), "ACTIVE"
    if member.status is not MemberStatus.ALIVE:
        state = "LEAVING" if member.status is MemberStatus.LEFT else "Unhealthy"
    elif meta is not None and (record is None or record.joining):
        state = "JOINING"
    found: dict[str, Any] = {
        "name": member.name,
        "state": state,
        "address": join_host_port(*member.address),
        "status": member.status.name.lower(),
        "incarnation": member.incarnation,
        "voter": member.name in voters,
        "tokens": [],
    }
    if meta is not None and meta.api:
        found["url"] = meta.api
    if heard is not None:
        found["heartbeat"] = heard
    if record is not None:
        found |= {"version": record.version, "health": record.health, "tokens": [record.token]}
        if member.status in _LIVE and (record.trouble or record.reads < format):
            too_old = f"its version is too old for the storage format: upgrade ACME Manager on {member.name}"
            found["trouble"] = record.trouble or too_old
    if member.name == leader:
        found["tokens"] = [LEADER_TOKEN, *found["tokens"]]
    return found


class Directory:
    """One node's view of the members. `value` reads the shared map."""

    def __init__(self, name: str, membership: Membership, value: Callable[[str], bytes | None], now: float) -> None:
        self._name, self._membership, self._value = name, membership, value
        self._joined = {name: now}

    def noted(self, member: Member, now: float) -> None:
        """Record that a member joined, changed or is gone."""
        if member.status in _LIVE:
            self._joined.setdefault(member.name, now)
        else:
            self._joined.pop(member.name, None)

    def we_joined(self, now: float) -> None:
        """Record that this node takes its place in line only now, because it was still looking for the others."""
        self._joined[self._name] = now

    def members(self) -> Sequence[Member]:
        """Return all members, including this node and those that are gone."""
        return self._membership.members()

    def get(self, name: str | None) -> Member | None:
        """Return the member of that name, if known."""
        return self._membership.member(name) if name else None

    def peers(self) -> list[Member]:
        """Return the other ACME Manager nodes that are alive and not suspected."""
        return [member for member in self.members() if self.is_peer(member)]

    def ours(self) -> list[Member]:
        """Return all ACME Manager nodes, including this one and those that are gone."""
        return [member for member in self.members() if parse_meta(member.meta) is not None]

    def is_peer(self, member: Member) -> bool:
        """Return whether a member is one of `peers`."""
        ours = member.status is MemberStatus.ALIVE and parse_meta(member.meta) is not None
        return ours and member.name != self._name

    def record(self, name: str) -> NodeRecord | None:
        """Return what a member publishes about itself in the shared map; None if that is missing or unreadable."""
        value = self._value(key_of(name))
        try:
            return None if value is None else _decoder.decode(value)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            return None

    def strangers(self) -> list[str]:
        """Return the nodes of other clusters that members have met lately."""
        records = (self.record(member.name) for member in self.members() if member.status in _LIVE)
        return sorted({one for record in records if record for one in record.strangers})

    def reads(self, name: str) -> int:
        """Return the newest version of records that a member reads; the first one if it has never said."""
        record = self.record(name)
        return record.reads if record else formats.FIRST

    def api_url(self, name: str | None) -> str | None:
        """Return the URL of a member's API, if known."""
        member = self.get(name)
        meta = parse_meta(member.meta) if member else None
        return (meta.api or None) if meta else None

    def electorate(self, format: int = formats.FIRST, storage: str = "") -> Iterator[Candidate]:
        """Yield all members as leadership sees them.

        `format` is the version of the records in storage, `storage` its identity, if known.
        """
        for member in self.members():
            record = self.record(member.name)
            own = self._membership.health_score
            yield Candidate(
                name=member.name,
                status=member.status,
                since=member.since,
                joined=self._joined.get(member.name, member.since),
                health=own if member.name == self._name else record.health if record else 0,
                capable=parse_meta(member.meta) is not None,
                outdated=record is not None and record.reads < format,
                storage=record.has(storage) if record else None,
            )
