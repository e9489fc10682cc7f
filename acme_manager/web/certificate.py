"""`/ui/certificate`: the details of a certificate, of a request for one, or of a deleted certificate.

Everyone who may read a certificate can download it as PEM. Only its owner can download the private key.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any

import msgspec
from quart import Blueprint, Response

from acme_manager.api.downloads import make_certificate_download
from acme_manager.api.endpoint import current_server_endpoint
from acme_manager.api.request import current_request, current_services
from acme_manager.api.responses import json_response
from acme_manager.api.viewer import Viewer
from acme_manager.api.views.approvals import list_visible_queued_requests
from acme_manager.api.views.certificates import (
    PEM_CONTENT_TYPE,
    audit_and_require_scope,
    can_download_private_key,
    download_as_pkcs12,
    download_pem_part,
    fetch_certificate_for_download,
    find_visible_certificate,
    get_effective_challenge,
    read_chain_and_versions,
    require_private_key_access,
)
from acme_manager.domain.audit import AuditSearchCriteria, sanitize_audit_text
from acme_manager.domain.certificate import (
    ADDITIONAL_FIELDS,
    Certificate,
    CertificateId,
    certificate_to_json,
)
from acme_manager.domain.chain import (
    PemBundle,
)
from acme_manager.domain.condition import MAX_ATTEMPT_DURATION, attempt_from_json
from acme_manager.domain.condition_rules import evaluate_failed_request
from acme_manager.domain.http_challenge import to_display_challenge_name
from acme_manager.domain.lifetime import describe_shortened_lifetime
from acme_manager.domain.severity import Severity
from acme_manager.domain.times import format_approximate_duration, parse_timestamp, to_unix_milliseconds
from acme_manager.domain.titles import build_certificate_page_url, format_certificate_title
from acme_manager.domain.token import Scope
from acme_manager.errors import (
    ApprovalPending,
    CertificateNotFound,
    InvalidRequest,
    StorageDenied,
    StorageUnavailable,
)
from acme_manager.ports.issuance import IssuanceStep
from acme_manager.services.activity.attempts import DELETED, FAILED, INTERRUPTED, ISSUED, REMOVED, RUNNING
from acme_manager.services.catalogue.views import CatalogueEntry, CertificateTimeline
from acme_manager.services.certificate_store.versions import distinct_valid_versions
from acme_manager.storage.records import limit_storage_wait
from acme_manager.web.approvals import build_approval_rows_for_queued_request
from acme_manager.web.certificate_changes import (
    build_retry_request_url,
    get_authorized_certificate,
    parse_certificate_id,
)
from acme_manager.web.forms import Form, form_handler, form_page
from acme_manager.web.guides import build_installation_guides
from acme_manager.web.host_access import is_client_only_chain
from acme_manager.web.page import (
    PAGE_SIZE,
    get_query_number,
    redirect_to,
    render_page,
    wait_for_replication,
    wants_json,
)
from acme_manager.web.viewer import get_current_viewer

routes = Blueprint("ui_certificate", __name__, url_prefix="/ui")

_ISSUANCE_STEPS = (
    IssuanceStep.ORDERED,
    IssuanceStep.PRESENTED,
    IssuanceStep.VALIDATED,
    IssuanceStep.FINALIZED,
    IssuanceStep.ISSUED,
    IssuanceStep.STORED,
)
_PENDING_ISSUANCE_FLASH_KEYS = frozenset({"requested", "renewing", "changing"})
_ISSUED_MESSAGE = "The new certificate has been issued."
_OUTCOME_BADGES = {
    RUNNING: (Severity.BUSY, "In progress"),
    ISSUED: (Severity.GOOD, "Issued"),
    DELETED: (Severity.GOOD, "Revoked and deleted"),
    FAILED: (Severity.BAD, "Failed"),
    INTERRUPTED: (Severity.WARN, "Interrupted"),
    REMOVED: (Severity.WARN, "Removed from storage"),
}

DELETE_AUDIT_ACTION = "certificate.delete"


@routes.get("/certificate")
async def show_certificate_page() -> Response:
    """Show the page, or return its data as JSON."""
    viewer = await get_current_viewer()
    service = current_services().certificates
    certificate_id = parse_and_audit_certificate_id(viewer, current_request().args)
    queued = (
        None
        if wants_json() or find_visible_certificate(viewer, certificate_id)
        else current_services().queued_requests.get(certificate_id)
    )
    if queued is not None and queued in list_visible_queued_requests(viewer):
        return await render_page(
            "certificate_queued.html",
            viewer,
            queued=queued,
            rows=build_approval_rows_for_queued_request(viewer, queued),
        )
    await wait_for_replication(
        lambda: (
            service.get_attempts(certificate_id, viewer.read_access)
            or service.get_metadata(certificate_id, viewer.read_access)
        )
    )
    attempts: Sequence[Mapping[str, Any]] = ()
    with suppress(CertificateNotFound):
        attempts = service.get_attempts(certificate_id, viewer.read_access)
        return await _render_existing_certificate(
            viewer,
            await current_services().catalogue.get_entry(service.get_metadata(certificate_id, viewer.read_access).id),
            attempts,
        )
    return await _render_requested_or_deleted_certificate(viewer, certificate_id, attempts)


def parse_and_audit_certificate_id(viewer: Viewer, args: Mapping[str, str]) -> CertificateId:
    """Return the certificate ID in a request (`name`, or `issuer` and `domain`), and record it for the audit log.

    Raises InvalidRequest, and CertificateNotFound if the viewer can't see the owner.
    """
    request = current_request()
    owner, issuer, domain, name = (args.get(parameter, "") for parameter in ("owner", "issuer", "domain", "name"))
    if not owner:
        raise InvalidRequest("the URL lacks the parameter 'owner': add it, or use the Certificates page", "owner")
    if not name and not (issuer and domain):
        raise InvalidRequest(
            "the URL needs either the parameters 'issuer' and 'domain', or 'name': add the missing parameter, "
            "or use the Certificates page",
            "name",
        )
    certificate_id = CertificateId(owner, "" if name else issuer, "" if name else domain, name)
    request.certificate_names = {
        "issuer": certificate_id.issuer,
        "domain": certificate_id.domain,
        "name": certificate_id.name,
    }
    request.audit_object = certificate_id.key
    if not viewer.can_see_owner(owner):
        raise CertificateNotFound(certificate_id.key)
    return certificate_id


async def _render_existing_certificate(
    viewer: Viewer, entry: CatalogueEntry, attempts: Sequence[Mapping[str, Any]]
) -> Response:
    record = entry.certificate
    stored_data = await read_chain_and_versions(record.id)
    renewal = current_services().plans.describe_renewal(record)
    dns, http = get_effective_challenge(record, current_services().issuers)
    if wants_json():
        facts = certificate_to_json(record) | {"EffectiveDNSChallenge": dns, "EffectiveHTTPChallenge": http}
        host_entries = [
            {
                "host": host_report.report.host,
                "at": host_report.at,
                "version": host_report.report.version,
                "installed": deployment.installed,
                "use": deployment.use,
            }
            for host_report, deployment in current_services().hosts.list_deployments(record.id)
        ]
        status = {"condition": entry.condition, "hosts": host_entries}
        from_storage = {"chain": stored_data.chain, "versions": stored_data.versions, "storage": stored_data.read_error}
        return json_response({**facts, "renewal": renewal, "attempts": attempts, **status, **from_storage})
    attempt_views = [_format_attempt_for_template(attempt, current_services().clock.now()) for attempt in attempts]
    deployments = await current_services().hosts.query_deployments(
        record.id, offset=get_query_number("offset"), limit=PAGE_SIZE
    )
    endpoint = current_server_endpoint()
    client_only = is_client_only_chain(stored_data.chain)
    readable = not viewer.public and viewer.has_scope(Scope.READ, record.owner)
    challenge = ""
    if dns:
        challenge = f"dns-01 with {dns}"
    elif http:
        challenge = f"http-01 with {to_display_challenge_name(http)}"
    return await render_page(
        "certificate.html",
        viewer,
        one=entry,
        certificate=record,
        more=[(field.label, getattr(record, field.name)) for field in ADDITIONAL_FIELDS],
        id=record.id,
        condition=entry.condition,
        life=CertificateLifetimeBar(format_certificate_title(record), entry.timeline)
        if entry.timeline is not None
        else None,
        lifetime_notice=describe_shortened_lifetime(record),
        renewal=renewal,
        attempts=attempt_views,
        renewal_wait=_format_renewal_rate_limit_wait(viewer, record),
        hosts=deployments.deployments,
        deployments=deployments,
        lookalikes=current_services().owners.find_confusable_owners() if viewer.sees_all else {},
        shared=current_services().shared_names.names_shared_by_new_certificate(record.key),
        alike=current_services().certificates.find_confusable_names(record, viewer.read_access),
        fetches=current_services().fetches.latest_fetches(record.id),
        purpose_of=current_services().tokens.get_actor_purpose,
        kept=stored_data,
        dane=current_services().tlsa.build_dane_summary(record),
        earlier=[
            version
            for version in distinct_valid_versions(stored_data.versions)
            if version.fingerprint != record.fingerprint
        ],
        challenge=challenge,
        key_for_viewer=not record.csr and can_download_private_key(viewer, record.owner),
        readable=readable,
        guides=build_installation_guides(record, endpoint, client_only=client_only) if readable else (),
        endpoint=endpoint,
        client_only=client_only,
        **_build_action_result_context(attempt_views),
    )


def _format_renewal_rate_limit_wait(viewer: Viewer, certificate: Certificate) -> str:
    """Return how long the rate limit keeps the viewer from renewing, such as `48 minutes`; empty if it does not."""
    if viewer.admin:
        return ""
    seconds = current_services().rate_limits.seconds_until_renewal(
        viewer.get_acting_token(certificate.owner), certificate
    )
    return format_approximate_duration(seconds) if seconds else ""


async def _render_requested_or_deleted_certificate(
    viewer: Viewer, certificate_id: CertificateId, attempts: Sequence[Mapping[str, Any]]
) -> Response:
    deleted = None
    storage_error = None
    is_running = bool(attempts) and attempts[0].get("outcome") == RUNNING
    try:
        deleted = None if is_running or wants_json() else await find_restorable_certificate(viewer, certificate_id)
    except StorageUnavailable as error:
        storage_error = error
    if not attempts and deleted is None:
        raise storage_error or CertificateNotFound(current_services().certificates.resolve_id(certificate_id).key)
    if wants_json():
        id_fields = {
            "owner": certificate_id.owner,
            "issuer": certificate_id.issuer,
            "domain": certificate_id.domain,
            "name": certificate_id.name,
        }
        return json_response({**{name: value for name, value in id_fields.items() if value}, "attempts": attempts})
    newest = None
    now = current_services().clock.now()
    with suppress(ValueError):  # written by a node of another version
        newest = attempt_from_json(attempts[0]) if attempts else None
    attempt_views = [_format_attempt_for_template(attempt, now) for attempt in attempts]
    return await render_page(
        "certificate_request.html",
        viewer,
        id=certificate_id,
        deleted=deleted,
        wrong=storage_error,
        title=format_certificate_title(
            (deleted and deleted.certificate) or (newest and newest.request) or certificate_id
        ),
        attempts=attempt_views,
        condition=evaluate_failed_request(newest, now) if newest else None,
        **_build_action_result_context(attempt_views),
        retry=build_retry_request_url(certificate_id)
        if attempts and viewer.can_change_certificate(Scope.CREATE, certificate_id)
        else "",
    )


def _build_action_result_context(attempts: Sequence[Mapping[str, Any]]) -> Mapping[str, Any]:
    """Return the template context that reports the result of the user's last action, once its attempt has ended."""
    flash_key = current_request().args.get("said", "")
    if flash_key not in _PENDING_ISSUANCE_FLASH_KEYS or not attempts or attempts[0]["running"]:
        return {"again": False}
    failed = attempts[0]["failed"]
    return {"flash_message": "" if failed else _ISSUED_MESSAGE, "again": failed and flash_key == "renewing"}


