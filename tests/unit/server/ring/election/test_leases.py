from __future__ import annotations

import math
from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from acme_manager.server.ring.election.leases import LeaderClaim, LeaderLease, LeaseConfig, LeaseVoter, majority_size

CONFIG = LeaseConfig()
A1, A2, B1, B2, B3 = (LeaderClaim(term, name, 1) for term, name in [(1, "a"), (2, "a"), (1, "b"), (2, "b"), (3, "b")])


def voter() -> LeaseVoter:
    """Return a voter that, at time 0, has been up long enough to vote."""
    return LeaseVoter(CONFIG, -CONFIG.vote_promise_seconds)


def test_a_voter_that_has_just_started_grants_nothing_but_renews() -> None:
    fresh = LeaseVoter(CONFIG, 0)
    assert not fresh.would_grant_vote(A1, 2.9)
    assert not fresh.grant_vote(A1, 2.9)
    assert fresh.renew_lease(B2, 2.9, CONFIG.vote_promise_seconds)
    assert fresh.get_promised_claim(5.8) == B2
    assert not fresh.grant_vote(LeaderClaim(3, "a", 1), 5.8)
    assert fresh.grant_vote(LeaderClaim(3, "a", 1), 5.9)


def test_sole_voter_skips_startup_wait() -> None:
    assert LeaseVoter(CONFIG, 0).grant_vote(A1, 0, is_sole_voter=True)


def test_active_promise_blocks_other_votes() -> None:
    lease_voter = voter()
    assert lease_voter.grant_vote(A1, 0)
    assert not lease_voter.would_grant_vote(B2, 2.99)
    assert not lease_voter.grant_vote(B2, 2.99)
    assert lease_voter.grant_vote(B2, 3)


def test_a_term_is_granted_once_even_when_the_promise_is_over() -> None:
    lease_voter = voter()
    assert lease_voter.grant_vote(A1, 0)
    assert not lease_voter.grant_vote(B1, 4)
    assert not lease_voter.grant_vote(A1, 4)
    assert lease_voter.highest_known_term == 1


def test_a_request_that_comes_twice_prolongs_the_promise() -> None:
    lease_voter = voter()
    assert lease_voter.grant_vote(A1, 0)
    assert lease_voter.grant_vote(A1, 2)
    assert lease_voter.get_promised_claim(4.9) == A1


def test_different_boot_id_is_a_different_claim() -> None:
    lease_voter = voter()
    assert lease_voter.would_grant_vote(A1, 0)
    assert lease_voter.grant_vote(A1, 0)
    assert lease_voter.would_grant_vote(A2, 1)
    assert not lease_voter.would_grant_vote(LeaderClaim(2, "a", 2), 1)
    assert not lease_voter.grant_vote(LeaderClaim(1, "a", 2), 1)
    assert not lease_voter.grant_vote(LeaderClaim(2, "a", 2), 1)


def test_a_released_promise_frees_the_voter_at_once_but_not_the_term() -> None:
    lease_voter = voter()
    assert lease_voter.grant_vote(A1, 0)
    assert not lease_voter.release_promise(B1, 1)
    assert lease_voter.get_promised_claim(1) == A1
    assert lease_voter.release_promise(A1, 1)
    assert not lease_voter.grant_vote(B1, 1)
    assert lease_voter.grant_vote(B2, 1)


def test_late_renewal_of_released_term_is_refused() -> None:
    lease_voter = voter()
    assert lease_voter.renew_lease(A1, 0, CONFIG.vote_promise_seconds)
    assert lease_voter.release_promise(A1, 1)
    assert not lease_voter.renew_lease(A1, 1, CONFIG.vote_promise_seconds)
    assert lease_voter.get_promised_claim(1) is None


def test_a_leader_of_a_higher_term_takes_over_a_promise_and_one_of_a_lower_term_does_not() -> None:
    lease_voter = voter()
    assert lease_voter.grant_vote(A2, 0)
    assert not lease_voter.renew_lease(B1, 1, CONFIG.vote_promise_seconds)
    assert not lease_voter.renew_lease(B2, 1, CONFIG.vote_promise_seconds)
    assert lease_voter.renew_lease(B3, 1, CONFIG.vote_promise_seconds)
    assert not lease_voter.renew_lease(A2, 1, CONFIG.vote_promise_seconds)
    assert not lease_voter.renew_lease(A2, 10, CONFIG.vote_promise_seconds)


CLAIMS = st.sampled_from([LeaderClaim(term, name, life) for term in range(1, 5) for name in "ab" for life in (1, 2)])
STEPS = st.lists(st.tuples(st.sampled_from(["grant", "renew", "release"]), CLAIMS, st.floats(0, 2)), max_size=40)


