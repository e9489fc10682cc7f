"""Leader leases: their durations, the holder's side and the voter's side.

The invariant: at most one node has a valid lease. A lease consists of promises from a majority of the voters. A voter
is bound to one holder at a time, and two majorities of one voter list always overlap.

So a holder must stop relying on a promise before the voter considers itself free:

    holder    sends the request |------ trusted seconds ------|
    voter          receives the request |-------- promised seconds --------|

The holder counts from the earlier event, and shortens the duration by the possible clock drift. A delayed message can
therefore only shorten the usable lease. Only durations are compared, never the clocks of two machines.

Promises are not stored: `LeaseVoter` explains why a restart is safe. A lease can't recall a write that was already
sent: see fence.py.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping

import attrs
import msgspec

from acme_manager.common.config.flags import DEFAULT_LEADER_LEASE_SECONDS, MAX_LEADER_LEASE_SECONDS

_TIMER_MARGIN_SECONDS = 0.05


def majority_size(voter_count: int) -> int:
    """Return the smallest number of voters that is a majority."""
    return voter_count // 2 + 1


@attrs.frozen(kw_only=True)
class LeaseConfig:
    """The election's durations in seconds. Only `leader_lease` and `forget_after` may differ between nodes.

    The storage durations depend on the timeouts for a slow disk (embedded_storage/timeouts.py).
    """

    leader_lease: float = DEFAULT_LEADER_LEASE_SECONDS  # the promise that this node requests while it leads
    forget_after: float = 180.0  # how long a voter may be dead before it is removed from the list
    drift: float = 0.05  # how much faster or slower than real time any clock may run

    # --- votes and renewals
    vote_promise_seconds: float = 3.0  # also the wait after startup, and the promise for a request without a duration
    base_promise_seconds: float = 2.0  # the promise with a renewal that voters of every release grant
    renew_interval: float = 0.5
    resend_interval: float = 0.2  # for requests to voters that have not answered
    vote_timeout: float = 1.0  # how long a candidate waits for a majority
    candidacy_stagger: float = 0.3  # the delay per rank of a voter; also the width of the jitter

    # --- storage
    storage_timeout: float = 3.0  # for any operation except a write of the fence record
    fence_write_timeout: float = 6.0
    fence_heartbeat_interval: float = 6.0
    storage_outage_timeout: float = 15.0  # how long a leader remains leader after *sending* its last successful write
    takeover_quiet_period: float = 9.0  # how long the fence record must be unchanged before a node claims it
    claim_interval: float = 2.0  # how soon a node without a majority repeats its claim

    def compute_trusted_seconds(self, promise_seconds: float) -> float:
        """Return how long a holder may rely on a promise, from when it *sent* the request.

        A voter with a fast clock ends its promise after promise_seconds / (1 + drift) of real time, and a holder with a
        slow clock must have stopped by then. The subtracted margin allows for a late timer or a full run queue.
        """
        return promise_seconds * (1 - self.drift) / (1 + self.drift) - _TIMER_MARGIN_SECONDS


class LeaderLease:
    """The voters' promises to one holder. Each lasts at least `promise_seconds`, from when the request was sent."""

    def __init__(self, config: LeaseConfig, promise_seconds: float) -> None:
        self._config = config
        self.trusted_seconds = config.compute_trusted_seconds(promise_seconds)
        self._last_request_number = 0
        self._request_times: dict[int, float] = {}  # send time by request number; expired requests are dropped
        self._promise_start_by_voter: dict[str, float] = {}
        self._expiry_by_voter: dict[str, float] = {}

    def register_request(self, now: float) -> int:
        """Record that a request is sent now, and return its number, which the replies contain."""
        max_age = max(self.trusted_seconds, self._config.leader_lease)
        self._request_times = {
            number: sent_at for number, sent_at in self._request_times.items() if now < sent_at + max_age
        }
        self._last_request_number += 1
        self._request_times[self._last_request_number] = now
        return self._last_request_number

    def record_promise(self, voter: str, request_number: int, lease_seconds: float = 0.0) -> None:
        """Record that a voter has granted a request, for `lease_seconds` if longer. Ignores an unknown number."""
        sent_at = self._request_times.get(request_number, -math.inf)
        self._promise_start_by_voter[voter] = max(sent_at, self._promise_start_by_voter.get(voter, -math.inf))
        expiry = sent_at + max(self.trusted_seconds, self._config.compute_trusted_seconds(lease_seconds))
        self._expiry_by_voter[voter] = max(expiry, self._expiry_by_voter.get(voter, -math.inf))

    def get_promise_start(self, voter: str) -> float:
        """Return when the request for a voter's last promise was sent."""
        return self._promise_start_by_voter.get(voter, -math.inf)

    def has_recent_promise(self, voter: str, now: float) -> bool:
        """Return whether the voter has promised within `trusted_seconds`, and so seems to be running."""
        return now < self.get_promise_start(voter) + self.trusted_seconds

    def get_majority_expiry(self, voters: Collection[str]) -> float:
        """Return the time until which a majority of these voters is bound."""
        return _get_majority_time(self._expiry_by_voter, voters)

    def get_majority_start(self, voters: Collection[str]) -> float:
        """Return the latest time since which a majority of these voters has granted a request."""
        return _get_majority_time(self._promise_start_by_voter, voters)


