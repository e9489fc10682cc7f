"""The metrics registry of a process, and what it can report before anything runs.

Every subsystem has one class that registers all its metrics, named `acme_manager_…`, on the registry it is given.
"""

from __future__ import annotations

import platform
import sys
from collections.abc import Iterable, Iterator
from itertools import product

from prometheus_client import CollectorRegistry, Counter, Gauge, disable_created_metrics
from prometheus_client.core import Metric, UnknownMetricFamily
from prometheus_client.gc_collector import GCCollector
from prometheus_client.platform_collector import PlatformCollector
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector
from typing_extensions import override

from acme_manager.build import build
from acme_manager.observability.recent_warnings import memory

PREFIX = "acme_manager"

_MACHINES = {"x86_64": "amd64", "aarch64": "arm64"}


def new_registry(program: str) -> CollectorRegistry:
    """Create a registry with the metrics of the process and the build information of `program`, server or client."""
    disable_created_metrics()  # type: ignore[no-untyped-call] # a second series per counter that nobody needs
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    PlatformCollector(registry=registry)
    GCCollector(registry=registry)
    registry.register(memory.lines)
    # The label names are those of the Go original, because dashboards join on them.
    known = build()
    facts = {
        "version": known.version,
        "revision": known.revision,
        "branch": known.branch,
        "tags": "",
        "goversion": f"python{platform.python_version()}",
        "goos": sys.platform,
        "goarch": _MACHINES.get(platform.machine(), platform.machine()),
    }
    for name in (
        "build_info",
        f"{program}_build_info",
    ):  # for dashboards of earlier and of later versions of the Go original
        info = Gauge(f"{PREFIX}_{name}", "Version and platform of the program; always 1", facts, registry=registry)
        info.labels(**facts).set(1)
    return registry


def from_zero(counter: Counter, *labels: Iterable[str]) -> Counter:
    """Have a counter start at 0 for these values of its labels: of others, Prometheus can't see the first increase."""
    for values in product(*labels):
        counter.labels(*values)
    return counter


class ExactCounter(Collector):
    """A counter that is exposed under exactly its name.

    Some counters of the Go original lack the suffix `_total`, which the library appends to every counter and
    OpenMetrics requires; so they are exposed without a type. `rate()` and `increase()` work without one.
    """

    def __init__(self, name: str, help: str, registry: CollectorRegistry) -> None:
        self._name, self._help, self._count = name, help, 0
        registry.register(self)

    def inc(self) -> None:
        """Increment by one."""
        self._count += 1

    @override
    def collect(self) -> Iterator[Metric]:
        yield UnknownMetricFamily(self._name, self._help, self._count)
