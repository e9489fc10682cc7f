"""Jobs that belong to the node, not to the request that started them: they run for as long as the node leads.

There is one job per key. A request for the same work joins the job in progress and gets its result; a request for
different work on the same key is refused. A caller that disconnects does not end the job.
"""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager
from typing import Generic, TypeVar

import attrs
import msgspec
import structlog
import trio

from acme_manager.common.errors import (
    AcmeManagerError,
    NotLeader,
    OperationInProgress,
    OrderInProgress,
    OutcomeUnknown,
    StorageUnavailable,
)
from acme_manager.common.util.concurrency import KeyedLocks, raise_on_timeout, run_in_background, temporarily_append
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.health.condition import MAX_ATTEMPT_DURATION

T = TypeVar("T")
_log = structlog.get_logger(__name__)

_OPEN_TIMEOUT_SECONDS = 5.0  # for `open`
_ADMISSION_TIMEOUT_SECONDS = 15.0  # for `start_admitting`; storage may be electing its own leader meanwhile
_LEADER_POLL_INTERVAL_SECONDS = 0.1


class InterimJobResponse(msgspec.Struct, frozen=True):
    """The error that callers get while a job continues.

    Retrying is pointless before `retry_at`. A caller that joins still waits `join_timeout` seconds for the result.
    `conflict` replaces the usual error for different work on the same key.
    """

    error: Exception
    retry_at: float = 0.0
    join_timeout: float = 0.0
    conflict: OperationInProgress | None = None


@attrs.define(eq=False)
class Job(Generic[T]):
    """One piece of work in progress, and its result once it has `ended`."""

    key: str
    signature: Hashable
    quiet: bool = False  # the caller reports errors
    response_ready: trio.Event = attrs.field(factory=trio.Event)
    ended: trio.Event = attrs.field(factory=trio.Event)
    value: T | None = None
    error: Exception | None = None
    interim: InterimJobResponse | None = None
    started_at: float = attrs.field(factory=trio.current_time, init=False)
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope, init=False)

    @property
    def is_waiting_for_ca(self) -> bool:
        """Whether the job only waits for the CA."""
        return self.interim is not None and isinstance(self.interim.error, OrderInProgress) and not self.ended.is_set()

    @contextmanager
    def waiting_for_host(self) -> Iterator[None]:
        """Keep the job from counting as stalled during the block. The CA's time starts afterwards."""
        self.started_at = math.inf
        try:
            yield
        finally:
            self.started_at = trio.current_time()

    async def wait_for_result(self) -> T:
        """Wait for the job and return its value, or raise its error or the error of its interim response."""
        if self.interim is not None:  # this caller joins late, and waits as long as the first ones did
            with trio.move_on_after(self.interim.join_timeout):
                await self.ended.wait()
        while not self.response_ready.is_set():  # `set_interim_response` may have replaced the event
            await self.response_ready.wait()
        error = self.error if self.ended.is_set() or self.interim is None else self.interim.error
        if isinstance(error, OrderInProgress) and self.interim is not None and self.interim.retry_at:
            error = type(error)(str(error), max(1.0, self.interim.retry_at - trio.current_time()))
        if error is not None:
            raise error.with_traceback(None)
        value: T = self.value  # type: ignore[assignment]  # T may itself be optional
        return value

    def set_interim_response(self, interim: InterimJobResponse | None) -> None:
        """Respond to callers while the job continues. With None, callers that join later wait for the result."""
        self.interim = interim
        if interim is not None:
            self.response_ready.set()
        elif self.response_ready.is_set():
            self.response_ready = trio.Event()


@attrs.frozen(kw_only=True)
class CertificateJobSpec(Generic[T]):
    """Describes the job that carries out a validated certificate request."""

    id: CertificateId
    signature: Hashable
    run: Callable[[Job[T]], Awaitable[T]]
    reason: str = ""  # shown with the attempt; work that orders nothing has none
    quick: bool = False  # involves only storage
    quiet: bool = False
    runs_concurrently: bool = False  # can be done while an order is in progress
    supersedes: bool = False  # ends an order whose certificate is no longer wanted, if that only waits for its CA
    check_limits: Callable[[], None] = lambda: None  # raises RateLimited


