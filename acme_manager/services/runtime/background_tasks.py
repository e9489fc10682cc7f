"""The registry of a node's background tasks. Each package registers its tasks in its `wiring.py`.

Nothing starts here: `app.py` runs the tasks once all services exist.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, ExitStack, contextmanager, suppress
from datetime import datetime, timedelta
from functools import partial

import attrs
import msgspec
import structlog
import trio
from prometheus_client import CollectorRegistry, Counter, Gauge

from acme_manager.domain.times import from_milliseconds, milliseconds
from acme_manager.errors import AcmeManagerError, Unavailable
from acme_manager.ports.clock import Clock
from acme_manager.ports.cluster import RingPort
from acme_manager.services.runtime.readiness import Dependencies, Look
from acme_manager.services.state.tables import Entries
from acme_manager.util.concurrency import Bell

_log = structlog.get_logger(__name__)

_UPKEEP_INTERVAL = 3600.0  # as in the Go original


_LAST_CHANCE = 3.0
_PAUSE = 30.0  # between updates of the shared map
_MOMENT = timedelta(seconds=5)  # most runs take less, and are shown once they have ended
_LONGEST_ERROR = 500
_GRACE = timedelta(seconds=2 * _PAUSE)  # other nodes learn of runs with a delay
_KEPT = timedelta(days=7)  # after the next run was due: the worker may have been switched off

Figures = Mapping[str, int]

# Worker names are metric labels, so they stay the same. These workers have a clearer name in pages and alerts.
_WORKER_TITLES = {
    "audit upkeep": "audit log maintenance",
    "challenges ahead": "preflight checks before renewals",
    "cut-off revocations": "interrupted revocations",
    "house CA": "private CA",
    "left TXT records": "TXT record cleanup",
    "limits": "rate limits",
    "map upkeep": "cluster state maintenance",
    "news of certificates": "discovery notifications",
    "operations": "bulk operations",
    "pasted keys": "search for exposed private keys",
    "revocation lists": "CRL check",
    "shared names": "check for names with several owners",
    "sightings": "discovery",
    "storage picture": "index snapshot",
    "strangers": "check for nodes of other clusters",
    "tokens of hosts": "host token cleanup",
}


@attrs.frozen(kw_only=True)
class WorkerRun:
    """The last run of a worker. Times are in UTC. For a run in progress, `ended` is the time of its last update."""

    worker: str
    node: str
    leader_only: bool  # otherwise every node has its own
    interval: float  # seconds between runs, unless something triggers one sooner
    began: datetime
    ended: datetime
    succeeded: datetime | None = None  # when a run on this node last succeeded
    error: str = ""  # why the run failed; empty if it succeeded
    failures: int = 0  # in a row, on this node
    figures: Figures = attrs.field(factory=dict)  # statistics of the run, by display name

    @property
    def title(self) -> str:
        """The worker's name in pages and alerts."""
        return _WORKER_TITLES.get(self.worker, self.worker)

    @property
    def under_way(self) -> bool:
        """Whether the run is in progress. Derived from other fields, so that older releases can read the record."""
        return not self.error and self.succeeded != self.ended

    @property
    def next(self) -> datetime:
        """When the next run is due."""
        return max(self.began + timedelta(seconds=self.interval), self.ended)

    def late(self, now: datetime) -> bool:
        """Return whether the next run is overdue, allowing for its duration and for the delay in learning of it."""
        return now > self.next + max(timedelta(seconds=self.interval), _GRACE)


