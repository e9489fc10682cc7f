"""Limits how long an order waits for validations that the CA leaves open.

ZeroSSL repeats a failed validation itself, and reports no error meanwhile. The other names must not expire during that
wait, so the wait ends at the deadline for leaving names out (domain/renewal/omitted_names.py).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable

import attrs
import trio


@attrs.define(kw_only=True, eq=False)
class ValidationWait:
    """The progress of the validations that an order has just requested. Names have no `*.`."""

    ordered_names: frozenset[str]
    min_seconds: float  # that the CA gets after the request, and after each sign of progress
    compute_seconds_until_deadline: Callable[[], float]
    _open_names: frozenset[str] = attrs.field(factory=frozenset, init=False)
    _progress_at: float = attrs.field(factory=trio.current_time, init=False)
    _has_started_late: bool = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self._has_started_late = self.compute_seconds_until_deadline() <= 0

    def record_open_names(self, names: Iterable[str]) -> None:
        """Record the names whose validation the CA has not finished."""
        open_names = frozenset(names)
        if open_names < self._open_names:
            self._progress_at = trio.current_time()
        self._open_names = open_names

    @property
    def stalled_names(self) -> frozenset[str]:
        """The open names. Empty if all names are open, which says nothing about a single name."""
        return self._open_names if self._open_names < self.ordered_names else frozenset()

    @property
    def remaining_seconds(self) -> float:
        """How long the order can still wait. After the deadline, a CA that is slow with all names gets its time."""
        if not self._open_names or (self._has_started_late and not self.stalled_names):
            return math.inf
        return max(self.compute_seconds_until_deadline(), self._progress_at + self.min_seconds - trio.current_time())
