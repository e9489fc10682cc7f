"""The registry of a node's background tasks. Each package registers its tasks in its `wiring.py`.

Nothing starts here: `app.py` runs the tasks once all services exist.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, ExitStack, contextmanager, suppress
from datetime import datetime, timedelta
from functools import lru_cache, partial

import attrs
import msgspec
import structlog
import trio
from prometheus_client import CollectorRegistry, Counter, Gauge

from acme_manager.common.errors import (
    AcmeManagerError,
    NoQuorum,
    NotLeader,
    OutcomeUnknown,
    StaleVersion,
    StorageDenied,
    StorageUnavailable,
    Unavailable,
)
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.cluster import ClusterPort
from acme_manager.common.util.concurrency import WakeupEvent
from acme_manager.domain.alerts.facts import ProblemFacts
from acme_manager.domain.times import from_unix_milliseconds, to_unix_milliseconds
from acme_manager.server.services.runtime.readiness import DependencyHealthTracker, HealthProbe
from acme_manager.server.services.state.tables import SharedMapRecords

_log = structlog.get_logger(__name__)

_MAP_CLEANUP_INTERVAL_SECONDS = 3600.0  # as in the Go original


_SHUTDOWN_SAVE_TIMEOUT_SECONDS = 3.0
_PUBLISH_INTERVAL_SECONDS = 30.0  # between updates of the shared map
_SHOW_IN_PROGRESS_AFTER = timedelta(seconds=5)  # most runs take less, and are shown once they have ended
_FAILOVER_ERRORS = (NotLeader, NoQuorum, OutcomeUnknown, StaleVersion, StorageUnavailable)
_FAILOVER_RETRY_DELAY_SECONDS = 10.0
_MAX_ERROR_CHARS = 500
# In the shared map, a run's cause is a prefix of its error.
_ERROR_PREFIX_BY_CAUSE = {"storage": "Storage error: ", "cluster": "Cluster error: "}
_MIN_OVERDUE_GRACE = timedelta(seconds=2 * _PUBLISH_INTERVAL_SECONDS)  # other nodes learn of runs with a delay
_RUN_RETENTION = timedelta(days=7)  # after the next run was due: the worker may have been switched off

WorkerStats = Mapping[str, int]

# Worker names are metric labels, so they stay the same. These workers have a clearer name in pages and alerts.
_WORKER_TITLES = {
    "audit upkeep": "audit log maintenance",
    "house CA": "private CA",
    "last backup": "backup age check",
    "left TXT records": "TXT record cleanup",
    "map upkeep": "cluster state maintenance",
    "news of certificates": "discovery notifications",
    "operations": "bulk operations",
    "leaked versions": "search for compromised keys on hosts",
    "pasted keys": "search for exposed private keys",
    "revocation lists": "CRL check",
    "deleted certificates": "count of deleted certificates",
    "shared names": "check for names with several owners",
    "sightings": "discovery",
    "storage picture": "index snapshot",
    "strangers": "check for nodes of other clusters",
}
# List every removed worker of the leader here, or its last run is reported as overdue after a rolling upgrade.
_REPLACED_WORKERS = {
    "pasted keys": ("host token migration", "tokens of hosts"),
    "record storage": ("limits", "sightings", "silences"),
    "renewal tests": ("challenges ahead",),
    "revocations": ("cut-off revocations", "deletions"),
}


@attrs.frozen(kw_only=True)
class WorkerRun(ProblemFacts):
    """The last run of a worker. Times are in UTC. For a run in progress, `ended` is the time of its last update."""

    worker: str
    node: str
    leader_only: bool  # otherwise every node has its own
    interval: float  # seconds between runs, unless something triggers one sooner
    started_at: datetime
    ended: datetime
    succeeded: datetime | None = None  # when a run on this node last succeeded
    error: str = ""  # why the run failed; empty if it succeeded
    cause: str = ""  # of the error: "storage", "cluster" (no leader, or no response to a write), or empty
    failures: int = 0  # in a row, on this node
    figures: WorkerStats = attrs.field(factory=dict)  # statistics of the run, by display name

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
        return max(self.started_at + timedelta(seconds=self.interval), self.ended)

    def is_overdue(self, now: datetime) -> bool:
        """Return whether the next run is overdue, allowing for its duration and for the delay in learning of it."""
        return now > self.next + max(timedelta(seconds=self.interval), _MIN_OVERDUE_GRACE)


class WorkerRunTracker:
    """Records the last run of each worker on this node.

    Runs of leader-only workers go into the shared map, so that every node can show them. Every write reaches all nodes,
    so runs with the same outcome as the previous run are published at most twice a minute.
    """

    def __init__(self, ring: ClusterPort, clock: Clock, registry: CollectorRegistry) -> None:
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
        self._shared = SharedMapRecords(ring, "pass/", _decode_worker_run, _encode_worker_run)  # by the worker's name
        self._local_runs: dict[str, WorkerRun] = {}
        self._active_runs: dict[str, tuple[WorkerRun, Callable[[], WorkerStats]]] = {}
        self._unpublished: set[str] = set()
        self._interrupted: dict[str, WakeupEvent] = {}  # by the worker's name, until a run succeeds

    def mark_as_interrupted(self, worker: str, wakeup: WakeupEvent) -> None:
        """Note that a worker has lacked storage or a leader, and that `wakeup` starts its next run."""
        self._interrupted[worker] = wakeup

    def retry_interrupted_workers(self) -> None:
        """Wake the interrupted workers after a recovery, because their next run may be hours away."""
        for wakeup in self._interrupted.values():
            wakeup.notify()

    def follow_clock_jump(self, jump_seconds: float) -> None:
        """Move this node's earlier runs ahead with its clock, so that their next runs don't look overdue."""
        if jump_seconds <= 0:
            return
        jump = timedelta(seconds=jump_seconds)
        for worker, run in self._local_runs.items():
            if run.ended + jump / 2 < self._clock.now():  # otherwise the run has ended after the jump
                succeeded = run.succeeded + jump if run.succeeded else None
                self._local_runs[worker] = attrs.evolve(
                    run, started_at=run.started_at + jump, ended=run.ended + jump, succeeded=succeeded
                )
                if run.leader_only:
                    self._unpublished.add(worker)

    def latest_runs(self) -> Sequence[WorkerRun]:
        """Return each worker's last run, sorted by name: this node's run, or the leader's for leader-only workers.

        A worker of an earlier release is omitted once its replacement has run, because no further run will follow.
        """
        latest = dict(self._shared.items())
        for local_run in (*self._local_runs.values(), *self._runs_in_progress()):
            other_run = latest.get(local_run.worker)
            if other_run is None or other_run.ended <= local_run.ended:
                latest[local_run.worker] = local_run
        for replacement in _REPLACED_WORKERS.keys() & latest.keys():
            for worker in _REPLACED_WORKERS[replacement]:
                if worker in latest and latest[worker].ended <= latest[replacement].ended:
                    del latest[worker]
        return [latest[worker] for worker in sorted(latest)]

    def has_finished_a_run(self, worker: str) -> bool:
        """Return whether a worker has finished a run, successfully or not, since the cluster started."""
        return any(run.worker == worker and (run.succeeded or run.error) for run in self.latest_runs())

    @contextmanager
    def export_metrics(self, worker: str, interval: float) -> Iterator[None]:
        """Create the series of an active worker, and remove its gauges after the block."""
        self.failures.labels(worker)
        self.last_success.labels(worker)
        self.interval.labels(worker).set(interval)
        try:
            yield
        finally:
            self.last_success.remove(worker)
            self.interval.remove(worker)

    @contextmanager
    def record_run(
        self, worker: str, interval: float, *, leader_only: bool = False, get_progress: Callable[[], WorkerStats] = dict
    ) -> Iterator[dict[str, int]]:
        """Record the run in the block and its outcome. The block puts its statistics into the yielded dict.

        `get_progress` returns statistics while the run is in progress. A run of a leader-only worker is recorded only
        if this node still leads at its end.
        """
        began = self._clock.now()
        stats = dict[str, int]()
        previous_run = self._local_runs.get(worker)
        started_run = WorkerRun(
            worker=worker,
            node=self.ring.name,
            leader_only=leader_only,
            interval=interval,
            started_at=began,
            ended=began,
            succeeded=previous_run.succeeded if previous_run else None,
        )
        if previous_run is None or not previous_run.error:  # otherwise the last error must stay visible
            self._active_runs[worker] = started_run, get_progress
        try:
            yield stats
        except Exception as failure:
            error = str(failure) if isinstance(failure, AcmeManagerError) else type(failure).__name__
            failed_run = attrs.evolve(started_run, cause=_classify_failure(failure))
            self._record_finished_run(failed_run, previous_run, stats, error or "failed")
            raise
        finally:
            self._active_runs.pop(worker, None)
        self._interrupted.pop(worker, None)
        self._record_finished_run(started_run, previous_run, stats)

    async def publish_periodically(self) -> None:
        """Periodically publish runs that are in progress or had an unchanged outcome. Never returns."""
        while True:
            await trio.sleep(_PUBLISH_INTERVAL_SECONDS)
            for run in self._runs_in_progress():
                if run.leader_only:
                    self._publish_run(run)
            for worker in tuple(self._unpublished):
                self._publish_run(self._local_runs[worker])

    def _runs_in_progress(self) -> Iterator[WorkerRun]:
        now = self._clock.now()
        for started_run, get_progress in tuple(self._active_runs.values()):
            if started_run.worker not in self._local_runs or now - started_run.started_at >= _SHOW_IN_PROGRESS_AFTER:
                yield attrs.evolve(started_run, ended=now, figures=get_progress())

    async def remove_expired_runs(self) -> None:
        """As the leader, forget workers that have not been heard from for a week. Raises NotLeader, NoQuorum."""
        await self._shared.tidy(lambda _, run: self._clock.certainly_passed_time() > run.next + _RUN_RETENTION)

    def _record_finished_run(
        self, started_run: WorkerRun, previous_run: WorkerRun | None, stats: WorkerStats, error: str = ""
    ) -> None:
        if started_run.leader_only and not self.ring.is_leader():
            return
        now = self._clock.now()
        previous_failures = previous_run.failures if previous_run else 0
        run = attrs.evolve(
            started_run,
            ended=now,
            succeeded=started_run.succeeded if error else now,
            error=error[:_MAX_ERROR_CHARS],
            failures=previous_failures + 1 if error else 0,
            figures=stats,
        )
        self._local_runs[started_run.worker] = run
        if run.leader_only:
            self._unpublished.add(run.worker)
            if previous_run is None or bool(previous_run.error) != bool(error):
                self._publish_run(run)

    def _publish_run(self, run: WorkerRun) -> None:
        self._unpublished.discard(run.worker)
        with suppress(Unavailable):  # no longer the leader: its successor records its own runs
            self._shared.put(run.worker, run)


def _classify_failure(failure: Exception) -> str:
    if isinstance(failure, StorageUnavailable | StorageDenied):
        return "storage"
    return "cluster" if isinstance(failure, NotLeader | NoQuorum | OutcomeUnknown) else ""


def _encode_worker_run(run: WorkerRun) -> bytes:
    record = attrs.asdict(run, filter=lambda field, value: field.name not in {"worker", "leader_only"} and bool(value))
    record["began"] = record.pop("started_at")
    if run.cause:
        record["error"] = _ERROR_PREFIX_BY_CAUSE[record.pop("cause")] + run.error
    times = {name: to_unix_milliseconds(value) for name, value in record.items() if isinstance(value, datetime)}
    return msgspec.json.encode(record | times)


@lru_cache(maxsize=128)  # each computation of the alerts reads the runs of all workers
def _decode_worker_run(worker: str, value: bytes) -> WorkerRun:
    record = dict(json.loads(value))
    error = str(record.get("error", ""))
    for cause, prefix in _ERROR_PREFIX_BY_CAUSE.items():
        if error.startswith(prefix):
            record |= {"cause": cause, "error": error.removeprefix(prefix)}
    record["started_at"] = record.pop("began")
    times = {
        name: from_unix_milliseconds(record[name]) for name in ("started_at", "ended", "succeeded") if name in record
    }
    return WorkerRun(**{**record, **times, "worker": worker, "leader_only": True})


Loop = Callable[[], Awaitable[None]]


async def run_and_save_on_shutdown(ring: ClusterPort, save: Callable[[], Awaitable[object]], save_loop: Loop) -> None:
    """Run a leader's save loop, and save once more if the node stops. Never returns."""
    try:
        await save_loop()
    finally:
        if ring.is_leader():  # still the leader, so the node is stopping
            try:
                with trio.fail_after(_SHUTDOWN_SAVE_TIMEOUT_SECONDS, shield=True):
                    await save()
            except (AcmeManagerError, trio.TooSlowError) as error:
                _log.warning(
                    "cluster state not saved to storage at shutdown; its latest changes are lost if all nodes "
                    "stop. Check that storage is reachable and unsealed before you stop the other nodes",
                    error=str(error) or f"not finished within {_SHUTDOWN_SAVE_TIMEOUT_SECONDS:g} s",
                )