class WorkerRuns:
    """Records the last run of each worker on this node.

    Runs of leader-only workers go into the shared map, so that every node can show them. Every write reaches all nodes,
    so runs with the same outcome as the previous run are published at most twice a minute.
    """

    def __init__(self, ring: RingPort, clock: Clock, registry: CollectorRegistry) -> None:
        self.ring = ring
        self._clock = clock
        self.failures = Counter(
            "acme_manager_worker_failures",
            "Number of failed runs of each background worker. If the number keeps rising, look for the cause in "
            "the server log",
            ["worker"],
            registry=registry,
        )
        gauge = partial(Gauge, registry=registry)
        help_text = "Unix time of a background worker's last successful run; 0 before the first"
        # Both only while the worker is active on this node: an alert detects a missing run.
        self.last_success = gauge("acme_manager_worker_last_success_timestamp_seconds", help_text, ["worker"])
        help_text = "Seconds between runs of a background worker, while the worker is active"
        self.interval = gauge("acme_manager_worker_interval_seconds", help_text, ["worker"])
        self._shared = Entries(ring, "pass/", _decode, _encode)  # by the worker's name
        self._own: dict[str, WorkerRun] = {}
        self._begun: dict[str, tuple[WorkerRun, Callable[[], Figures]]] = {}
        self._untold: set[str] = set()

    def all(self) -> Sequence[WorkerRun]:
        """Return each worker's last run, sorted by name: this node's run, or the leader's for leader-only workers."""
        latest = dict(self._shared.items())
        for local_run in (*self._own.values(), *self._under_way()):
            other_run = latest.get(local_run.worker)
            if other_run is None or other_run.ended <= local_run.ended:
                latest[local_run.worker] = local_run
        return [latest[worker] for worker in sorted(latest)]

    def has_ended(self, worker: str) -> bool:
        """Return whether a worker has finished a run, successfully or not, since the cluster started."""
        return any(run.worker == worker and (run.succeeded or run.error) for run in self.all())

    @contextmanager
    def noted(
        self, worker: str, interval: float, *, leader_only: bool = False, so_far: Callable[[], Figures] = dict
    ) -> Iterator[dict[str, int]]:
        """Record the run in the block and its outcome. The block puts its statistics into the yielded dict.

        `get_progress` returns statistics while the run is in progress. A run of a leader-only worker is recorded only
        if this node still leads at its end.
        """
        began = self._clock.now()
        stats = dict[str, int]()
        previous_run = self._own.get(worker)
        started_run = WorkerRun(
            worker=worker,
            node=self.ring.name,
            leader_only=leader_only,
            interval=interval,
            began=began,
            ended=began,
            succeeded=previous_run.succeeded if previous_run else None,
        )
        if previous_run is None or not previous_run.error:  # otherwise the last error must stay visible
            self._begun[worker] = started_run, so_far
        try:
            yield stats
        except Exception as failure:
            error = str(failure) if isinstance(failure, AcmeManagerError) else type(failure).__name__
            self._note(started_run, previous_run, stats, error or "failed")
            raise
        finally:
            self._begun.pop(worker, None)
        self._note(started_run, previous_run, stats)

    async def run(self) -> None:
        """Periodically publish runs that are in progress or had an unchanged outcome. Never returns."""
        while True:
            await trio.sleep(_PAUSE)
            for run in self._under_way():
                if run.leader_only:
                    self._tell(run)
            for worker in tuple(self._untold):
                self._tell(self._own[worker])

    def _under_way(self) -> Iterator[WorkerRun]:
        now = self._clock.now()
        for started_run, get_progress in tuple(self._begun.values()):
            if started_run.worker not in self._own or now - started_run.began >= _MOMENT:
                yield attrs.evolve(started_run, ended=now, figures=get_progress())

    async def forget_old(self) -> None:
        """As the leader, forget workers that have not been heard from for a week. Raises NotLeader, NoQuorum."""
        await self._shared.tidy(lambda _, run: self._clock.passed() > run.next + _KEPT)

    def _note(self, begun: WorkerRun, before: WorkerRun | None, figures: Figures, error: str = "") -> None:
        if begun.leader_only and not self.ring.leads():
            return
        now = self._clock.now()
        previous_failures = before.failures if before else 0
        run = attrs.evolve(
            begun,
            ended=now,
            succeeded=begun.succeeded if error else now,
            error=error[:_LONGEST_ERROR],
            failures=previous_failures + 1 if error else 0,
            figures=figures,
        )
        self._own[begun.worker] = run
        if run.leader_only:
            self._untold.add(run.worker)
            if before is None or bool(before.error) != bool(error):
                self._tell(run)

    def _tell(self, run: WorkerRun) -> None:
        self._untold.discard(run.worker)
        with suppress(Unavailable):  # no longer the leader: its successor records its own runs
            self._shared.put(run.worker, run)


def _encode(one: WorkerRun) -> bytes:
    record = attrs.asdict(one, filter=lambda field, value: field.name not in {"worker", "leader_only"} and bool(value))
    times = {name: milliseconds(value) for name, value in record.items() if isinstance(value, datetime)}
    return msgspec.json.encode(record | times)


def _decode(worker: str, value: bytes) -> WorkerRun:
    record = json.loads(value)
    times = {name: from_milliseconds(record[name]) for name in ("began", "ended", "succeeded") if name in record}
    return WorkerRun(**{**record, **times, "worker": worker, "leader_only": True})


Loop = Callable[[], Awaitable[None]]


async def saved_at_the_end(ring: RingPort, save: Callable[[], Awaitable[object]], saving: Loop) -> None:
    """Run a leader's save loop, and save once more if the node stops. Never returns."""
    try:
        await saving()
    finally:
        with trio.move_on_after(_LAST_CHANCE, shield=True):
            if ring.leads():  # still the leader, so the node is stopping
                try:
                    await save()
                except Unavailable as error:
                    _log.warning(
                        "cluster state not saved to storage at shutdown; its latest changes are lost if all nodes "
                        "stop. Check that storage is reachable and unsealed before you stop the other nodes",
                        error=str(error),
                    )


