"""`scripts/bench ui`: measures page load times and transfer sizes with very many certificates.

The server is an in-memory node in a separate process. Times run from the request to the last byte. Chromium itself
reports the time to first paint.
"""

from __future__ import annotations

import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import attrs
import httpx
import trio
from playwright.sync_api import Browser, sync_playwright

from acme_manager.common.util.concurrency import unwrap_single_exception
from tests.bench import machine
from tests.bench.figures import say, spread, table
from tests.bench.servers import BenchFailed
from tests.browser.browser_user import start_chromium
from tests.unit.server.api.harness import ADMIN

_OVERVIEW_CERTIFICATES = 10_000
_LIST_CERTIFICATES = 50_000
_TARGET_BYTES = 100_000
_TARGET_PAINT_MS = 200.0
_STARTUP_TIMEOUT_SECONDS = 120.0
_PAGES: Mapping[str, str] = {
    "certificates": "certificate list",
    "certificates?q=host1234": "search with few matches",
    "certificates?q=shop": "search with many matches",
    "certificates?sort=-domain": "sorted by name, descending",
    "certificates?sort=expires&offset=49950": "last page, by expiry",
    "certificates?label=env%3Dprod&condition=fine": "filtered by label and condition",
}


@attrs.frozen(kw_only=True)
class Fetched:
    """Measurements of one page: milliseconds of each request, and bytes of the response."""

    durations_ms: Sequence[float]
    size_bytes: int


@attrs.frozen(kw_only=True)
class Painted:
    """Times to first paint of the Overview page in milliseconds, and the size of all transfers.

    `bare` is the time for the plain text of `/health`, which shows Chromium's own overhead.
    """

    bare: Sequence[float]
    cold: Sequence[float]
    warm: Sequence[float]
    size_bytes: int


async def bench_ui(rounds: int) -> None:
    """Print the figures. Raises BenchFailed, ProgramFailed."""
    say(f"ui: pages of an in-memory node, {_OVERVIEW_CERTIFICATES:,} and {_LIST_CERTIFICATES:,} certificates")
    for label, value in machine.description().items():
        say(f"  {label}: {value}")
    say(f"  load average before: {machine.load()}")
    repeats = 7 * rounds
    rows = [("page", "certificates", "ms", "kB")]
    painted = dict[str, Painted]()
    for title, situation in (("Overview", "calm"), ("Overview with many alerts", "disorder")):
        async with _serving(_OVERVIEW_CERTIFICATES, situation) as url:
            rows.append(_row(title, _OVERVIEW_CERTIFICATES, await _fetch(url, "", repeats)))
            painted[title] = await trio.to_thread.run_sync(_paint, url, repeats, limiter=trio.CapacityLimiter(1))
    async with _serving(_LIST_CERTIFICATES, "calm") as url:
        for address, title in _PAGES.items():
            rows.append(_row(title, _LIST_CERTIFICATES, await _fetch(url, address, repeats)))
    say("\n" + table(rows))
    for title, result in painted.items():
        say(f"\n{title} in Chromium: first contentful paint after {spread(result.cold)} ms with an empty cache,")
        ours = statistics.median(result.cold) - statistics.median(result.bare)
        say(f"{spread(result.warm)} ms with cached styles and scripts; {result.size_bytes / 1000:.1f} kB in total")
        weight = "reached" if result.size_bytes < _TARGET_BYTES else "MISSED"
        paint = "reached" if statistics.median(result.cold) < _TARGET_PAINT_MS else "MISSED"
        say(f"the plain text of /health takes {spread(result.bare)} ms: the difference is {ours:.0f} ms")
        say(f"targets: under {_TARGET_BYTES / 1000:g} kB ({weight}), under {_TARGET_PAINT_MS:g} ms ({paint})")
    say(f"  load average after: {machine.load()}")


def _row(title: str, number: int, page: Fetched) -> tuple[str, str, str, str]:
    return title, f"{number:,}", spread(page.durations_ms), f"{page.size_bytes / 1000:.1f}"


@asynccontextmanager
async def _serving(number: int, situation: str) -> AsyncIterator[str]:
    command = [sys.executable, "-m", "tests.bench.ui_server", str(number), situation]
    with unwrap_single_exception():
        async with trio.open_nursery() as nursery:
            start = partial(trio.run_process, command, stdout=subprocess.PIPE, check=False)
            process = await nursery.start(start)
            try:
                with trio.fail_after(_STARTUP_TIMEOUT_SECONDS):
                    url = await _address(process)
                yield url
            finally:
                nursery.cancel_scope.cancel()


async def _address(process: trio.Process) -> str:
    assert process.stdout is not None
    line = b""
    async for part in process.stdout:
        line += part
        if line.endswith(b"\n"):
            return line.decode().strip()
    raise BenchFailed("the server with the certificates has exited")


async def _fetch(url: str, address: str, repeats: int) -> Fetched:
    durations_ms = list[float]()
    size_bytes = 0
    async with httpx.AsyncClient(headers=ADMIN, trust_env=False, timeout=30) as client:
        for number in range(repeats + 1):
            began = time.perf_counter()
            response = await client.get(f"{url}/ui/{address}")
            if number:  # the first request runs with cold caches
                durations_ms.append((time.perf_counter() - began) * 1000)
            if response.status_code != httpx.codes.OK:
                raise BenchFailed(f"/ui/{address} answers {response.status_code}: {response.text[:300]}")
            size_bytes = response.num_bytes_downloaded
    return Fetched(durations_ms=durations_ms, size_bytes=size_bytes)


def _paint(url: str, repeats: int) -> Painted:
    with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as folder, sync_playwright() as playwright:
        browser = start_chromium(playwright, Path(folder))
        try:
            return _measure_first_paint(browser, url, repeats)
        finally:
            browser.close()


def _measure_first_paint(browser: Browser, url: str, repeats: int) -> Painted:
    first = browser.new_context()
    page = first.new_page()
    page.goto(f"{url}/ui/login")
    page.fill("input[name=secret]", "admin")
    page.click("button.primary")
    page.wait_for_url("**/ui/")
    bare = list[float]()
    cold = list[float]()
    warm = list[float]()
    size_bytes = 0
    for _ in range(repeats):
        context = browser.new_context()
        page = context.new_page()
        page.goto(f"{url}/health")
        bare.append(page.evaluate(_FIRST_PAINT))
        context.close()
        context = browser.new_context(storage_state=first.storage_state())
        page = context.new_page()
        for times in (cold, warm):
            page.goto(f"{url}/ui/")
            times.append(page.evaluate(_FIRST_PAINT))
            size_bytes = max(size_bytes, page.evaluate(_FETCHED))
        context.close()
    return Painted(bare=bare, cold=cold, warm=warm, size_bytes=size_bytes)


_FIRST_PAINT = """new Promise((done) => new PerformanceObserver((list) => {
    for (const entry of list.getEntriesByName('first-contentful-paint')) done(entry.startTime);
}).observe({type: 'paint', buffered: true}))"""
_FETCHED = """[...performance.getEntriesByType('navigation'), ...performance.getEntriesByType('resource')]
    .reduce((sum, entry) => sum + entry.transferSize, 0)"""
