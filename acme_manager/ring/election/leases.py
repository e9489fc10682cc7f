"""Leader leases: their durations, the holder's side and the voter's side.

Only durations are compared, never the clocks of two machines.
"""

from __future__ import annotations

import math
from collections.abc import Collection

import msgspec


def majority_size(voter_count: int) -> int:
    """Return the smallest number of voters that is a majority."""
    return voter_count // 2 + 1


class LeaseConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The election's durations in seconds. The properties are derived from `lease`.

    The storage durations also depend on the timeouts for a slow disk (storage/embedded/timeouts.py).
    """

    lease: float = 3.0  # how long a voter keeps a promise, from when it *received* a request without a duration
    drift: float = 0.05  # how much faster or slower than real time any clock may run
    forget_after: float = 180.0  # how long a voter may be dead before it is removed from the list

    @property
    def renewal_promise_seconds(self) -> float:
        """The promise duration that a leader requests in a renewal. After its crash, the others must wait this long.

        Votes get the whole lease, because they are not renewed while the fence record is written. So does a leader of
        an earlier release, which requests no duration. A voter of an earlier release always promises the whole lease.
        """
        return self.lease * 2 / 3

    def compute_trusted_seconds(self, promise_seconds: float) -> float:
        """Return how long a holder may rely on a promise, from when it *sent* the request.

        A voter with a fast clock ends its promise after promise_seconds / (1 + drift) of real time, and a holder with a
        slow clock must have stopped by then. The subtracted margin allows for a late timer or a full run queue.
        """
        return promise_seconds * (1 - self.drift) / (1 + self.drift) - self.lease / 60

    @property
    def renew_interval(self) -> float:
        """How often a leader renews its lease: two renewals in a row may be lost or late."""
        return self.renewal_promise_seconds / 4

    @property
    def resend_interval(self) -> float:
        """How soon a request is repeated to voters that have not answered."""
        return self.lease / 15

    @property
    def vote_timeout(self) -> float:
        """How long a candidate waits for a majority."""
        return self.lease / 3

    @property
    def candidacy_stagger(self) -> float:
        """How much longer each voter waits than the voter ranked before it; also the width of the jitter."""
        return self.lease / 10

    @property
    def fence_heartbeat_interval(self) -> float:
        """How often a leader rewrites the fence record as a heartbeat."""
        return self.lease * 2

    @property
    def fence_write_timeout(self) -> float:
        """How long one write of the fence record may take."""
        return self.lease * 2

    @property
    def storage_outage_timeout(self) -> float:
        """How long a leader that can't write the fence record remains leader, from when it *sent* the last write."""
        return self.lease * 5

    @property
    def takeover_quiet_period(self) -> float:
        """How long the fence record must have stayed the same before a node without a majority claims it."""
        return self.fence_heartbeat_interval * 1.5

    @property
    def claim_interval(self) -> float:
        """How soon a node without a majority repeats its claim."""
        return self.lease * 2 / 3


class LeaderLease:
    """The voters' promises to one holder, each valid for `trusted_seconds` from when the holder sent the request."""

    def __init__(self, config: LeaseConfig, promise_seconds: float) -> None:
        self.trusted_seconds = config.compute_trusted_seconds(promise_seconds)
        self._last_request_number = 0
        self._request_times: dict[int, float] = {}  # send time by request number; expired requests are dropped
        self._promise_start_by_voter: dict[str, float] = {}

    def register_request(self, now: float) -> int:
        """Record that a request is sent now, and return its number, which the replies contain."""
        self._request_times = {
            number: sent_at for number, sent_at in self._request_times.items() if now < sent_at + self.trusted_seconds
        }
        self._last_request_number += 1
        self._request_times[self._last_request_number] = now
        return self._last_request_number

    def record_promise(self, voter: str, request_number: int) -> None:
        """Record that a voter has granted a request. An unknown number has no effect."""
        sent_at = self._request_times.get(request_number, -math.inf)
        self._promise_start_by_voter[voter] = max(sent_at, self._promise_start_by_voter.get(voter, -math.inf))

    def get_promise_start(self, voter: str) -> float:
        """Return when the request for a voter's last promise was sent."""
        return self._promise_start_by_voter.get(voter, -math.inf)

    def has_valid_promise(self, voter: str, now: float) -> bool:
        """Return whether the voter's promise is still running."""
        return now < self.get_promise_start(voter) + self.trusted_seconds

    def get_majority_expiry(self, voters: Collection[str]) -> float:
        """Return the time until which a majority of these voters is bound."""
        promise_starts = sorted((self._promise_start_by_voter.get(voter, -math.inf) for voter in voters), reverse=True)
        return promise_starts[majority_size(len(promise_starts)) - 1] + self.trusted_seconds


# A voter is bound to at most one holder at any time. That alone prevents split brain, because two majorities of one
# voter list always overlap.


class LeaderClaim(msgspec.Struct, frozen=True):
    """A node's claim to lead a term. `boot_id` distinguishes two processes with the same name."""

    term: int
    name: str
    boot_id: int


class LeaseVoter:
    """Grants votes and lease promises. A restart loses them, so a voter waits one lease after startup to vote."""

    def __init__(self, config: LeaseConfig, now: float) -> None:
        self._lease_seconds = config.lease
        self.can_vote_from = now + config.lease  # promises of a previous process may run until then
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
            return self._make_promise(claim, now, self._lease_seconds)  # duplicate request
        if (
            claim.term <= self.highest_known_term
            or self.get_promised_claim(now) is not None
            or (now < self.can_vote_from and not is_sole_voter)
        ):
            return False
        self._voted_term = claim.term
        return self._make_promise(claim, now, self._lease_seconds)

    def renew_lease(self, claim: LeaderClaim, now: float, promise_seconds: float) -> bool:
        """Renew a leader's lease, even if this node did not vote for that leader, and even right after startup.

        Only an elected leader requests a renewal. So the leases of all lower terms have expired, and a promise for such
        a term is void. No promise may be longer than the wait after startup. Return whether the renewal was granted.
        """
        promised_claim = self.get_promised_claim(now)
        if claim.term < self.established_term or claim == self._released_claim or promise_seconds > self._lease_seconds:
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