def wrap_loop_in_context(make_context: Callable[[], AbstractAsyncContextManager[None]], loop: Loop) -> Loop:
    """Return a loop that runs `loop` inside the context manager."""

    async def run_in_context() -> None:
        async with make_context():
            await loop()

    return run_in_context


class WorkerGroup:
    """A group of background loops that start and stop together."""

    def __init__(self, runs: WorkerRunTracker, *, leader_only: bool = False) -> None:
        self.loops: list[Loop] = []
        self.test_copy_loops: list[Loop] = []
        self._runs = runs
        self._leader_only = leader_only

    def add_loops(self, *loops: Loop, in_test_copy: bool = False) -> None:
        """Add loops. None of them returns.

        The leader of a test copy runs only the loops with `in_test_copy`, which must change nothing but storage.
        """
        self.loops += loops
        if in_test_copy:
            self.test_copy_loops += loops

    def add_periodic_worker(
        self,
        period: float,
        name: str,
        work: Callable[[], Awaitable[WorkerStats | None]],
        wakeup: WakeupEvent | None = None,
    ) -> None:
        """Add a worker, which pages and metrics show by its name."""
        self.add_loops(self.make_periodic_loop(period, name, work, wakeup))

    def make_periodic_loop(
        self,
        period: float,
        name: str,
        work: Callable[[], Awaitable[WorkerStats | None]],
        wakeup: WakeupEvent | None = None,
    ) -> Loop:
        """Return a loop that runs `work` immediately and then every `period` seconds, without adding it to the group.

        A slow run delays the next, but none is skipped. A failed run is logged and counted, and the loop continues.
        An error that is normal during a failover counts only if a second attempt fails too.
        `wakeup` triggers the next run early. Runs of leader-only workers are visible on every node.
        """
        trigger = wakeup or WakeupEvent()
        runs = self._runs

        async def work_through_failover() -> WorkerStats | None:
            try:
                return await work()
            except StorageDenied:
                runs.mark_as_interrupted(name, trigger)
                raise
            except _FAILOVER_ERRORS as error:
                runs.mark_as_interrupted(name, trigger)
                _log.info("background worker was interrupted, and will try again", worker=name, error=str(error))
            with trio.move_on_after(min(period, _FAILOVER_RETRY_DELAY_SECONDS)):
                await trigger.wait()
            return await work()

        async def run_periodically() -> None:
            with runs.export_metrics(name, period):
                while True:
                    began = trio.current_time()
                    try:
                        with runs.record_run(name, period, leader_only=self._leader_only) as stats:
                            stats.update(await work_through_failover() or {})
                    except Exception as error:  # noqa: BLE001 whatever it was, the next run may succeed
                        runs.failures.labels(name).inc()
                        reason = str(error)
                        _log.exception(
                            "background worker failed, will retry at its next run. If this recurs, fix the cause "
                            "shown in the error field, or report it as a bug",
                            worker=name,
                            error=reason,
                            next_in=period,
                            alerted_as="worker",
                        )
                    else:
                        runs.last_success.labels(name).set_to_current_time()
                    with trio.move_on_at(began + period):
                        await trigger.wait()
                    await trio.lowlevel.checkpoint()

        return run_periodically


