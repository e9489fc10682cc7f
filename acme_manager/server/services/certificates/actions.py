"""The actions of `/api/v1/certificate` that order or edit a certificate: request, update and renew.

Each action validates the request synchronously, which yields the work to do (jobs.Work) or raises an error, and then
runs that work. Each slow action has a `begin_…` counterpart, which validates in the same way and returns as soon as the
work has started; `get_attempts` then shows its progress and result. Deletion, revocation and restoring are in
deletion.py.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Container, Iterable, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, TypeVar

import attrs
from msgspec.structs import replace

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import (
    AcmeManagerError,
    CertificateExists,
    CertificateNotFound,
    Conflict,
    EditConflict,
    InvalidRequest,
    NewKeyRequired,
    OperationInProgress,
    StaleVersion,
)
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import COMBINABLE_SCOPES, Token
from acme_manager.domain.certificates.certificate import (
    INTERNAL_TOKEN_HASH,
    RESERVED_OWNER_MESSAGE,
    SERVER_OWNER,
    Certificate,
    CertificateId,
    CertificateParams,
    StoredCertificate,
    is_server_certificate,
)
from acme_manager.domain.certificates.custody import CertificateAction, Renewer
from acme_manager.domain.certificates.keys import parse_leaf_certificate
from acme_manager.domain.certificates.labels import apply_label_changes
from acme_manager.domain.cluster import formats
from acme_manager.domain.health.condition import REQUEST_REASON, REQUESTED_RENEWAL_REASON_PREFIX
from acme_manager.domain.limits.sizes import MAX_LABELS_PER_CERTIFICATE, validate_field_sizes
from acme_manager.domain.orders.causes import (
    REFUSED_KEY,
    classify_issuance_error,
    clear_renewal_failures,
    record_renewal_failure,
)
from acme_manager.domain.renewal.plan import compute_renewal_date
from acme_manager.domain.request_bodies import RenewParams, RevocationReason, parse_revocation_reason
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.domain.versions.model import FlawKind
from acme_manager.server.issuance.manual import MANUAL_ORDER_MESSAGE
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
    check_certificate_params,
    check_csr_has_new_key,
    check_token_may_modify,
    preparse_large_san_and_csr,
    reject_move_outside_update,
)
from acme_manager.server.services.revocation.wiring import RevocationServices
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.jobs import CertificateJobSpec, Job
from acme_manager.server.services.state.directives import list_open_directive_ids

T = TypeVar("T")
_NEW_KEY_ADVICE = (
    "Without an agent, create a new key on the host, and update the certificate with a CSR for that key ('csr')"
)


SERVER_CALLER = Token(id=SERVER_OWNER, token_hash=INTERNAL_TOKEN_HASH, username=SERVER_OWNER, scope=COMBINABLE_SCOPES)
"""The caller for certificates of this server itself: it makes their keys whatever `common.server_managed_keys` says."""


ManualOrderBuilder = Callable[[Certificate, RevocationReason | None], CertificateJobSpec[StoredCertificate]]
"""Returns the work for a validated request to an issuer whose certificates only a person can obtain."""


def _ignore_change_summary(_summary: str) -> None: ...


class CertificateService(CertificateReader):
    """Requests, updates and renews certificates for callers. The HTTP server has checked their scopes."""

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
        self._name_uses = orders.name_uses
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

    async def wait_until_request_can_be_validated(self, id: CertificateId) -> None:
        """Like `wait_until_current`, but also wait for all other certificates if a rule for new names depends on them.

        These rules are the quota, the names that an owner already holds, and the check for similar certificate names.
        """
        await self.wait_until_current(id)
        if not self._take_over.is_loading:
            return
        team = self._state.get_team(id.owner)
        has_new_name = bool(id.name) and not self._store.exists(id)
        has_protected_names = self._state.team_index.has_protected_names
        if team.max_certificates or team.names or has_protected_names or has_new_name:
            await self.wait_until_all_current()

    async def prepare_request(self, caller: Token, params: CertificateParams) -> CertificateId:
        """Do the slow steps that precede the validation of a request or an update. Return the certificate's ID."""
        await preparse_large_san_and_csr(params)
        id = certificate_id_from_params(caller, params)
        await self.wait_until_request_can_be_validated(id)
        return id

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

    async def request(self, caller: Token, params: CertificateParams) -> StoredCertificate:
        """Issue a new certificate. A second request for the same certificate gets the result of the first.

        Raises InvalidRequest, NameNotAllowed, CertificateExists, OperationInProgress, RateLimited and the errors of
        IssuanceService.issue.
        """
        id = await self.prepare_request(caller, params)
        return await self.validate_and_run(id, partial(self._build_request_work, caller, params))

    async def begin_request(self, caller: Token, params: CertificateParams) -> CertificateId:
        """Start issuing a new certificate, and return its identity. Raises the immediate errors of `request`."""
        id = await self.prepare_request(caller, params)
        return await self.validate_and_start(id, partial(self._build_request_work, caller, params))

    def _build_request_work(self, caller: Token, params: CertificateParams) -> CertificateJobSpec[StoredCertificate]:
        requested = self.validate_request_params(caller, params)
        self._authorization.authorize_certificate(caller, requested, request_approval=True)
        return self.build_order_work(caller, requested)

    def _reject_existing_certificate(self, caller: Token, certificate_id: CertificateId) -> None:
        existing = self._state.certificates.get(certificate_id.key)
        if existing is not None:
            raise CertificateExists(certificate_id.key, hidden=not caller.read_access.covers(existing))

    def validate_request_params(self, caller: Token, params: CertificateParams) -> Certificate:
        """Validate the request for a new certificate, and return the certificate. Team limits are not checked."""
        self._state.require_loaded()
        reject_move_outside_update(params)
        if params.labels.count(",") >= MAX_LABELS_PER_CERTIFICATE:
            # A client that resends the labels from an earlier release needs the conflict, to continue with an update.
            self._reject_existing_certificate(caller, certificate_id_from_params(caller, params))
        requested = check_certificate_params(caller, params, self._get_settings_for_caller(caller), self._deps.issuers)
        self._reject_existing_certificate(caller, requested.id)
        if is_server_certificate(requested) and caller is not SERVER_CALLER:
            raise InvalidRequest(f"invalid 'name' parameter: '{requested.name}' {RESERVED_OWNER_MESSAGE}", "name")
        self.validate_csr_key(requested.csr, requested.key)
        self.reject_confusable_name(caller, requested)
        return requested

    def _get_settings_for_caller(self, caller: Token) -> CommonConfig:
        common = self._deps.settings.common
        return attrs.evolve(common, server_managed_keys=True) if caller is SERVER_CALLER else common

    def reject_confusable_name(self, caller: Token, requested: Certificate, *, ignored_key: str = "") -> None:
        """Raise InvalidRequest if the name could be confused with that of another certificate of the same owner."""
        for similar_name in self._state.namesakes.list_confusable_names(requested.id.key):
            similar_key = f"{requested.owner}/{similar_name}"
            if similar_key == ignored_key:
                continue
            similar = self._state.certificates.get(similar_key)
            is_visible = similar is not None and caller.read_access.covers(similar)
            problem = f"invalid 'name' parameter: '{requested.name}' is too similar to"
            if not is_visible:
                raise InvalidRequest(f"{problem} the name of another certificate: choose a different name", "name")
            raise InvalidRequest(
                f"{problem} the existing certificate '{similar_name}': update that certificate, or choose a "
                "different name",
                "name",
            )

    async def update(
        self,
        caller: Token,
        params: CertificateParams,
        *,
        versions: Container[str] | None = None,
        on_changes: Callable[[str], None] = _ignore_change_summary,
        allow_in_use: bool = False,
        moved_from: CertificateId | None = None,
    ) -> StoredCertificate:
        """Update a certificate: reissue it if the changes require that, else only change its metadata.

        `versions` lists the versions that the caller expects (Certificate.version); None accepts any. `on_changes` is
        called with a readable summary of the changes. Without `allow_in_use`, an update that loses a name in use fails.
        With `moved_from`, that certificate is updated, and gets the ID in `params` together with its new version.

        Raises CertificateNotFound and Outdated in addition to the errors of `request`.
        """
        id = await self.prepare_request(caller, params)
        build_work = partial(
            self._build_update_work,
            caller,
            params,
            versions,
            on_changes,
            allow_in_use=allow_in_use,
            moved_from=moved_from,
        )
        stored = await self.validate_and_run(moved_from or id, build_work)
        # An order succeeds even if storage refuses the facts of its revocation.
        if params.revoke and stored.certificate.key in self._orders.to_revoke:
            await self._revocations.wait_until_facts_are_stored()
        return stored

    async def begin_update(
        self,
        caller: Token,
        params: CertificateParams,
        *,
        versions: Container[str] | None = None,
        on_changes: Callable[[str], None] = _ignore_change_summary,
        allow_in_use: bool = False,
        moved_from: CertificateId | None = None,
    ) -> CertificateId:
        """Start an update; changes of metadata alone are done on return. Raises the immediate errors of `update`."""
        id = await self.prepare_request(caller, params)
        build_work = partial(
            self._build_update_work,
            caller,
            params,
            versions,
            on_changes,
            allow_in_use=allow_in_use,
            moved_from=moved_from,
        )
        return await self.validate_and_start(moved_from or id, build_work)

    def _build_update_work(
        self,
        caller: Token,
        params: CertificateParams,
        versions: Container[str] | None,
        on_changes: Callable[[str], None],
        *,
        allow_in_use: bool,
        moved_from: CertificateId | None,
    ) -> CertificateJobSpec[StoredCertificate]:
        requested = self.validate_update_params(caller, params, moved_from)
        current = self.get_for_change(requested.id, caller)
        reason = parse_revocation_reason(params.reason)
        on_changes(changes.describe_update(current, requested))
        _check_version(current, requested, versions)
        if reason is not None and not params.revoke:
            raise InvalidRequest(
                "'reason' applies only when the certificate is revoked: set 'revoke' to true, or remove 'reason'",
                "reason",
            )
        if not changes.fields_requiring_reissue(current, requested, params.move_to):
            # Agents with `revoke_on_update` also set `revoke` when only labels change, but mean only a reissue.
            unchanged = not any(changes.iter_changed_fields(current, requested))
            revoke_reason = _choose_revocation_reason(None, revoke=params.revoke and unchanged, reason=reason)
            work = partial(self._update_metadata, requested, revoke_reason, versions)
            return CertificateJobSpec(
                id=requested.id,
                signature=(requested, revoke_reason),
                run=work,
                quick=True,
                runs_concurrently=revoke_reason is None,
            )
        _reject_acme_client_certificate(current)
        if not allow_in_use:
            self._name_uses.reject_lost_names(current, requested, caller.id)
        if changes.is_move(current, params.move_to):
            self._authorization.check_limits(caller, requested, move_to=params.move_to)
            self._authorization.authorize_new_issuer(caller, replace(requested, issuer=params.move_to))
        else:
            self._authorization.authorize_certificate(caller, requested, request_approval=True)
        requirements = self._state.directives.get_requirements(current)
        requested = changes.apply_required_key_type(requested, current, requirements)
        check_csr_has_new_key(requirements, requested, current, reason)
        self.validate_csr_key(requested.csr, requested.key)
        revoke_reason = _choose_revocation_reason(requirements.revoke, revoke=params.revoke, reason=reason)
        self._host_csrs.reject_unanswerable_edit(requested, current, revoke_reason)
        return attrs.evolve(self.build_order_work(caller, requested, revoke=revoke_reason), supersedes=True)

    def find_changes_requiring_reissue(
        self, caller: Token, params: CertificateParams, current: Certificate | None = None
    ) -> Sequence[str]:
        """Return the changed fields that require the certificate to be reissued; none if only metadata changes.

        Pass `current` if the certificate may not have the name in `params` yet.

        Raises InvalidRequest, NameNotAllowed, CertificateNotFound.
        """
        if current is None:
            requested = self.validate_update_params(caller, params)
            current = self.get_for_change(requested.id, caller)
        else:
            requested = self.validate_changes(caller, params, current)
            check_token_may_modify(caller, current)
        return changes.fields_requiring_reissue(current, requested, params.move_to)

    def check_new_id(self, caller: Token, current: Certificate, requested: Certificate) -> None:
        """Raise InvalidRequest or NameOnHold unless an edit can give a certificate the ID of `requested`."""
        self._get_renames().check(caller, current, requested)

    def _validate_edit_with_new_id(self, caller: Token, params: CertificateParams, current: Certificate) -> Certificate:
        requested = self.validate_changes(caller, params, current)
        if not changes.fields_requiring_reissue(current, requested, params.move_to):
            raise InvalidRequest(
                f"the update of {shorten_id(current.key)} needs no new version, so it can't change the ID: rename the "
                "certificate instead ('acme-manager certificate rename CERTIFICATE NAME')",
                "name",
            )
        if self._deps.ring.get_data_format() < formats.RELEASE_0_7:
            raise InvalidRequest(
                f"an edit can't change the ID of {shorten_id(current.key)} while some nodes run an older release: "
                "upgrade all nodes first"
            )
        self.check_new_id(caller, current, requested)
        return replace(requested, edited_key=current.key, uid=current.ref.uid)

    def validate_update_params(
        self, caller: Token, params: CertificateParams, moved_from: CertificateId | None = None
    ) -> Certificate:
        """Validate an update, and return the certificate that it requests. `moved_from` is as for `update`."""
        self._state.require_loaded()
        id = self.resolve_id(certificate_id_from_params(caller, params))
        if moved_from is not None and self.resolve_id(moved_from).key != id.key:
            return self._validate_edit_with_new_id(caller, params, self.get_for_change(moved_from, caller))
        stored = self._state.certificates.get(id.key)
        if stored is not None and not caller.read_access.covers(stored):
            stored = None  # so that errors don't reveal that a hidden certificate exists
        return self.validate_changes(caller, params, stored)

    def validate_changes(self, caller: Token, params: CertificateParams, stored: Certificate | None) -> Certificate:
        """Validate new settings for the certificate `stored`, and return the certificate that they request."""
        requested = check_certificate_params(
            caller, params, self._get_settings_for_caller(caller), self._deps.issuers, stored
        )
        if stored is not None and is_server_certificate(stored) and not is_server_certificate(requested):
            # The edited certificate could be transferred, with the server's key in this or an earlier version.
            raise InvalidRequest(
                "the domain of the server's own certificate can't be edited: change acme_server.url instead", "domain"
            )
        if stored is None:
            return requested
        if params.move_to and requested.issuer != stored.issuer:
            raise InvalidRequest(
                "'move_to' can't be combined with a new 'issuer': keep the current 'issuer'", "move_to"
            )
        if changes.is_move(stored, params.move_to):
            self._check_move(stored, params.move_to)
            self._authorization.check_limits_of_new_issuer(caller, replace(requested, issuer=params.move_to))
            return requested.with_renewal_issuer(params.move_to)
        return changes.apply_issuer_move(requested, stored, self._state.directives.get_requirements(stored))

    def _check_move(self, current: Certificate, issuer: str) -> None:
        """Raise InvalidRequest unless an edit can move a certificate to another issuer."""
        _reject_acme_client_certificate(current)
        if is_server_certificate(current):
            reason = "the server's configuration sets its issuer: change the configuration instead"
        elif not current.permits(CertificateAction.MOVE):
            reason = (
                "it is imported: switch to automatic renewal instead ('acme-manager certificate automate CERTIFICATE')"
            )
        elif self._deps.issuers.is_manual(issuer):
            reason = "that issuer is not a CA: import the next version instead"
        elif self._state.directives.get_requirements(current).move_to:
            reason = "a bulk operation is moving it: wait for the operation, or cancel the operation"
        else:
            return
        raise InvalidRequest(f"{shorten_id(current.key)} can't move to '{issuer}', because {reason}", "move_to")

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

    def max_concurrent_orders(self, issuer: str) -> int:
        """Return how many orders an issuer processes concurrently. Raises InvalidRequest."""
        return self._deps.issuers.get(issuer).max_concurrent_orders

    async def wait_for_order(self, id: CertificateId) -> None:
        """Wait, without a timeout, for an order that `renew` has left in progress. Raises the order's error."""
        await self._deps.jobs.wait_until_finished(self.resolve_id(id).key)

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
        _reject_acme_client_certificate(current)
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

    async def _update_metadata(
        self,
        requested: Certificate,
        revoke: RevocationReason | None,
        versions: Container[str] | None,
        _job: Job[StoredCertificate],
    ) -> StoredCertificate:
        """Store new metadata. If `revoke` gives a reason, also revoke the versions that the certificate replaced.

        Saving the current settings takes back a failed edit. A change of metadata says nothing about that edit.
        """
        previous = self._store.get_metadata(requested.id)
        is_unchanged = changes.copy_editable_metadata(requested, previous) == previous

        def apply_metadata(current: Certificate) -> Certificate:
            updated = changes.copy_editable_metadata(requested, current)
            if updated != current:
                _check_version(current, requested, versions)  # storage may be ahead of the shared map
            return updated

        stored = await self._write_metadata(requested.id, apply_metadata)
        if revoke is not None:
            await self._revocations.revoke_replaced(requested.id, revoke)
        elif is_unchanged and self._attempts.has_failed_request(requested.id):
            with suppress(CertificateExists, OperationInProgress):  # a later order replaces the failure
                await self.dismiss_failed_edit(requested.id)
        return stored

    async def dismiss_failed_edit(self, id: CertificateId) -> None:
        """Withdraw the order of a failed edit, and delete its attempts. Renewals and revocations are not affected."""

        async def withdraw_edit(_job: Job[None]) -> None:
            await self._deps.jobs.wait_until_admitted()  # the order's record is known then
            await self._orders.withdraw(id)
            self._attempts.delete_failed_requests(id)

        await self._deps.jobs.wait_until_open()
        if not self._attempts.has_failed_request(id):
            raise CertificateExists(id.key)
        if self._deps.jobs.is_running(id.key):
            raise OperationInProgress
        await self._deps.jobs.start_or_join(id.key, "dismiss", withdraw_edit).wait_for_result()

    async def change_labels(
        self, id: CertificateId, add: Collection[str], remove: Collection[str]
    ) -> StoredCertificate:
        """Add and remove labels, whatever else is in progress. Raises CertificateNotFound, InvalidRequest."""

        def apply_labels(certificate: Certificate) -> Certificate:
            labels = apply_label_changes(certificate.labels, add, remove)
            validate_field_sizes(CertificateParams(labels=labels), certificate)
            return replace(certificate, labels=labels)

        return await self._deps.jobs.run_or_join(
            id.key, "labels", lambda _: self._write_metadata(id, apply_labels), beside=True
        )

    async def set_renewal_paused(
        self, caller: Token | None, id: CertificateId, *, paused: bool, versions: Container[str] | None = None
    ) -> StoredCertificate:
        """Pause or resume automatic renewal. An order in progress continues. `versions` is as for `update`.

        Raises CertificateNotFound, NameNotAllowed, InvalidRequest, EditConflict.
        """

        def apply_pause(current: Certificate) -> Certificate:
            _check_version(current, current, versions)
            _reject_unpausable_certificate(current)
            return replace(current, renewal_paused=paused)

        def build_work() -> CertificateJobSpec[StoredCertificate]:
            current = self.get_for_change(id, caller)
            return CertificateJobSpec(
                id=current.id,
                signature=("pause", paused),
                run=lambda _: self._write_metadata(current.id, apply_pause),
                quick=True,
                runs_concurrently=True,
            )

        return await self.validate_and_run(id, build_work)

    async def _write_metadata(
        self, id: CertificateId, change: Callable[[Certificate], Certificate]
    ) -> StoredCertificate:
        def apply_change(stored: StoredCertificate) -> StoredCertificate | None:
            updated = change(stored.certificate)
            not_before = parse_leaf_certificate(stored.cert).not_before if updated.renewer is Renewer.PERSON else None
            default_window = self._deps.settings.common.cert_days_renewal
            updated = replace(updated, renewal_date=compute_renewal_date(updated, default_window, not_before))
            if updated == stored.certificate:
                return None
            updated = replace(updated, updated_at=to_unix_milliseconds(self._deps.clock.now()))
            return attrs.evolve(stored, certificate=updated)

        return await self.modify_record(id, apply_change)

    async def modify_record(
        self, id: CertificateId, change: Callable[[StoredCertificate], StoredCertificate | None]
    ) -> StoredCertificate:
        """Apply `change` to a certificate's record and store the result, even while another job is in progress.

        Nothing is written if `change` returns None. Return the resulting record. Raises CertificateNotFound.
        """
        async with self._deps.jobs.record_locks.hold(id.key):
            while True:
                stored, version = await self._store.read_version(id)
                if stored is None:
                    raise CertificateNotFound(id.key)
                self._publish_unconfirmed_change(stored)
                changed = change(stored)
                if changed is None:
                    return stored
                with suppress(StaleVersion):  # an order has stored its certificate meanwhile
                    return await self._store.write(changed, expected=version)
                await self._deps.ring.confirm_leadership()  # or a later leader has written

    def _publish_unconfirmed_change(self, stored: StoredCertificate) -> None:
        """Publish a record that is newer than the shared map, because storage did not confirm its write."""
        published = self._state.certificates.get(stored.certificate.key)
        if published is not None and published.updated_at < stored.certificate.updated_at:
            self._store.publish(stored)


