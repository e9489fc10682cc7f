"""The election's messages, their wire format, and the effects that the election returns to its driver.

A message is sent as one packet directly to its receiver: the byte PayloadKind.LEADERSHIP, then the msgpack array
`[sender, [type, field, ...]]` of well under 200 bytes. Messages may be lost, duplicated, delayed or reordered.
`boot_id` is a random number of the process that sent the request, so that replies to an earlier process of the same
name are ignored.
"""

from __future__ import annotations

import enum
from typing import Annotated

import msgspec
from msgspec.structs import replace

from acme_manager.server.ring.election.fence import FenceRecord
from acme_manager.server.ring.types import BadPacket

_Count = Annotated[int, msgspec.Meta(ge=0, le=2**53 - 1)]  # not every JSON reader of the fence record can hold more
_BootId = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
_Name = Annotated[str, msgspec.Meta(max_length=255)]


class VoteRequest(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A candidate's request for a vote. A `pre_vote` binds no voter: it only tests whether a vote could succeed.

    `version` is the version of the fence record that the candidate would replace. Earlier releases ignore and omit it.
    """

    term: _Count
    boot_id: _BootId
    request_number: _Count
    pre_vote: bool
    version: _Count = 0


class VoteReply(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The reply to the VoteRequest with this boot ID and request number. Earlier releases omit `uptime_ms`."""

    term: _Count
    boot_id: _BootId
    request_number: _Count
    pre_vote: bool
    granted: bool
    highest_known_term: _Count
    uptime_ms: _Count = 0


class LeaseRenewalRequest(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """A leader's request to renew its lease, which also announces the leader to all nodes.

    `version` is the version of the fence record at the leader's last write. `promise_ms` is the requested duration; 0
    means the duration of a vote. `successor` (may be empty) should run first if the leader dies. Earlier releases
    neither send nor read these three fields.

    `lease_ms` requests a longer promise. Releases before storage format 30 ignore that field, whereas they would refuse
    a longer `promise_ms`.
    """

    term: _Count
    boot_id: _BootId
    request_number: _Count
    version: _Count = 0
    promise_ms: _Count = 0
    successor: Annotated[str, msgspec.Meta(max_length=255)] = ""
    lease_ms: _Count = 0


class LeaseRenewalReply(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """The reply to a renewal request. `established_term` is the highest term known to have had a leader.

    `lease_ms` repeats the field of the request, which shows that the voter's release has read it.
    """

    term: _Count
    boot_id: _BootId
    request_number: _Count
    granted: bool
    established_term: _Count
    lease_ms: _Count = 0


class LeaseRelease(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """The sender will never use the lease of this term again. `successor` (may be empty) should try first."""

    term: _Count
    boot_id: _BootId
    successor: _Name


Message = VoteRequest | VoteReply | LeaseRenewalRequest | LeaseRenewalReply | LeaseRelease

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(tuple[Annotated[str, msgspec.Meta(min_length=1, max_length=255)], Message])


def encode_election_message(sender: str, message: Message) -> bytes:
    """Return the body of a packet, without its PayloadKind byte."""
    return _encoder.encode((sender, message))


def parse_election_message_untrusted(body: bytes) -> tuple[str, Message]:
    """Return the sender's name and the message. Raises BadPacket, and nothing else."""
    try:
        return _decoder.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadPacket(f"not a message about leadership: {error}") from error


class SendElectionMessage(msgspec.Struct, frozen=True):
    """Effect: send one packet directly to a member. Delivery is not guaranteed."""

    to: str
    message: Message


class ReadFence(msgspec.Struct, frozen=True):
    """Effect: read the fence record, then call `on_fence_read` or `on_fence_read_failed`, within a bounded time."""


class WriteFence(msgspec.Struct, frozen=True):
    """Effect: write the fence record, then call `on_fence_written`, within a bounded time.

    If `fence.since` is empty, the driver fills in the time, and passes the completed effect back.
    """

    fence: FenceRecord
    expected_version: int

    def is_same_write(self, other: WriteFence) -> bool:
        """Return True if both effects are the same write, ignoring `fence.since`."""
        return self.expected_version == other.expected_version and replace(self.fence, since="") == replace(
            other.fence, since=""
        )


class FenceWriteOutcome(enum.Enum):
    """The outcome of writing the fence record."""

    OK = enum.auto()
    UNCHANGED = enum.auto()  # nothing was written: a current read has found this record at the expected version
    STALE = enum.auto()  # storage has a different version than expected
    UNKNOWN = enum.auto()  # it failed, or may have: the write may still take effect later


class BecameLeader(msgspec.Struct, frozen=True):
    """This node became the leader. `until` is when its lease expires; `get_leader_term` is authoritative."""

    term: int
    until: float


class LostLeadership(msgspec.Struct, frozen=True):
    """Cancel everything that only a leader may do, before performing the next effect."""

    term: int
    reason: str


class LeaderChanged(msgspec.Struct, frozen=True):
    """The leader changed, as far as this node knows. `name`: possibly this node; None if there is no leader."""

    name: str | None
    term: int


Effect = SendElectionMessage | ReadFence | WriteFence | BecameLeader | LostLeadership | LeaderChanged
