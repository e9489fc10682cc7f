"""Measures work in function calls, which don't depend on the machine or its load."""

from __future__ import annotations

import cProfile
import functools
import itertools
import operator
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import CodeType, FrameType, SimpleNamespace
from typing import Any

import pytest
import trio

from acme_manager.common.util import concurrency

_ITEMS_PER_TIME_SLICE = 10
_MIN_RECORDED_CALLS = 20
# Compilers and imports run only on first use, and the fakes make no effort to be fast.
_IGNORED_FILE = re.compile(r"/jinja2/|/re/|importlib|/tests/|/(copy|enum|typing)\.py")
_get_call_count = operator.attrgetter("callcount")


def make_work_countable(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the functions for threads in the main thread, and end time slices after a fixed number of items."""
    ticks = itertools.count(step=concurrency._TIME_SLICE_SECONDS / _ITEMS_PER_TIME_SLICE)
    monkeypatch.setattr(concurrency, "time", SimpleNamespace(perf_counter=ticks.__next__))
    monkeypatch.setattr(trio.to_thread, "run_sync", _run_instead_of_thread)


async def _run_instead_of_thread(function: Callable[..., Any], *arguments: Any, **_options: Any) -> Any:
    await trio.lowlevel.checkpoint()
    profiler = sys.getprofile()
    if not isinstance(profiler, LongestStep):
        return function(*arguments)
    sys.setprofile(None)  # a thread would not block the event loop
    try:
        return function(*arguments)
    finally:
        sys.setprofile(profiler)


def clear_function_caches() -> None:
    """Clear the product's `lru_cache` functions, so that an earlier measurement can't make the next one cheaper."""
    for name, module in list(sys.modules.items()):
        if name.startswith("acme_manager.domain."):
            for function in vars(module).values():
                if hasattr(function, "cache_clear") and function.cache_info().currsize > 1:  # not the loaded files
                    function.cache_clear()


def _describe_function(code: CodeType) -> str:
    return f"{code.co_filename.rpartition('acme_manager/')[2]}:{code.co_firstlineno} {code.co_qualname}"


@functools.cache
def _is_counted(file: str) -> bool:
    return not _IGNORED_FILE.search(file)


@contextmanager
def count_calls() -> Iterator[Counter[str]]:
    """Count the calls of each function together with the calls that it makes. The result is set after the block."""
    calls = Counter[str]()
    with cProfile.Profile() as profile:
        yield calls
    entry: Any
    for entry in profile.getstats():
        count = entry.callcount + sum(map(_get_call_count, entry.calls or ()))
        if count > _MIN_RECORDED_CALLS and isinstance(entry.code, CodeType) and _is_counted(entry.code.co_filename):
            calls[_describe_function(entry.code)] += count


class LongestStep(trio.abc.Instrument):
    """The most calls of the product's functions that any task has made without yielding to the event loop."""

    def __init__(self) -> None:
        self._longest: list[CodeType] = []
        self._current: list[CodeType] = []

    def __call__(self, frame: FrameType, event: str, _argument: object) -> None:
        if event == "call" and "/acme_manager/" in frame.f_code.co_filename:
            self._current.append(frame.f_code)

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        self._longest = max(self._longest, self._current, key=len)
        self._current = []

    @property
    def calls(self) -> int:
        """The number of calls in the longest step."""
        return len(self._longest)

    def describe(self) -> str:
        """Return the most frequent functions in the longest step."""
        counts = Counter(self._longest)
        return ", ".join(f"{_describe_function(code)} ({count})" for code, count in counts.most_common(4))


@contextmanager
def find_longest_step() -> Iterator[LongestStep]:
    """Watch the steps of all tasks while the block runs."""
    step = LongestStep()
    trio.lowlevel.add_instrument(step)
    sys.setprofile(step)
    try:
        yield step
    finally:
        sys.setprofile(None)
        step.after_task_step(trio.lowlevel.current_task())
        trio.lowlevel.remove_instrument(step)
