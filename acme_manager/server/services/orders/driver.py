"""Drives one order at one CA, from placement to certificate, at the pace of the CA.

`ActiveOrder` tracks the progress, the deadlines and the interim responses to callers. `OrderDriver` runs the steps.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress

import attrs
import structlog
import trio
from msgspec.structs import replace

from acme_manager.common.errors import (
    AcmeClientLost,
    AcmeManagerError,
    ChallengeFailed,
    DnsFailed,
    DomainValidationFailed,
    IssuanceFailed,
    IssuanceTimedOut,
    IssuerUnavailable,
    OrderInProgress,
    OrderLost,
    OrderStalled,
    StaleOrder,
    ValidationStalled,
)
from acme_manager.common.ports.challenges import Challenge, ChallengeRecord, ChallengeSolver
from acme_manager.common.ports.issuance import IssuanceStep, IssuedChain, Issuer, OrderRequest, PlacedOrder
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.keys import reject_hidden_csr_names
from acme_manager.domain.certificates.lifetime import compute_lifetime_days_to_request
from acme_manager.domain.orders.order import (
    AcmeStatus,
    AnswerChallengesStep,
    CaOrder,
    FinalizeOrderStep,
    WaitForOrderStep,
    choose_next_order_step,
)
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.text.sentences import append_sentence
from acme_manager.domain.versions.model import IssuingCa
from acme_manager.server.services.activity.attempts import IssuanceStepPublisher
from acme_manager.server.services.orders import changes
from acme_manager.server.services.orders.acceptance import AcceptedChain, OrderAcceptance
from acme_manager.server.services.orders.open_orders import OpenOrders
from acme_manager.server.services.orders.records import OrderRecord
from acme_manager.server.services.orders.validation_wait import ValidationWait
from acme_manager.server.services.runtime.jobs import InterimJobResponse, Job
from acme_manager.server.services.settings import Settings

_log = structlog.get_logger(__name__)

_CLEANUP_TIMEOUT_SECONDS = 10.0
_CHALLENGE_RECHECK_SECONDS = 15.0  # then ask the CA why a name is not validated yet
_MAX_CHALLENGE_RETRIES = 5  # at a CA that reports a failed attempt only after it has responded
_MAX_VALIDATION_POLL_SECONDS = 120.0  # between polls while callers wait for validation
_SHORT_WAIT_SECONDS = 10.0  # callers wait at most this long if the CA asks for more time than they have
_FINAL_POLL_MARGIN_SECONDS = 1.0  # reserved for one last poll before the callers' deadline
_MIN_VALIDATION_SECONDS = 30.0  # that a wait for DNS must leave to the CA
_DEFAULT_RETRY_SECONDS = 5.0  # after a request without a response
_MAX_CA_SILENCE_SECONDS = 3600.0  # maximum poll interval, and maximum time without a usable response
_MAX_URGENT_WAIT_SECONDS = 600.0  # for a certificate, if a fallback CA can replace a revoked or expired version
# How long an order waits for a disconnected ACME client, and how often it checks.
_CLIENT_RECONNECT_TIMEOUT_SECONDS = 3600.0
_CLIENT_POLL_SECONDS = 0.25
_CONTENDED_RECONNECT_TIMEOUT_SECONDS = 10.0  # applies if another certificate needs the order


_STAGE_PRESENTING = "the challenge responses (such as DNS records) are not visible yet"
_STAGE_VALIDATING = "the CA is still validating the names"
_STAGE_DOWNLOADING = "the CA has issued the certificate, but the download is not complete"
_STAGE_AFTER_STEP = {
    IssuanceStep.PRESENTED: _STAGE_VALIDATING,
    IssuanceStep.VALIDATED: "the CA has accepted the order, and is still working on the certificate",
}


@attrs.define(kw_only=True, eq=False, repr=False)
class ActiveOrder:
    """The state of an order, from the request to the stored certificate. It belongs to a single task."""

    record: OrderRecord
    job: Job[StoredCertificate]
    settings: Settings
    open_orders: OpenOrders
    progress: IssuanceStepPublisher
    max_background_seconds: float  # how long the order may continue without its callers
    compute_seconds_until_omission: Callable[[Certificate], float]  # until an order may leave names out
    acceptance: OrderAcceptance
    current: StoredCertificate | None  # the version that the order replaces
    on_ca_failure: Callable[[AcmeManagerError], None] = lambda _error: None
    ca: IssuingCa | None = None  # the CA that has the order, even if the configuration changes meanwhile
    last_failure: IssuerUnavailable | None = attrs.field(default=None, init=False)  # None after a usable response
    validation: ValidationWait | None = attrs.field(default=None, init=False)  # while the CA validates names
    cancel_scope: trio.CancelScope = attrs.field(factory=trio.CancelScope, init=False)
    cancel_message: str = attrs.field(default="", init=False)
    _is_csr_sent: bool = attrs.field(default=False, init=False)  # to any CA
    _is_status_known: bool = attrs.field(default=False, init=False)  # an earlier process may have sent the CSR
    _write_lock: trio.Lock = attrs.field(factory=trio.Lock, init=False)
    _timeout_scope: trio.CancelScope = attrs.field(factory=trio.CancelScope, init=False)
    _slot: AsyncExitStack = attrs.field(factory=AsyncExitStack, init=False)
    _stage: str = attrs.field(default="", init=False)
    _background_deadline: float = attrs.field(default=math.inf, init=False)
    _in_background: bool = attrs.field(default=False, init=False)  # the callers were asked to retry later

    @property
    def issuer(self) -> str:
        """The name of the issuer that has the order, or will get it."""
        return self.record.ordered.issuer

    @property
    def request(self) -> OrderRequest:
        """The request for that issuer, with its default profile and within its lifetime limits."""
        request = self.record.request
        config = self.settings.issuers.get(self.issuer)
        if config is None:
            return request
        return attrs.evolve(
            request,
            days=compute_lifetime_days_to_request(request.days, config.default_days, config.max_days),
            profile=config.choose_profile(request.profile),
        )

    @property
    def deadline(self) -> float:
        """The deadline of the order at this CA, on Trio's clock."""
        return self._timeout_scope.deadline

    @property
    def certificate_timeout(self) -> float:
        """How many seconds callers wait for the certificate once the names are validated."""
        config = self.settings.issuers.get(self.issuer)
        return config.certificate_timeout if config else 0.0

    @asynccontextmanager
    async def running_at_ca(self, slot: AsyncExitStack) -> AsyncIterator[None]:
        """Apply the order's deadline to a block that talks to the CA. The slot is freed once the callers stop waiting.

        Raises IssuanceTimedOut, OrderStalled, ValidationStalled, DnsFailed or `last_failure` at the deadline. The next
        request resumes the order, or places a new one if `max_background_seconds` have passed: some CAs never finish an
        order.
        """
        self._timeout_scope = trio.CancelScope()
        self._slot = slot
        self._stage = ""
        self.last_failure = None
        self.validation = None
        self._in_background = False
        self._restart_timeout()
        with self._timeout_scope:
            async with run_in_background(self._move_to_background_if_dns_is_slow):
                yield
        if self._timeout_scope.cancelled_caught and self._in_background:
            if trio.current_time() >= self._background_deadline:
                await self.open_orders.delete_record(self.record)
            if self._stage == _STAGE_PRESENTING and self.validation is None:  # the CA has nothing to validate yet
                raise DnsFailed(f"the order timed out: {self._stage}", cause="propagation")
            if self.last_failure is not None:
                raise self.last_failure
            raise self._build_stall_error("the order timed out")
        if self._timeout_scope.cancelled_caught:
            limit = f"{self.settings.common.cert_timeout:g} s (common.cert_timeout)"
            raise IssuanceTimedOut(f"the order was not finished within {limit}: repeat the request to resume the order")

    def _build_stall_error(self, summary: str, retry_seconds: float = _DEFAULT_RETRY_SECONDS) -> AcmeManagerError:
        prefix = f"issuer '{self.issuer}': {summary}"
        if self.validation is None:
            return OrderStalled(f"{prefix}: {self._stage}", retry_seconds)
        names = self.validation.stalled_names
        if not names:
            return OrderStalled(f"{prefix}: {_STAGE_VALIDATING}", retry_seconds)
        reason = f"the CA has not finished validating {format_truncated_name_list(sorted(names))}, and reports no error"
        return ValidationStalled(f"{prefix}: {reason}", unvalidated_names=names)

    @contextmanager
    def awaiting_validation(self) -> Iterator[None]:
        """Track the validations that the block requests. If the block fails, their last state explains the failure."""
        self.validation = ValidationWait(
            ordered_names=frozenset(identifier.base for identifier in self.request.identifiers),
            min_seconds=self.settings.common.cert_timeout,
            compute_seconds_until_deadline=lambda: self.compute_seconds_until_omission(self.record.certificate),
        )
        yield
        self.validation = None

    def report_open_challenges(self, challenges: Sequence[Challenge]) -> None:
        """Record the open validations. Raises ValidationStalled or OrderStalled if the order can wait no longer."""
        if self.validation is not None:
            self.validation.record_open_names(challenge.identifier.value for challenge in challenges)
            if self.validation.remaining_seconds <= 0:
                raise self._build_stall_error("the current certificate can't wait any longer")

    def _restart_timeout(self) -> None:
        self._timeout_scope.deadline = trio.current_time() + self.settings.common.cert_timeout

    async def save_placed_order(self, placed: PlacedOrder) -> None:
        """Store the placed order, so that any process can resume it from here on."""
        self.record = attrs.evolve(self.record, order=placed)
        await self.save_record()
        self._stage = self._stage or _STAGE_PRESENTING

    async def save_record(self) -> None:
        """Store the order's record."""
        async with self._write_lock:
            await self.open_orders.write(self.record)

    async def discard_record(self) -> None:
        """Delete the order's record, so that no leader resumes the order."""
        await self.open_orders.discard(self.record)

    async def try_cancel(self, message: str) -> bool:
        """Cancel the order from another task. Return False if a CA may have the CSR: its certificate would be lost."""
        async with self._write_lock:  # an interrupted write could reach storage after the deletion of the record
            if self._is_csr_sent or (self.record.order.url and not self._is_status_known):
                return False
            self.cancel_message = message
            self.cancel_scope.cancel(reason=message)
            return True

    async def report_csr_status(self, *, is_sent: bool) -> None:
        """Record whether the CA has the CSR, or is about to get it. An order that was cancelled ends here."""
        await trio.lowlevel.checkpoint_if_cancelled()
        self._is_status_known = True
        self._is_csr_sent |= is_sent

    def accept(self, issued: IssuedChain) -> AcceptedChain:
        """Run the version check on the order's certificate. Raises CertificateRejected, IssuerUnavailable."""
        return self.acceptance.accept(self.record, self.current, self.ca, issued)

    def is_client_lost(self) -> bool:
        """Return True if the order is for an ACME client that has lost its connection."""
        placed = self.record.certificate
        latest_acme_order = self.open_orders.latest_client_requests.get(placed.id.key, placed).acme_order
        has_client = placed.renewer is Renewer.CLIENT
        return has_client and self.open_orders.is_client_disconnected(latest_acme_order)

    async def adopt_latest_csr(self) -> None:
        """Switch to an ACME client's latest CSR. A client that has given up retries with a new key."""
        placed = self.record.certificate
        requested = self.open_orders.latest_client_requests.get(placed.id.key, placed)
        if requested.csr != placed.csr and changes.differs_only_in_metadata(placed, requested):
            self.record = attrs.evolve(self.record.with_latest_csr(requested), certificate=requested)
            await self.save_record()

    def report_step(self, step: IssuanceStep) -> None:
        """Publish that the order has reached a step, and update the interim response."""
        if step is IssuanceStep.ORDERED:
            self.validation = None  # of an order that the CA has lost
        if step in _STAGE_AFTER_STEP:
            self._stage = _STAGE_AFTER_STEP[step]
            self.last_failure = None
            if self._in_background:
                self._send_interim_response(_SHORT_WAIT_SECONDS)
            if self._in_background and step is IssuanceStep.PRESENTED:
                self._restart_timeout()  # the CA's time starts only now
        self.progress.publish_step(self.record.certificate.id, step)

    def report_download(self) -> None:
        """Record that the CA has finished its work, and that only the download remains."""
        self._stage = _STAGE_DOWNLOADING

    def _describe_delay(self) -> str:
        if self.last_failure is None:
            return self._stage
        reason = str(self.last_failure).removeprefix(f"issuer '{self.issuer}': ")
        if self._stage == _STAGE_DOWNLOADING:
            return f"the CA has issued the certificate, but the last attempt to obtain it failed: {reason}"
        return f"the last request for the order's status failed: {reason}"

    async def _move_to_background_if_dns_is_slow(self) -> None:
        """Continue in the background if the challenges are not visible by the deadline: many providers take minutes."""
        await trio.sleep_until(self.deadline - _FINAL_POLL_MARGIN_SECONDS)
        if self._stage == _STAGE_PRESENTING:
            await self.continue_in_background(_SHORT_WAIT_SECONDS)

    async def wait_for_dns(self, seconds: float) -> None:
        """Wait for DNS records to spread; in the background if the CA would have too little time left afterwards."""
        if trio.current_time() + seconds + _MIN_VALIDATION_SECONDS > self.deadline:
            await self.continue_in_background(_SHORT_WAIT_SECONDS)
        await trio.sleep(seconds)

    async def continue_in_background(self, next_poll_seconds: float) -> None:
        """Continue without the callers, and inform them that the next poll is in `next_poll_seconds`.

        Raises IssuerUnavailable if a fallback CA should take over from a CA that validates too slowly.
        """
        config = self.settings.issuers.get(self.issuer)
        has_fallback = config is not None and bool(config.fallback)
        if self._stage == _STAGE_VALIDATING and not self._in_background and has_fallback:
            raise self.last_failure or self._build_stall_error("the order is taking too long", next_poll_seconds)
        if not self._in_background:
            self._in_background = True
            self._background_deadline = trio.current_time() + self.max_background_seconds
            key = self.record.certificate.id.key
            _log.info(
                "order is taking longer than the request can wait, and continues in the background. No action is "
                "needed",
                key=key,
                issuer=self.issuer,
                next_look=next_poll_seconds,
            )
            await self._slot.aclose()
        can_fail_over = has_fallback and self.record.fallback_request is None and self._stage != _STAGE_PRESENTING
        if can_fail_over and self.acceptance.is_replacement_urgent(self.current):
            self._background_deadline = min(self._background_deadline, trio.current_time() + _MAX_URGENT_WAIT_SECONDS)
        self._timeout_scope.deadline = self._background_deadline
        self._send_interim_response(next_poll_seconds)

    def _send_interim_response(self, next_poll_seconds: float) -> None:
        advice = "the order continues, so repeat the same request to get the result"
        message = append_sentence(f"issuer '{self.issuer}': {self._describe_delay()}", advice)
        error = OrderInProgress(message, next_poll_seconds)
        timeout = min(self.certificate_timeout, self.settings.common.cert_timeout)
        self.job.set_interim_response(
            InterimJobResponse(
                error, trio.current_time() + next_poll_seconds, timeout if next_poll_seconds < timeout else 0.0
            )
        )


