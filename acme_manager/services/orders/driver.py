"""Drives one order at one CA, from placement to certificate, at the pace of the CA.

`ActiveOrder` tracks the progress, the deadlines and the interim responses to callers. `OrderDriver` runs the steps.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager

import attrs
import structlog
import trio
from msgspec.structs import replace

from acme_manager.domain.certificate import StoredCertificate
from acme_manager.domain.keys import check_no_hidden_names
from acme_manager.domain.lifetime import days_to_request
from acme_manager.domain.order import AnswerChallenges, CaOrder, Finalize, WaitUntil, next_step
from acme_manager.errors import (
    ChallengeFailed,
    IssuanceFailed,
    IssuanceTimedOut,
    IssuerUnavailable,
    OrderLost,
    OrderStalled,
    OrderUnderWay,
)
from acme_manager.ports.challenges import Challenge, Solver, Trace
from acme_manager.ports.issuance import IssuedChain, Issuer, OrderRequest, PlacedOrder, Step
from acme_manager.services.activity.attempts import IssuanceProgress
from acme_manager.services.orders import changes
from acme_manager.services.orders.open_orders import OpenOrders
from acme_manager.services.orders.records import OrderRecord
from acme_manager.services.runtime.jobs import InterimAnswer, Job
from acme_manager.services.settings import Settings
from acme_manager.util.concurrency import background

_log = structlog.get_logger(__name__)

_CLEAN_UP = 10.0
_DOUBT = 15.0  # then ask the CA why a name is not validated yet
_LONGEST_WAIT = 120.0  # between polls while callers wait for validation
_GLANCE = 10.0  # callers wait at most this long if the CA asks for more time than they have
_LAST = 1.0  # reserved for one last poll before the callers' deadline
_UNSAID = 5.0  # after a request without a response
_HOUR = 3600.0  # maximum poll interval, and maximum time without a usable response
# How long an order waits for a disconnected ACME client, and how often it checks.
_ABSENCE = 3600.0
_LOOK = 0.25
_GIVE_WAY = 10.0  # applies if another certificate needs the order


_PRESENTING = "the challenge responses (such as DNS records) are not visible yet"
_VALIDATING = "the CA is still validating the names"
_STAGES = {
    Step.PRESENTED: _VALIDATING,
    Step.VALIDATED: "the CA has accepted the order, and is still working on the certificate",
}


@attrs.define(kw_only=True, eq=False, repr=False)
class Order:
    """The state of an order, from the request to the stored certificate. It belongs to a single task."""

    record: OrderRecord
    job: Job[StoredCertificate]
    settings: Settings
    open_orders: OpenOrders
    progress: IssuanceProgress
    longest: float  # how long the order may continue without its callers
    _time: trio.CancelScope = attrs.field(factory=trio.CancelScope, init=False)
    _slot: AsyncExitStack = attrs.field(factory=AsyncExitStack, init=False)
    _stage: str = attrs.field(default="", init=False)
    _end: float = attrs.field(default=math.inf, init=False)
    _alone: bool = attrs.field(default=False, init=False)  # the callers were asked to retry later

    @property
    def issuer(self) -> str:
        """The name of the issuer that has the order, or will get it."""
        return self.record.ordered.issuer

    @property
    def request(self) -> OrderRequest:
        """The request for that issuer, adjusted to its configured lifetime limits."""
        request = self.record.request
        config = self.settings.issuers.get(self.issuer)
        if config is None:
            return request
        return attrs.evolve(request, days=days_to_request(request.days, config.default_days, config.max_days))

    @property
    def until(self) -> float:
        """The deadline of the order at this CA, on Trio's clock."""
        return self._time.deadline

    @property
    def patience(self) -> float:
        """How many seconds callers wait for the certificate once the names are validated."""
        config = self.settings.issuers.get(self.issuer)
        return config.certificate_timeout if config else 0.0

    @asynccontextmanager
    async def at_ca(self, slot: AsyncExitStack) -> AsyncIterator[None]:
        """Apply the order's deadline to a block that talks to the CA. The slot is freed once the callers stop waiting.

        Raises IssuanceTimedOut or IssuerUnavailable at the deadline. The next request resumes the order, or places a
        new one if `max_background_seconds` have passed: some CAs never finish an order.
        """
        self._time = trio.CancelScope()
        self._slot = slot
        self._stage = ""
        self._alone = False
        self._begin()
        with self._time:
            async with background(self._let_dns_take_its_time):
                yield
        if self._time.cancelled_caught and self._alone:
            if trio.current_time() >= self._end:
                await self.open_orders.forget(self.record)
            raise OrderStalled(f"issuer '{self.issuer}': the order timed out: {self._stage}")
        if self._time.cancelled_caught:
            limit = f"{self.settings.common.cert_timeout:g} s (common.cert_timeout)"
            raise IssuanceTimedOut(f"the order was not finished within {limit}: repeat the request to resume the order")

    def _begin(self) -> None:
        self._time.deadline = trio.current_time() + self.settings.common.cert_timeout

    async def note(self, placed: PlacedOrder) -> None:
        """Store the placed order, so that any process can resume it from here on."""
        self.record = attrs.evolve(self.record, order=placed)
        await self.open_orders.write(self.record)
        self._stage = self._stage or _PRESENTING

    def is_client_lost(self) -> bool:
        """Return True if the order is for an ACME client that has lost its connection."""
        placed = self.record.certificate
        latest_acme_order = self.open_orders.clients_want.get(placed.id.key, placed).acme_order
        return bool(placed.acme_account) and self.open_orders.acme_clients.is_client_lost(latest_acme_order)

    async def take_latest_csr(self) -> None:
        """Switch to an ACME client's latest CSR. A client that has given up retries with a new key."""
        placed = self.record.certificate
        requested = self.open_orders.clients_want.get(placed.id.key, placed)
        if requested.csr != placed.csr and changes.only_edited(placed, requested):
            self.record = attrs.evolve(self.record.with_csr_of(requested), certificate=requested)
            await self.open_orders.write(self.record)

    def reached(self, step: Step) -> None:
        """Publish that the order has reached a step, and update the interim response."""
        if step in _STAGES:
            self._stage = _STAGES[step]
            if self._alone:
                self._tell(_GLANCE)
            if self._alone and step is Step.PRESENTED:
                self._begin()  # the CA's time starts only now
        self.progress.publish(self.record.certificate.id, step)

    async def _let_dns_take_its_time(self) -> None:
        """Continue in the background if the challenges are not visible by the deadline: many providers take minutes."""
        await trio.sleep_until(self.until - _LAST)
        if self._stage == _PRESENTING:
            await self.go_on_alone(_GLANCE)

    async def go_on_alone(self, wait: float) -> None:
        """Continue without the callers, and inform them that the next poll is in `next_poll_seconds`.

        Raises IssuerUnavailable if a fallback CA should take over from a CA that validates too slowly.
        """
        config = self.settings.issuers.get(self.issuer)
        if self._stage == _VALIDATING and not self._alone and config is not None and config.fallback:
            raise OrderStalled(f"issuer '{self.issuer}': the order is taking too long: {self._stage}", wait)
        if not self._alone:
            self._alone = True
            self._end = trio.current_time() + self.longest
            key = self.record.certificate.id.key
            _log.info(
                "order is taking longer than the request can wait, and continues in the background. No action is "
                "needed",
                key=key,
                issuer=self.issuer,
                next_look=wait,
            )
            await self._slot.aclose()
        self._time.deadline = self._end
        self._tell(wait)

    def _tell(self, wait: float) -> None:
        advice = "the order continues, so repeat the same request to get the result"
        error = OrderUnderWay(f"issuer '{self.issuer}': {self._stage}; {advice}", wait)
        timeout = min(self.patience, self.settings.common.cert_timeout)
        self.job.tell(InterimAnswer(error, trio.current_time() + wait, timeout if wait < timeout else 0.0))


