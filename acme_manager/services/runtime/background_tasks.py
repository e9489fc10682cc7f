"""What a node does by itself, beside answering requests. Each package adds its own where it makes its parts.

Nothing here starts: `app.py` runs all of it once every part exists.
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

_UPKEEP_INTERVAL = 3600.0  # seconds, as in the Go original


_LAST_CHANCE = 3.0  # seconds to write to storage when the node stops
_PAUSE = 30.0  # seconds between updates of the shared map
_MOMENT = timedelta(seconds=5)  # most runs take less, and are shown once they have ended
_LONGEST_ERROR = 500  # characters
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
    """The last run of a worker. Times are in UTC. One that is `under_way` has `ended` when it was last heard of."""

    worker: str
    node: str
    leader_only: bool  # otherwise every node has its own
    interval: float  # seconds between runs, unless something triggers one sooner
    began: datetime
    ended: datetime
    succeeded: datetime | None = None  # when a run on this node last succeeded
    error: str = ""  # why the run failed; empty if it succeeded
    failures: int = 0  # in a row, on this node
    figures: Figures = attrs.field(factory=dict)  # what the run reports, by names for people

    @property
    def title(self) -> str:
        """The worker's name in pages and alerts."""
        return _WORKER_TITLES.get(self.worker, self.worker)

    @property
    def under_way(self) -> bool:
        """Whether it goes on, as far as is known. The last release, which can't tell, reads its record all the same."""
        return not self.error and self.succeeded != self.ended

    @property
    def next(self) -> datetime:
        """When the next run is due."""
        return max(self.began + timedelta(seconds=self.interval), self.ended)

    def late(self, now: datetime) -> bool:
        """Return whether the next run is overdue, allowing for its duration and for the delay in learning of it."""
        return now > self.next + max(timedelta(seconds=self.interval), _GRACE)


class WorkerRuns:
    """The last run of each worker, recorded on the node that makes it.

    What only the leader does is in the shared map, so that every node can show it; as every write goes to all nodes,
    runs that end like the previous one are shared at most twice a minute.
    """

    def __init__(self, ring: RingPort, clock: Clock, registry: CollectorRegistry) -> None:
        self.ring, self._clock = ring, clock
        self.failures = Counter(
            "acme_manager_worker_failures",
            "Number of failed runs of each background worker. If the number keeps rising, look for the cause in "
            "the server log",
            ["worker"],
            registry=registry,
        )
        gauge, told = (
            partial(Gauge, registry=registry),
            "Unix time of a background worker's last successful run; 0 before the first",
        )
        # Both only while the worker is active on this node: an alert detects a missing run.
        self.last_success = gauge("acme_manager_worker_last_success_timestamp_seconds", told, ["worker"])
        told = "Seconds between runs of a background worker, while the worker is active"
        self.interval = gauge("acme_manager_worker_interval_seconds", told, ["worker"])
        self._shared = Entries(ring, "pass/", _decode, _encode)  # by the worker's name
        self._own: dict[str, WorkerRun] = {}
        self._begun: dict[str, tuple[WorkerRun, Callable[[], Figures]]] = {}
        self._untold: set[str] = set()

    def all(self) -> Sequence[WorkerRun]:
        """Return every worker's last run, by name: this node's, and the leader's for what only the leader does."""
        found = dict(self._shared.items())
        for own in (*self._own.values(), *self._under_way()):
            told = found.get(own.worker)
            if told is None or told.ended <= own.ended:
                found[own.worker] = own
        return [found[worker] for worker in sorted(found)]

    def has_ended(self, worker: str) -> bool:
        """Return whether a run has, well or not, since the first of the nodes was started."""
        return any(one.worker == worker and (one.succeeded or one.error) for one in self.all())

    @contextmanager
    def noted(
        self, worker: str, interval: float, *, leader_only: bool = False, so_far: Callable[[], Figures] = dict
    ) -> Iterator[dict[str, int]]:
        """Record the run in the block, and how it ends; the block puts its figures into the dict.

        `so_far` returns figures while it is under way.
        A run of a leader-only worker is recorded only if this node still leads at its end.
        """
        began, figures, before = self._clock.now(), dict[str, int](), self._own.get(worker)
        begun = WorkerRun(
            worker=worker,
            node=self.ring.name,
            leader_only=leader_only,
            interval=interval,
            began=began,
            ended=began,
            succeeded=before.succeeded if before else None,
        )
        if before is None or not before.error:  # otherwise people have to know of that
            self._begun[worker] = begun, so_far
        try:
            yield figures
        except Exception as failure:
            error = str(failure) if isinstance(failure, AcmeManagerError) else type(failure).__name__
            self._note(begun, before, figures, error or "failed")
            raise
        finally:
            self._begun.pop(worker, None)
        self._note(begun, before, figures)

    async def run(self) -> None:
        """Share runs that ended like the previous one, or that are under way, at intervals. Never returns."""
        while True:
            await trio.sleep(_PAUSE)
            for one in self._under_way():
                if one.leader_only:
                    self._tell(one)
            for worker in tuple(self._untold):
                self._tell(self._own[worker])

    def _under_way(self) -> Iterator[WorkerRun]:
        now = self._clock.now()
        for begun, so_far in tuple(self._begun.values()):
            if begun.worker not in self._own or now - begun.began >= _MOMENT:
                yield attrs.evolve(begun, ended=now, figures=so_far())

    async def forget_old(self) -> None:
        """As the leader, forget workers that have not been heard from for a week. Raises NotLeader, NoQuorum."""
        await self._shared.tidy(lambda _, one: self._clock.passed() > one.next + _KEPT)

    def _note(self, begun: WorkerRun, before: WorkerRun | None, figures: Figures, error: str = "") -> None:
        if begun.leader_only and not self.ring.leads():
            return
        now = self._clock.now()
        run = self._own[begun.worker] = attrs.evolve(
            begun,
            ended=now,
            succeeded=begun.succeeded if error else now,
            error=error[:_LONGEST_ERROR],
            failures=(before.failures if before else 0) + 1 if error else 0,
            figures=figures,
        )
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
    """Run a loop that saves something while this node leads, and save it once more if the node stops. Never returns."""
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
    """Return a loop that runs inside a block, and keeps it open."""

    async def run() -> None:
        async with block():
            await loop()

    return run