class JobRunner:
    """Runs the jobs of this node, at most one per key.

    No job runs outside of `open`, and only resumed jobs run before `start_admitting`. `is_leader` returns whether this
    node leads, in which case `open` has begun or is about to.
    """

    def __init__(self, is_leader: Callable[[], bool] = lambda: False) -> None:
        self._is_leader = is_leader
        self._opened = trio.Event()
        self._nursery: trio.Nursery | None = None
        self._admitted = trio.Event()
        self._reconcile_key: Callable[[str], Awaitable[None]] | None = None
        self._running: dict[str, Job[object]] = {}
        self._end_listeners: list[Callable[[str], None]] = []
        self.record_locks = KeyedLocks()  # for writes during orders: a label change must not undo a deletion

    @asynccontextmanager
    async def open(self) -> AsyncIterator[None]:
        """Run jobs while the block runs; cancel those still in progress at its end."""
        async with run_in_background() as nursery:
            self._nursery, self._admitted, self._reconcile_key = nursery, trio.Event(), None
            self._opened.set()
            try:
                yield
            finally:
                self._nursery, self._opened = None, trio.Event()
                self._admitted.set()  # waiting callers learn that this node does not lead

    def start_admitting(self, reconcile_key: Callable[[str], Awaitable[None]] | None = None) -> None:
        """Start accepting requests, once the previous leader's unfinished orders are known and can't be placed twice.

        `reconcile_key` syncs a single key with storage, until the full comparison has finished.
        """
        self._reconcile_key = reconcile_key
        self._admitted.set()

    async def wait_until_open(self) -> None:
        """Wait for `open` if this node leads: it may have won the election only a moment ago."""
        with trio.move_on_after(_OPEN_TIMEOUT_SECONDS):
            while self._nursery is None and self._is_leader():
                with trio.move_on_after(_LEADER_POLL_INTERVAL_SECONDS):
                    await self._opened.wait()

    async def wait_until_admitted(self, key: str = "") -> None:
        """Wait until requests are accepted, and the previous leader's last change to `key` is known.

        Raises StorageUnavailable if the unfinished orders are still unknown.
        """
        await self.wait_until_open()
        if self._nursery is not None and not self._admitted.is_set():
            message = (
                "this node has just become the leader, and has not loaded the orders in progress from storage yet: "
                "retry in a few seconds"
            )
            with raise_on_timeout(_ADMISSION_TIMEOUT_SECONDS, StorageUnavailable(message, 2.0)):
                await self._admitted.wait()
        if key and self._reconcile_key is not None and not self.is_running(key):
            await self._reconcile_key(key)

    def is_running(self, key: str) -> bool:
        """Return whether work on that key is in progress."""
        return key in self._running

    def is_waiting_for_ca(self, key: str) -> bool:
        """Return whether the job for a key only waits for a CA, for longer than callers wait."""
        return key in self._running and self._running[key].is_waiting_for_ca

    def is_stalled(self, key: str) -> bool:
        """Return whether the job for a key has waited for a CA so long that it appears stuck."""
        return (
            self.is_waiting_for_ca(key)
            and trio.current_time() - self._running[key].started_at >= MAX_ATTEMPT_DURATION.total_seconds()
        )

    def running_keys(self) -> list[str]:
        """Return the busy keys, sorted."""
        return sorted(self._running)

    def watch_ended_jobs(self, listener: Callable[[str], None]) -> AbstractContextManager[None]:
        """Call `listener` with the key of each job that ends while the block runs. It must neither block nor raise."""
        return temporarily_append(listener, self._end_listeners)

    async def run_or_join(
        self, key: str, signature: Hashable, work: Callable[[Job[T]], Awaitable[T]], **options: bool
    ) -> T:
        """Do `work`, or join the job that already does the same, and return its result or raise its error.

        With `quiet`, the caller logs expected errors. With `supersedes`, the work ends an order that only waits for its
        CA, instead of being refused because of it. With `beside`, it is done whatever else is in progress.

        Raises OperationInProgress if different work on the key is in progress, OrderUnderWay if it takes longer than
        callers wait, NotLeader if this node does not lead, OutcomeUnknown if it stops leading meanwhile,
        StorageUnavailable if the unfinished orders are still unknown.
        """
        await self.wait_until_admitted(key)
        return await self.start_or_join(key, signature, work, **options).wait_for_result()

    def start_or_join(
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
            self._nursery.start_soon(self._execute_job, job, work)
            return job
        running_job: Job[T] | None = self._running.get(key)  # type: ignore[assignment]  # one key has one kind of result
        if running_job is not None:
            if running_job.signature == signature:
                return running_job
            if not (running_job.is_waiting_for_ca and supersedes):
                conflict = running_job.interim.conflict if running_job.interim else None
                raise (conflict or OperationInProgress()).with_traceback(None)
            running_job.scope.cancel(reason="its certificate is no longer wanted")
        self._running[key] = job  # type: ignore[assignment]
        self._nursery.start_soon(self._execute_job, job, work, running_job)
        return job

    async def wait_until_finished(self, key: str) -> None:
        """Wait without a timeout for the job with this key to end, and raise its error if it failed."""
        job = self._running.get(key)
        if job is not None:
            await job.ended.wait()
            await job.wait_for_result()

    async def _execute_job(
        self, job: Job[T], work: Callable[[Job[T]], Awaitable[T]], superseded_job: Job[T] | None = None
    ) -> None:
        """Run the job's work, record its value or error, and wake its callers."""
        # The task inherited the context of the request that started it, and outlives that request.
        structlog.contextvars.clear_contextvars()
        with job.scope:
            try:
                if superseded_job is not None:
                    await superseded_job.ended.wait()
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
                    alerted_as="late",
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
                job.response_ready.set()
                for listener in self._end_listeners:
                    listener(job.key)