def _format_attempt_for_template(record: Mapping[str, Any], now: datetime) -> dict[str, Any]:
    """Return a stored attempt (services/activity/attempts.py) with the derived fields that templates need."""
    outcome = str(record.get("outcome", ""))
    began = parse_timestamp(record.get("began"))
    if outcome == RUNNING and began is not None and now >= began + MAX_ATTEMPT_DURATION:
        outcome = INTERRUPTED
    severity, label = _OUTCOME_BADGES.get(outcome, (Severity.WARN, outcome))
    return {
        **dict.fromkeys(("reason", "issuer", "error", "problem", "records"), ""),
        **record,
        "tone": severity,
        "word": label,
        "running": outcome == RUNNING,
        "failed": outcome in {FAILED, INTERRUPTED},
        "began": began,
        "ended": parse_timestamp(record.get("ended")),
        "steps": build_issuance_progress_steps(
            outcome, {str(step.get("step")): parse_timestamp(step.get("at")) for step in record.get("steps", ())}
        ),
    }


def build_issuance_progress_steps(outcome: str, completed_at: Mapping[str, datetime | None]) -> list[dict[str, Any]]:
    """Return an attempt's steps, each with its state: `done` (with the time), `now`, `failed` or empty.

    A step with an empty state is still to come, or was skipped because the CA had validated the names before.
    """
    expected_steps = [step for step in _ISSUANCE_STEPS if outcome not in {DELETED, REMOVED} or step in completed_at]
    next_index = max((number for number, step in enumerate(expected_steps, 1) if step in completed_at), default=0)
    next_state = {RUNNING: "now", FAILED: "failed", INTERRUPTED: "failed"}.get(outcome, "")
    rows: list[dict[str, Any]] = []
    for index, step in enumerate(expected_steps):
        state = ""
        if step in completed_at:
            state = "done"
        elif index == next_index:
            state = next_state
        label = "challenge presented" if step is IssuanceStep.PRESENTED else step.value
        rows.append({"label": label, "state": state, "at": completed_at.get(step)})
    if IssuanceStep.REVOKED in completed_at:
        label = "old certificate revoked" if expected_steps else "revoked"
        rows.append({"label": label, "state": "done", "at": completed_at[IssuanceStep.REVOKED]})
    return rows


