"""Health checks of a node's components and dependencies, for `/ready`."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping, Sequence

import structlog
import trio
from prometheus_client import CollectorRegistry, Gauge

from acme_manager.common.errors import ClusterNotReady, StorageDenied, Unavailable, WrongStorage
from acme_manager.common.ports.cluster import Cluster
from acme_manager.domain.alerts.runbook import get_runbook_entry

_CHECK_TIMEOUT_SECONDS = 3.0  # for a component that is reported together with others

HealthResults = Mapping[str, str | None]
"""An error message for each component, or None if the component works."""

HealthCheck = Callable[[], Awaitable[str | None]]
"""Returns None if the component works, otherwise an error message."""

HealthProbe = Callable[[], Awaitable[HealthResults]]
"""Checks one or more components."""

LatestDenial = Callable[[], StorageDenied | None]
"""Returns the error of the latest storage check, if storage responded but denied the login or a permission."""

_log = structlog.get_logger(__name__)


class NodeHealthChecker:
    """Checks the required and the optional components of this node.

    A node without storage or without a leader still serves reads, so it must not be taken out of a load balancer,
    unless the other nodes may be working without it.
    """

    def __init__(self, required_checks: Mapping[str, HealthCheck], optional_probes: Sequence[HealthProbe] = ()) -> None:
        self._required_checks = required_checks
        self._optional_results: dict[HealthProbe, HealthResults] = {probe: {} for probe in optional_probes}
        self.latest: HealthResults = {}
        """Latest result of `refresh`, empty before the first.

        For pages, which must not wait for unavailable storage.
        """
        self.rollout_error: str | None = "this node has just started"
        """Why a rollout must not stop the next node yet, or None (services/node_checks/rollout.py)."""
        self.is_stopping = False

    @property
    def storage_error(self) -> str | None:
        """Why storage failed the latest check; None if the check passed or has not run yet."""
        return self.latest.get("storage")

    async def refresh(self) -> bool:
        """Check all parts, keep the result, and return whether it has changed."""
        results = {**await self.check_required_components(), **await self.check_optional_components()}
        changed = results != self.latest
        self.latest = results
        return changed

    async def check_required_components(self) -> HealthResults:
        """Return the error, or None, of each required component."""
        return {part: await check() for part, check in self._required_checks.items()}

    async def check_optional_components(self, timeout: float = math.inf) -> HealthResults:
        """Return the error, or None, of each optional component. A probe that times out keeps its last result."""
        for probe in self._optional_results:
            with trio.move_on_after(timeout):
                self._optional_results[probe] = await probe()
        return {part: error for results in self._optional_results.values() for part, error in results.items()}


def get_write_unavailable_error(cluster: Cluster) -> Unavailable | None:
    """Return why this node accepts no writes at the moment, or None if it does."""
    has_leader = cluster.is_leader() or cluster.get_leader_url() is not None
    is_storage_usable = cluster.storage.error is None and not cluster.storage.awaits_conversion
    return None if has_leader and is_storage_usable else cluster.explain_why_not_writable()


async def check_cluster_readiness(cluster: Cluster) -> str | None:
    """Return why the component `ring` fails `/ready`, or None.

    It fails when other nodes serve better: this node hasn't received their state yet, or uses the wrong storage.
    It also fails until old storage is converted.
    """
    error = get_write_unavailable_error(cluster)
    if cluster.storage.awaits_conversion:
        return str(error)
    if isinstance(error, WrongStorage) and cluster.get_leader_name() in {None, cluster.name}:
        return None
    return _format_error_with_advice(error) if isinstance(error, WrongStorage | ClusterNotReady) else None


def describe_cluster_health(cluster: Cluster) -> HealthResults:
    """Return the part `ring` of `/ready`, for information: without a leader a node still serves reads."""
    error = get_write_unavailable_error(cluster)
    if error is None or isinstance(error, ClusterNotReady):
        return {"ring": None if error is None else str(error)}
    return {"ring": f"read-only: {_format_error_with_advice(error)}"}


def _format_error_with_advice(error: Unavailable) -> str:
    return f"{error}. {get_runbook_entry('wrong storage').advice}" if isinstance(error, WrongStorage) else str(error)


async def run_check_with_timeout(check: HealthCheck) -> str | None:
    """Return the check's result, or a timeout message: a hanging component must not hide the others."""
    with trio.move_on_after(_CHECK_TIMEOUT_SECONDS):
        return await check()
    return f"no response within {_CHECK_TIMEOUT_SECONDS:g} s"


class DependencyHealthTracker:
    """Keeps the latest health of each dependency, logs changes, and exports failures as a metric."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.expiry_times: dict[str, float] = {}
        """Expiry time (Unix seconds) of each dependency that has one, even if no action is needed yet."""
        self.clock_offsets: Mapping[str, float] = {}
        """By how many seconds this node's clock is ahead of each other node's clock, and of `storage`."""
        self._results: dict[HealthProbe, HealthResults] = {}
        self._gauge = Gauge(
            "acme_manager_dependency_error",
            "1 while a dependency of this node is failing; /ready shows the error",
            ["part"],
            registry=registry,
        )

    async def run_probe(self, probe: HealthProbe) -> None:
        """Run a probe, and replace its previous results."""
        previous = self._results.get(probe, {})
        results = await probe()
        self._results[probe] = results
        for part in previous.keys() - results.keys():
            self._gauge.remove(part)
        for part, error in results.items():
            self._gauge.labels(part).set(1 if error else 0)
            if error and error != previous.get(part):
                _log.warning(
                    "dependency is failing",
                    part=part,
                    error=error,
                    remedy=get_runbook_entry(part).advice,
                    alerted_as="part",
                )
            elif previous.get(part) and not error:
                _log.info("dependency has recovered", part=part)

    def errors_with_advice(self) -> HealthResults:
        """Return the error of each dependency, followed by advice."""
        errors = {part: error and f"{error.rstrip('.')}." for part, error in self.latest_results().items()}
        return {part: error and f"{error} {get_runbook_entry(part).alert_advice}" for part, error in errors.items()}

    def latest_results(self) -> HealthResults:
        """Return the latest results of all probes, sorted by dependency."""
        return dict(sorted(item for results in self._results.values() for item in results.items()))
