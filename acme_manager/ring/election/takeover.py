"""Recovery for a node that can't reach a majority: it claims the fence record, and takes over if no leader objects.

Every leader writes the record periodically, and steps down if it can't. So a node that has long been the only writer
knows that there is no leader. Only successful writes count, because reads may be stale (docs/internals/leadership.md).
"""

from __future__ import annotations

import math

import attrs

from acme_manager.ring.election.leases import LeaseConfig


@attrs.define(kw_only=True, eq=False)
class Takeover:
    """Tracks how long no other node has written the fence record: first by reading, then between this node's claims."""

    config: LeaseConfig
    _version: int | None = None  # of the record as last read or written
    _alone_since: float = math.inf
    _claimed_at: float = math.inf  # when the first claim succeeded
    _sent_at: float = math.inf
    _longest: float = 0.0  # seconds between two claims in which another write may have happened
    _rewritten: bool = False  # another node wrote the record twice within a short time

    def seen(self, version: int, now: float) -> None:
        """Record the version that was read. If another node has written the record, the wait restarts."""
        if version != self._version:
            self._rewritten = self._touched_lately(now)
            self._version = version
            self._alone_since = now
            self._claimed_at = self._sent_at = math.inf
            self._longest = 0.0

    def claimed(self, version: int, sent: float, now: float) -> None:
        """Record that a claim succeeded. `version` is the record's version after the claim."""
        if self._claimed_at == math.inf:
            self._claimed_at = now
        else:
            self._longest = max(self._longest, now - self._sent_at)
            self._rewritten = False
        self._version = version
        self._sent_at = sent

    def may_claim(self, now: float) -> bool:
        """Return True if the record seems to have no leader. A claim costs an existing leader an additional write."""
        return now >= self._alone_since + self.config.quiet

    def has_rival(self, now: float) -> bool:
        """Return True if another node keeps writing the record, as a leader does."""
        return self._rewritten and self._touched_lately(now)

    def succeeds(self, now: float) -> bool:
        """Return True if no other node can still be leading, provided that a write sent now succeeds."""
        return now >= self._claimed_at + self._needed(now)

    def remaining(self, now: float) -> float:
        """Return the seconds until this node takes over, if no other node writes the record."""
        claims_start_at = min(self._claimed_at, max(now, self._alone_since + self.config.quiet))
        return max(0.0, claims_start_at + self._needed(now) - now)

    def _touched_lately(self, now: float) -> bool:
        return 0 <= now - self._alone_since < 2 * self.config.quiet  # reads may be rarer than changes

    def _needed(self, now: float) -> float:
        """Return twice the longest time that a leader can lead without a write, by the slowest clock, plus the gap.

        Once would suffice if storage were never rolled back. A rollback can hide a leader's writes from one gap.
        """
        gap = max(self._longest, now - self._sent_at + self.config.lease)
        return 2 * self.config.storage_patience * (1 + self.config.drift) / (1 - self.config.drift) + max(0.0, gap)
