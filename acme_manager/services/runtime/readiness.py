"""Health checks of a node's components and dependencies, for `/ready`."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping, Sequence

import structlog
import trio
from prometheus_client import CollectorRegistry, Gauge

from acme_manager.domain.runbook import entry_of
from acme_manager.errors import RingNotReady, StorageDenied, Unavailable, WrongStorage
from acme_manager.ports.cluster import Cluster

_PATIENCE = 3.0  # for a component that is reported together with others

Findings = Mapping[str, str | None]
"""An error message for each component, or None if the component works."""

Check = Callable[[], Awaitable[str | None]]
"""Returns None if the component works, otherwise an error message."""

Look = Callable[[], Awaitable[Findings]]
"""Checks one or more components."""

LatestDenial = Callable[[], StorageDenied | None]
"""Returns the error of the latest storage check, if storage responded but denied the login or a permission."""

_log = structlog.get_logger(__name__)


class Health:
    """Checks the required and the optional components of this node.

    A node without storage or without a leader still serves reads, so it must not be taken out of a load balancer.
    """

    def __init__(self, needed: Mapping[str, Check], others: Sequence[Look] = ()) -> None:
        self._needed = needed
        self._others: dict[Look, Findings] = {probe: {} for probe in others}
        self.latest: Findings = {}
        """Latest result of `refresh`, empty before the first.

        For pages, which must not wait for unavailable storage.
        """

    async def look(self) -> bool:
        """Check all parts, keep the result, and return whether it has changed."""
        results = {**await self.report(), **await self.others()}
        changed = results != self.latest
        self.latest = results
        return changed

    async def report(self) -> Findings:
        """Return the error, or None, of each required component."""
        return {part: await check() for part, check in self._needed.items()}

    async def others(self, within: float = math.inf) -> Findings:
        """Return the error, or None, of each optional component. A probe that times out keeps its last result."""
        for probe in self._others:
            with trio.move_on_after(within):
                self._others[probe] = await probe()
        return {part: error for results in self._others.values() for part, error in results.items()}


def trouble_of(cluster: Cluster) -> Unavailable | None:
    """Return why this node accepts no writes at the moment, or None if it does."""
    has_leader = cluster.leads() or cluster.leader_url() is not None
    return None if has_leader and cluster.storage.trouble is None else cluster.why_not()


async def check_ring(cluster: Cluster) -> str | None:
    """Return why the component `ring` fails `/ready`, or None.

    It fails when other nodes serve better: this node hasn't received their state yet, or uses the wrong storage.
    """
    error = trouble_of(cluster)
    if isinstance(error, WrongStorage) and cluster.leader() in {None, cluster.name}:
        return None
    return _told(error) if isinstance(error, WrongStorage | RingNotReady) else None


def describe_ring(cluster: Cluster) -> Findings:
    """Return the part `ring` of `/ready`, for information: without a leader a node still serves reads."""
    error = trouble_of(cluster)
    if error is None or isinstance(error, RingNotReady):
        return {"ring": None if error is None else str(error)}
    return {"ring": f"read-only: {_told(error)}"}


def _told(trouble: Unavailable) -> str:
    return f"{trouble}. {entry_of('wrong storage').advice}" if isinstance(trouble, WrongStorage) else str(trouble)


async def in_time(check: Check) -> str | None:
    """Return the check's result, or a timeout message: a hanging component must not hide the others."""
    with trio.move_on_after(_PATIENCE):
        return await check()
    return f"no response within {_PATIENCE:g} s"


class Dependencies:
    """Keeps the latest health of each dependency, logs changes, and exports failures as a metric."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.ends: dict[str, float] = {}
        """Expiry time (Unix seconds) of each dependency that has one, even if no action is needed yet."""
        self._found: dict[Look, Findings] = {}
        self._gauge = Gauge(
            "acme_manager_dependency_error",
            "1 while a dependency of this node is failing; /ready shows the error",
            ["part"],
            registry=registry,
        )

    async def look(self, look: Look) -> None:
        """Run a probe, and replace its previous results."""
        previous = self._found.get(look, {})
        results = await look()
        self._found[look] = results
        for part in previous.keys() - results.keys():
            self._gauge.remove(part)
        for part, error in results.items():
            self._gauge.labels(part).set(1 if error else 0)
            if error and error != previous.get(part):
                _log.warning("dependency is failing", part=part, error=error, remedy=entry_of(part).advice, told="part")
            elif previous.get(part) and not error:
                _log.info("dependency has recovered", part=part)

    def told(self) -> Findings:
        """Return the error of each dependency, followed by advice."""
        errors = {part: error and f"{error.rstrip('.')}." for part, error in self.all().items()}
        return {part: error and f"{error} {entry_of(part).standing}" for part, error in errors.items()}

    def all(self) -> Findings:
        """Return the latest results of all probes, sorted by dependency."""
        return dict(sorted(item for results in self._found.values() for item in results.items()))
