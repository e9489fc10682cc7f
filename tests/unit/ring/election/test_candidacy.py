from __future__ import annotations

import math

from acme_manager.ring.election.candidacy import Candidacy, CandidacyPhase
from acme_manager.ring.election.fence import FenceRecord
from acme_manager.ring.election.leases import LeaderClaim, LeaseConfig, LeaseVoter
from acme_manager.ring.election.messages import SendElectionMessage, VoteReply, VoteRequest, WriteFence

CONFIG = LeaseConfig()
VOTERS = ("node1", "node2", "node3")


def candidate() -> Candidacy:
    return Candidacy(local_name="node1", boot_id=8, config=CONFIG, voters=VOTERS, version=7, advertised_version=7)


def test_voters_are_asked_again_until_they_agree_or_time_is_up() -> None:
    one, first = candidate(), VoteRequest(0, 8, 1, pre_vote=True, version=7)
    assert one.next_deadline() == math.inf
    assert one.begin_pre_vote(10) == [SendElectionMessage("node2", first), SendElectionMessage("node3", first)]
    assert one.next_deadline() == 10 + CONFIG.resend_interval
    assert one.resend_due_requests(10.1) == []
    assert not one.record_vote_reply("node2", VoteReply(0, 8, 1, pre_vote=True, granted=False, highest_known_term=4))
    assert [send.to for send in one.resend_due_requests(10 + CONFIG.resend_interval)] == ["node2", "node3"]
    assert one.record_vote_reply("node3", VoteReply(0, 8, 1, pre_vote=True, granted=True, highest_known_term=3))
    assert one.resend_due_requests(10.9) == [
        SendElectionMessage("node2", VoteRequest(4, 8, 1, pre_vote=True, version=7))
    ]
    assert one.next_deadline() == 10 + CONFIG.vote_timeout
    assert not one.has_expired(10.9)
    assert one.has_expired(10 + CONFIG.vote_timeout)


def test_only_a_vote_for_this_term_and_this_life_counts() -> None:
    one, voter = candidate(), LeaseVoter(CONFIG, 0)
    assert one.begin_vote(5, voter, 0) is None  # its own voter has just started
    one.begin_pre_vote(10)
    request = VoteRequest(5, 8, 1, pre_vote=False, version=7)
    assert one.begin_vote(5, voter, 10) == [
        SendElectionMessage("node2", request),
        SendElectionMessage("node3", request),
    ]
    assert voter.get_promised_claim(10) == one.claim == LeaderClaim(5, "node1", 8)
    assert one.has_expired(10 + CONFIG.vote_timeout)
    for term, life, trial, granted in (
        (4, 8, False, True),
        (5, 9, False, True),
        (5, 8, True, True),
        (5, 8, False, False),
    ):
        assert not one.record_vote_reply("node2", VoteReply(term, life, 1, trial, granted, highest_known_term=0))
    assert not one.has_majority()
    assert one.record_vote_reply("node2", VoteReply(5, 8, 1, pre_vote=False, granted=True, highest_known_term=0))
    assert (
        one.begin_fence_write(11)
        == one.pending_write
        == WriteFence(FenceRecord(term=5, holder="node1", voters=VOTERS), 7)
    )
    assert (one.phase, one.write_sent_at, one.next_deadline()) == (
        CandidacyPhase.WRITING,
        11,
        10 + one.lease.trusted_seconds,
    )


def test_a_claim_leaves_the_record_as_it_is_and_has_no_end() -> None:
    one, fence = candidate(), FenceRecord(term=4, holder="node2", voters=VOTERS, since="noon")
    claim = FenceRecord(term=4, holder="node2", voters=VOTERS, since="noon", claimant="node1")
    assert one.begin_takeover_claim(fence, 3) == WriteFence(claim, 7)
    assert (one.phase, one.write_sent_at, one.next_deadline()) == (CandidacyPhase.CLAIMING, 3, math.inf)


def test_a_founder_need_not_wait_for_itself_unless_it_was_forced() -> None:
    for forced in (False, True):
        one = Candidacy(local_name="node1", boot_id=8, config=CONFIG, voters=("node1",), forced=forced)
        assert (one.begin_vote(1, LeaseVoter(CONFIG, 0), 0) is None) is forced
    one.begin_vote(1, LeaseVoter(CONFIG, -CONFIG.lease), 0)
    assert one.begin_fence_write(0) == WriteFence(FenceRecord(term=1, holder="node1", voters=("node1",)), 0)