class WorkerGroup:
    """Loops that begin and end together."""

    def __init__(self, runs: WorkerRuns, *, leader_only: bool = False) -> None:
        self.loops: list[Loop] = []
        self._runs, self._leader_only = runs, leader_only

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
        """Return a loop that does `work` at once and then every `period` seconds, without adding it.

        A slow run delays the next, but none is skipped. A run that fails is logged and counted, and the loop goes on.
        `sooner` triggers the next run when it rings. What only the leader does is known to every node.
        """
        bell, runs = sooner or Bell(), self._runs

        async def loop() -> None:
            failures, last_success = runs.failures.labels(name), runs.last_success.labels(name)
            runs.interval.labels(name).set(period)
            try:
                while True:
                    began = trio.current_time()
                    try:
                        with runs.noted(name, period, leader_only=self._leader_only) as figures:
                            figures.update(await work() or {})
                    except Exception as error:  # noqa: BLE001 whatever it was, the next run may succeed
                        failures.inc()
                        why = str(error)
                        _log.exception(
                            "background worker failed, will retry at its next run. If this recurs, fix the cause "
                            "shown in the error field, or report it as a bug",
                            worker=name,
                            error=why,
                            next_in=period,
                            told="worker",
                        )
                    else:
                        last_success.set_to_current_time()
                    with trio.move_on_at(began + period):
                        await bell.wait()
                    await trio.lowlevel.checkpoint()
            finally:
                runs.last_success.remove(name)
                runs.interval.remove(name)

        return loop


class Duties:
    """All of it. `loaded` is set once a starting node may use storage."""

    def __init__(self, runs: WorkerRuns, dependencies: Dependencies, loaded: trio.Event) -> None:
        self.runs, self.dependencies, self._loaded = runs, dependencies, loaded
        self.always = WorkerGroup(runs)
        self.leading = WorkerGroup(runs, leader_only=True)
        """What begins once a new leader knows which certificates exist."""
        self.terms: list[Callable[[int], Awaitable[None]]] = []
        """What begins with the term itself, which it is called with."""
        self.upkeep: list[Callable[[], Awaitable[None]]] = []
        """What removes old entries from the shared map: the leader calls it hourly."""
        self.loaders: list[Callable[[], Awaitable[None]]] = []
        """What a new leader reads from storage before it takes orders, and again after storage was rolled back."""
        self.kept: list[str] = []
        """Prefixes of entries of the shared map that outlive the whole cluster (services/leader/reconciler.py)."""
        self.always.run(self.leading.worker(_UPKEEP_INTERVAL, "map upkeep", self._tidy))
        self.again: list[Bell] = []
        """What to ring when the configuration has changed, or somebody may have corrected something else."""
        self._follow: list[Callable[[], AbstractContextManager[None]]] = []

    def follow(self, *following: Callable[[], AbstractContextManager[None]]) -> None:
        """Add what keeps a part up to date with the shared map, after all those that it reads itself."""
        self._follow += following

    @contextmanager
    def following(self) -> Iterator[None]:
        """Keep all parts up to date while the block runs."""
        with ExitStack() as stack:
            for following in self._follow:
                stack.enter_context(following())
            yield

    async def _tidy(self) -> None:
        for one in self.upkeep:
            if self.runs.ring.leads():
                await one()

    def watch(self, period: float, name: str, *looks: Look, once_loaded: bool = False) -> None:
        """Add a worker that looks at what this node needs, and has `/ready` and a metric show it."""

        async def look_at_all() -> None:
            for look in looks:
                await self.dependencies.look(look)

        self.again.append(bell := Bell())
        worker = self.always.worker(period, name, look_at_all, bell)
        self.always.run(self.once_loaded(worker) if once_loaded else worker)

    def once_loaded(self, loop: Loop) -> Loop:
        """Return a loop that waits until it may use storage: before, it would only report that it can't."""

        async def wait_and_run() -> None:
            await self._loaded.wait()
            await loop()

        return wait_and_run