class BackgroundTasks:
    """Holds all background tasks of a node. `loaded` is set once a starting node may use storage."""

    def __init__(
        self,
        runs: WorkerRunTracker,
        dependencies: DependencyHealthTracker,
        loaded: trio.Event,
        is_leader: Callable[[], bool],
    ) -> None:
        self.runs = runs
        self.dependencies = dependencies
        self._loaded = loaded
        self._is_leader = is_leader
        self.on_every_node = WorkerGroup(runs)
        self.on_leader = WorkerGroup(runs, leader_only=True)
        """Tasks that start once a new leader knows which certificates exist."""
        self.term_tasks: list[Callable[[int], Awaitable[None]]] = []
        """Tasks that start with a leadership term, and receive the term number."""
        self.map_cleanups: list[Callable[[], Awaitable[None]]] = []
        """Functions that remove old entries from the shared map. The leader calls them hourly."""
        self.on_every_node.add_loops(
            self.on_leader.make_periodic_loop(_MAP_CLEANUP_INTERVAL_SECONDS, "map upkeep", self._run_map_cleanups)
        )
        self.recheck_triggers: list[WakeupEvent] = []
        """Wakeups to notify when the configuration has changed, or an operator may have fixed a dependency."""
        self._subscriptions: list[Callable[[], AbstractContextManager[None]]] = []

    def add_subscriptions(self, *subscriptions: Callable[[], AbstractContextManager[None]]) -> None:
        """Add subscriptions to the shared map. Add each after the subscriptions whose data it reads."""
        self._subscriptions += subscriptions

    @contextmanager
    def subscribed(self) -> Iterator[None]:
        """Keep all subscriptions active while the block runs."""
        with ExitStack() as stack:
            for subscribe in self._subscriptions:
                stack.enter_context(subscribe())
            yield

    async def _run_map_cleanups(self) -> None:
        for cleanup in self.map_cleanups:
            if self._is_leader():
                await cleanup()

    def add_dependency_monitor(
        self, period: float, name: str, *probes: HealthProbe, after_state_loaded: bool = False
    ) -> WakeupEvent:
        """Add a worker that probes dependencies of this node, for `/ready` and a metric. Return its wakeup."""

        async def run_probes() -> None:
            for probe in probes:
                await self.dependencies.run_probe(probe)

        wakeup = WakeupEvent()
        self.recheck_triggers.append(wakeup)
        worker = self.on_every_node.make_periodic_loop(period, name, run_probes, wakeup)
        self.on_every_node.add_loops(self.delay_until_state_loaded(worker) if after_state_loaded else worker)
        return wakeup

    def delay_until_state_loaded(self, loop: Loop) -> Loop:
        """Return a loop that starts once storage may be used. Any earlier, the loop would only report errors."""

        async def wait_and_run() -> None:
            await self._loaded.wait()
            await loop()

        return wait_and_run