@pytest.mark.exhaustive
@given(STEPS)
def test_a_vote_never_breaks_a_promise_that_runs(steps: list[tuple[str, LeaderClaim, float]]) -> None:
    lease_voter, now = voter(), 0.0
    votes: list[LeaderClaim] = []
    for action, claim, passed in steps:
        now += passed
        before = lease_voter.get_promised_claim(now)
        if action == "grant" and lease_voter.grant_vote(claim, now):
            assert before in {None, claim}
            votes += [claim] if before is None else []
        elif action == "renew" and lease_voter.renew_lease(claim, now, CONFIG.vote_promise_seconds):
            assert before is None or before == claim or before.term < claim.term
        elif action == "release":
            lease_voter.release_promise(claim, now)
            assert lease_voter.get_promised_claim(now) == (None if before == claim else before)
        assert lease_voter.get_promised_claim(now + CONFIG.vote_promise_seconds) is None
    assert [claim.term for claim in votes] == sorted({claim.term for claim in votes})


@given(st.floats(2, 15), st.floats(-0.05, 0.05), st.floats(-0.05, 0.05))
def test_lease_expires_before_promise_under_any_clock_drift(lease: float, slow: float, fast: float) -> None:
    assert CONFIG.compute_trusted_seconds(lease) / (1 + slow) < lease / (1 + fast)
    assert CONFIG.compute_trusted_seconds(lease) > 0.85 * lease


def test_two_renewals_in_a_row_may_be_lost_and_the_third_may_take_a_quarter_of_a_second() -> None:
    assert CONFIG.compute_trusted_seconds(CONFIG.base_promise_seconds) > 3 * CONFIG.renew_interval + 0.25


def test_promise_has_requested_length_and_never_shortens_earlier_promise() -> None:
    lease_voter = voter()
    assert lease_voter.grant_vote(A1, 0)
    assert lease_voter.renew_lease(A1, 0.5, 2)
    assert lease_voter.promise_expires_at == CONFIG.vote_promise_seconds
    assert lease_voter.renew_lease(A1, 2, 2)
    assert lease_voter.promise_expires_at == 4
    assert lease_voter.renew_lease(A2, 3, 0.5)
    assert lease_voter.promise_expires_at == 3.5


def test_promise_longer_than_the_longest_lease_is_refused() -> None:
    lease_voter = voter()
    assert not lease_voter.renew_lease(A1, 0, 15.001)
    assert lease_voter.get_promised_claim(0) is None


@given(st.integers(1, 9))
def test_two_majorities_have_a_member_in_common_also_when_the_lists_differ_by_one(voters: int) -> None:
    names = range(voters + 1)
    old = [set(chosen) for chosen in combinations(names[:-1], majority_size(voters))]
    new = [set(chosen) for chosen in combinations(names, majority_size(voters + 1))]
    assert all(name & other for name in old for other in [*old, *new])


def test_lease_expires_without_majority_of_promises() -> None:
    lease = LeaderLease(CONFIG, CONFIG.vote_promise_seconds)
    first = lease.register_request(10)
    assert lease.get_majority_expiry("abc") == -math.inf
    lease.record_promise("a", first)
    assert lease.get_majority_expiry("abc") == -math.inf
    lease.record_promise("b", first)
    assert lease.get_majority_expiry("abc") == 10 + lease.trusted_seconds
    second = lease.register_request(11)
    lease.record_promise("c", second)
    assert lease.get_majority_expiry("abc") == 10 + lease.trusted_seconds
    lease.record_promise("b", second)
    assert lease.get_majority_expiry("abc") == 11 + lease.trusted_seconds
    lease.record_promise("b", first)  # an answer that was overtaken
    assert lease.get_majority_expiry("abc") == 11 + lease.trusted_seconds


def test_reply_to_unknown_request_is_ignored() -> None:
    lease = LeaderLease(CONFIG, CONFIG.vote_promise_seconds)
    lease.record_promise("a", 5)
    assert lease.get_majority_expiry("a") == -math.inf


def test_reply_after_promise_expiry_is_ignored() -> None:
    lease = LeaderLease(CONFIG, CONFIG.vote_promise_seconds)
    first = lease.register_request(0)
    lease.register_request(CONFIG.leader_lease)
    lease.record_promise("a", first)
    assert lease.get_promise_start("a") == -math.inf


def test_promise_counts_from_request_time() -> None:
    lease = LeaderLease(CONFIG, CONFIG.vote_promise_seconds)
    first = lease.register_request(0)
    lease.register_request(1)
    lease.record_promise("a", first)
    assert lease.get_promise_start("a") == 0
    assert lease.has_recent_promise("a", lease.trusted_seconds - 0.1)
    assert not lease.has_recent_promise("a", lease.trusted_seconds)
    assert lease.get_majority_expiry("a") == lease.trusted_seconds
    assert lease.get_majority_expiry("ab") == -math.inf


@pytest.mark.parametrize(("voters", "enough"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3)])
def test_a_majority_is_more_than_half(voters: int, enough: int) -> None:
    assert majority_size(voters) == enough
