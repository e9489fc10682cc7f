from __future__ import annotations

import math

from acme_manager.server.ring.election.candidacy import Candidacy, CandidacyPhase
from acme_manager.server.ring.election.fence import FenceRecord
from acme_manager.server.ring.election.leases import LeaderClaim, LeaseConfig, LeaseVoter
from acme_manager.server.ring.election.messages import SendElectionMessage, VoteReply, VoteRequest, WriteFence

CONFIG = LeaseConfig()
VOTERS = ("node1", "node2", "node3")


def candidate() -> Candidacy:
    return Candidacy(local_name="node1", boot_id=8, config=CONFIG, voters=VOTERS, version=7, advertised_version=7)


def test_vote_requests_are_resent_until_granted_or_timed_out() -> None:
    candidacy, first = candidate(), VoteRequest(0, 8, 1, pre_vote=True, version=7)
    assert candidacy.next_deadline() == math.inf
    assert candidacy.begin_pre_vote(10) == [SendElectionMessage("node2", first), SendElectionMessage("node3", first)]
    assert candidacy.next_deadline() == 10 + CONFIG.resend_interval
    assert candidacy.resend_due_requests(10.1) == []
    assert not candidacy.record_vote_reply(
        "node2", VoteReply(0, 8, 1, pre_vote=True, granted=False, highest_known_term=4)
    )
    assert [send.to for send in candidacy.resend_due_requests(10 + CONFIG.resend_interval)] == ["node2", "node3"]
    assert candidacy.record_vote_reply("node3", VoteReply(0, 8, 1, pre_vote=True, granted=True, highest_known_term=3))
    assert candidacy.resend_due_requests(10.9) == [
        SendElectionMessage("node2", VoteRequest(4, 8, 1, pre_vote=True, version=7))
    ]
    assert candidacy.next_deadline() == 10 + CONFIG.vote_timeout
    assert not candidacy.has_expired(10.9)
    assert candidacy.has_expired(10 + CONFIG.vote_timeout)


def test_only_votes_for_this_term_and_boot_id_count() -> None:
    candidacy, voter = candidate(), LeaseVoter(CONFIG, 0)
    assert candidacy.begin_vote(5, voter, 0) is None  # its own voter has just started
    candidacy.begin_pre_vote(10)
    request = VoteRequest(5, 8, 1, pre_vote=False, version=7)
    assert candidacy.begin_vote(5, voter, 10) == [
        SendElectionMessage("node2", request),
        SendElectionMessage("node3", request),
    ]
    assert voter.get_promised_claim(10) == candidacy.claim == LeaderClaim(5, "node1", 8)
    assert candidacy.has_expired(10 + CONFIG.vote_timeout)
    for term, life, trial, granted in (
        (4, 8, False, True),
        (5, 9, False, True),
        (5, 8, True, True),
        (5, 8, False, False),
    ):
        assert not candidacy.record_vote_reply("node2", VoteReply(term, life, 1, trial, granted, highest_known_term=0))
    assert not candidacy.has_majority()
    assert candidacy.record_vote_reply("node2", VoteReply(5, 8, 1, pre_vote=False, granted=True, highest_known_term=0))
    assert (
        candidacy.begin_fence_write(11)
        == candidacy.pending_write
        == WriteFence(FenceRecord(term=5, holder="node1", voters=VOTERS), 7)
    )
    assert (candidacy.phase, candidacy.write_sent_at, candidacy.next_deadline()) == (
        CandidacyPhase.WRITING,
        11,
        10 + candidacy.lease.trusted_seconds,
    )


def test_takeover_claim_keeps_fence_unchanged_and_never_expires() -> None:
    candidacy, fence = candidate(), FenceRecord(term=4, holder="node2", voters=VOTERS, since="noon")
    claim = FenceRecord(term=4, holder="node2", voters=VOTERS, since="noon", claimant="node1")
    assert candidacy.begin_takeover_claim(fence, 3) == WriteFence(claim, 7)
    assert (candidacy.phase, candidacy.write_sent_at, candidacy.next_deadline()) == (
        CandidacyPhase.CLAIMING,
        3,
        math.inf,
    )


def test_a_founder_need_not_wait_for_itself_unless_it_was_forced() -> None:
    for forced in (False, True):
        candidacy = Candidacy(local_name="node1", boot_id=8, config=CONFIG, voters=("node1",), forced=forced)
        assert (candidacy.begin_vote(1, LeaseVoter(CONFIG, 0), 0) is None) is forced
    candidacy.begin_vote(1, LeaseVoter(CONFIG, -CONFIG.vote_promise_seconds), 0)
    assert candidacy.begin_fence_write(0) == WriteFence(FenceRecord(term=1, holder="node1", voters=("node1",)), 0)