@attrs.frozen(kw_only=True, eq=False, repr=False)
class OrderDriver:
    """Runs the steps of ports.Issuer. Raises their errors, ChallengeFailed, and InvalidRequest for an unsafe CSR."""

    issuer: Issuer
    solver: ChallengeSolver
    order: ActiveOrder
    on_placed: Callable[[], None] = lambda: None  # called when the CA has accepted a new order
    _retry_times: dict[str, list[float]] = attrs.field(factory=dict, init=False)  # of challenges, by authorization

    async def issue(self, previous_order: PlacedOrder) -> AcceptedChain:
        """Obtain a certificate, resuming the order of an earlier process if that is still usable."""
        order = self.order
        issuer = self.issuer
        with issuer.count_order_outcome():
            try:
                # Renewals and resumed orders use a stored CSR, which an earlier release may have accepted unchecked.
                reject_hidden_csr_names(order.request.csr, order.request.identifiers)
                resumed = (
                    await issuer.find_order(previous_order.url, order.request, order.deadline)
                    if previous_order.url
                    else None
                )
                try:
                    return await self._complete_order(resumed or await self._place_order(), previous_order.traces)
                except (OrderLost, StaleOrder) as error:
                    _log.info(
                        "the CA can't continue the order; placing a new order. No action is needed",
                        issuer=order.issuer,
                        reason=str(error),
                    )
                return await self._complete_order(await self._place_order(), previous_order.traces)
            finally:
                with trio.move_on_after(_CLEANUP_TIMEOUT_SECONDS, shield=True) as scope:
                    await self._remove_challenge_responses(previous_order.traces)
                if scope.cancelled_caught:
                    _log.warning(
                        "timed out removing the challenge responses of an interrupted order; stale _acme-challenge "
                        "records may remain in DNS. Delete such records manually",
                        issuer=order.issuer,
                    )

    async def _place_order(self) -> CaOrder:
        placed = await self.issuer.place_order(self.order.request, self.order.deadline)
        self.on_placed()
        return placed

    async def _complete_order(self, placed: CaOrder, previous_traces: Sequence[ChallengeRecord]) -> AcceptedChain:
        order = self.order
        await order.report_csr_status(is_sent=placed.is_csr_accepted)
        with self.issuer.reserve_order(placed):
            order.report_step(IssuanceStep.ORDERED)
            if isinstance(choose_next_order_step(placed), AnswerChallengesStep):
                placed = await self._solve_challenges(placed, previous_traces)
            else:
                await order.save_placed_order(PlacedOrder(placed.url, tuple(previous_traces)))
            order.report_step(IssuanceStep.VALIDATED)
            if isinstance(choose_next_order_step(placed), FinalizeOrderStep):
                await self._wait_for_lost_client(placed)
                await order.adopt_latest_csr()
                await order.report_csr_status(is_sent=True)
                placed = await self.issuer.finalize_order(placed, order.request, order.deadline)
                order.report_step(IssuanceStep.FINALIZED)
        await order.report_csr_status(is_sent=True)  # a former leader's CSR may have arrived meanwhile
        issued = await self._wait_and_download_certificate(placed)
        order.report_step(IssuanceStep.ISSUED)
        return issued

    async def _solve_challenges(self, placed: CaOrder, previous_traces: Sequence[ChallengeRecord]) -> CaOrder:
        """Present the challenges until the CA has validated the names. Responses are recorded before publication."""
        issuer = self.issuer
        order = self.order
        challenges = await issuer.get_pending_challenges(placed, order.request, self.solver.type, order.deadline)
        try:
            traces = tuple(await self.solver.plan_records(challenges)) if challenges else ()
            await order.save_placed_order(
                PlacedOrder(placed.url, (*traces, *(trace for trace in previous_traces if trace not in traces)))
            )
            while True:
                async with self.solver.present(traces) as deferred_traces:
                    if not deferred_traces:
                        order.report_step(IssuanceStep.PRESENTED)
                        with order.awaiting_validation():
                            return await self._validate_final_challenges(placed, challenges)
                    deferred = [
                        challenge
                        for challenge, trace in zip(challenges, traces, strict=False)
                        if trace in deferred_traces
                    ]
                    with order.awaiting_validation():
                        placed = await self._validate_challenge_batch(
                            placed, [challenge for challenge in challenges if challenge not in deferred]
                        )
                challenges = deferred
                traces = tuple(deferred_traces)
        except (IssuanceFailed, ChallengeFailed):
            with trio.move_on_after(_CLEANUP_TIMEOUT_SECONDS, shield=True):
                await issuer.abandon_challenges(challenges)
            raise

    async def _validate_final_challenges(self, placed: CaOrder, challenges: Sequence[Challenge]) -> CaOrder:
        """Have the CA validate the last challenges, and poll until the order can proceed."""
        order = self.order
        placed = await self.issuer.answer_challenges(placed, challenges, order.deadline)
        while True:
            now = trio.current_time()
            recheck_at = now + min(_CHALLENGE_RECHECK_SECONDS, (order.deadline - now) / 2)
            placed = await self._poll_until_deadline(placed, recheck_at)
            if placed.is_csr_accepted or not isinstance(choose_next_order_step(placed), WaitForOrderStep):
                return placed
            if not self._can_wait(_CHALLENGE_RECHECK_SECONDS):
                return await self._poll_until_ready(
                    placed, OrderPollTimer(order, order.deadline - _FINAL_POLL_MARGIN_SECONDS)
                )
            order.report_open_challenges(await self._recheck_challenges(placed))

    async def _recheck_challenges(self, placed: CaOrder) -> Sequence[Challenge]:
        """Return the open challenges of a pending order, after retrying failed attempts. Raises if one has failed.

        The order's status is not enough: some CAs leave an order pending after its validation has failed.
        """
        deadline = self.order.deadline - 2 * _FINAL_POLL_MARGIN_SECONDS  # callers get the reason, and not a timeout
        pending = await self.issuer.get_pending_challenges(placed, self.order.request, self.solver.type, deadline)
        failing = [challenge for challenge in pending if self._claim_retry(challenge)]
        if failing:
            await self.issuer.answer_challenges(placed, failing, deadline)
        return pending

    def _claim_retry(self, challenge: Challenge) -> bool:
        """Return whether to answer a challenge again now. Raises DomainValidationFailed after too many retries."""
        if challenge.problem is None:
            return False
        retry_times = self._retry_times.setdefault(challenge.authorization, [])
        if retry_times and trio.current_time() < retry_times[-1] + _CHALLENGE_RECHECK_SECONDS:
            return False
        if len(retry_times) >= _MAX_CHALLENGE_RETRIES:
            problem = replace(challenge.problem, identifier=challenge.identifier.value)
            raise DomainValidationFailed(f"issuer '{self.order.issuer}': the CA can't validate {problem}", problem)
        retry_times.append(trio.current_time())
        return True

    async def _validate_challenge_batch(self, placed: CaOrder, challenges: Sequence[Challenge]) -> CaOrder:
        """Have the CA validate these challenges, and wait until it has. More challenges follow."""
        issuer = self.issuer
        order = self.order
        poller = OrderPollTimer(self.order, self.order.deadline - _FINAL_POLL_MARGIN_SECONDS)
        authorizations = tuple(challenge.authorization for challenge in challenges)
        placed = await issuer.answer_challenges(placed, challenges, order.deadline)
        pending = challenges
        while pending:
            step = choose_next_order_step(placed, trio.current_time())
            if not isinstance(step, WaitForOrderStep):
                break
            await poller.sleep_before_next_poll(step.at - trio.current_time())
            async with poller.polling_attempt():
                placed = await issuer.poll_order(placed, order.deadline)
                pending = await self._recheck_challenges(replace(placed, authorizations=authorizations))
            if order.last_failure is None:
                order.report_open_challenges(pending)
        return replace(placed, answered=False)

    async def _poll_until_deadline(self, placed: CaOrder, deadline: float) -> CaOrder:
        """Poll an order until it can proceed or the deadline has passed."""
        started_at = trio.current_time()
        now = started_at
        while True:
            step = choose_next_order_step(placed, now)
            if not isinstance(step, WaitForOrderStep) or placed.is_csr_accepted or now >= deadline:
                break
            wait = step.at - now
            if not self._can_wait(wait):
                # Some CAs ask for a day and take a second: poll a few times while there is time.
                wait = max(_DEFAULT_RETRY_SECONDS, now - started_at)
            if not self._can_wait(wait):
                break
            await trio.sleep(wait)
            placed = await self.issuer.poll_order(placed, self.order.deadline)
            now = trio.current_time()
        return placed

    def _can_wait(self, seconds: float) -> bool:
        return seconds <= _MAX_VALIDATION_POLL_SECONDS and trio.current_time() + seconds < self.order.deadline

    async def _wait_for_lost_client(self, placed: CaOrder) -> None:
        """Wait for a disconnected ACME client: it will return with a new key, and could not use this certificate.

        Raises AcmeClientLost if the client does not return, or if another certificate needs the order meanwhile.
        """
        if not self.order.is_client_lost():
            return
        message = (
            "the leader changed during an ACME client's order; waiting for the client to reconnect. No action is needed"
        )
        _log.info(message, issuer=self.order.issuer, order=placed.url)
        await self.order.continue_in_background(_CLIENT_POLL_SECONDS)
        started_at = trio.current_time()
        while self.order.is_client_lost():
            waited = trio.current_time() - started_at
            if waited > _CLIENT_RECONNECT_TIMEOUT_SECONDS:
                raise AcmeClientLost(
                    "the ACME client lost its connection when a node failed, and has not reconnected: run the client "
                    "again"
                )
            if waited > _CONTENDED_RECONNECT_TIMEOUT_SECONDS and self.issuer.is_order_awaited(placed):
                raise AcmeClientLost(
                    "the ACME client did not reconnect in time, so its order at the CA was released to another "
                    "request for the same domains: run the client again"
                )
            await trio.sleep(_CLIENT_POLL_SECONDS)

    async def _wait_and_download_certificate(self, placed: CaOrder) -> AcceptedChain:
        now = trio.current_time()
        order = self.order
        poller = OrderPollTimer(
            order, min(now + order.certificate_timeout, order.deadline - _FINAL_POLL_MARGIN_SECONDS)
        )
        placed = replace(placed, answered=True, finalized=True)
        while True:
            placed = await self._poll_until_ready(placed, poller)
            order.report_download()
            async with poller.polling_attempt():
                return order.accept(await self.issuer.download_certificate(placed, order.request, order.deadline))

    async def _poll_until_ready(self, placed: CaOrder, poller: OrderPollTimer) -> CaOrder:
        """Poll an order until it can proceed, however long the CA takes."""
        recheck_at = trio.current_time()
        while True:
            step = choose_next_order_step(placed, trio.current_time())
            if not isinstance(step, WaitForOrderStep):
                break
            if placed.status is AcmeStatus.PENDING and not placed.finalized and trio.current_time() >= recheck_at:
                pending = None
                with trio.move_on_at(poller.callers_deadline), suppress(IssuerUnavailable):  # polls detect outages
                    pending = await self._recheck_challenges(placed)
                if pending is not None:
                    self.order.report_open_challenges(pending)
                recheck_at = trio.current_time() + _CHALLENGE_RECHECK_SECONDS
            await poller.sleep_before_next_poll(step.at - trio.current_time())
            async with poller.polling_attempt():
                placed = await self.issuer.poll_order(placed, self.order.deadline)
            if placed.finalized and not placed.is_csr_accepted and poller.elapsed_seconds > _MAX_CA_SILENCE_SECONDS:
                problem = f"the CA received the CSR an hour ago, but the order's status is still '{placed.status}'"
                raise IssuerUnavailable(
                    f"issuer '{self.order.issuer}': {problem}; the next attempt sends the CSR again. Automatic "
                    "renewals are retried by the server; repeat a manual request yourself"
                )
        return placed

    async def _remove_challenge_responses(self, traces: Sequence[ChallengeRecord]) -> None:
        if not traces:
            return
        try:
            await self.solver.remove_records(traces)
        except ChallengeFailed as error:
            _log.warning(
                "the challenge responses of an interrupted order could not be removed; stale _acme-challenge records "
                "may remain in DNS. Delete such records manually",
                issuer=self.order.issuer,
                error=str(error),
            )


