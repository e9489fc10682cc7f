"""Jobs that belong to the node, not to the request that started them: they run for as long as the node leads.

There is one job per key. A request for the same work joins the job in progress and gets its result; a request for
different work on the same key is refused. A caller that disconnects does not end the job.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from contextlib import asynccontextmanager
from typing import Generic, TypeVar

import attrs
import msgspec
import structlog
import trio

from acme_manager.domain.certificate import CertificateId
from acme_manager.domain.condition import STALE
from acme_manager.errors import (
    AcmeManagerError,
    NotLeader,
    OperationInProgress,
    OrderUnderWay,
    OutcomeUnknown,
    StorageUnavailable,
)
from acme_manager.util.concurrency import KeyedLocks, background, ending_after

T = TypeVar("T")
_log = structlog.get_logger(__name__)

_PATIENCE = 5.0  # for `open`, and again for `start_admitting`
_GLANCE = 0.1


class InterimAnswer(msgspec.Struct, frozen=True):
    """The error that callers get while a job continues.

    Retrying is pointless before `retry_at`. A caller that joins still waits `join_timeout` seconds for the result.
    """

    error: Exception
    until: float = 0.0
    patience: float = 0.0


@attrs.define(eq=False)
class Job(Generic[T]):
    """One piece of work in progress, and its result once it has `ended`."""

    key: str
    signature: Hashable
    quiet: bool = False  # the caller reports errors
    answered: trio.Event = attrs.field(factory=trio.Event)
    ended: trio.Event = attrs.field(factory=trio.Event)
    value: T | None = None
    error: Exception | None = None
    interim: InterimAnswer | None = None
    began: float = attrs.field(factory=trio.current_time, init=False)
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope, init=False)

    @property
    def delayed(self) -> bool:
        """Whether the job only waits for the CA."""
        return self.interim is not None and isinstance(self.interim.error, OrderUnderWay) and not self.ended.is_set()

    async def result(self) -> T:
        """Wait for the job and return its value, or raise its error or the error of its interim response."""
        if self.interim is not None:  # this caller joins late, and waits as long as the first ones did
            with trio.move_on_after(self.interim.patience):
                await self.ended.wait()
        while not self.answered.is_set():  # `set_interim_response` may have replaced the event
            await self.answered.wait()
        error = self.error if self.ended.is_set() or self.interim is None else self.interim.error
        if isinstance(error, OrderUnderWay) and self.interim is not None:
            error = OrderUnderWay(str(error), max(1.0, self.interim.until - trio.current_time()))
        if error is not None:
            raise error.with_traceback(None)
        value: T = self.value  # type: ignore[assignment]  # T may itself be optional
        return value

    def tell(self, interim: InterimAnswer | None) -> None:
        """Respond to callers while the job continues. With None, callers that join later wait for the result."""
        self.interim = interim
        if interim is not None:
            self.answered.set()
        elif self.answered.is_set():
            self.answered = trio.Event()


@attrs.frozen(kw_only=True)
class Work(Generic[T]):
    """Describes the job that carries out a validated certificate request."""

    id: CertificateId
    signature: Hashable
    run: Callable[[Job[T]], Awaitable[T]]
    reason: str = ""  # shown with the attempt
    quick: bool = False  # involves only storage
    quiet: bool = False
    beside: bool = False  # can be done while an order is in progress
    supersedes: bool = False  # ends an order whose certificate is no longer wanted, if that only waits for its CA
    check_limits: Callable[[], None] = lambda: None  # raises RateLimited


class Jobs:
    """Runs the jobs of this node, at most one per key.

    No job runs outside of `open`, and only resumed jobs run before `start_admitting`. `is_leader` returns whether this
    node leads, in which case `open` has begun or is about to.
    """

    def __init__(self, leads: Callable[[], bool] = lambda: False) -> None:
        self._leads = leads
        self._opened = trio.Event()
        self._nursery: trio.Nursery | None = None
        self._admitted = trio.Event()
        self._compare: Callable[[str], Awaitable[None]] | None = None
        self._running: dict[str, Job[object]] = {}
        self.record_locks = KeyedLocks()  # for writes during orders: a label change must not undo a deletion

    @asynccontextmanager
    async def open(self) -> AsyncIterator[None]:
        """Run jobs while the block runs; cancel those still in progress at its end."""
        async with background() as nursery:
            self._nursery, self._admitted, self._compare = nursery, trio.Event(), None
            self._opened.set()
            try:
                yield
            finally:
                self._nursery, self._opened = None, trio.Event()
                self._admitted.set()  # waiting callers learn that this node does not lead

    def admit(self, compare: Callable[[str], Awaitable[None]] | None = None) -> None:
        """Start accepting requests, once the previous leader's unfinished orders are known and can't be placed twice.

        `reconcile_key` syncs a single key with storage, until the full comparison has finished.
        """
        self._compare = compare
        self._admitted.set()

    async def begun(self) -> None:
        """Wait for `open` if this node leads: it may have won the election only a moment ago."""
        with trio.move_on_after(_PATIENCE):
            while self._nursery is None and self._leads():
                with trio.move_on_after(_GLANCE):
                    await self._opened.wait()

    async def admitted(self, key: str = "") -> None:
        """Wait until requests are accepted, and the previous leader's last change to `key` is known.

        Raises StorageUnavailable if the unfinished orders are still unknown.
        """
        await self.begun()
        if self._nursery is not None and not self._admitted.is_set():
            message = (
                "this node has just become the leader, and has not loaded the orders in progress from storage yet: "
                "retry in a few seconds"
            )
            with ending_after(_PATIENCE, StorageUnavailable(message, 2.0)):
                await self._admitted.wait()
        if key and self._compare is not None and not self.busy(key):
            await self._compare(key)

    def busy(self, key: str) -> bool:
        """Return whether work on that key is in progress."""
        return key in self._running

    def delayed(self, key: str) -> bool:
        """Return whether the job for a key only waits for a CA, for longer than callers wait."""
        return key in self._running and self._running[key].delayed

    def stale(self, key: str) -> bool:
        """Return whether the job for a key has waited for a CA so long that it appears stuck."""
        return self.delayed(key) and trio.current_time() - self._running[key].began >= STALE.total_seconds()

    def running(self) -> list[str]:
        """Return the busy keys, sorted."""
        return sorted(self._running)

    async def run(self, key: str, signature: Hashable, work: Callable[[Job[T]], Awaitable[T]], **how: bool) -> T:
        """Do `work`, or join the job that already does the same, and return its result or raise its error.

        With `quiet`, the caller logs expected errors. With `supersedes`, the work ends an order that only waits for its
        CA, instead of being refused because of it. With `beside`, it is done whatever else is in progress.

        Raises OperationInProgress if different work on the key is in progress, OrderUnderWay if it takes longer than
        callers wait, NotLeader if this node does not lead, OutcomeUnknown if it stops leading meanwhile,
        StorageUnavailable if the unfinished orders are still unknown.
        """
        await self.admitted(key)
        return await self.start(key, signature, work, **how).result()

    def start(
        self,
        key: str,
        signature: Hashable,
        work: Callable[[Job[T]], Awaitable[T]],
        *,
        quiet: bool = False,
        supersedes: bool = False,
        beside: bool = False,
    ) -> Job[T]:
        """Start a job, or return the one that already does the same, without waiting."""
        if self._nursery is None:
            raise NotLeader("this node is not the leader: retry in a few seconds")
        job: Job[T] = Job(key, signature, quiet)
        if beside:
            self._nursery.start_soon(self._execute, job, work)
            return job
        running_job: Job[T] | None = self._running.get(key)  # type: ignore[assignment]  # one key has one kind of result
        if running_job is not None:
            if running_job.signature == signature:
                return running_job
            if not (running_job.delayed and supersedes):
                raise OperationInProgress
            running_job.scope.cancel(reason="its certificate is no longer wanted")
        self._running[key] = job  # type: ignore[assignment]
        self._nursery.start_soon(self._execute, job, work, running_job)
        return job

    async def outcome(self, key: str) -> None:
        """Wait without a timeout for the job with this key to end, and raise its error if it failed."""
        job = self._running.get(key)
        if job is not None:
            await job.ended.wait()
            await job.result()

    async def _execute(self, job: Job[T], work: Callable[[Job[T]], Awaitable[T]], before: Job[T] | None = None) -> None:
        """Run the job's work, record its value or error, and wake its callers."""
        # The task inherited the context of the request that started it, and outlives that request.
        structlog.contextvars.clear_contextvars()
        with job.scope:
            try:
                if before is not None:
                    await before.ended.wait()
                job.value = await work(job)
                job.error = None
            except AcmeManagerError as error:
                level = logging.DEBUG if job.quiet else logging.WARNING
                _log.log(
                    level,
                    "a request to issue, update or delete a certificate failed. Fix the cause given in the error "
                    "field, then repeat the request",
                    key=job.key,
                    error=str(error),
                    kind=type(error).__name__,
                    told="late",
                )
                job.error = error
            except Exception as error:  # noqa: BLE001 a bug in one job must not take the node down: the API says 500
                _log.exception(
                    "certificate operation failed with an unexpected error; please report this as a bug", key=job.key
                )
                job.error = error
            except (trio.Cancelled, BaseExceptionGroup):  # the latter if several tasks did the work
                job.error = OutcomeUnknown(
                    "the leader changed before the request was finished. The new leader resumes any order that was "
                    "already placed: check the certificate before you repeat the request",
                    1.0,
                )
                if job.scope.cancel_called:  # by work that supersedes it
                    job.error = OperationInProgress()
                raise
            finally:
                if self._running.get(job.key) is job:
                    del self._running[job.key]
                job.ended.set()
                job.answered.set()
