"""Creates the metrics registry of a process, with the process and build metrics.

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

from acme_manager.common.build import get_build_info
from acme_manager.common.observability.recent_warnings import recent_warnings

METRIC_PREFIX = "acme_manager"

_GOARCH_BY_MACHINE = {"x86_64": "amd64", "aarch64": "arm64"}


def create_metrics_registry(program: str) -> CollectorRegistry:
    """Create a registry with the metrics of the process and the build information of `program`, server or client."""
    disable_created_metrics()  # type: ignore[no-untyped-call] # a second series per counter that nobody needs
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    PlatformCollector(registry=registry)
    GCCollector(registry=registry)
    registry.register(recent_warnings.warning_counter)
    # The label names are those of the Go original, because dashboards join on them.
    build_info = get_build_info()
    labels = {
        "version": build_info.version,
        "revision": build_info.revision,
        "branch": build_info.branch,
        "tags": "",
        "goversion": f"python{platform.python_version()}",
        "goos": sys.platform,
        "goarch": _GOARCH_BY_MACHINE.get(platform.machine(), platform.machine()),
    }
    # Dashboards for earlier and later versions of the Go original use different names.
    for name in ("build_info", f"{program}_build_info"):
        gauge = Gauge(
            f"{METRIC_PREFIX}_{name}", "Version and platform of the program; always 1", labels, registry=registry
        )
        gauge.labels(**labels).set(1)
    return registry


def initialize_counter_labels(counter: Counter, *label_values: Iterable[str]) -> Counter:
    """Start a counter at 0 for each combination of label values, so that Prometheus sees the first increase."""
    for values in product(*label_values):
        counter.labels(*values)
    return counter


class ExactNameCounter(Collector):
    """A counter that is exposed under exactly its name.

    Some counters of the Go original lack the suffix `_total`, which the library appends to every counter and
    OpenMetrics requires; so they are exposed without a type. `rate()` and `increase()` work without one.
    """

    def __init__(self, name: str, help_text: str, registry: CollectorRegistry) -> None:
        self._name = name
        self._help_text = help_text
        self._count = 0
        registry.register(self)

    def inc(self) -> None:
        """Increment by one."""
        self._count += 1

    @override
    def collect(self) -> Iterator[Metric]:
        yield UnknownMetricFamily(self._name, self._help_text, self._count)