def within(block: Callable[[], AbstractAsyncContextManager[None]], loop: Loop) -> Loop:
    """Return a loop that runs `loop` inside the context manager."""

    async def run_in_context() -> None:
        async with block():
            await loop()

    return run_in_context


class WorkerGroup:
    """A group of background loops that start and stop together."""

    def __init__(self, runs: WorkerRuns, *, leader_only: bool = False) -> None:
        self.loops: list[Loop] = []
        self._runs = runs
        self._leader_only = leader_only

    def run(self, *loops: Loop) -> None:
        """Add loops. None of them returns."""
        self.loops += loops

    def every(
        self, period: float, name: str, work: Callable[[], Awaitable[Figures | None]], sooner: Bell | None = None
    ) -> None:
        """Add a worker, which pages and metrics show by its name."""
        self.run(self.worker(period, name, work, sooner))

    def worker(
        self, period: float, name: str, work: Callable[[], Awaitable[Figures | None]], sooner: Bell | None = None
    ) -> Loop:
        """Return a loop that runs `work` immediately and then every `period` seconds, without adding it to the group.

        A slow run delays the next, but none is skipped. A failed run is logged and counted, and the loop continues.
        `wakeup` triggers the next run early. Runs of leader-only workers are visible on every node.
        """
        trigger = sooner or Bell()
        runs = self._runs

        async def run_periodically() -> None:
            failures = runs.failures.labels(name)
            last_success = runs.last_success.labels(name)
            runs.interval.labels(name).set(period)
            try:
                while True:
                    began = trio.current_time()
                    try:
                        with runs.noted(name, period, leader_only=self._leader_only) as stats:
                            stats.update(await work() or {})
                    except Exception as error:  # noqa: BLE001 whatever it was, the next run may succeed
                        failures.inc()
                        reason = str(error)
                        _log.exception(
                            "background worker failed, will retry at its next run. If this recurs, fix the cause "
                            "shown in the error field, or report it as a bug",
                            worker=name,
                            error=reason,
                            next_in=period,
                            told="worker",
                        )
                    else:
                        last_success.set_to_current_time()
                    with trio.move_on_at(began + period):
                        await trigger.wait()
                    await trio.lowlevel.checkpoint()
            finally:
                runs.last_success.remove(name)
                runs.interval.remove(name)

        return run_periodically


class Duties:
    """Holds all background tasks of a node. `loaded` is set once a starting node may use storage."""

    def __init__(self, runs: WorkerRuns, dependencies: Dependencies, loaded: trio.Event) -> None:
        self.runs = runs
        self.dependencies = dependencies
        self._loaded = loaded
        self.always = WorkerGroup(runs)
        self.leading = WorkerGroup(runs, leader_only=True)
        """Tasks that start once a new leader knows which certificates exist."""
        self.terms: list[Callable[[int], Awaitable[None]]] = []
        """Tasks that start with a leadership term, and receive the term number."""
        self.upkeep: list[Callable[[], Awaitable[None]]] = []
        """Functions that remove old entries from the shared map. The leader calls them hourly."""
        self.loaders: list[Callable[[], Awaitable[None]]] = []
        """Functions with which a new leader reads storage before it accepts orders, and again after a rollback."""
        self.kept: list[str] = []
        """Prefixes of shared map entries that survive a restart of the whole cluster (leader/persisted_entries.py)."""
        self.always.run(self.leading.worker(_UPKEEP_INTERVAL, "map upkeep", self._tidy))
        self.again: list[Bell] = []
        """Wakeups to notify when the configuration has changed, or an operator may have fixed a dependency."""
        self._follow: list[Callable[[], AbstractContextManager[None]]] = []

    def follow(self, *following: Callable[[], AbstractContextManager[None]]) -> None:
        """Add subscriptions to the shared map. Add each after the subscriptions whose data it reads."""
        self._follow += following

    @contextmanager
    def following(self) -> Iterator[None]:
        """Keep all subscriptions active while the block runs."""
        with ExitStack() as stack:
            for subscribe in self._follow:
                stack.enter_context(subscribe())
            yield

    async def _tidy(self) -> None:
        for cleanup in self.upkeep:
            if self.runs.ring.leads():
                await cleanup()

    def watch(self, period: float, name: str, *looks: Look, once_loaded: bool = False) -> None:
        """Add a worker that probes dependencies of this node, for `/ready` and a metric."""

        async def run_probes() -> None:
            for probe in looks:
                await self.dependencies.look(probe)

        wakeup = Bell()
        self.again.append(wakeup)
        worker = self.always.worker(period, name, run_probes, wakeup)
        self.always.run(self.once_loaded(worker) if once_loaded else worker)

    def once_loaded(self, loop: Loop) -> Loop:
        """Return a loop that starts once storage may be used. Any earlier, the loop would only report errors."""

        async def wait_and_run() -> None:
            await self._loaded.wait()
            await loop()

        return wait_and_run