def certificate_id_from_params(caller: Token, params: CertificateParams) -> CertificateId:
    """Return the ID of the caller's certificate that a request refers to."""
    return CertificateId(caller.username, params.issuer, params.domain, params.name)


def _check_version(current: Certificate, requested: Certificate, versions: Container[str] | None) -> None:
    """Raise EditConflict unless the certificate has one of the versions that the caller of an update expects."""
    if versions is not None and current.version not in versions:
        raise EditConflict(current.version, tuple(changes.iter_changed_fields(current, requested)))


def _reject_acme_client_certificate(certificate: Certificate) -> None:
    """Raise InvalidRequest for the certificate of an ACME client, which would never fetch the replacement."""
    if not certificate.permits(CertificateAction.REISSUE):
        raise InvalidRequest(
            "this certificate is managed by an ACME client, which holds its private key: renew or change the "
            "certificate with that client",
            "name",
        )


def _reject_unpausable_certificate(certificate: Certificate) -> None:
    if is_server_certificate(certificate):
        raise InvalidRequest("the server's own certificate is always renewed, because clients need it to connect")
    if certificate.permits(CertificateAction.PAUSE):
        return
    if certificate.renewer is Renewer.PERSON:
        raise InvalidRequest("an imported certificate has no automatic renewal: to stop a reminder, silence its alert")
    raise InvalidRequest("an ACME client renews this certificate: pause or resume the renewal in that client")


def _choose_revocation_reason(
    required_reason: RevocationReason | None, *, revoke: bool, reason: RevocationReason | None = None
) -> RevocationReason | None:
    """Return the reason for revoking the old certificate, or None to keep it. A directive may require it too."""
    if not revoke or (reason is None and required_reason is not None):
        return required_reason
    return RevocationReason.superseded if reason is None else reason