@form_handler(routes, "certificate-revoke-earlier", "certificate.revoke")
async def submit_revoke_earlier_versions(viewer: Viewer, form: Form) -> Response:
    """Revoke the earlier versions of the certificate at their CAs."""
    certificate_id = get_authorized_certificate(viewer, form, Scope.UPDATE).id
    await current_services().removal.revoke_replaced_versions(
        certificate_id, None if viewer.admin else viewer.get_acting_token(certificate_id.owner)
    )
    return redirect_to(build_certificate_page_url(certificate_id, said="earlier-revoked"))


@form_handler(routes, "certificate-renew", "certificate.renew")
async def submit_renew_certificate(viewer: Viewer, form: Form) -> Response:
    """Start renewing the certificate unchanged, and go to its page, which shows the progress."""
    certificate_id = get_authorized_certificate(viewer, form, Scope.UPDATE).id
    caller = None if viewer.admin else viewer.get_acting_token(certificate_id.owner)
    return redirect_to(
        build_certificate_page_url(
            await current_services().certificates.begin_renewal(caller, certificate_id), said="renewing"
        )
    )


class RestorableCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """A deleted certificate that can be restored.

    `offered` is set if the viewer may restore it. `by` is who deleted it, or empty if that is unknown.
    """

    certificate: Certificate | None
    offered: bool
    by: str
    at: datetime | None


