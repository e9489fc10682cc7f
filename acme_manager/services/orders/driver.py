"""One order at one CA, from its placement to its certificate, at the pace of the CA.

`Order` has how far it is, how long its callers wait, and what they are told; `OrderAtCa` takes its steps there.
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

_CLEAN_UP = 10.0  # seconds
_DOUBT = 15.0  # seconds until we ask why a name is not validated yet
_LONGEST_WAIT = 120.0  # seconds between looks while the callers wait for a validation
_GLANCE = 10.0  # seconds that callers wait at most if the CA asks for more time than they have
_LAST = 1.0  # seconds for the last look before their time is up
_UNSAID = 5.0  # seconds until we ask again after a request without an answer
_HOUR = 3600.0  # the longest pause between looks, and the longest time without a usable answer
# seconds that an order waits for its ACME client, and between two looks
_ABSENCE = 3600.0
_LOOK = 0.25
_GIVE_WAY = 10.0  # seconds after which it ends if another certificate needs the order


_PRESENTING = "the challenge responses (such as DNS records) are not visible yet"
_VALIDATING = "the CA is still validating the names"
_STAGES = {
    Step.PRESENTED: _VALIDATING,
    Step.VALIDATED: "the CA has accepted the order, and is still working on the certificate",
}


@attrs.define(kw_only=True, eq=False, repr=False)
class Order:
    """Belongs to one task, from the wish to the stored certificate."""

    record: OrderRecord
    job: Job[StoredCertificate]
    settings: Settings
    open_orders: OpenOrders
    progress: IssuanceProgress
    longest: float  # seconds that it may go on without its callers
    _time: trio.CancelScope = attrs.field(factory=trio.CancelScope, init=False)
    _slot: AsyncExitStack = attrs.field(factory=AsyncExitStack, init=False)
    _stage: str = attrs.field(default="", init=False)
    _end: float = attrs.field(default=math.inf, init=False)  # of the time that it may go on
    _alone: bool = attrs.field(default=False, init=False)  # the callers have been told to ask again

    @property
    def issuer(self) -> str:
        """The name of the CA that has it, or will."""
        return self.record.ordered.issuer

    @property
    def request(self) -> OrderRequest:
        """What that CA is asked for, within the lifetimes that are configured for it."""
        request = self.record.request
        config = self.settings.issuers.get(self.issuer)
        if config is None:
            return request
        return attrs.evolve(request, days=days_to_request(request.days, config.default_days, config.max_days))

    @property
    def until(self) -> float:
        """When its time there is up."""
        return self._time.deadline

    @property
    def patience(self) -> float:
        """How many seconds callers wait for the certificate once the names are validated."""
        config = self.settings.issuers.get(self.issuer)
        return config.certificate_timeout if config else 0.0

    @asynccontextmanager
    async def at_ca(self, slot: AsyncExitStack) -> AsyncIterator[None]:
        """Have the CA carry it out in this block. The slot is free again as soon as the callers are gone.

        Raises IssuanceTimedOut or IssuerUnavailable once its time is up. The next request resumes the order, or places
        another after the longest time: some CAs never finish one.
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
        """Store what it takes to continue the order: any process can from here on."""
        self.record = attrs.evolve(self.record, order=placed)
        await self.open_orders.write(self.record)
        self._stage = self._stage or _PRESENTING

    def is_client_lost(self) -> bool:
        """Return whether it is for an ACME client that is gone."""
        placed = self.record.certificate
        latest = self.open_orders.clients_want.get(placed.id.key, placed).acme_order
        return bool(placed.acme_account) and self.open_orders.acme_clients.is_client_lost(latest)

    async def take_latest_csr(self) -> None:
        """Ask for the latest key of an ACME client. One that has given up comes back with another."""
        placed = self.record.certificate
        wanted = self.open_orders.clients_want.get(placed.id.key, placed)
        if wanted.csr != placed.csr and changes.only_edited(placed, wanted):
            self.record = attrs.evolve(self.record.with_csr_of(wanted), certificate=wanted)
            await self.open_orders.write(self.record)

    def reached(self, step: Step) -> None:
        """Show a step."""
        if step in _STAGES:
            self._stage = _STAGES[step]
            if self._alone:
                self._tell(_GLANCE)
            if self._alone and step is Step.PRESENTED:
                self._begin()  # for the CA, which has had no part in it so far
        self.progress.publish(self.record.certificate.id, step)

    async def _let_dns_take_its_time(self) -> None:
        """Many providers show a record only after minutes."""
        await trio.sleep_until(self.until - _LAST)
        if self._stage == _PRESENTING:
            await self.go_on_alone(_GLANCE)

    async def go_on_alone(self, wait: float) -> None:
        """Go on without the callers: tell them that it takes longer, and that the next look is in `wait` seconds.

        Raises IssuerUnavailable if another CA is to take over from one that validates too slowly.
        """
        config = self.settings.issuers.get(self.issuer)
        if self._stage == _VALIDATING and not self._alone and config is not None and config.fallback:
            raise OrderStalled(f"issuer '{self.issuer}': the order is taking too long: {self._stage}", wait)
        if not self._alone:
            self._alone, self._end = True, trio.current_time() + self.longest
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
        told = OrderUnderWay(f"issuer '{self.issuer}': {self._stage}; {advice}", wait)
        patience = min(self.patience, self.settings.common.cert_timeout)
        self.job.tell(InterimAnswer(told, trio.current_time() + wait, patience if wait < patience else 0.0))