@attrs.frozen(kw_only=True, eq=False, repr=False)
class OrderAtCa:
    """Runs the steps of ports.Issuer. Raises their errors, ChallengeFailed, and InvalidRequest for an unsafe CSR."""

    issuer: Issuer
    solver: Solver
    order: Order

    async def issue(self, left: PlacedOrder) -> IssuedChain:
        """Obtain a certificate, resuming the order of an earlier process if that is still usable."""
        order = self.order
        issuer = self.issuer
        with issuer.counted():
            try:
                # Renewals and resumed orders use a stored CSR, which an earlier release may have accepted unchecked.
                check_no_hidden_names(order.request.csr, order.request.identifiers)
                resumed = await issuer.find(left.url, order.request, order.until) if left.url else None
                try:
                    return await self._see_through(
                        resumed or await issuer.place(order.request, order.until), left.traces
                    )
                except OrderLost as error:
                    _log.info(
                        "the CA can't continue the order; placing a new order. No action is needed",
                        issuer=order.issuer,
                        reason=str(error),
                    )
                return await self._see_through(await issuer.place(order.request, order.until), left.traces)
            finally:
                with trio.move_on_after(_CLEAN_UP, shield=True) as scope:
                    await self._remove(left.traces)
                if scope.cancelled_caught:
                    _log.warning(
                        "timed out removing the challenge responses of an interrupted order; stale _acme-challenge "
                        "records may remain in DNS. Delete such records manually",
                        issuer=order.issuer,
                    )

    async def _see_through(self, placed: CaOrder, old: Sequence[Trace]) -> IssuedChain:
        order = self.order
        with self.issuer.reserve(placed):
            order.reached(Step.ORDERED)
            if isinstance(next_step(placed), AnswerChallenges):
                placed = await self._prove(placed, old)
            else:
                await order.note(PlacedOrder(placed.url, tuple(old)))
            order.reached(Step.VALIDATED)
            if isinstance(next_step(placed), Finalize):
                await self._client_there(placed)
                await order.take_latest_csr()
                placed = await self.issuer.finalize(placed, order.request, order.until)
                order.reached(Step.FINALIZED)
        issued = await self._collect(placed)
        order.reached(Step.ISSUED)
        return issued

    async def _prove(self, placed: CaOrder, old: Sequence[Trace]) -> CaOrder:
        """Present the challenges until the CA has validated the names. Responses are recorded before publication."""
        issuer = self.issuer
        order = self.order
        challenges = await issuer.challenges(placed, order.request, self.solver.type, order.until)
        try:
            traces = tuple(await self.solver.plan(challenges)) if challenges else ()
            await order.note(PlacedOrder(placed.url, (*traces, *(trace for trace in old if trace not in traces))))
            while True:
                async with self.solver.presented(traces) as deferred_traces:
                    if not deferred_traces:
                        order.reached(Step.PRESENTED)
                        return await self._validate(placed, challenges)
                    deferred = [
                        challenge
                        for challenge, trace in zip(challenges, traces, strict=False)
                        if trace in deferred_traces
                    ]
                    placed = await self._validate_some(
                        placed, [challenge for challenge in challenges if challenge not in deferred]
                    )
                challenges = deferred
                traces = tuple(deferred_traces)
        except (IssuanceFailed, ChallengeFailed):
            with trio.move_on_after(_CLEAN_UP, shield=True):
                await issuer.give_up(challenges)
            raise

    async def _validate(self, placed: CaOrder, missing: Sequence[Challenge]) -> CaOrder:
        """Have the CA validate the last challenges, and poll until the order can proceed."""
        issuer = self.issuer
        order = self.order
        while True:
            placed = await issuer.answer(placed, missing, order.until)
            placed = await self._watch(placed, trio.current_time() + _DOUBT)
            if placed.taken or not isinstance(next_step(placed), WaitUntil):
                return placed
            if not self._is_time_for(_DOUBT):
                return await self._outlast(placed, Patience(order, order.until - _LAST))
            pending = await issuer.challenges(placed, order.request, self.solver.type, order.until)
            missing = [challenge for challenge in pending if challenge.problem is not None]

    async def _validate_some(self, placed: CaOrder, challenges: Sequence[Challenge]) -> CaOrder:
        """Have the CA validate these challenges, and wait until it has. More challenges follow."""
        issuer = self.issuer
        order = self.order
        poller = Patience(self.order, self.order.until - _LAST)
        authorizations = tuple(challenge.authorization for challenge in challenges)
        placed = await issuer.answer(placed, challenges, order.until)
        pending = challenges
        while pending:
            step = next_step(placed, trio.current_time())
            if not isinstance(step, WaitUntil):
                break
            await poller.pause(step.at - trio.current_time())
            async with poller.asking():
                placed = await issuer.look(placed, order.until)
                batch_order = replace(placed, authorizations=authorizations)
                pending = await issuer.challenges(batch_order, order.request, self.solver.type, order.until)
                if poller.spent > _DOUBT:
                    unanswered = [challenge for challenge in pending if challenge.problem is not None]
                    placed = await issuer.answer(placed, unanswered, order.until)
        return replace(placed, answered=False)

    async def _watch(self, placed: CaOrder, until: float) -> CaOrder:
        """Poll an order until it can proceed or the deadline has passed."""
        started_at = trio.current_time()
        now = started_at
        while True:
            step = next_step(placed, now)
            if not isinstance(step, WaitUntil) or placed.taken or now >= until:
                break
            wait = step.at - now
            if not self._is_time_for(wait):
                # Some CAs ask for a day and take a second: poll a few times while there is time.
                wait = max(_UNSAID, now - started_at)
            if not self._is_time_for(wait):
                break
            await trio.sleep(wait)
            placed = await self.issuer.look(placed, self.order.until)
            now = trio.current_time()
        return placed

    def _is_time_for(self, wait: float) -> bool:
        return wait <= _LONGEST_WAIT and trio.current_time() + wait < self.order.until

    async def _client_there(self, placed: CaOrder) -> None:
        """Wait for a disconnected ACME client: it will return with a new key, and could not use this certificate.

        Raises IssuanceFailed if the client does not return, or if another certificate needs the order meanwhile.
        """
        if not self.order.is_client_lost():
            return
        message = (
            "the leader changed during an ACME client's order; waiting for the client to reconnect. No action is needed"
        )
        _log.info(message, issuer=self.order.issuer, order=placed.url)
        await self.order.go_on_alone(_LOOK)
        started_at = trio.current_time()
        while self.order.is_client_lost():
            waited = trio.current_time() - started_at
            if waited > _ABSENCE:
                raise IssuanceFailed(
                    "the ACME client lost its connection when a node failed, and has not reconnected: run the client "
                    "again"
                )
            if waited > _GIVE_WAY and self.issuer.is_awaited(placed):
                raise IssuanceFailed(
                    "the ACME client did not reconnect in time, so its order at the CA was released to another "
                    "request for the same domains: run the client again"
                )
            await trio.sleep(_LOOK)

    async def _collect(self, placed: CaOrder) -> IssuedChain:
        now = trio.current_time()
        order = self.order
        poller = Patience(order, min(now + order.patience, order.until - _LAST))
        placed = replace(placed, answered=True, finalized=True)
        while True:
            placed = await self._outlast(placed, poller)
            async with poller.asking():
                return await self.issuer.download(placed, order.request, order.until)

    async def _outlast(self, placed: CaOrder, patience: Patience) -> CaOrder:
        """Poll an order until it can proceed, however long the CA takes."""
        while True:
            step = next_step(placed, trio.current_time())
            if not isinstance(step, WaitUntil):
                break
            await patience.pause(step.at - trio.current_time())
            async with patience.asking():
                placed = await self.issuer.look(placed, self.order.until)
            if placed.finalized and not placed.taken and patience.spent > _HOUR:
                problem = f"the CA received the CSR an hour ago, but the order's status is still '{placed.status}'"
                raise IssuerUnavailable(
                    f"issuer '{self.order.issuer}': {problem}; the next attempt sends the CSR again. Automatic "
                    "renewals are retried by the server; repeat a manual request yourself"
                )
        return placed

    async def _remove(self, traces: Sequence[Trace]) -> None:
        if not traces:
            return
        try:
            await self.solver.remove(traces)
        except ChallengeFailed as error:
            _log.warning(
                "the challenge responses of an interrupted order could not be removed; stale _acme-challenge records "
                "may remain in DNS. Delete such records manually",
                issuer=self.order.issuer,
                error=str(error),
            )


