"""Counts the iterations of Trio's event loop, each of which checks sockets and timers once."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import trio


class LoopIterations(trio.abc.Instrument):
    """The number of iterations so far."""

    count = 0

    def before_io_wait(self, timeout: float) -> None:
        self.count += 1


@contextmanager
def count_loop_iterations() -> Iterator[LoopIterations]:
    """Count iterations until the block ends."""
    iterations = LoopIterations()
    trio.lowlevel.add_instrument(iterations)
    try:
        yield iterations
    finally:
        trio.lowlevel.remove_instrument(iterations)
