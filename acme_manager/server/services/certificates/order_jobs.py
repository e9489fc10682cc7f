"""Runs a validated action on a certificate as a job of the leader, and builds the job that orders a certificate."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any, TypeVar

from acme_manager.common.errors import (
    Conflict,
)
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    StoredCertificate,
)
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.health.condition import REQUEST_REASON
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.versions.model import FlawKind
from acme_manager.server.services.access.approval_requests import sending_approval_requests
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.access.restore_review import RestoreReviews
from acme_manager.server.services.certificates.reading import CertificateReader
from acme_manager.server.services.limits.order_limits import OrderRateLimiter
from acme_manager.server.services.orders import changes
from acme_manager.server.services.orders.records import OrderRecord
from acme_manager.server.services.orders.request import IssuanceRequest
from acme_manager.server.services.orders.wiring import OrderServices
from acme_manager.server.services.preflight.validation import (
    check_token_may_modify,
)
from acme_manager.server.services.revocation.wiring import RevocationServices
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.jobs import CertificateJobSpec, Job
from acme_manager.server.services.state.directives import list_open_directive_ids

T = TypeVar("T")

ManualOrderBuilder = Callable[[Certificate, RevocationReason | None], CertificateJobSpec[StoredCertificate]]
"""Returns the work for a validated request to an issuer whose certificates only a person can obtain."""


class OrderJobs(CertificateReader):
    """Starts, joins and resumes the jobs of all actions that order or edit a certificate."""

    def __init__(
        self,
        deps: NodeDeps,
        orders: OrderServices,
        revocation: RevocationServices,
        *,
        limits: OrderRateLimiter,
        authorization: CertificateAuthorizer,
        restore_reviews: RestoreReviews,
        build_manual_order: ManualOrderBuilder,
    ) -> None:
        super().__init__(deps, orders, revocation)
        self._issuing = orders.issuing
        self._get_renames = orders.get_renames
        self._acceptance = orders.acceptance
        self._edit_harms = orders.edit_harms
        self._host_csrs = orders.host_csrs
        self._pending_revocations = revocation.pending
        self._limits = limits
        self._restore_reviews = restore_reviews
        self._authorization = authorization
        self._take_over = orders.take_over
        self._build_manual_order = build_manual_order

    async def validate_and_run(self, id: CertificateId, build_work: Callable[[], CertificateJobSpec[T]]) -> T:
        """Validate a request and run its work as a job, or join an identical running job."""
        return await self._start_job(await self._build_work_when_admitted(id, build_work)).wait_for_result()

    async def validate_and_start(
        self, id: CertificateId, build_work: Callable[[], CertificateJobSpec[Any]]
    ) -> CertificateId:
        """Validate a request and start its work. `get_attempts` shows the progress, unless it has already finished."""
        work = await self._build_work_when_admitted(id, build_work)
        if work.quick:
            await self._start_job(work).wait_for_result()
            return work.id
        is_new_job = not self._deps.jobs.is_running(work.id.key)
        if is_new_job:
            work.check_limits()  # the counts for this certificate can't change before its job checks them again
        self._start_job(work)
        if is_new_job and work.reason:
            self._attempts.announce_attempt(work.id, work.reason, previous=self._state.certificates.get(work.id.key))
        return work.id

    async def _build_work_when_admitted(
        self, id: CertificateId, build_work: Callable[[], CertificateJobSpec[T]]
    ) -> CertificateJobSpec[T]:
        await self.wait_until_current(id)
        async with sending_approval_requests():
            return build_work()

    async def wait_until_current(self, id: CertificateId) -> None:
        """As the leader, wait until the shared map has every acknowledged change of a certificate.

        Call this before a write is validated against the certificate. Raises StillStarting, StorageUnavailable.
        """
        self._state.require_loaded(id.owner)
        await self._deps.jobs.wait_until_admitted(self.resolve_id(id).key)

    async def wait_until_all_current(self) -> None:
        """Like `wait_until_current`, for all certificates. Only a new leader has to wait."""
        await self._take_over.wait_until_loaded()

    def _start_job(self, work: CertificateJobSpec[T]) -> Job[T]:
        return self._deps.jobs.start_or_join(
            work.id.key,
            work.signature,
            work.run,
            quiet=work.quiet,
            supersedes=work.supersedes,
            beside=work.runs_concurrently,
        )

    def get_for_change(self, id: CertificateId, caller: Token | None) -> Certificate:
        """Return a certificate that a caller, or (None) an administrator, wants to change.

        Raises CertificateNotFound if the caller may not even see it, and NameNotAllowed.
        """
        certificate = self._store.get_metadata(self.resolve_id(id))
        if caller is not None:
            check_token_may_modify(caller, certificate)
        return certificate

    def max_concurrent_orders(self, issuer: str) -> int:
        """Return how many orders an issuer processes concurrently. Raises InvalidRequest."""
        return self._deps.issuers.get(issuer).max_concurrent_orders

    async def wait_for_order(self, id: CertificateId) -> None:
        """Wait, without a timeout, for an order that `renew` has left in progress. Raises the order's error."""
        await self._deps.jobs.wait_until_finished(self.resolve_id(id).key)

    def reject_order_on_hold(self, caller: Token | None, requested: Certificate) -> None:
        """Raise NameOnHold after the restore of a backup, and Conflict if a directive will revoke the certificate.

        A successor would escape that directive. An ACME client may order anyway, as it could right after the
        revocation, and its earlier certificates are then revoked.
        """
        previous = self._state.certificates.get(requested.key)
        self._restore_reviews.reject_held_names(caller, requested, previous)
        if (
            previous is not None
            and requested.renewer is not Renewer.CLIENT
            and self._state.directives.get_requirements(previous).is_scheduled_for_revocation
        ):
            raise Conflict(
                f"{shorten_id(previous.key)} can't be reissued, because "
                f"{self._state.directives.get_requirements(previous).hold_reason}: request a new certificate after the "
                "revocation, or abort the operation (needs administrator rights)"
            )

    def build_order_work(
        self,
        caller: Token | None,
        requested: Certificate,
        *,
        revoke: RevocationReason | None = None,
        reason: str = REQUEST_REASON,
        quiet: bool = False,
        accepted_flaws: frozenset[FlawKind] = frozenset(),
        confirmed_key: str = "",
    ) -> CertificateJobSpec[StoredCertificate]:
        """Return the work that orders a validated certificate. Without a `caller`, no limits apply.

        Raises NameNotAllowed, ChangePending, and the errors of `reject_order_on_hold`.
        """
        request = IssuanceRequest(
            certificate=requested,
            reason=reason,
            revoke=revoke,
            accepted_flaws=accepted_flaws,
            confirmed_key=confirmed_key,
            previous=self._state.certificates.get(requested.id.key),
            directive_ids=list_open_directive_ids(self._state.directives),
        )
        self.reject_order_on_hold(caller, requested)
        self._host_csrs.reject_dropped_changes(request)
        if caller is not None:
            self._authorization.check_deleted_certificate_limit(requested)
        if self._deps.issuers.is_manual(requested.next_issuer):
            return self._build_manual_order(requested, revoke)
        signature = (changes.normalize_for_comparison(requested), revoke)

        def find_matching_open_order() -> OrderRecord | None:
            """Return an open order for the same request. It was already counted, and its caller asked to retry."""
            record = self._orders.get_record(requested.id)
            return (
                record
                if record is not None and changes.differs_only_in_metadata(record.certificate, requested)
                else None
            )

        def check_limits() -> None:
            if caller is not None and find_matching_open_order() is None:
                self._limits.check(caller, requested)

        async def issue_within_limits(job: Job[StoredCertificate]) -> StoredCertificate:
            counted = (
                self._limits.counting_order(caller, requested)
                if caller and find_matching_open_order() is None
                else nullcontext()
            )
            reserved = self._authorization.reserve_quota(requested) if caller else nullcontext()
            with reserved:
                async with counted:
                    return await self._issuing.issue(request, job)

        open_order = find_matching_open_order()
        return CertificateJobSpec(
            id=requested.id,
            signature=signature,
            run=issue_within_limits,
            reason=reason,
            quiet=quiet,
            supersedes=open_order is not None
            and (revoke is not None or open_order.revoke is None),  # it resumes that order
            check_limits=check_limits,
        )

    def resume_order(self, record: OrderRecord) -> None:
        """Resume the order of an earlier process, in the background."""
        requested = record.certificate
        revoke = record.revoke
        reason = "resumed after a restart or a change of leader"
        work = partial(self._issuing.issue, IssuanceRequest(certificate=requested, revoke=revoke, reason=reason))
        self._deps.jobs.start_or_join(requested.id.key, (changes.normalize_for_comparison(requested), revoke), work)
