"""Repeats the failed renewals and requests of an alert, or says why they can't be repeated."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from acme_manager.common.errors import AcmeManagerError, Conflict, MissingScope
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import REQUEST_FIELDS, CertificateId, CertificateParams
from acme_manager.domain.health.condition import ConditionCode
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.certificates.details import get_last_requested_settings
from acme_manager.server.http_server.requests.request import (
    build_audit_sender_fields,
    current_request,
    current_services,
)
from acme_manager.server.services.monitoring.alerts.fixes.certificate_fix import explain_why_not_repeatable
from acme_manager.server.services.monitoring.alerts.grouping import CertificateCase

_MAX_REPORTED_ERRORS = 100


class RetryResult(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How many `certificates` are retried, and how many were `skipped`. `errors` has the first reasons, by ID."""

    certificates: int
    skipped: int = 0
    errors: dict[str, str] = {}


async def retry_failed_certificates(viewer: Viewer, cases: Sequence[CertificateCase]) -> RetryResult:
    """Repeat each failed action that the viewer may take. The orders continue in the background."""
    renewed = list[CertificateId]()
    errors = list[tuple[str, str]]()
    async for case in CooperativeIterator(cases):
        try:
            await _repeat_failed_action(viewer, case)
        except AcmeManagerError as error:
            errors.append((case.id.key, str(error)))
            continue
        if case.has_certificate:
            renewed.append(case.id)
    request = current_request()
    if renewed:
        request.set_audit_subject(renewed[0])
        request.set_audit_detail(f"retried {len(renewed):,} renewals with the same error" if renewed[1:] else "")
    elif len(errors) < len(cases):
        request.skip_audit_as_recorded()  # each repeated request has its own entry
    else:
        request.skip_audit_as_unchanged()
    return RetryResult(
        certificates=len(cases) - len(errors), skipped=len(errors), errors=dict(errors[:_MAX_REPORTED_ERRORS])
    )


async def _repeat_failed_action(viewer: Viewer, case: CertificateCase) -> None:
    scope = Scope.UPDATE if case.has_certificate else Scope.CREATE
    if not viewer.can_change_certificate(scope, case.id):
        raise MissingScope(scope)
    reason = explain_why_not_repeatable(case, current_services().activity.attempts)
    if reason:
        raise Conflict(reason)
    actions = current_services().certificates.actions
    if not case.has_certificate:
        await _repeat_failed_request(viewer, case.id)
    elif case.condition.code is ConditionCode.REQUEST_FAILED:
        await actions.begin_renewal(None if viewer.admin else viewer.get_acting_token(case.id.owner), case.id)
    else:
        actions.retry_failed_renewals([case.id])


async def _repeat_failed_request(viewer: Viewer, certificate_id: CertificateId) -> None:
    settings = get_last_requested_settings(certificate_id)
    fields = {name: getattr(settings, name) for name in REQUEST_FIELDS}
    if settings.csr:
        fields |= {"csr": settings.csr, "key_type": ""}
    caller = viewer.get_acting_token(certificate_id.owner)
    await current_services().certificates.actions.begin_request(caller, CertificateParams(**fields))
    current_services().audit.record_action(
        action="certificate.request",
        subject=certificate_id,
        owner=certificate_id.owner,
        status=202,
        **build_audit_sender_fields(current_request(), current_services().cluster),
    )
