"""Validates and starts a renewal, for a caller or for the scheduler, and retries failed renewals."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

import attrs

from acme_manager.common.errors import (
    AcmeManagerError,
    EditConflict,
    InvalidRequest,
    NewKeyRequired,
    OperationInProgress,
)
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    StoredCertificate,
)
from acme_manager.domain.health.condition import REQUESTED_RENEWAL_REASON_PREFIX
from acme_manager.domain.orders.causes import (
    REFUSED_KEY,
    classify_issuance_error,
    clear_renewal_failures,
    record_renewal_failure,
)
from acme_manager.domain.request_bodies import RenewParams
from acme_manager.domain.versions.model import FlawKind
from acme_manager.server.issuance.manual import MANUAL_ORDER_MESSAGE
from acme_manager.server.services.certificates.action_checks import reject_acme_client_certificate
from acme_manager.server.services.certificates.order_jobs import OrderJobs
from acme_manager.server.services.orders import changes
from acme_manager.server.services.runtime.jobs import CertificateJobSpec, Job

_NEW_KEY_ADVICE = (
    "Without an agent, create a new key on the host, and update the certificate with a CSR for that key ('csr')"
)


class RenewalRequests(OrderJobs):
    """Reissues certificates with their current settings."""

    async def renew_for_caller(
        self, caller: Token, params: RenewParams, *, versions: Container[str] | None = None, allow_in_use: bool = False
    ) -> StoredCertificate:
        """Renew one of the caller's certificates on demand; `versions` is as for `update`.

        With `allow_in_use`, the caller confirms the flaws that the version check has reported.

        Raises InvalidRequest if no certificate is specified, NameNotAllowed, Outdated and the errors of `renew`.
        """
        id = params.to_certificate_id(caller.username)
        return await self.validate_and_run(
            id, partial(self._build_caller_renewal_work, caller, id, versions, allow_in_use=allow_in_use)
        )

    async def renew_for_administrator(
        self, id: CertificateId, *, versions: Container[str] | None = None, allow_in_use: bool = False
    ) -> StoredCertificate:
        """Renew any certificate on demand, regardless of its owner's rate limits. Raises as `renew_for_caller` does."""
        return await self.validate_and_run(
            id, partial(self._build_caller_renewal_work, None, id, versions, allow_in_use=allow_in_use)
        )

    async def renew(self, id: CertificateId, reason: str, *, quiet: bool = False) -> StoredCertificate:
        """Reissue a certificate unchanged: with the caller's CSR if there was one, else with a new key.

        The current certificate stays valid and is served meanwhile; if a directive requires it, it is revoked once
        the new one is stored. `reason` is for the log; with `quiet`, the caller logs failures.

        Raises CertificateNotFound, InvalidRequest if the issuer is no longer configured or a directive forbids
        reusing the caller's CSR, OperationInProgress and the errors of IssuanceService.issue.
        """

        def build_work() -> CertificateJobSpec[StoredCertificate]:
            current = self._state.certificates.get(self.resolve_id(id).key)
            if current is not None and self._pending_revocations.is_awaiting_deletion(current):
                raise OperationInProgress("the certificate is deleted as soon as its CA confirms the revocation")
            return self._build_renewal_work(id, reason, quiet=quiet)

        return await self.validate_and_run(id, build_work)

    async def begin_renewal(
        self, caller: Token | None, id: CertificateId, *, allow_in_use: bool = False
    ) -> CertificateId:
        """Start renewing a certificate, for its owner or (None) for an administrator.

        The renewal replaces an order that has been pending at the CA for so long that it may never finish.

        Raises CertificateNotFound if the certificate belongs to another owner, and the immediate errors of
        `renew_for_caller` and `renew`.
        """
        build_work = partial(self._build_caller_renewal_work, caller, id, allow_in_use=allow_in_use)
        if self._deps.jobs.is_stalled(self.resolve_id(id).key):
            stale_id = build_work().id
            await self._deps.jobs.run_or_join(
                stale_id.key, "withdraw", lambda _: self._orders.withdraw(stale_id), supersedes=True
            )
        return await self.validate_and_start(id, build_work)

    def retry_failed_renewals(self, ids: Iterable[CertificateId]) -> None:
        """As the leader, retry failed renewals soon, within the limits of their CAs. Raises OutcomeUnknown."""
        for id in ids:
            certificate = self._state.certificates.get(id.key)
            if certificate is not None:
                self._acceptance.forget_refusals(certificate)
            renewal = self._state.renewals.get(id.key)
            if renewal is not None and renewal.retry_at is not None:
                self._state.publish_renewal_state(id.key, clear_renewal_failures(renewal))

    async def retry_renewals_with_credentials(self, name: str) -> None:
        """As the leader, retry the renewals in which these DNS credentials were rejected. Raises OutcomeUnknown."""
        async for key in CooperativeIterator(list(self._state.certificates.keys())):
            certificate = self._state.certificates.get(key)
            if certificate is None or self._state.get_renewal_state(certificate).cause != "credentials":
                continue
            if any(name in writers for writers in self._deps.renewability.evaluate(certificate).writers.values()):
                self.retry_failed_renewals([certificate.id])

    def _build_caller_renewal_work(
        self,
        caller: Token | None,
        id: CertificateId,
        versions: Container[str] | None = None,
        *,
        allow_in_use: bool = False,
    ) -> CertificateJobSpec[StoredCertificate]:
        current = self.get_for_change(id, caller)
        if versions is not None and current.version not in versions:
            raise EditConflict(current.version)
        requester = "an administrator" if caller is None else f"token {caller.id}"
        accepted_flaws = self._acceptance.list_flaws_accepted_by_renewal(current, confirmed=allow_in_use)
        return self._build_renewal_work(
            id, REQUESTED_RENEWAL_REASON_PREFIX + requester, caller=caller, accepted_flaws=accepted_flaws
        )

    def validate_renewal(self, current: Certificate) -> Certificate:
        """Return the certificate that a renewal would order. Raises InvalidRequest if none can be ordered."""
        requirements = self._state.directives.get_requirements(current)
        requested = changes.apply_required_key_type(changes.build_reissue_request(current), current, requirements)
        requested = changes.apply_issuer_move(requested, current, requirements)
        reject_acme_client_certificate(current)
        if self._deps.issuers.is_manual(requested.next_issuer):
            raise InvalidRequest(MANUAL_ORDER_MESSAGE, "issuer")
        if requirements.new_key:
            message = (
                f"the certificate can't be renewed with its current key, which bulk operation {requirements.new_key} "
                "is replacing. An agent generates the new key at its next run"
            )
            raise NewKeyRequired(f"{message}. {_NEW_KEY_ADVICE}")
        if not current.has_managed_key and current.revoked_at:
            message = (
                "the certificate can't be renewed with its current key, because it was revoked and the key may be "
                "compromised. An agent generates a new key at its next run"
            )
            raise NewKeyRequired(f"{message}. {_NEW_KEY_ADVICE}")
        renewal = self._state.get_renewal_state(current)
        if renewal.cause == REFUSED_KEY or self._state.serials.look_up(current).is_revoked:
            self.reject_revoked_key(requested.csr)  # an administrator may have revoked the serial number
        self._deps.issuers.get(requested.next_issuer)
        return requested

    def _build_renewal_work(
        self,
        id: CertificateId,
        reason: str,
        *,
        quiet: bool = False,
        caller: Token | None = None,
        accepted_flaws: frozenset[FlawKind] = frozenset(),
    ) -> CertificateJobSpec[StoredCertificate]:
        """Validate a renewal and return its work. With a `caller`, it counts towards that caller's rate limits."""
        current = self._store.get_metadata(self.resolve_id(id))
        requested = self.validate_renewal(current)
        revoke_reason = self._state.directives.get_requirements(current).revoke
        work = self.build_order_work(
            caller, requested, revoke=revoke_reason, reason=reason, quiet=quiet, accepted_flaws=accepted_flaws
        )
        return (
            work if quiet else attrs.evolve(work, run=partial(self._renew_and_record_key_rejection, current, work.run))
        )

    async def _renew_and_record_key_rejection(
        self, current: Certificate, run: Callable[[Job[StoredCertificate]], Awaitable[StoredCertificate]], job: Job[Any]
    ) -> StoredCertificate:
        """Run an early renewal. If the CA rejects the reused key, publish that, so that the agent creates a new key."""
        try:
            return await run(job)
        except AcmeManagerError as error:
            cause = classify_issuance_error(error)
            if cause.name == REFUSED_KEY:
                state = record_renewal_failure(
                    self._state.get_renewal_state(current), current, cause, self._deps.clock.now()
                )
                with suppress(AcmeManagerError):  # this node no longer leads
                    self._state.publish_renewal_state(current.key, state)
            raise
