"""Runs an order from the request to the stored certificate. The process may die between any two steps.

The steps are: place the order at a CA, write its record, solve the challenges, send the CSR, download the certificate,
store it, revoke the old one if requested, and delete the record. The steps up to the download are in driver.py.

The record is written before anything becomes visible, and deleted last. A process that finds a record can tell from the
versions of the stored secret whether the certificate has already been stored (recovery.py).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import AsyncExitStack, contextmanager, nullcontext
from datetime import datetime
from functools import partial

import attrs
import structlog
import trio
from msgspec.structs import replace

from acme_manager.common.config.plugins import HOOK
from acme_manager.common.errors import (
    LEADER_LOG_HINT,
    AcmeManagerError,
    CertificateNotFound,
    CertificateRejected,
    HookFailed,
    InputRejected,
    IssuanceTimedOut,
    OrderRejectedByHook,
    RecordTooLarge,
    StorageUnavailable,
    Unavailable,
)
from acme_manager.common.plugin_runner import PluginFailed
from acme_manager.common.ports.challenges import ChallengeSolver
from acme_manager.common.ports.issuance import IssuanceStep, IssuedChain, Issuer, OrderSlot, PlacedOrder
from acme_manager.domain.acme_server.client_behaviors import waits_for_minutes
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, StoredCertificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.identity import choose_uid
from acme_manager.domain.certificates.keys import (
    compute_effective_expiry,
    create_csr,
    find_limiting_issuer_expiry,
    hash_pem_text,
    key_to_pem,
    leaf_matches_csr_key,
    parse_csr,
    parse_leaf_certificate,
    split_chain,
)
from acme_manager.domain.certificates.lifetime import describe_shortened_lifetime
from acme_manager.domain.certificates.names import Identifier
from acme_manager.domain.cluster import formats
from acme_manager.domain.renewal.plan import compute_renewal_date, get_validity_period
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.times import format_go_time, to_unix_milliseconds
from acme_manager.domain.versions.model import FlawKind
from acme_manager.server.dns.solver import Dns01Solver
from acme_manager.server.services.activity.attempts import IssuanceAttemptLog, IssuanceStepPublisher
from acme_manager.server.services.audit.certificates import CertificateAudit
from acme_manager.server.services.audit.context import (
    ChangeInProgress,
    acting_for,
    get_current_change,
    get_current_origin,
)
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.certificate_store.take_over import CertificateTakeOver
from acme_manager.server.services.impact.version_check import VersionChecker
from acme_manager.server.services.issuers.dns_status import DnsStatusRecords
from acme_manager.server.services.limits.ca_budgets import CaRateLimitBudgets
from acme_manager.server.services.orders import changes, last_resort
from acme_manager.server.services.orders.acceptance import AcceptedChain, OrderAcceptance, log_tolerated_flaws
from acme_manager.server.services.orders.cancellation import OrderCancellation
from acme_manager.server.services.orders.driver import ActiveOrder, OrderDriver
from acme_manager.server.services.orders.fallback import FailoverHistory, IssuerFailover
from acme_manager.server.services.orders.key_reuse import KeyReusePolicy
from acme_manager.server.services.orders.open_orders import OpenOrders
from acme_manager.server.services.orders.records import CertificateSpool, OrderRecord
from acme_manager.server.services.orders.recovery import RecoveryAction, choose_recovery_action, find_replaced_leaf
from acme_manager.server.services.orders.rejected import revoke_rejected
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.jobs import InterimJobResponse, Job

_log = structlog.get_logger(__name__)

MAX_CONFIRMATION_AGE_SECONDS = 0.25  # a new leader needs longer to start, and the lease is checked anyway

_RECORD_DELETE_TIMEOUT_SECONDS = 10.0
_MAX_BACKGROUND_SECONDS = 14 * 86400.0  # how long an order may continue


@attrs.frozen(kw_only=True, eq=False, repr=False)
class IssuanceService:
    """Runs certificate orders. Its methods are called inside jobs (jobs.py)."""

    deps: NodeDeps
    store: CertificateStore
    audit: CertificateAudit
    take_over: CertificateTakeOver
    spool: CertificateSpool
    budgets: CaRateLimitBudgets
    progress: IssuanceStepPublisher
    attempts: IssuanceAttemptLog
    dns_status: DnsStatusRecords
    fallback: IssuerFailover
    open_orders: OpenOrders
    cancellation: OrderCancellation
    key_reuse: KeyReusePolicy
    version_checker: VersionChecker
    acceptance: OrderAcceptance

    async def issue(
        self,
        requested: Certificate,
        job: Job[StoredCertificate],
        *,
        previous: Certificate | None = None,
        revoke: RevocationReason | None = None,
        reason: str,
        directive_ids: tuple[str, ...] = (),
        accepted_flaws: frozenset[FlawKind] = frozenset(),
    ) -> StoredCertificate:
        """Obtain and store a certificate. If `revoke` gives a reason, then revoke the certificate that it replaces.

        `previous` is the certificate at the time of the request: labels that were edited since are preserved, unless
        the request changes them too. `reason` is for the log. `directive_ids` are the directives that were open at the
        time of the request.

        Raises the errors of the steps of ports.Issuer, and StorageUnavailable as long as nothing has been issued.
        """
        change = get_current_change()
        origin = self.audit.find_order_origin(requested)
        # The order's record names the origin, so the writes of an order need no intent in the audit log.
        with acting_for(origin), self._recording_attempt(requested, reason):
            started_at = trio.current_time()
            current, version = await self._read_current_certificate(requested.id)
            if previous is not None and current is not None:
                requested = changes.refresh_unchanged_metadata(requested, previous, current.certificate)
            recovered = await self._recover_interrupted_order(requested, current, version)
            if isinstance(recovered, StoredCertificate):
                return recovered
            record = recovered or await self._create_order_record(requested, current, version, directive_ids, revoke)
            order = ActiveOrder(
                record=attrs.evolve(
                    record,
                    revoke=revoke,
                    reason=record.reason or reason,
                    accepted_flaws=record.accepted_flaws | accepted_flaws,
                ),
                job=job,
                settings=self.deps.settings,
                open_orders=self.open_orders,
                progress=self.progress,
                max_background_seconds=self._max_background_seconds(current),
                acceptance=self.acceptance,
                current=current,
            )
            if current is not None:
                last_resort.clear_defect_if_started(self.deps, current)
            accepted = await self.cancellation.run_cancellable(order, self._order_with_fallback)
            job.set_interim_response(None)
            replaced_state = self.acceptance.get_renewal_state(current)
            stored = await self._store_issued_certificate(order, accepted, change)
            if accepted.defects:
                last_resort.publish_defect(self.deps, stored, accepted.defects, replaced_state)
            log_tolerated_flaws(order.record, accepted)
            self.progress.publish_step(requested.id, IssuanceStep.STORED)
            await self.open_orders.finish_stored_order(order.record)
            _log.info(
                "certificate issued",
                key=requested.id.key,
                issuer=order.issuer,
                serial=stored.certificate.serial,
                expires=stored.certificate.expires,
                renewal_date=stored.certificate.renewal_date,
                renewal_count=stored.certificate.renewal_count,
                reason=reason,
                seconds=round(trio.current_time() - started_at, 3),
            )
            notice = describe_shortened_lifetime(stored.certificate)
            if notice:
                _log.info(
                    "certificate was issued with a shorter lifetime than requested, because the issuer limits the "
                    "lifetime. No action is needed",
                    key=requested.id.key,
                    issuer=order.issuer,
                    notice=notice,
                )
            if find_limiting_issuer_expiry(accepted.issued.chain) is not None:
                _log.warning(
                    "the certificate is only usable until the CA's own certificate expires; renew the CA's "
                    "certificate, or use another issuer",
                    key=requested.id.key,
                    issuer=order.issuer,
                    expires=stored.certificate.expires,
                    alerted_as="profile",
                )
            return stored

    def _max_background_seconds(self, current: StoredCertificate | None) -> float:
        """Return how many seconds the order that replaces `current` may continue without its callers."""
        validity = get_validity_period(current.certificate) if current else None
        return (
            min(_MAX_BACKGROUND_SECONDS, validity.compute_order_timeout(self.deps.clock.now()).total_seconds())
            if validity
            else _MAX_BACKGROUND_SECONDS
        )

    @contextmanager
    def _recording_attempt(self, requested: Certificate, reason: str) -> Iterator[None]:
        """Record the block as an issuance attempt, with its result."""
        previous = self.deps.state.certificates.get(requested.id.key)
        request = requested if previous is None else None
        try:
            with self.attempts.record_attempt(requested.id, reason, previous=previous, request=request):
                yield
        except CertificateNotFound:
            self.attempts.record_manual_removal(requested)
            raise

    async def _read_current_certificate(self, id: CertificateId) -> tuple[StoredCertificate | None, int]:
        """Return the certificate that the order replaces, and the version of its secret."""
        has_open_order = self.open_orders.get_record(id) is not None
        if not has_open_order and not self.store.exists(id):
            return None, 0  # most likely new; if not, the write detects the conflict
        current, version = await self.store.read_version(id)
        return (
            (current, version)
            if has_open_order or current is not None
            else await self.store.read_or_withdraw_missing(id)
        )

    async def _recover_interrupted_order(
        self, requested: Certificate, current: StoredCertificate | None, version: int
    ) -> OrderRecord | StoredCertificate | None:
        """Return the resumable order of an earlier process for the same request, or its certificate, or None."""
        record = self.open_orders.get_record(requested.id)
        if record is None:
            return None
        is_same_request = changes.normalize_for_comparison(record.certificate) == changes.normalize_for_comparison(
            requested
        )
        edited = await self._merge_metadata_edits(record, current, version) if current is not None else None
        if edited is not None:
            if is_same_request:
                requested = edited.certificate
            record = edited
        match choose_recovery_action(record, requested, version, is_deleted=current is None):
            case RecoveryAction.FINISH:
                if current is not None:
                    self.audit.recover_issuance(current, record.origin, record.reason)
                if is_same_request:
                    self.attempts.record_already_stored(requested.id)
                await self.open_orders.finish_stored_order(record)
                if is_same_request and current is not None:
                    self.store.publish(current)
                    return current
            case RecoveryAction.ABANDON:
                await self.open_orders.abandon(record)
            case RecoveryAction.RESUME:  # keeps the order's key; labels may differ
                # `replaces` is not in the record, see OrderRecord.
                replaces = (
                    find_replaced_leaf(requested, current) if record.ordered.issuer == requested.next_issuer else ""
                )
                return attrs.evolve(record.with_latest_csr(requested), certificate=requested, replaces=replaces)
        return None

    async def _merge_metadata_edits(
        self, record: OrderRecord, current: StoredCertificate, version: int
    ) -> OrderRecord | None:
        """Return the record with the edits that users made since the order, such as labels or the renewal window.

        Return None if storage has no newer version, or if that version is a different certificate.
        """
        if not 0 < record.expected < version:
            return None
        old, _ = await self.store.read_version(record.certificate.id, record.expected)
        if old is None or old.cert != current.cert:
            return None
        certificate = changes.apply_metadata_edits(record.certificate, old.certificate, current.certificate)
        return attrs.evolve(record, certificate=certificate, expected=version)

    async def _create_order_record(
        self,
        requested: Certificate,
        current: StoredCertificate | None,
        version: int,
        directive_ids: tuple[str, ...],
        revoke: RevocationReason | None,
    ) -> OrderRecord:
        csr = parse_csr(requested.csr).der if requested.csr else b""
        private_key = ""
        if not csr:
            key = await self.key_reuse.choose_key(requested, current, revoke)
            csr = create_csr(key, requested.identifiers)
            private_key = key_to_pem(key)
        return OrderRecord(
            certificate=requested,
            csr=csr,
            private_key=private_key,
            expected=version,
            fallback_request=await self.fallback.request_for_moved_certificate(requested)
            if requested.moved_to
            else None,
            replaces=find_replaced_leaf(requested, current),
            directive_ids=directive_ids,
            origin=get_current_origin(),
            order=PlacedOrder(""),
        )

    async def _order_with_fallback(self, order: ActiveOrder) -> AcceptedChain:
        """Order from the certificate's own CA, then from its fallback CAs. Raises the error of the first CA.

        If no current version works, a certificate that clients reject is used, unless a fallback CA has a better one.
        """
        history = FailoverHistory({order.issuer})
        accepted = await self._order_until_accepted(order, history)
        if not accepted.defects:
            return accepted
        record = order.record
        if not await self._switch_to_fallback(order, CertificateRejected(accepted.defects[0].reason, ""), history):
            return accepted
        try:
            replacement = await self._order_until_accepted(order, history)
        except AcmeManagerError:
            order.record = record
            await self.open_orders.write(record)
            return accepted
        if self.deps.issuers.is_private_ca(record.ordered.issuer):
            await revoke_rejected(self.open_orders.revocations, record, accepted.issued.chain)
        return replacement

    async def _order_until_accepted(self, order: ActiveOrder, history: FailoverHistory) -> AcceptedChain:
        first_failure: AcmeManagerError | None = None
        while True:
            try:
                await self._check_before_order(order)
                return await self._run_order_at_ca(order)
            except AcmeManagerError as error:
                if isinstance(error, CertificateRejected) and error.chain:
                    await revoke_rejected(self.open_orders.revocations, order.record, error.chain)
                if isinstance(error, InputRejected):  # the issuer or DNS provider of a resumed order may be gone
                    self.open_orders.orphaned_txt_records.add_records_of_order(order.record)
                failure = await self.fallback.add_diagnosis(error, order.record.ordered)
            if first_failure is None:
                first_failure = failure
            else:
                history.record(order.issuer, "failed", str(failure))
            if not await self._switch_to_fallback(order, failure, history):
                history.add_outcomes_to(first_failure)
                raise first_failure

    async def _switch_to_fallback(
        self, order: ActiveOrder, failure: AcmeManagerError, history: FailoverHistory
    ) -> bool:
        """Direct an order to the next issuer. Return False if no other issuer can help."""
        requested = order.record.certificate
        next_request = await self.fallback.next_fallback_request(failure, requested, history)
        if next_request is None:
            return False
        # The next order will replace this one in storage, so remove this one's DNS records first.
        failed_record = self.open_orders.get_record(requested.id)
        if failed_record is not None:
            await self.open_orders.try_remove_challenge_responses(failed_record)
        fallback_request = next_request if next_request != requested else None
        order.record = attrs.evolve(order.record, fallback_request=fallback_request, replaces="", order=PlacedOrder(""))
        return True

    async def _check_before_order(self, order: ActiveOrder) -> None:
        """Run the version check on the planned certificate, and abandon a resumed order that fails the check."""
        try:
            self.acceptance.check_before_order(order.record, order.current)
        except AcmeManagerError:
            if order.record.order.url:
                with trio.move_on_after(_RECORD_DELETE_TIMEOUT_SECONDS, shield=True):
                    await self.open_orders.abandon(order.record)
            raise

    async def _run_order_at_ca(self, order: ActiveOrder) -> AcceptedChain:
        record = order.record
        requested = record.certificate
        ordered = record.ordered
        placed = record.order
        await self.deps.issuers.refresh_automatic_challenge(ordered)
        solver = self.deps.issuers.solver_for(ordered)
        if placed.url:
            spooled_chain = self.spool.load(requested.id, placed.url)
            if spooled_chain and leaf_matches_csr_key(spooled_chain, record.csr):
                await solver.remove_records(placed.traces)
                return await self._accept_spooled_chain(order, spooled_chain)
        else:  # first, because hooks can be slow, and can refuse
            if isinstance(solver, Dns01Solver):
                solver.raise_if_provider_rate_limited()
            dns_provider, _ = self.deps.issuers.resolve_challenges(ordered)
            await self._run_pre_issuance_hooks(ordered.identifiers, ordered.issuer, dns=bool(dns_provider))
        async with AsyncExitStack() as slot:
            # Wait before the timeout starts and the budget is reserved, since other orders cause the wait.
            issuer, order_slot = await self._acquire_issuer_slot(ordered.issuer, slot)
            if isinstance(solver, Dns01Solver):
                solver.wait_before_validation = partial(self._wait_for_dns, order, order_slot, solver)
                # Many ACME clients give up within a minute, so a needless wait would fail each of their orders.
                has_client = requested.renewer is Renewer.CLIENT
                solver.waits_only_after_miss = has_client and not waits_for_minutes(requested.acme_client)
            order.ca = self.version_checker.find_configured_ca(ordered.issuer)
            await self.deps.ring.confirm_leadership(max_age=MAX_CONFIRMATION_AGE_SECONDS)
            state = self.deps.state
            current = state.certificates.get(requested.id.key) if record.replaces else None
            counted_order = state.describe_order_for_rate_limits(
                ordered.issuer, ordered.identifiers, current, self.deps.clock.now()
            )
            budget = self.budgets.tracking_order(
                requested.id.key, ordered.issuer, counted_order, resumed=bool(placed.url)
            )
            self.attempts.observe_solver(requested.id, ordered.issuer, solver)
            try:
                async with order.running_at_ca(slot):
                    with budget as on_placed, self._record_status(ordered.issuer, issuer, solver):
                        return await OrderDriver(issuer=issuer, solver=solver, order=order, on_placed=on_placed).issue(
                            placed
                        )
            except (Unavailable, IssuanceTimedOut):
                raise  # the order may still succeed, perhaps with the next leader: its record stays
            except AcmeManagerError:
                with trio.move_on_after(_RECORD_DELETE_TIMEOUT_SECONDS, shield=True):
                    await self.open_orders.delete_record(self.open_orders.get_record(requested.id))
                raise

    async def _wait_for_dns(
        self, order: ActiveOrder, slot: OrderSlot | None, solver: Dns01Solver, seconds: float
    ) -> None:
        can_publish = self.deps.ring.get_data_format() >= formats.DNS_WAIT_PROGRESS
        with self.attempts.record_dns_wait(order.record.certificate.id, seconds) if can_publish else nullcontext():
            await order.wait_for_dns(seconds)
        if slot is not None:
            slot.excluded_seconds += seconds + solver.queued_seconds
            solver.queued_seconds = 0.0  # the next batch of records queues again

    @contextmanager
    def _record_status(self, issuer_name: str, issuer: Issuer, solver: ChallengeSolver) -> Iterator[None]:
        """Update the status of the issuer and of the DNS credentials with the outcome of the order in the block."""
        context = self.deps.context
        if isinstance(solver, Dns01Solver):
            solver.on_record_result = partial(self.dns_status.record_order, context.settings.config.dns_credentials)

        def record_outcome(error: AcmeManagerError | None) -> None:
            if self.deps.issuers.is_current(issuer_name, issuer):
                context.issuer_health.record_order(issuer_name, error)

        try:
            yield
        except AcmeManagerError as error:
            record_outcome(error)
            raise
        record_outcome(None)

    async def _accept_spooled_chain(self, order: ActiveOrder, chain: str) -> AcceptedChain:
        """Check a certificate from the spool, which an earlier release may have left. Raises CertificateRejected."""
        order.ca = self.version_checker.find_configured_ca(order.issuer)
        try:
            return order.accept(IssuedChain(chain, ""))
        except CertificateRejected:
            with trio.move_on_after(_RECORD_DELETE_TIMEOUT_SECONDS, shield=True):
                await self.open_orders.delete_record(order.record)
            self.spool.remove(order.record.certificate.id)
            raise

    async def _run_pre_issuance_hooks(self, identifiers: Iterable[Identifier], issuer: str, *, dns: bool) -> None:
        """Run all pre-issuance hooks. Raises OrderRejectedByHook at the first hook that rejects the order or fails.

        Each hook gets the names, the issuer and the challenge type. Its output is only written to the server's log.
        """
        arguments = [",".join(map(str, identifiers)), issuer, "dns" if dns else "http"]
        for plugin in self.deps.settings.common.plugins:
            if plugin.type != HOOK:
                continue
            try:
                result = await self.deps.context.plugins.run(plugin, HOOK, arguments)
            except PluginFailed as error:
                raise HookFailed(
                    f"the certificate was not ordered because a pre-issuance hook failed: {error}. Ask an "
                    "administrator to fix the hook in common.plugins"
                ) from error
            if result.returncode:
                reason = (
                    f"the pre-issuance hook '{plugin.name}' rejected the order with exit code {result.returncode}; "
                    f"{LEADER_LOG_HINT}"
                )
                raise OrderRejectedByHook(f"the certificate was not ordered: {reason}")

    async def _acquire_issuer_slot(self, issuer_name: str, slot: AsyncExitStack) -> tuple[Issuer, OrderSlot | None]:
        """Return the issuer and its slot. Raises InvalidRequest if the issuer has left the configuration meanwhile."""
        while True:
            issuer = self.deps.issuers.get(issuer_name)
            order_slot = await slot.enter_async_context(issuer.acquire_order_slot())
            if self.deps.issuers.is_current(issuer_name, issuer):
                return issuer, order_slot
            await slot.aclose()  # a configuration reload replaced the issuer

    def build_stored_certificate(
        self,
        record: OrderRecord,
        issued: IssuedChain,
        issued_at: datetime | None = None,
        *,
        ca: str = "",
        primary_ca: str = "",
        current: StoredCertificate | None = None,
    ) -> StoredCertificate:
        """Return the record to store for a completed order. By default, the certificate has just been issued."""
        requested = record.certificate
        leaf, issuer_chain = split_chain(issued.chain)
        cert = issued.chain if requested.bundle else leaf
        cert_info = parse_leaf_certificate(issued.chain)
        issued_at = issued_at or cert_info.estimate_issue_time(self.deps.clock.now())
        expiry = compute_effective_expiry(issued.chain, issued_at)
        certificate = replace(
            requested,
            encryption=cert_info.encryption,
            serial=cert_info.serial,
            expires=format_go_time(expiry),
            expires_with_ca=requested.imported and expiry < cert_info.not_after,
            fingerprint=hash_pem_text(cert),
            leaf_sha256=cert_info.sha256,
            updated_at=to_unix_milliseconds(issued_at),
            issued_by=record.fallback_request.issuer if record.fallback_request else "",
            ca=ca,
            primary_ca=primary_ca,
        )
        effective_issued_at = self.deps.state.directives.compute_issue_time(
            certificate,
            to_unix_milliseconds(issued_at),
            record.directive_ids,
            record.expected,
        )
        replaced = current.certificate if current else self.deps.state.certificates.get(requested.key)
        uid = choose_uid(certificate, replaced, self.deps.ring.get_data_format())
        paused = certificate.renewer is Renewer.SERVER and replaced is not None and replaced.renewal_paused
        certificate = replace(certificate, issued_at=effective_issued_at, uid=uid, renewal_paused=paused)
        due = compute_renewal_date(certificate, self.deps.settings.common.cert_days_renewal)
        return StoredCertificate(
            certificate=replace(certificate, renewal_date=due),
            cert=cert,
            ca_issuer=issuer_chain,
            url=issued.url,
            private_key=record.private_key,
        )

    async def _store_issued_certificate(
        self, order: ActiveOrder, accepted: AcceptedChain, change: ChangeInProgress | None
    ) -> StoredCertificate:
        record = order.record
        url = order.record.order.url
        id = record.certificate.id
        build_version = partial(
            self.build_stored_certificate, issued=accepted.issued, ca=accepted.ca, primary_ca=accepted.primary_ca
        )
        stored = build_version(record, current=order.current)
        with acting_for(change or record.origin):
            self.audit.record_issuance(stored, record.origin, record.reason)
        chain = stored.cert if stored.certificate.bundle else stored.cert + stored.ca_issuer

        async def rebuild_after_conflict() -> tuple[StoredCertificate, int]:
            # The new certificate wins over anything written meanwhile, such as a deletion or a change of labels,
            # but not over the writes of a later leader.
            await self.deps.ring.confirm_leadership()
            current, version = await self.store.read_version(id)
            edited = await self._merge_metadata_edits(record, current, version) if current is not None else None
            return build_version(edited or record, current=current), version

        def spool_and_notify_callers(error: Exception) -> None:
            self.spool.save(id, url, chain)
            message = f"the certificate has been issued, and will be stored once storage is available: {error}"
            order.job.set_interim_response(InterimJobResponse(StorageUnavailable(message, 10.0)))

        try:
            stored = await self.store.write_with_retries(
                stored,
                expected=record.expected,
                on_conflict=rebuild_after_conflict,
                on_failure=spool_and_notify_callers,
            )
        except RecordTooLarge:  # the order's record stays: the next request tries again, without a new order
            self.spool.save(id, url, chain)
            raise
        self.spool.remove(id)
        return stored
