"""Leases: durations, the holder and the voter. Only durations are compared, never the clocks of two machines."""

from __future__ import annotations

import math
from collections.abc import Collection

import msgspec


def majority(voters: int) -> int:
    """Return the smallest majority of that many voters."""
    return voters // 2 + 1


class LeaseConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Durations in seconds; the properties are derived from `lease`.

    Those for storage also depend on how long a slow disk is waited for (storage/embedded/timeouts.py).
    """

    lease: float = 3.0  # how long a voter keeps its promise, from when it *received* a request that names no time
    drift: float = 0.05  # how much faster or slower than real time any clock may run
    forget_after: float = 180.0  # how long a voter may be dead before it is removed from the list

    @property
    def renewal(self) -> float:
        """The promise that a leader asks for, by name: others must wait for its end after the leader has died.

        Votes, which are not renewed while the fence record is written, get the whole lease. So does a leader of an
        earlier release, which names none, and a voter of one keeps its promise for as long whatever is named.
        """
        return self.lease * 2 / 3

    def trusted(self, promise: float) -> float:
        """How long a holder trusts a promise, from when it *sent* the request.

        A voter with a fast clock lets go after promise / (1 + drift) of real time, and a holder with a slow clock must
        have stopped by then. The last part gives the holder time to notice, despite a late timer or a full run queue.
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
        """How much longer each voter waits than the one before it in line; also the width of the jitter."""
        return self.lease / 10

    @property
    def sign_every(self) -> float:
        """How often a leader writes the fence record, as a sign of life."""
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
        """How soon such a node tries again."""
        return self.lease * 2 / 3


class Lease:
    """Promises of voters to one holder, each trusted for `held` seconds from when the holder sent the request."""

    def __init__(self, config: LeaseConfig, promise: float) -> None:
        self.held = config.trusted(promise)
        self._number = 0
        self._asked: dict[int, float] = {}  # when each request was sent, by number; expired ones are dropped
        self._promised: dict[str, float] = {}

    def ask(self, now: float) -> int:
        """Record that a request is sent now, and return its number, which the replies contain."""
        self._asked = {number: at for number, at in self._asked.items() if now < at + self.held}
        self._number += 1
        self._asked[self._number] = now
        return self._number

    def promised(self, voter: str, number: int) -> None:
        """Record that a voter has granted a request. An unknown number has no effect."""
        asked = self._asked.get(number, -math.inf)
        self._promised[voter] = max(asked, self._promised.get(voter, -math.inf))

    def since(self, voter: str) -> float:
        """Return when the request for a voter's last promise was sent."""
        return self._promised.get(voter, -math.inf)

    def fresh(self, voter: str, now: float) -> bool:
        """Return whether the voter's promise is still running."""
        return now < self.since(voter) + self.held

    def until(self, voters: Collection[str]) -> float:
        """Return the time until which a majority of these voters is bound."""
        since = sorted((self._promised.get(voter, -math.inf) for voter in voters), reverse=True)
        return since[majority(len(since)) - 1] + self.held


# A voter is bound to at most one holder at any time. That alone makes leases exclusive: two majorities of one list of
# voters have a member in common.


class LeaderClaim(msgspec.Struct, frozen=True):
    """A node's claim to lead a term. `life` distinguishes two processes with the same name."""

    term: int
    name: str
    life: int


class Voter:
    """Grants and keeps promises. A restart loses them, so it waits for one lease after startup before it votes."""

    def __init__(self, config: LeaseConfig, now: float) -> None:
        self._lease = config.lease
        self.free_from = now + config.lease  # promises of a previous process may run until then
        self.established = 0  # the highest term known to have had a leader
        self._voted = 0  # the highest term granted to anyone
        self._released: LeaderClaim | None = None  # the last that its holder released: a late renewal is refused
        self._claim: LeaderClaim | None = None
        self.bound_until = 0.0  # when the last promise ends or ended

    @property
    def known(self) -> int:
        """The highest term known to be taken."""
        return max(self.established, self._voted)

    def bound_to(self, now: float) -> LeaderClaim | None:
        """Return the claim whose promise is running, if any."""
        return self._claim if now < self.bound_until else None

    def would_grant(self, claim: LeaderClaim, now: float) -> bool:
        """Return whether a request for a vote could succeed, whatever the term."""
        bound = self.bound_to(now)
        return now >= self.free_from and (bound is None or (bound.name, bound.life) == (claim.name, claim.life))

    def grant(self, claim: LeaderClaim, now: float, *, alone: bool = False) -> bool:
        """Vote: once per term, not for a term that is taken, not while another promise runs, not soon after startup.

        `alone`: this node is the only voter, and asks itself. A previous process can't have promised anything that
        matters to others, so there is nothing to wait for.
        """
        if claim == self.bound_to(now):
            return self._bind(claim, now, self._lease)  # duplicate request
        if claim.term <= self.known or self.bound_to(now) is not None or (now < self.free_from and not alone):
            return False
        self._voted = claim.term
        return self._bind(claim, now, self._lease)

    def renew(self, claim: LeaderClaim, now: float, promise: float) -> bool:
        """Renew a leader's lease, even if this node did not vote for it, and even right after startup.

        Only a node that has become leader asks for this. So the leases of all lower terms had ended before, and our
        promise for such a term is void. No promise may be longer than this voter waits after its start.
        """
        bound = self.bound_to(now)
        if claim.term < self.established or claim == self._released or promise > self._lease:
            return False
        if bound is not None and bound != claim and bound.term >= claim.term:
            return False
        self.established = claim.term
        return self._bind(claim, now, promise)

    def release(self, claim: LeaderClaim, now: float) -> bool:
        """Record that the holder has released its term. Return whether our promise was for it."""
        mine = self.bound_to(now) == claim
        if mine:
            self._claim, self.bound_until = None, 0.0
        self._released = claim
        return mine

    def _bind(self, claim: LeaderClaim, now: float, promise: float) -> bool:
        kept = self.bound_until if claim == self._claim else -math.inf  # a shorter promise does not end a longer one
        self._claim, self.bound_until = claim, max(kept, now + promise)
        return True