async def find_restorable_certificate(viewer: Viewer, certificate_id: CertificateId) -> RestorableCertificate | None:
    """Return a deleted certificate, with its deletion from the audit log, or None. Raises StorageUnavailable."""
    if viewer.public:
        return None
    with suppress(CertificateNotFound, StorageDenied), limit_storage_wait():
        version = await current_services().removal.find_restorable_version(certificate_id, viewer.read_access)
        key = current_services().certificates.resolve_id(certificate_id).key
        record = None if version.stored is None else version.stored.certificate
        covered = not viewer.write_access.is_restricted if record is None else viewer.write_access.covers(record)
        query = AuditSearchCriteria(
            action=DELETE_AUDIT_ACTION,
            object=sanitize_audit_text(key),
            since=to_unix_milliseconds(version.info.created),
            seen=lambda entry: entry.object == sanitize_audit_text(key) and not entry.refused,
        )
        deletion = next(iter((await current_services().audit.search(query, limit=1)).entries), None)
        return RestorableCertificate(
            certificate=record,
            offered=viewer.has_scope(Scope.DELETE, certificate_id.owner) and covered,
            by=(deletion.purpose or deletion.actor.removeprefix("oidc ")) if deletion else "",
            at=parse_timestamp(deletion.at) if deletion else None,
        )
    return None


@form_handler(routes, "certificate-restore", "certificate.restore")
async def submit_restore_certificate(viewer: Viewer, form: Form) -> Response:
    """Restore a deleted certificate."""
    certificate_id = parse_certificate_id(form.sent)
    audit_and_require_scope(viewer, certificate_id, Scope.DELETE)
    try:
        stored = await current_services().removal.restore(certificate_id, viewer.get_acting_token(certificate_id.owner))
    except ApprovalPending as pending:
        current_request().audit_pending_approval(pending, always=True)
        return redirect_to("approvals", said="approval-requested")
    return redirect_to(build_certificate_page_url(stored.certificate, said="restored"))


