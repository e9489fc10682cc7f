"""The response of `/ready`: what works and what does not."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping, Sequence

import structlog
import trio
from prometheus_client import CollectorRegistry, Gauge

from acme_manager.domain.runbook import entry_of
from acme_manager.errors import RingNotReady, StorageDenied, Unavailable, WrongStorage
from acme_manager.ports.cluster import Cluster

_PATIENCE = 3.0  # seconds for a part that is shown alongside others

Findings = Mapping[str, str | None]
"""The name of each part, with None or what is wrong with it, in plain words."""

Check = Callable[[], Awaitable[str | None]]
"""Returns None if the part works, else what is wrong with it, in plain words."""

Look = Callable[[], Awaitable[Findings]]
"""Looks at one or more parts."""

LatestDenial = Callable[[], StorageDenied | None]
"""Returns the error of the latest storage check, if storage responded but denied the login or a permission."""

_log = structlog.get_logger(__name__)


class Health:
    """Checks the parts that this node can't serve without, and those without which it serves less.

    A node without storage or without a leader still answers reads, so it must not be taken out of a load balancer.
    """

    def __init__(self, needed: Mapping[str, Check], others: Sequence[Look] = ()) -> None:
        self._needed = needed
        self._others: dict[Look, Findings] = {look: {} for look in others}
        self.latest: Findings = {}
        """Latest result of `look`, empty before the first. For pages, which must not wait for unavailable storage."""

    async def look(self) -> bool:
        """Check all parts, keep the result, and return whether it has changed."""
        found = {**await self.report(), **await self.others()}
        changed, self.latest = found != self.latest, found
        return changed

    async def report(self) -> Findings:
        """Return the name of each required part, with None or what is wrong."""
        return {part: await check() for part, check in self._needed.items()}

    async def others(self, within: float = math.inf) -> Findings:
        """Return the same for parts without which the node still serves. Who takes longer is as it was found last."""
        for look in self._others:
            with trio.move_on_after(within):
                self._others[look] = await look()
        return {part: wrong for findings in self._others.values() for part, wrong in findings.items()}


def trouble_of(cluster: Cluster) -> Unavailable | None:
    """Return why this node accepts no writes at the moment, or None if it does."""
    led = cluster.leads() or cluster.leader_url() is not None
    return None if led and cluster.storage.trouble is None else cluster.why_not()


async def check_ring(cluster: Cluster) -> str | None:
    """Return why the part `ring` makes `/ready` fail, if it does.

    That is when other nodes serve better: this one hasn't received their state yet, or has not the cluster's storage.
    """
    trouble = trouble_of(cluster)
    if isinstance(trouble, WrongStorage) and cluster.leader() in {None, cluster.name}:
        return None
    return _told(trouble) if isinstance(trouble, WrongStorage | RingNotReady) else None


def describe_ring(cluster: Cluster) -> Findings:
    """Return the part `ring` of `/ready`, for information: without a leader a node still serves reads."""
    trouble = trouble_of(cluster)
    if trouble is None or isinstance(trouble, RingNotReady):
        return {"ring": None if trouble is None else str(trouble)}
    return {"ring": f"read-only: {_told(trouble)}"}


def _told(trouble: Unavailable) -> str:
    return f"{trouble}. {entry_of('wrong storage').advice}" if isinstance(trouble, WrongStorage) else str(trouble)


async def in_time(check: Check) -> str | None:
    """Return what a check finds, or that it takes too long: a part that never answers must not hide the others."""
    with trio.move_on_after(_PATIENCE):
        return await check()
    return f"no response within {_PATIENCE:g} s"


class Dependencies:
    """The latest findings. Every change is logged, and a metric shows what does not work."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.ends: dict[str, float] = {}
        """Until when parts work that end at a known time (Unix seconds), also if nobody has to do anything yet."""
        self._found: dict[Look, Findings] = {}
        self._gauge = Gauge(
            "acme_manager_dependency_error",
            "1 while a dependency of this node is failing; /ready shows the error",
            ["part"],
            registry=registry,
        )

    async def look(self, look: Look) -> None:
        """Take one look, and replace what the last one has found."""
        before, found = self._found.get(look, {}), await look()
        self._found[look] = found
        for part in before.keys() - found.keys():
            self._gauge.remove(part)
        for part, wrong in found.items():
            self._gauge.labels(part).set(1 if wrong else 0)
            if wrong and wrong != before.get(part):
                _log.warning("dependency is failing", part=part, error=wrong, remedy=entry_of(part).advice, told="part")
            elif before.get(part) and not wrong:
                _log.info("dependency has recovered", part=part)

    def told(self) -> Findings:
        """Return what is wrong with each part, and what to do about it."""
        found = {part: wrong and f"{wrong.rstrip('.')}." for part, wrong in self.all().items()}
        return {part: wrong and f"{wrong} {entry_of(part).standing}" for part, wrong in found.items()}

    def all(self) -> Findings:
        """Return all findings, by part."""
        return dict(sorted(one for found in self._found.values() for one in found.items()))
