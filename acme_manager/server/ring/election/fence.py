"""The fence record in storage, which orders the leaders' terms and lists the voters.

A lease (leases.py) tells a node when to stop leading. The fence record adds three rules that storage decides:

- A term begins with a check-and-set write of the record (candidacy.py). Of two candidates that have read the same
  version, at most one becomes the leader.
- The leader rereads the record before an action such as an order or a revocation (`confirm_leadership`), and steps down
  if the record has a newer term.
- The leader rewrites the record periodically, and steps down if it can't (term.py). So a node without a majority can
  find out that no leader is left (takeover.py). In a quiet period, a single node only reads an unchanged record.

Storage can't make the write of another record depend on the fence record. A former leader's write may therefore arrive
in the next term, and only that write's own check-and-set can stop it. services/state/access_changes.py explains how a
new leader makes such writes fail.

docs/internals/leadership.md has the complete protocol, with its timing.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from acme_manager.domain.cluster.formats import RECORD_OWNER
from acme_manager.server.ring.types import MemberStatus

_NodeName = Annotated[str, Meta(min_length=1)]


class FenceRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The fencing record: the leader of a term, and the voters whose majority counts from then on.

    `voters` is sorted, without duplicates. It is empty if the holder has left and there is no leader: then any node may
    start the next term. `since` is when the term began, as RFC 3339 text, and informational only. `claimant` is a node
    that sees no leader and no majority, and has written the record to detect whether a leader writes it too
    (takeover.py). `lease_ms` is the longest promise that the holder may rely on; 0 means no longer than a vote.
    """

    term: Annotated[int, Meta(ge=1)]
    holder: _NodeName
    voters: tuple[_NodeName, ...]
    since: str = ""
    claimant: str = ""
    lease_ms: Annotated[int, Meta(ge=0)] = 0


def fence_to_json(fence: FenceRecord) -> dict[str, Any]:
    """Return the record as stored. Earlier releases don't know `vacant`, and wait for the last holder."""
    record = {"owner": RECORD_OWNER, **msgspec.structs.asdict(fence), "voters": list(fence.voters or (fence.holder,))}
    if not fence.claimant:
        del record["claimant"]
    if not fence.lease_ms:
        del record["lease_ms"]
    return record if fence.voters else {**record, "vacant": True}


def fence_from_json(record: Mapping[str, Any]) -> FenceRecord:
    """Parse a stored record. Raises ValueError naming the field; unknown fields are ignored."""
    voters = () if record.get("vacant") is True else record.get("voters") or None
    fence = msgspec.convert({**record, "voters": voters}, FenceRecord)
    return msgspec.structs.replace(fence, voters=tuple(sorted(set(fence.voters))))


class ElectionPeer(msgspec.Struct, frozen=True, kw_only=True):
    """A member, possibly this node, as the election sees it. Times are this node's monotonic seconds."""

    name: str
    status: MemberStatus = MemberStatus.ALIVE
    since: float = 0.0  # time of the last status change
    joined_at: float = 0.0  # when it became a member, as far as this node knows
    health: int = 0  # Lifeguard's score; 0 is healthy
    capable: bool = True  # True for an ACME Manager node, False for another program
    outdated: bool = False  # it can't read everything in storage, so it must not become the leader
    has_cluster_storage: bool | None = True  # None if the member has not checked its storage yet

    @property
    def is_present(self) -> bool:
        """Whether the member is an ACME Manager node that is alive or only suspected."""
        return self.capable and self.status in {MemberStatus.ALIVE, MemberStatus.SUSPECT}


def rank_leader_candidates(candidates: Iterable[ElectionPeer]) -> list[str]:
    """Return the names of the present members in the order in which they should run: healthy first, then oldest."""
    ordered = sorted(candidates, key=lambda peer: (peer.health > 0, peer.joined_at, peer.name))
    return [peer.name for peer in ordered if peer.is_present]