@attrs.define(eq=False)
class Patience:
    """Paces the polling of an order while only the CA can make progress.

    Callers wait until `callers_deadline`, and then get an interim response. From now on, the order ends only on a
    response of the CA, or after an hour without a usable response.
    """

    order: Order
    limit: float
    _began: float = attrs.field(factory=trio.current_time, init=False)
    _heard: float = attrs.field(factory=trio.current_time, init=False)
    _again: float = attrs.field(default=_UNSAID, init=False)

    @property
    def spent(self) -> float:
        """How many seconds the polling has lasted."""
        return trio.current_time() - self._began

    @asynccontextmanager
    async def asking(self) -> AsyncIterator[None]:
        """Wrap one request to the CA. If the CA is unavailable or the callers' deadline passes, sleep and go on."""
        with trio.move_on_at(self.limit):
            try:
                yield
                self._heard = trio.current_time()
                self._again = _UNSAID
                return
            except IssuerUnavailable as error:
                if trio.current_time() - self._heard > _HOUR:
                    raise
                self._again = error.retry_after
                _log.info(
                    "the CA is temporarily unavailable; the order stays open and will be polled again. No action is "
                    "needed",
                    issuer=self.order.issuer,
                    reason=str(error),
                )
        await self._wait(self._again)

    async def pause(self, wait: float) -> None:
        """Sleep as long as the CA requests, and longer as the order gets older."""
        await self._wait(max(wait, self.spent / 10))

    async def _wait(self, wait: float) -> None:
        wait = min(wait, _HOUR)
        remaining = self.limit - trio.current_time()
        if 2 * _LAST < remaining <= wait:
            # Some CAs ask for more time than they take: poll once more while the callers still wait.
            self.limit = trio.current_time() + min(remaining, _GLANCE)
            await trio.sleep_until(self.limit - _LAST)
            return
        if remaining <= wait or self.limit == math.inf:
            await self.order.go_on_alone(wait)
            self.limit = math.inf
        await trio.sleep(wait)
