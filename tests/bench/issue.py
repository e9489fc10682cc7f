"""`scripts/bench issue`: compares certificates per second and CPU per certificate with other ACME clients."""

from __future__ import annotations

import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

import attrs
import trio

from acme_manager.common.util.concurrency import unwrap_single_exception
from tests.bench import machine
from tests.bench.contenders import BARE, CERTBOT, CONTENDERS, LEGO, OURS, Contender, Run
from tests.bench.figures import ratio, say, spread, table
from tests.bench.servers import BenchFailed, Wedged, open_parts, still_issues

ATTEMPTS = 4
_TARGET_PEERS = 20.0
_TARGET_BARE = 0.8
_TARGET_CPU_RATIO = 1.5


@attrs.frozen(kw_only=True)
class Plan:
    """The benchmark's parameters. `peers` is the number of certificates for lego and certbot, which are slow."""

    rounds: int
    certificates: int
    peers: int
    in_flight: int
    contenders: Mapping[str, Contender]

    def count(self, name: str) -> int:
        """Return the number of certificates for a contender."""
        return self.peers if name in {LEGO, CERTBOT} else self.certificates

    def limit(self, name: str) -> float:
        """Return the seconds after which a run is checked for a hang: several times the slowest run observed."""
        return 30 + self.count(name) * (3.0 if name in {LEGO, CERTBOT} else 0.3)


async def bench_issue(plan: Plan) -> None:
    """Run all contenders `rounds` times in rotating order, and print the results."""
    say(f"issue: {plan.certificates} EC P-256 certificates by dns-01 against Pebble, {plan.in_flight} in flight")
    for label, value in machine.description().items():
        say(f"  {label}: {value}")
    say(f"  load average before: {machine.load()}")
    runs: dict[str, list[Run]] = {name: [] for name in plan.contenders}
    wedged: list[str] = []
    order = list(plan.contenders)
    for number in range(plan.rounds):
        first = number % len(order)
        for name in (*order[first:], *order[:first]):
            run = await _run_with_retries(name, plan, wedged)
            runs[name].append(run)
            say(
                f"  round {number + 1}  {name:<12} {run.certificates:4} in {run.cost.wall:6.2f} s = {run.rate:6.1f}/s,"
                f" {run.cpu_ms:6.1f} ms CPU each; others used {run.cost.others / run.cost.wall:.2f} CPUs"
            )
    say(f"  load average after: {machine.load()}")
    if wedged:
        say(f"  Pebble hung in {len(wedged)} runs, which were repeated with a new Pebble: {', '.join(wedged)}")
    _report(runs)


async def _run_with_retries(name: str, plan: Plan, wedged: list[str]) -> Run:
    for _ in range(ATTEMPTS):
        try:
            return await _run_once(plan.contenders[name], plan.count(name), plan.in_flight, plan.limit(name))
        except Wedged:
            wedged.append(name)
    raise BenchFailed(f"Pebble hung {ATTEMPTS} times in a row with {name}")


async def _run_once(contender: Contender, count: int, in_flight: int, limit: float) -> Run:
    """Run once with new test servers. Raises Wedged if Pebble hangs."""
    with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as folder:
        async with open_parts(Path(folder)) as parts:
            failure: Exception
            try:
                with unwrap_single_exception(), trio.fail_after(limit):
                    return await contender(Path(folder), parts, count, in_flight)
            except trio.TooSlowError:
                failure = BenchFailed(f"the run timed out after {limit:.0f} s, although Pebble still works")
            except BenchFailed as error:
                failure = error
            if await still_issues(parts):
                raise failure
            raise Wedged from failure


def _report(runs: Mapping[str, Sequence[Run]]) -> None:
    rows = [["", "certificates/s", "CPU ms each", *_PARTS, "others' CPUs"]]
    for name, results in runs.items():
        rows.append(
            [
                name,
                spread([run.rate for run in results]),
                spread([run.cpu_ms for run in results]),
                *(
                    spread([1000 * run.cost.parts.get(part, 0.0) / run.certificates for run in results])
                    for part in _PARTS
                ),
                spread([run.cost.others / run.cost.wall for run in results], 2),
            ]
        )
    say("\nmedian (minimum - maximum); the CPU of Pebble, BIND and OpenBao is in ms per certificate, too")
    say(table(rows))
    if OURS not in runs:
        return
    rate = {name: [run.rate for run in results] for name, results in runs.items()}
    say("")
    for name in (LEGO, CERTBOT):
        if name in runs:
            say(f"ours / {name}: {ratio(rate[OURS], rate[name])} x (target: {_TARGET_PEERS:.0f})")
    if BARE in runs:
        say(f"ours / bare loop: {ratio(rate[OURS], rate[BARE], 2)} (target: {_TARGET_BARE})")
        cpu_ms = {
            name: [run.cpu_ms for run in results] for name, results in runs.items() if name not in {LEGO, CERTBOT}
        }
        bare_cpu_ms = cpu_ms.pop(BARE)
        for name, values in cpu_ms.items():
            say(f"CPU of {name} / bare loop: {ratio(values, bare_cpu_ms, 2)} (target: {_TARGET_CPU_RATIO})")
    for name in runs.keys() - CONTENDERS.keys():
        cpu_ratio = ratio([run.cpu_ms for run in runs[OURS]], [run.cpu_ms for run in runs[name]], 2)
        say(f"CPU of {OURS} / {name}: {cpu_ratio}")
    say(f"CPU of our server per certificate: {spread([run.cpu_ms for run in runs[OURS]])} ms")


_PARTS = ("Pebble", "BIND", "OpenBao")