@routes.get("/certificate-file")
async def download_certificate_pem() -> Response:
    """Return the certificate, its chain, or both (`part`), as PEM."""
    viewer = await get_current_viewer()
    args = current_request().args
    return await download_pem_part(viewer, parse_and_audit_certificate_id(viewer, args), args.get("part", ""))


@form_handler(routes, "certificate-key", "key.download")
async def download_private_key(viewer: Viewer, form: Form) -> Response:
    """Return the private key as PEM; with `combined`, followed by the certificate and its chain."""
    stored = await fetch_certificate_for_download(viewer, _authorize_key_download(viewer, form))
    if not stored.private_key:
        raise InvalidRequest("the server does not have the private key: get it from the host that generated the CSR")
    if form.is_checked("combined"):
        return make_certificate_download(
            stored, PemBundle.from_stored_certificate(stored).combined.encode(), ".combined.pem", PEM_CONTENT_TYPE
        )
    return make_certificate_download(stored, stored.private_key.encode(), ".key", PEM_CONTENT_TYPE)


@form_page(routes, "certificate-pkcs12")
async def show_pkcs12_password_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask for a password for the PKCS#12 file."""
    record = current_services().certificates.get_metadata(_authorize_key_download(viewer, form), viewer.read_access)
    legacy_format = form.is_checked("old")
    return await render_page("certificate_pkcs12.html", viewer, certificate=record, old=legacy_format, failure=error)


@show_pkcs12_password_form.on_submit("key.download")
async def download_pkcs12(viewer: Viewer, form: Form) -> Response:
    """Return certificate, chain and private key in one password-protected file."""
    certificate_id = parse_and_audit_certificate_id(viewer, form.sent)
    password = form.sent.get("password", "")  # not stripped: a password may begin or end with a space
    return await download_as_pkcs12(viewer, certificate_id, password, legacy=form.is_checked("old"))


def _authorize_key_download(viewer: Viewer, form: Form) -> CertificateId:
    """Return the form's certificate. Raises CertificateNotFound, and Denied if the viewer can't get its private key."""
    certificate_id = parse_and_audit_certificate_id(viewer, form.sent)
    require_private_key_access(viewer, certificate_id.owner)
    return certificate_id


TIMELINE_LENGTH = 1000  # the same for every lifetime, so that renewal windows can be compared
_TIMELINE_STATE_DESCRIPTIONS = {
    "early": "the renewal window has not opened yet",
    "open": "the renewal window is open",
    "late": "the renewal window has passed",
    "over": "the certificate has expired",
    "forced": "a renewal has been requested",
    "unplanned": "no renewal is planned",
}


class CertificateLifetimeBar:
    """The bar that visualizes a certificate's lifetime. Positions run from 0 (issued) to TIMELINE_LENGTH (expired).

    `state` is a key of _TIMELINE_STATE_DESCRIPTIONS. It depends on the renewal window, not on a number of days.
    """

    def __init__(self, title: str, timeline: CertificateTimeline) -> None:
        def to_bar_position(at: datetime) -> int:
            return round(TIMELINE_LENGTH * timeline.get_relative_position(at))

        self.now = to_bar_position(timeline.now)
        self.window = timeline.window and tuple(map(to_bar_position, timeline.window))
        self.planned = timeline.planned and to_bar_position(timeline.planned)
        if timeline.now >= timeline.expiry:
            self.state = "over"
        elif timeline.window is None:
            self.state = "unplanned" if timeline.planned is None else "forced"
        else:
            start, end = timeline.window
            if timeline.now >= end:
                self.state = "late"
            elif timeline.now >= start:
                self.state = "open"
            else:
                self.state = "early"
        self.words = _describe_certificate_timeline(title, timeline, self.state)


def _describe_certificate_timeline(title: str, timeline: CertificateTimeline, state: str) -> str:
    window = (
        ""
        if timeline.window is None
        else (
            f" Its renewal window is from {_format_utc_time(timeline.window[0])} to "
            f"{_format_utc_time(timeline.window[1])}."
        )
    )
    planned = "" if timeline.planned is None else f" Renewal is planned for {_format_utc_time(timeline.planned)}."
    elapsed = f"{timeline.get_relative_position(timeline.now):.0%} of its lifetime has passed"
    return (
        f"{title} is valid from {_format_utc_time(timeline.issued)} to "
        f"{_format_utc_time(timeline.expiry)}.{window}{planned} {elapsed}; {_TIMELINE_STATE_DESCRIPTIONS[state]}."
    )


def _format_utc_time(at: datetime) -> str:
    return f"{at:%-d %b %Y %H:%M} UTC"
