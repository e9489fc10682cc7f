"""`scripts/bench renewals`: measures the leader's renewal checks with very many certificates."""

from __future__ import annotations

import gc
import time
from datetime import timedelta
from functools import partial

import trio
from trio.testing import MockClock

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.renewal.plan import RenewalState, parse_renewal_window, pick_renewal_time
from acme_manager.domain.times import format_go_time, to_unix_milliseconds
from acme_manager.server.services.renewal.renewals import RenewalScheduler
from acme_manager.server.services.state.state import ClusterState
from tests.bench import machine
from tests.bench.figures import say, spread, table
from tests.unit.server.services.harness import NOW
from tests.unit.server.services.renewal.harness import open_renewing

_LIFE = timedelta(days=90)
_QUARTER = 15 * 60.0  # seconds


async def bench_renewals(certificates: int, rounds: int) -> None:
    """Print the cost of the initial scan, and of checks in which few or no certificates are due."""
    say(f"renewals: {certificates} certificates of 90 days, each asked about every 6 hours (ARI)")
    for label, value in machine.description().items():
        say(f"  {label}: {value}")
    clock = MockClock()
    await trio.to_thread.run_sync(partial(trio.run, _measure, clock, certificates, rounds, clock=clock))


async def _measure(clock: MockClock, certificates: int, rounds: int) -> None:
    async with open_renewing() as renewing:
        state = renewing.harness.state
        renewals = renewing.renewals
        renewing.budget.full = 3600.0, "this is about looking, and not about ordering"
        for number in range(certificates):
            _add(state, number, certificates)
        gc.collect()
        async with renewals.leadership_term():
            stock = [await _round(renewals, state)]
            idle = []
            busy = []
            for _ in range(rounds):
                idle.append(await _round(renewals, state))
                clock.jump(_QUARTER)
                busy.append(await _round(renewals, state))
    seen = {"a new leader takes stock": stock, "a round at once after that": idle, "a round 15 minutes later": busy}
    rows = [
        (label, spread([due for due, _ in samples], 0), spread([ms for _, ms in samples], 2))
        for label, samples in seen.items()
    ]
    say(table([("what", "due", "CPU ms"), *rows]))


async def _round(renewals: RenewalScheduler, state: ClusterState) -> tuple[int, float]:
    """Return the number of certificates that became due, and the CPU milliseconds excluding garbage collection."""
    before = time.process_time()
    changed_keys = set[str]()
    gc.disable()
    with state.renewals.watch_changes(changed_keys.add):
        await renewals.run_once()
    spent = (time.process_time() - before) * 1000
    gc.enable()
    return len(changed_keys), spent


def _add(state: ClusterState, number: int, count: int) -> None:
    start = NOW - _LIFE * 0.75 * (number / count)
    key = f"owner/test/host{number}.example.com"
    due = pick_renewal_time(start, start + _LIFE, parse_renewal_window("20-30"), key).at
    while due <= NOW:  # it would have been renewed
        start += timedelta(days=7)
        due = pick_renewal_time(start, start + _LIFE, parse_renewal_window("20-30"), key).at
    certificate = Certificate(
        owner="owner",
        issuer="test",
        domain=f"host{number}.example.com",
        fingerprint=f"{number:064x}",
        serial=f"{number:x}",
        expires=format_go_time(start + _LIFE),
        renewal_date=format_go_time(due),
        issued_at=to_unix_milliseconds(start),
    )
    state.certificates.put(key, certificate)
    next_ari_check = NOW + timedelta(hours=6) + timedelta(seconds=number % 3600)
    state.renewals.put(key, RenewalState(leaf=certificate.fingerprint, ask_at=next_ari_check))


if __name__ == "__main__":
    trio.run(bench_renewals, 100_000, 20)
