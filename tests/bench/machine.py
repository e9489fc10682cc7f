"""Measures the CPU seconds of a run's processes, and the machine's other load during the run."""

from __future__ import annotations

import json
import os
import platform
import resource
import statistics
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import attrs

REFERENCE_BASELINE_MS = 15.5  # the result of `baseline` on the reference machine, for which tests state CPU limits
_TICKS = os.sysconf("SC_CLK_TCK")


@attrs.define(kw_only=True)
class Cost:
    """Filled in when the measured block has ended. Everything is in seconds."""

    wall: float = 0.0
    own: float = 0.0  # CPU of this process
    children: float = 0.0  # CPU of its children that ended meanwhile
    parts: Mapping[str, float] = attrs.field(factory=dict)  # CPU of the processes named
    others: float = 0.0  # all other CPU time on the machine, including steal time


@contextmanager
def measured(parts: Mapping[str, int]) -> Iterator[Cost]:
    """Measure a block; `parts` are the ids of processes that live throughout."""
    cost = Cost()
    before = {name: cpu_of(pid) for name, pid in parts.items()}
    own = _cpu(resource.RUSAGE_SELF)
    children = _cpu(resource.RUSAGE_CHILDREN)
    busy = _busy()
    began = time.perf_counter()
    yield cost
    cost.wall = time.perf_counter() - began
    cost.own, cost.children = _cpu(resource.RUSAGE_SELF) - own, _cpu(resource.RUSAGE_CHILDREN) - children
    cost.parts = {name: cpu_of(pid) - before[name] for name, pid in parts.items()}
    cost.others = max(0.0, _busy() - busy - cost.own - cost.children - sum(cost.parts.values()))


def cpu_of(pid: int) -> float:
    """User and system CPU seconds of a process and of the children that it has waited for (proc(5), `stat`)."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return sum(map(int, fields[11:15])) / _TICKS


def stolen() -> float:
    """Return the steal time in seconds: CPU time that the hypervisor gave to other machines."""
    return int(_lines("/proc/stat")[0].split()[8]) / _TICKS


def slowness() -> float:
    """Return this machine's CPU time relative to that of the reference machine."""
    return baseline() / REFERENCE_BASELINE_MS


def baseline() -> float:
    """Return the median of 20 samples of the baseline workload, in milliseconds."""
    return statistics.median(sample_baseline() for _ in range(20))


def sample_baseline() -> float:
    """Return the milliseconds of CPU time that it takes to write and read 1,000 records."""
    record = {f"field {number}": "x" * number for number in range(30)}
    before = time.process_time()
    for _ in range(1000):
        json.loads(json.dumps(record))
    return 1000 * (time.process_time() - before)


def load() -> str:
    """The load average over 1, 5 and 15 minutes."""
    return " ".join(f"{average:.2f}" for average in os.getloadavg())


def description() -> Mapping[str, str]:
    """Describe the machine on which the benchmark runs."""
    cpu = next((line for line in _lines("/proc/cpuinfo") if line.startswith("model name")), ": unknown")
    memory = next((line for line in _lines("/proc/meminfo") if line.startswith("MemTotal")), "MemTotal: 0 kB")
    return {
        "CPU": f"{len(os.sched_getaffinity(0))} x {cpu.partition(':')[2].strip()}",
        "memory": f"{int(memory.split()[1]) / 2**20:.0f} GiB",
        "system": f"{platform.system()} {platform.release()}, Python {platform.python_version()}",
    }


def _cpu(who: int) -> float:
    usage = resource.getrusage(who)
    return usage.ru_utime + usage.ru_stime


def _busy() -> float:
    """CPU seconds of the whole machine that were not idle, since it was started."""
    user, nice, system, _idle, _iowait, irq, softirq, steal = map(int, _lines("/proc/stat")[0].split()[1:9])
    return (user + nice + system + irq + softirq + steal) / _TICKS


def _lines(path: str) -> list[str]:
    return Path(path).read_text().splitlines()
