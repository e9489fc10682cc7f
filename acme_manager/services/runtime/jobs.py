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

_PATIENCE = 5.0  # seconds to wait for `open`, and then for `admit`
_GLANCE = 0.1  # between checks whether this node still leads


class InterimAnswer(msgspec.Struct, frozen=True):
    """What callers are told while the work goes on, and until when there is no use in asking again.

    `patience` is how many seconds a caller that joins waits for the end all the same.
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
        """Whether only the CA is at work."""
        return self.interim is not None and isinstance(self.interim.error, OrderUnderWay) and not self.ended.is_set()

    async def result(self) -> T:
        """Wait for the result, and return it or raise the error, or what callers are told meanwhile."""
        if self.interim is not None:  # this caller joins late, and waits as long as the first ones did
            with trio.move_on_after(self.interim.patience):
                await self.ended.wait()
        while not self.answered.is_set():  # `tell` may have replaced it meanwhile
            await self.answered.wait()
        error = self.error if self.ended.is_set() or self.interim is None else self.interim.error
        if isinstance(error, OrderUnderWay) and self.interim is not None:
            error = OrderUnderWay(str(error), max(1.0, self.interim.until - trio.current_time()))
        if error is not None:
            raise error.with_traceback(None)
        value: T = self.value  # type: ignore[assignment]  # T may itself be optional
        return value

    def tell(self, interim: InterimAnswer | None) -> None:
        """Answer the callers while the work goes on; None: whoever joins from here on waits for the result."""
        self.interim = interim
        if interim is not None:
            self.answered.set()
        elif self.answered.is_set():
            self.answered = trio.Event()


@attrs.frozen(kw_only=True)
class Work(Generic[T]):
    """What a checked request for a certificate comes to: work that a job does."""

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
    """The jobs of this node. None run outside of `open`, and before `admit` only resumed ones do.

    `leads` says whether this node is the leader: then `open` is about to begin, if it hasn't yet.
    """

    def __init__(self, leads: Callable[[], bool] = lambda: False) -> None:
        self._leads = leads
        self._opened = trio.Event()
        self._nursery: trio.Nursery | None = None
        self._admitted = trio.Event()
        self._compare: Callable[[str], Awaitable[None]] | None = None
        self._running: dict[str, Job[object]] = {}
        self.record_locks = KeyedLocks()  # for writes beside orders: a change of labels must not undo a deletion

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
        """Accept requests: the orders that an earlier leader left unfinished are known now, so none is placed twice.

        `compare` sees to it that this node knows what storage has at a key, as long as it has not compared everything.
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
        """Wait until requests are accepted, and what an earlier leader has done last at that key is known.

        Raises StorageUnavailable if the unfinished orders are still unknown.
        """
        await self.begun()
        if self._nursery is not None and not self._admitted.is_set():
            told = (
                "this node has just become the leader, and has not loaded the orders in progress from storage yet: "
                "retry in a few seconds"
            )
            with ending_after(_PATIENCE, StorageUnavailable(told, 2.0)):
                await self._admitted.wait()
        if key and self._compare is not None and not self.busy(key):
            await self._compare(key)

    def busy(self, key: str) -> bool:
        """Return whether work on that key is in progress."""
        return key in self._running

    def delayed(self, key: str) -> bool:
        """Return whether the work on that key only waits for a CA, which takes longer than callers wait."""
        return key in self._running and self._running[key].delayed

    def stale(self, key: str) -> bool:
        """Return whether the work on that key has waited for a CA for so long that people take it for dead."""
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
        known: Job[T] | None = self._running.get(key)  # type: ignore[assignment]  # one key has one kind of result
        if known is not None:
            if known.signature == signature:
                return known
            if not (known.delayed and supersedes):
                raise OperationInProgress
            known.scope.cancel(reason="its certificate is no longer wanted")
        self._running[key] = job  # type: ignore[assignment]
        self._nursery.start_soon(self._execute, job, work, known)
        return job

    async def outcome(self, key: str) -> None:
        """Wait for the end of the work on that key, however long it takes. Raises its error."""
        job = self._running.get(key)
        if job is not None:
            await job.ended.wait()
            await job.result()

    async def _execute(self, job: Job[T], work: Callable[[Job[T]], Awaitable[T]], before: Job[T] | None = None) -> None:
        """Do the work, and tell the callers how it ends."""
        # The task inherited the context of the request that started it, and outlives that request.
        structlog.contextvars.clear_contextvars()
        with job.scope:
            try:
                if before is not None:
                    await before.ended.wait()
                job.value, job.error = await work(job), None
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
