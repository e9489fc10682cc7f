"""Lets concurrent callers share one run of an expensive function."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

import trio

from acme_manager.common.errors import AcmeManagerError

T = TypeVar("T")


class CoalescedCall(Generic[T]):
    """Gives each caller the result or the error of a run that began after its call. Runs never overlap.

    If the caller that performs a run is cancelled, the next caller starts another run.
    """

    def __init__(self, function: Callable[[], Awaitable[T]]) -> None:
        self._function = function
        self._lock = trio.Lock()
        self._calls = 0
        self._served_calls = 0
        self._outcome: T | AcmeManagerError

    async def __call__(self) -> T:
        """Wait for a run, and return its result."""
        self._calls += 1
        own_call = self._calls
        async with self._lock:
            if self._served_calls < own_call:
                waiting_calls = self._calls
                try:
                    self._outcome = await self._function()
                except AcmeManagerError as error:
                    self._outcome = error
                self._served_calls = waiting_calls
            outcome = self._outcome
        if isinstance(outcome, AcmeManagerError):
            raise outcome
        return outcome
