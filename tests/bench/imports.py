"""Measures the import time of the server, compared with that of its dependencies."""

from __future__ import annotations

import os
import resource
import subprocess
import sys

from tests.bench.figures import ratio, say, spread, table

# The package `dns` itself is empty.
_BASE = (
    "trio, hypercorn, quart_trio, httpx, hvac, acme, cryptography, dns.resolver, attrs, cattrs, prometheus_client, yaml"
)
_IMPORTS = {
    "its base packages": f"import {_BASE}",
    "the server": "from acme_manager.common.cli import start; start.import_plainly(); import acme_manager.server.app",
}
_RUNS = 5  # in each round


async def bench_imports(rounds: int) -> None:
    """Print the CPU time of fresh processes, taking turns."""
    say(f"imports: {rounds * _RUNS} processes each")
    for code in _IMPORTS.values():
        _cpu(code)  # compiles what has changed
    seen: dict[str, list[float]] = {label: [] for label in _IMPORTS}
    for _ in range(rounds * _RUNS):
        for label, code in _IMPORTS.items():
            seen[label].append(_cpu(code))
    base = seen["its base packages"]
    rows = [(label, spread(times, 2), ratio(times, base, 2)) for label, times in seen.items()]
    say(table([("", "CPU s", "times the base packages"), *rows]))


def _cpu(code: str) -> float:
    """Return the CPU seconds of a process that runs the code, with garbage collection off as in the server."""
    environ = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run([sys.executable, "-c", f"import gc; gc.disable(); {code}"], env=environ, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