def _get_majority_time(time_by_voter: Mapping[str, float], voters: Collection[str]) -> float:
    times = sorted((time_by_voter.get(voter, -math.inf) for voter in voters), reverse=True)
    return times[majority_size(len(times)) - 1]


class LeaderClaim(msgspec.Struct, frozen=True):
    """A node's claim to lead a term. `boot_id` distinguishes two processes with the same name."""

    term: int
    name: str
    boot_id: int


class LeaseVoter:
    """Grants votes and lease promises. A restart loses them.

    After startup, a voter therefore waits until any earlier vote has expired. A leader's lease may last longer, so
    candidates also check the voter's uptime (candidacy.py).
    """

    def __init__(self, config: LeaseConfig, now: float) -> None:
        self._vote_promise_seconds = config.vote_promise_seconds
        self.started_at = now
        self.can_vote_from = now + config.vote_promise_seconds  # promises of a previous process may run until then
        self.established_term = 0  # the highest term known to have had a leader
        self._voted_term = 0  # the highest term granted to anyone
        self._released_claim: LeaderClaim | None = None  # a late renewal of this claim is refused
        self._claim: LeaderClaim | None = None
        self.promise_expires_at = 0.0  # may be in the past

    @property
    def highest_known_term(self) -> int:
        """The highest term that has had a leader or has received this voter's vote."""
        return max(self.established_term, self._voted_term)

    def get_promised_claim(self, now: float) -> LeaderClaim | None:
        """Return the claim whose promise is running, if any."""
        return self._claim if now < self.promise_expires_at else None

    def would_grant_vote(self, claim: LeaderClaim, now: float) -> bool:
        """Return whether a request for a vote could succeed, whatever the term."""
        promised_claim = self.get_promised_claim(now)
        return now >= self.can_vote_from and (
            promised_claim is None or (promised_claim.name, promised_claim.boot_id) == (claim.name, claim.boot_id)
        )

    def grant_vote(self, claim: LeaderClaim, now: float, *, is_sole_voter: bool = False) -> bool:
        """Vote for a claim if allowed, and return whether the vote was granted.

        A voter votes once per term, not for a term that is taken, not while another promise runs, and not soon after
        startup. `is_sole_voter` skips the startup wait: this node is the only voter and asks itself, so a previous
        process can't have promised anything that matters to others.
        """
        if claim == self.get_promised_claim(now):
            return self._make_promise(claim, now, self._vote_promise_seconds)  # duplicate request
        if (
            claim.term <= self.highest_known_term
            or self.get_promised_claim(now) is not None
            or (now < self.can_vote_from and not is_sole_voter)
        ):
            return False
        self._voted_term = claim.term
        return self._make_promise(claim, now, self._vote_promise_seconds)

    def renew_lease(self, claim: LeaderClaim, now: float, promise_seconds: float) -> bool:
        """Renew a leader's lease, even if this node did not vote for that leader, and even right after startup.

        Only an elected leader requests a renewal. So the leases of all lower terms have expired, and a promise for such
        a term is void. Return whether the renewal was granted.
        """
        promised_claim = self.get_promised_claim(now)
        if (
            claim.term < self.established_term
            or claim == self._released_claim
            or promise_seconds > MAX_LEADER_LEASE_SECONDS
        ):
            return False
        if promised_claim is not None and promised_claim != claim and promised_claim.term >= claim.term:
            return False
        self.established_term = claim.term
        return self._make_promise(claim, now, promise_seconds)

    def release_promise(self, claim: LeaderClaim, now: float) -> bool:
        """Record that the holder has released its term. Return True if the current promise was made to that claim."""
        was_promised = self.get_promised_claim(now) == claim
        if was_promised:
            self._claim = None
            self.promise_expires_at = 0.0
        self._released_claim = claim
        return was_promised

    def _make_promise(self, claim: LeaderClaim, now: float, promise_seconds: float) -> bool:
        previous_expiry = self.promise_expires_at if claim == self._claim else -math.inf  # never shorten a promise
        self._claim = claim
        self.promise_expires_at = max(previous_expiry, now + promise_seconds)
        return True
