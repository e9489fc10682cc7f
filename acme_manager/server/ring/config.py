"""The parameters of the gossip protocol, with their defaults and the formulas that use them.

Times are in seconds. The defaults are memberlist's for a LAN; comments explain the exceptions. Parameters that an
operator may change have a flag (`ring.memberlist.*`, `ring.*`). The others are fixed, because peers rely on them.
"""

from __future__ import annotations

import math
from typing import cast

import msgspec

from acme_manager.common.config.flags import DEFAULT_LEADER_LEASE_SECONDS, Flags

PROTOCOL_VERSION = 2  # the version of memberlist's protocol that every node speaks
_MIN_SERF_DELEGATE_VERSION = 2  # serf's delegate speaks versions 2 to 5

_LABEL_HEADER_BYTES = 2  # type byte and length
_ENCRYPTION_OVERHEAD_BYTES = 29  # version, nonce and tag; always reserved, as a key may be added at any time


class RingConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The protocol parameters of this node."""

    # --- identity ---
    label: str = ""  # prefix of every packet and stream; those with another label are rejected. At most 255 bytes.
    verify_label: bool = True  # false: accept other labels and none, while the label is being changed
    # The DCur that we announce. 0: an ACME Manager node. 5: serf accepts us as one of its own (Vsn 1,5,2 2,5,5).
    delegate_version: int = 0

    # --- probes: one member every probe_interval * (health score + 1), round-robin in random order ---
    probe_interval: float = 1.0
    probe_timeout: float = 0.5  # then indirect probes (indirect_checks members) and TCP; relays wait as long
    indirect_checks: int = 3
    awareness_max: int = 8  # the health score stays below this
    max_relays: int = 1024  # indirect probes in progress for others; further ones are dropped

    # --- suspicion: low = mult * max(1, log10(members)) * probe_interval, high = max_mult * low ---
    suspicion_mult: int = 4  # also: mult - 2 confirmations shorten the wait from high to low
    suspicion_max_mult: int = 6

    # --- gossip: each message is sent max(retransmit_floor, retransmit_mult * ceil(log10(members + 1))) times ---
    gossip_interval: float = 0.2
    gossip_delay: float = 0.01  # the first message after a pause waits this long for others
    gossip_nodes: int = 3
    gossip_packets: int = 8  # to one member at once, when there is a backlog: 1400 * 8 * 3 / 0.2 s = 168 kB/s
    retransmit_mult: int = 4
    retransmit_floor: int = 8  # memberlist's 4 (below 10 members) leaves one update in 150 to push/pull
    gossip_to_dead: float = 30.0  # dead members still get gossip for this long, to refute
    packet_budget: int = 1400  # bytes of a packet on the wire; a longer message is sent on its own
    max_message: int = 60_000  # bytes that fit into a datagram with all overhead; longer ones are rejected
    # Maximum queued user messages: half a second's backlog, as each of an interval's 24 packets holds one large entry.
    max_queued: int = 64

    # --- push/pull: one member every push_pull_interval * scale; scale is 1 up to 32 members, +1 per doubling ---
    push_pull_interval: float = 30.0  # 0: never
    stream_timeout: float = 2.0  # for a whole exchange over TCP

    # --- dead and departed members ---
    # How long after a member's death another address may take over its name. 0: immediately, since the suspicion has
    # expired by then. In memberlist 0 means never, and an operator has to step in.
    dead_reclaim: float = 0.0
    left_memory: float = 300.0  # how long members that left are still listed
    graveyard_memory: float = 24 * 3600.0  # how long gone members are remembered, and dead ones still contacted
    call_interval: float = 5.0  # notify a dead member in a packet; if it is alive, it refutes at once
    call_share: float = 1 / 6  # of these times, also push/pull with it: every 30 s on average

    # --- joining: seeds are contacted until a member is found, and again whenever one of them is missing ---
    join_backoff_min: float = 1.0
    join_backoff_max: float = 60.0
    rejoin_interval: float = 60.0  # +-20 %; 0: never again
    leave_timeout: float = 20.0  # to announce the departure; node.py sets an upper limit

    # --- limits ---
    max_members: int = 10_000  # including gone members; the oldest of those are evicted, then joins are rejected
    handoff_queue: int = 1024  # packets of map entries that may wait; more are dropped and counted

    # --- leadership: its other durations are fixed (election/leases.py) ---
    lease: float = DEFAULT_LEADER_LEASE_SECONDS

    @property
    def vsn(self) -> bytes:
        """This node's six protocol versions: PMin, PMax, PCur, DMin, DMax, DCur."""
        return bytes(
            (
                1,
                5,
                PROTOCOL_VERSION,
                min(self.delegate_version, _MIN_SERF_DELEGATE_VERSION),
                self.delegate_version,
                self.delegate_version,
            )
        )

    @property
    def payload_budget(self) -> int:
        """Bytes of a packet that are left for messages."""
        label_bytes = _LABEL_HEADER_BYTES + len(self.label.encode()) if self.label else 0
        return self.packet_budget - label_bytes - _ENCRYPTION_OVERHEAD_BYTES

    def transmit_limit(self, member_count: int) -> int:
        """Return how many times each gossip message is sent in a cluster of `member_count` members."""
        return max(self.retransmit_floor, self.retransmit_mult * math.ceil(math.log10(member_count + 1)))

    def scaled_push_pull_interval(self, member_count: int) -> float:
        """Return the seconds between two push/pull exchanges in a cluster of `member_count` members."""
        scale = 1 if member_count <= 32 else math.ceil(math.log2(member_count) - 5) + 1
        return self.push_pull_interval * scale

    @classmethod
    def from_flags(cls, flags: Flags) -> RingConfig:
        """Return the configuration from the command line; flags that are not set have the defaults from above."""
        memberlist_flags = flags.ring_memberlist
        return cls(
            label=str(memberlist_flags["cluster-label"]),
            verify_label=not memberlist_flags["cluster-label-verification-disabled"],
            delegate_version=cast("int", memberlist_flags["delegate-version"]),
            lease=flags.ring_leader_lease,
            **{field: cast("float", memberlist_flags[name]) for field, name in _FLAG_NAME_BY_FIELD.items()},  # type: ignore[arg-type]
        )


_FLAG_NAME_BY_FIELD = {
    "gossip_interval": "gossip-interval",
    "gossip_nodes": "gossip-nodes",
    "retransmit_mult": "retransmit-factor",
    "gossip_to_dead": "gossip-to-dead-nodes-time",
    "push_pull_interval": "pullpush-interval",
    "stream_timeout": "stream-timeout",
    "dead_reclaim": "dead-node-reclaim-time",
    "left_memory": "left-ingesters-timeout",
    "join_backoff_min": "min-join-backoff",
    "join_backoff_max": "max-join-backoff",
    "rejoin_interval": "rejoin-interval",
    "leave_timeout": "leave-timeout",
}
