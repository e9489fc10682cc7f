"""Lets a follower confirm that its copy of the shared map is current, like the read index of Raft.

The follower asks the leader for its newest stamp, and waits until its own copy has all writes up to that stamp. The
leader answers only while its lease is valid, so no other leader can have acknowledged a change before the answer.

A request is the byte PayloadKind.STAMP_REQUEST, over a stream. The reply is the byte PayloadKind.STAMP_REPLY, then the
msgpack array `[term, sequence]`, or nil from a node that does not lead.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from acme_manager.common.util.coalesced_call import CoalescedCall
from acme_manager.server.ring.election.leases import majority_size
from acme_manager.server.ring.interfaces import LeaderStatus, MapTransport
from acme_manager.server.ring.replica import SharedMapReplica
from acme_manager.server.ring.shared_map.entries import Stamp, encode_map_message, parse_map_message_untrusted
from acme_manager.server.ring.types import BadPacket, Member, PayloadKind

_REPLY_DECODER: msgspec.msgpack.Decoder[Stamp | None] = msgspec.msgpack.Decoder(Stamp | None)


class ReplicaConfirmation:
    """Confirms this node's copy with the leader, or with a majority of the voters. Callers set timeouts."""

    def __init__(self, replica: SharedMapReplica, transport: MapTransport, leadership: LeaderStatus) -> None:
        self._replica = replica
        self._transport = transport
        self._leadership = leadership
        self.confirm_with_leader = CoalescedCall(self._catch_up_with_leader)

    def answer_stamp_request(self) -> bytes:
        """Return the reply to a follower's request, without its PayloadKind byte."""
        stamp = self._replica.local_map.highest_stamp
        return encode_map_message(stamp if stamp.term == self._leadership.leader_term() else None)

    async def sync_with_majority(self, voter_count: int, live_voters: Collection[Member]) -> bool:
        """Sync with as many of the other voters as form a majority with this node. Return True on success."""
        missing_count = majority_size(voter_count) - 1
        for voter in live_voters:
            if missing_count > 0 and await self._replica.sync_with_peer(voter):
                missing_count -= 1
        return missing_count <= 0

    async def _catch_up_with_leader(self) -> int | None:
        """Return the leader's term once this copy has the leader's writes, or None if no leader answers."""
        leader = self._leadership.get_remote_leader()
        if leader is None:
            return None
        stamp = await self._request_stamp(leader)
        if stamp is None:
            return None
        await self._replica.wait_for_stamp(stamp)
        return stamp.term

    async def _request_stamp(self, leader: Member) -> Stamp | None:
        try:
            reply = await self._transport.send_request(leader, bytes([PayloadKind.STAMP_REQUEST]))
            if reply[:1] != bytes([PayloadKind.STAMP_REPLY]):
                return None
            return parse_map_message_untrusted(_REPLY_DECODER, reply[1:])
        except (OSError, BadPacket):
            return None
