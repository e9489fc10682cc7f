"""Types shared by the parts of the ring."""

from __future__ import annotations

import enum

import attrs
import msgspec

Address = tuple[str, int]
"""An IP address and a port. Host names are resolved before they get here."""


class BadPacket(Exception):
    """Invalid bytes from the network. The only error that reading such bytes may raise."""


class MemberStatus(enum.IntEnum):
    """A member's status as this node sees it; the numbers are memberlist's."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


class Member(msgspec.Struct, frozen=True, kw_only=True):
    """A member as this node sees it. `since`: time of the last status change, in monotonic seconds."""

    name: str
    address: Address
    meta: bytes = b""
    vsn: bytes = b"\x01\x05\x02\x00\x00\x00"
    incarnation: int = 0
    status: MemberStatus = MemberStatus.ALIVE
    since: float = 0.0


class PayloadKind(enum.IntEnum):
    """The first byte of every payload that this node sends through memberlist, in user messages and as user state."""

    ENTRIES = 1  # gossip: entries of the shared map
    LEADERSHIP = 2  # votes and leases, sent directly to one member
    SYNC_REQUEST = 3  # over a stream
    SYNC_REPLY = 4
    DIGEST = 5  # a summary of the shared map, in push/pulls and in packets
    FROM = 6  # a header with the sender's cluster, followed by a payload of another kind
    STAMP_REQUEST = 7  # over a stream, to the leader (confirmation.py)
    STAMP_REPLY = 8


# --- effects of the membership core ------------------------------------------------------------------------------


@attrs.frozen
class SendPacket:
    """Effect: send the payload as one UDP packet. The payload is not encrypted yet."""

    to: Address
    payload: bytes = attrs.field(repr=False)


class SendTcpPing(msgspec.Struct, frozen=True):
    """Effect: probe a member over TCP too. The driver calls `handle_tcp_ack(sequence)` if an ack arrives in time."""

    to: Address
    name: str
    sequence: int
    deadline: float


class SendTcpMessage(msgspec.Struct, frozen=True):
    """Effect: send a user message to a member over TCP."""

    to: Address
    name: str
    payload: bytes


class StartPushPull(msgspec.Struct, frozen=True):
    """Effect: exchange the full membership state with a member over TCP, with the map summary as the user state."""

    to: Address
    name: str
    join: bool = False


class MemberStatusChanged(msgspec.Struct, frozen=True):
    """A member joined, changed its meta or address, was suspected, died, left or came back."""

    member: Member
    previous_status: MemberStatus | None  # None: the member is new


@attrs.frozen
class UserMessageReceived:
    """A user message for the layers above; its first byte is a PayloadKind."""

    payload: bytes = attrs.field(repr=False)
    source: Address


class ForeignNodeSeen(msgspec.Struct, frozen=True):
    """Effect: a claim named a node of another cluster. That node does not become a member."""

    node: Member


class MemberClaimRejected(msgspec.Struct, frozen=True):
    """Effect: a claim about a member was rejected. Rejections may repeat quickly, so the driver throttles the log."""

    name: str
    reason: str
    source: Address | None  # None: received in a push/pull


Effect = (
    SendPacket
    | SendTcpPing
    | SendTcpMessage
    | StartPushPull
    | MemberStatusChanged
    | UserMessageReceived
    | ForeignNodeSeen
    | MemberClaimRejected
)