@attrs.define(eq=False)
class OrderPollTimer:
    """Paces the polling of an order while only the CA can make progress.

    Callers wait until `callers_deadline`, and then get an interim response. From now on, the order ends only on a
    response of the CA, or after an hour without a usable response.
    """

    order: ActiveOrder
    callers_deadline: float
    _started_at: float = attrs.field(factory=trio.current_time, init=False)
    _last_response_at: float = attrs.field(factory=trio.current_time, init=False)
    _retry_delay: float = attrs.field(default=_DEFAULT_RETRY_SECONDS, init=False)

    @property
    def elapsed_seconds(self) -> float:
        """How many seconds the polling has lasted."""
        return trio.current_time() - self._started_at

    @asynccontextmanager
    async def polling_attempt(self) -> AsyncIterator[None]:
        """Wrap one request to the CA. If the CA is unavailable or the callers' deadline passes, sleep and go on."""
        with trio.move_on_at(self.callers_deadline):
            try:
                yield
                self.order.last_failure = None
                self._last_response_at = trio.current_time()
                self._retry_delay = _DEFAULT_RETRY_SECONDS
                return
            except IssuerUnavailable as error:
                if trio.current_time() - self._last_response_at > _MAX_CA_SILENCE_SECONDS:
                    raise
                self.order.last_failure = error
                self._retry_delay = error.retry_after
                _log.info(
                    "the CA is temporarily unavailable; the order stays open and will be polled again. No action is "
                    "needed",
                    issuer=self.order.issuer,
                    reason=str(error),
                )
        await self._sleep_or_move_to_background(self._retry_delay)

    async def sleep_before_next_poll(self, requested_seconds: float) -> None:
        """Sleep as long as the CA requests, and longer as the order gets older, but not past a validation's time."""
        seconds = max(requested_seconds, self.elapsed_seconds / 10)
        if self.order.validation is not None:
            seconds = min(seconds, max(self.order.validation.remaining_seconds, _DEFAULT_RETRY_SECONDS))
        await self._sleep_or_move_to_background(seconds)

    async def _sleep_or_move_to_background(self, seconds: float) -> None:
        seconds = min(seconds, _MAX_CA_SILENCE_SECONDS)
        remaining = self.callers_deadline - trio.current_time()
        if 2 * _FINAL_POLL_MARGIN_SECONDS < remaining <= seconds:
            # Some CAs ask for more time than they take: poll once more while the callers still wait.
            self.callers_deadline = trio.current_time() + min(remaining, _SHORT_WAIT_SECONDS)
            await trio.sleep_until(self.callers_deadline - _FINAL_POLL_MARGIN_SECONDS)
            return
        if remaining <= seconds or self.callers_deadline == math.inf:
            await self.order.continue_in_background(seconds)
            self.callers_deadline = math.inf
        await trio.sleep(seconds)
