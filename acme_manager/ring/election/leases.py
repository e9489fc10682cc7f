"""Leader leases: their durations, the holder's side and the voter's side.

Only durations are compared, never the clocks of two machines.
"""

from __future__ import annotations

import math
from collections.abc import Collection

import msgspec


def majority(voters: int) -> int:
    """Return the smallest number of voters that is a majority."""
    return voters // 2 + 1


class LeaseConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The election's durations in seconds. The properties are derived from `lease`.

    The storage durations also depend on the timeouts for a slow disk (storage/embedded/timeouts.py).
    """

    lease: float = 3.0  # how long a voter keeps a promise, from when it *received* a request without a duration
    drift: float = 0.05  # how much faster or slower than real time any clock may run
    forget_after: float = 180.0  # how long a voter may be dead before it is removed from the list

    @property
    def renewal(self) -> float:
        """The promise duration that a leader requests in a renewal. After its crash, the others must wait this long.

        Votes get the whole lease, because they are not renewed while the fence record is written. So does a leader of
        an earlier release, which requests no duration. A voter of an earlier release always promises the whole lease.
        """
        return self.lease * 2 / 3

    def trusted(self, promise: float) -> float:
        """Return how long a holder may rely on a promise, from when it *sent* the request.

        A voter with a fast clock ends its promise after promise_seconds / (1 + drift) of real time, and a holder with a
        slow clock must have stopped by then. The subtracted margin allows for a late timer or a full run queue.
        """
        return promise * (1 - self.drift) / (1 + self.drift) - self.lease / 60

    @property
    def renew_every(self) -> float:
        """How often a leader renews its lease: two renewals in a row may be lost or late."""
        return self.renewal / 4

    @property
    def repeat_every(self) -> float:
        """How soon a request is repeated to voters that have not answered."""
        return self.lease / 15

    @property
    def round(self) -> float:
        """How long a candidate waits for a majority."""
        return self.lease / 3

    @property
    def stagger(self) -> float:
        """How much longer each voter waits than the voter ranked before it; also the width of the jitter."""
        return self.lease / 10

    @property
    def sign_every(self) -> float:
        """How often a leader rewrites the fence record as a heartbeat."""
        return self.lease * 2

    @property
    def write_patience(self) -> float:
        """How long one write of the fence record may take."""
        return self.lease * 2

    @property
    def storage_patience(self) -> float:
        """How long a leader that can't write the fence record remains leader, from when it *sent* the last write."""
        return self.lease * 5

    @property
    def quiet(self) -> float:
        """How long the fence record must have stayed the same before a node without a majority claims it."""
        return self.sign_every * 1.5

    @property
    def claim_every(self) -> float:
        """How soon a node without a majority repeats its claim."""
        return self.lease * 2 / 3


class Lease:
    """The voters' promises to one holder, each valid for `trusted_seconds` from when the holder sent the request."""

    def __init__(self, config: LeaseConfig, promise: float) -> None:
        self.held = config.trusted(promise)
        self._number = 0
        self._asked: dict[int, float] = {}  # send time by request number; expired requests are dropped
        self._promised: dict[str, float] = {}

    def ask(self, now: float) -> int:
        """Record that a request is sent now, and return its number, which the replies contain."""
        self._asked = {number: sent_at for number, sent_at in self._asked.items() if now < sent_at + self.held}
        self._number += 1
        self._asked[self._number] = now
        return self._number

    def promised(self, voter: str, number: int) -> None:
        """Record that a voter has granted a request. An unknown number has no effect."""
        sent_at = self._asked.get(number, -math.inf)
        self._promised[voter] = max(sent_at, self._promised.get(voter, -math.inf))

    def since(self, voter: str) -> float:
        """Return when the request for a voter's last promise was sent."""
        return self._promised.get(voter, -math.inf)

    def fresh(self, voter: str, now: float) -> bool:
        """Return whether the voter's promise is still running."""
        return now < self.since(voter) + self.held

    def until(self, voters: Collection[str]) -> float:
        """Return the time until which a majority of these voters is bound."""
        promise_starts = sorted((self._promised.get(voter, -math.inf) for voter in voters), reverse=True)
        return promise_starts[majority(len(promise_starts)) - 1] + self.held


# A voter is bound to at most one holder at any time. That alone prevents split brain, because two majorities of one
# voter list always overlap.


class LeaderClaim(msgspec.Struct, frozen=True):
    """A node's claim to lead a term. `boot_id` distinguishes two processes with the same name."""

    term: int
    name: str
    life: int


class Voter:
    """Grants votes and lease promises. A restart loses them, so a voter waits one lease after startup to vote."""

    def __init__(self, config: LeaseConfig, now: float) -> None:
        self._lease = config.lease
        self.free_from = now + config.lease  # promises of a previous process may run until then
        self.established = 0  # the highest term known to have had a leader
        self._voted = 0  # the highest term granted to anyone
        self._released: LeaderClaim | None = None  # a late renewal of this claim is refused
        self._claim: LeaderClaim | None = None
        self.bound_until = 0.0  # may be in the past

    @property
    def known(self) -> int:
        """The highest term that has had a leader or has received this voter's vote."""
        return max(self.established, self._voted)

    def bound_to(self, now: float) -> LeaderClaim | None:
        """Return the claim whose promise is running, if any."""
        return self._claim if now < self.bound_until else None

    def would_grant(self, claim: LeaderClaim, now: float) -> bool:
        """Return whether a request for a vote could succeed, whatever the term."""
        promised_claim = self.bound_to(now)
        return now >= self.free_from and (
            promised_claim is None or (promised_claim.name, promised_claim.life) == (claim.name, claim.life)
        )

    def grant(self, claim: LeaderClaim, now: float, *, alone: bool = False) -> bool:
        """Vote for a claim if allowed, and return whether the vote was granted.

        A voter votes once per term, not for a term that is taken, not while another promise runs, and not soon after
        startup. `is_sole_voter` skips the startup wait: this node is the only voter and asks itself, so a previous
        process can't have promised anything that matters to others.
        """
        if claim == self.bound_to(now):
            return self._bind(claim, now, self._lease)  # duplicate request
        if claim.term <= self.known or self.bound_to(now) is not None or (now < self.free_from and not alone):
            return False
        self._voted = claim.term
        return self._bind(claim, now, self._lease)

    def renew(self, claim: LeaderClaim, now: float, promise: float) -> bool:
        """Renew a leader's lease, even if this node did not vote for that leader, and even right after startup.

        Only an elected leader requests a renewal. So the leases of all lower terms have expired, and a promise for such
        a term is void. No promise may be longer than the wait after startup. Return whether the renewal was granted.
        """
        promised_claim = self.bound_to(now)
        if claim.term < self.established or claim == self._released or promise > self._lease:
            return False
        if promised_claim is not None and promised_claim != claim and promised_claim.term >= claim.term:
            return False
        self.established = claim.term
        return self._bind(claim, now, promise)

    def release(self, claim: LeaderClaim, now: float) -> bool:
        """Record that the holder has released its term. Return True if the current promise was made to that claim."""
        was_promised = self.bound_to(now) == claim
        if was_promised:
            self._claim = None
            self.bound_until = 0.0
        self._released = claim
        return was_promised

    def _bind(self, claim: LeaderClaim, now: float, promise: float) -> bool:
        previous_expiry = self.bound_until if claim == self._claim else -math.inf  # never shorten a promise
        self._claim = claim
        self.bound_until = max(previous_expiry, now + promise)
        return True