@attrs.frozen(kw_only=True, eq=False, repr=False)
class OrderAtCa:
    """Takes the steps of ports.Issuer. Raises their errors, ChallengeFailed, and InvalidRequest for an unsafe CSR."""

    issuer: Issuer
    solver: Solver
    order: Order

    async def issue(self, left: PlacedOrder) -> IssuedChain:
        """Have a certificate issued, by the order that an earlier process has left if that is of use."""
        order = self.order
        issuer = self.issuer
        with issuer.counted():
            try:
                # Renewals and resumed orders use a stored CSR, which an earlier release may have accepted unchecked.
                check_no_hidden_names(order.request.csr, order.request.identifiers)
                found = await issuer.find(left.url, order.request, order.until) if left.url else None
                try:
                    return await self._see_through(found or await issuer.place(order.request, order.until), left.traces)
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
        """Present the challenges until the CA has validated the names. What will be visible is noted before."""
        issuer = self.issuer
        order = self.order
        challenges = await issuer.challenges(placed, order.request, self.solver.type, order.until)
        try:
            traces = tuple(await self.solver.plan(challenges)) if challenges else ()
            await order.note(PlacedOrder(placed.url, (*traces, *(one for one in old if one not in traces))))
            while True:
                async with self.solver.presented(traces) as left:
                    if not left:
                        order.reached(Step.PRESENTED)
                        return await self._validate(placed, challenges)
                    later = [one for one, trace in zip(challenges, traces, strict=False) if trace in left]
                    placed = await self._validate_some(placed, [one for one in challenges if one not in later])
                challenges, traces = later, tuple(left)
        except (IssuanceFailed, ChallengeFailed):
            with trio.move_on_after(_CLEAN_UP, shield=True):
                await issuer.give_up(challenges)
            raise

    async def _validate(self, placed: CaOrder, missing: Sequence[Challenge]) -> CaOrder:
        """Have the CA look at the last challenges, until there is something else to do."""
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
            missing = [one for one in pending if one.problem is not None]

    async def _validate_some(self, placed: CaOrder, challenges: Sequence[Challenge]) -> CaOrder:
        """Have the CA look at these challenges until it has validated them; others are still to come."""
        issuer = self.issuer
        order = self.order
        patience = Patience(self.order, self.order.until - _LAST)
        these = tuple(one.authorization for one in challenges)
        placed = await issuer.answer(placed, challenges, order.until)
        pending = challenges
        while pending and isinstance(what := next_step(placed, trio.current_time()), WaitUntil):
            await patience.pause(what.at - trio.current_time())
            async with patience.asking():
                placed = await issuer.look(placed, order.until)
                part = replace(placed, authorizations=these)
                pending = await issuer.challenges(part, order.request, self.solver.type, order.until)
                if patience.spent > _DOUBT:
                    missing = [one for one in pending if one.problem is not None]
                    placed = await issuer.answer(placed, missing, order.until)
        return replace(placed, answered=False)

    async def _watch(self, placed: CaOrder, until: float) -> CaOrder:
        """Look at an order until there is something to do, or the time is up."""
        began = now = trio.current_time()
        while isinstance(what := next_step(placed, now), WaitUntil) and not placed.taken and now < until:
            wait = what.at - now
            if not self._is_time_for(wait):
                # Some CAs ask for a day and take a second: look a few times while there is time.
                wait = max(_UNSAID, now - began)
            if not self._is_time_for(wait):
                break
            await trio.sleep(wait)
            placed = await self.issuer.look(placed, self.order.until)
            now = trio.current_time()
        return placed

    def _is_time_for(self, wait: float) -> bool:
        return wait <= _LONGEST_WAIT and trio.current_time() + wait < self.order.until

    async def _client_there(self, placed: CaOrder) -> None:
        """Wait for an ACME client that is gone: it comes back with another key, and could not use this certificate.

        Raises IssuanceFailed if it does not come back, or if another certificate needs the order meanwhile.
        """
        if not self.order.is_client_lost():
            return
        told = (
            "the leader changed during an ACME client's order; waiting for the client to reconnect. No action is needed"
        )
        _log.info(told, issuer=self.order.issuer, order=placed.url)
        await self.order.go_on_alone(_LOOK)
        began = trio.current_time()
        while self.order.is_client_lost():
            waited = trio.current_time() - began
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
        patience = Patience(order, min(now + order.patience, order.until - _LAST))
        placed = replace(placed, answered=True, finalized=True)
        while True:
            placed = await self._outlast(placed, patience)
            async with patience.asking():
                return await self.issuer.download(placed, order.request, order.until)

    async def _outlast(self, placed: CaOrder, patience: Patience) -> CaOrder:
        """Look at an order until there is something to do, however long the CA takes."""
        while isinstance(what := next_step(placed, trio.current_time()), WaitUntil):
            await patience.pause(what.at - trio.current_time())
            async with patience.asking():
                placed = await self.issuer.look(placed, self.order.until)
            if placed.finalized and not placed.taken and patience.spent > _HOUR:
                told = f"the CA received the CSR an hour ago, but the order's status is still '{placed.status}'"
                raise IssuerUnavailable(
                    f"issuer '{self.order.issuer}': {told}; the next attempt sends the CSR again. Automatic renewals "
                    "are retried by the server; repeat a manual request yourself"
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
    """The time that a CA gets once the rest is up to it.

    The callers wait until `limit`, then they are told. Only the CA's own word ends the order now, or an hour without a
    usable answer.
    """

    order: Order
    limit: float
    _began: float = attrs.field(factory=trio.current_time, init=False)
    _heard: float = attrs.field(factory=trio.current_time, init=False)
    _again: float = attrs.field(default=_UNSAID, init=False)

    @property
    def spent(self) -> float:
        """For how many seconds the CA has had its time."""
        return trio.current_time() - self._began

    @asynccontextmanager
    async def asking(self) -> AsyncIterator[None]:
        """Ask the CA in this block, which ends after a pause if there is no answer while the callers wait."""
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
        """Wait for as long as the CA wants, and longer the longer it takes."""
        await self._wait(max(wait, self.spent / 10))

    async def _wait(self, wait: float) -> None:
        wait = min(wait, _HOUR)
        left = self.limit - trio.current_time()
        if 2 * _LAST < left <= wait:
            # Some CAs ask for more time than they take: look once more while the callers are there.
            self.limit = trio.current_time() + min(left, _GLANCE)
            await trio.sleep_until(self.limit - _LAST)
            return
        if left <= wait or self.limit == math.inf:
            await self.order.go_on_alone(wait)
            self.limit = math.inf
        await trio.sleep(wait)
