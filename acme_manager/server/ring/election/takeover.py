"""Recovery for a node that can't reach a majority: it claims the fence record, and takes over if no leader objects.

Every leader overwrites a claim with its next heartbeat, or steps down. So a node that has long been the only writer
knows that there is no leader. Only successful writes count, because reads may be stale (docs/internals/leadership.md).
"""

from __future__ import annotations

import math

import attrs

from acme_manager.server.ring.election.leases import LeaseConfig


@attrs.define(kw_only=True, eq=False)
class TakeoverTracker:
    """Tracks how long no other node has written the fence record: first by reading, then between this node's claims."""

    config: LeaseConfig
    _version: int | None = None  # of the record as last read or written
    _unchanged_since: float = math.inf
    _first_claim_at: float = math.inf  # when the first claim succeeded
    _last_claim_sent_at: float = math.inf
    _longest_gap: float = 0.0  # seconds between two claims in which another write may have happened
    _rewritten_by_rival: bool = False  # another node wrote the record twice within a short time
    _had_leader_since_read: bool = False

    def record_leader_contact(self) -> None:
        """Record that this node leads or follows a leader, whose writes so far are no sign of an unreachable leader."""
        self._had_leader_since_read = True

    def record_read_version(self, version: int, now: float) -> None:
        """Record the version that was read. If another node has written the record, the wait restarts."""
        if self._had_leader_since_read:
            self._rewritten_by_rival = False
        elif version != self._version:
            self._rewritten_by_rival = self._was_changed_recently(now)
        self._had_leader_since_read = False
        if version != self._version:
            self._version = version
            self._unchanged_since = now
            self._first_claim_at = self._last_claim_sent_at = math.inf
            self._longest_gap = 0.0

    def record_successful_claim(self, version: int, sent_at: float, now: float) -> None:
        """Record that a claim succeeded. `version` is the record's version after the claim."""
        if self._first_claim_at == math.inf:
            self._first_claim_at = now
        else:
            self._longest_gap = max(self._longest_gap, now - self._last_claim_sent_at)
            self._rewritten_by_rival = False
        self._version = version
        self._last_claim_sent_at = sent_at

    def can_claim(self, now: float) -> bool:
        """Return True if the record seems to have no leader. A claim costs an existing leader an additional write."""
        return now >= self._unchanged_since + self.config.takeover_quiet_period

    def has_rival_writer(self, now: float) -> bool:
        """Return True if another node keeps writing the record, as a leader does."""
        return self._rewritten_by_rival and self._was_changed_recently(now)

    def can_take_over(self, now: float) -> bool:
        """Return True if no other node can still be leading, provided that a write sent now succeeds."""
        return now >= self._first_claim_at + self._compute_required_wait(now)

    def seconds_until_takeover(self, now: float) -> float:
        """Return the seconds until this node takes over, if no other node writes the record."""
        claims_start_at = min(self._first_claim_at, max(now, self._unchanged_since + self.config.takeover_quiet_period))
        return max(0.0, claims_start_at + self._compute_required_wait(now) - now)

    def _was_changed_recently(self, now: float) -> bool:
        # Reads may be rarer than changes.
        return 0 <= now - self._unchanged_since < 2 * self.config.takeover_quiet_period

    def _compute_required_wait(self, now: float) -> float:
        """Return twice the longest time that a leader can lead without a write, by the slowest clock, plus the gap.

        Once would suffice if storage were never rolled back. A rollback can hide a leader's writes from one gap.
        """
        gap = max(self._longest_gap, now - self._last_claim_sent_at + self.config.vote_promise_seconds)
        return 2 * self.config.storage_outage_timeout * (1 + self.config.drift) / (1 - self.config.drift) + max(
            0.0, gap
        )
