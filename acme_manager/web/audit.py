"""`/ui/audit`: the audit log, its CSV export, and the verification of its hash chain."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta

from msgspec.structs import replace
from quart import Blueprint, Response

from acme_manager.api.audit import (
    AuditExportFormat,
    build_audit_export_response,
    build_audit_page_response,
    parse_audit_search,
)
from acme_manager.api.downloads import get_csv_byte_order_mark
from acme_manager.api.request import current_request, current_services
from acme_manager.domain.access import ALL_CERTIFICATES
from acme_manager.domain.audit import AUDIT_ACTIONS, SYSTEM_ACTOR, AuditRecord, AuditSearchCriteria
from acme_manager.domain.certificate import CertificateId
from acme_manager.domain.times import parse_timestamp, to_unix_milliseconds
from acme_manager.domain.titles import build_certificate_page_url
from acme_manager.errors import InvalidRequest
from acme_manager.services.audit.segments import AuditPage
from acme_manager.web.certificate import DELETE_AUDIT_ACTION
from acme_manager.web.page import (
    format_error_for_template,
    get_browser_time_zone,
    get_query_number,
    render_page,
    render_page_or_json,
    wants_json,
)
from acme_manager.web.viewer import get_current_viewer, require_admin_or_auditor

routes = Blueprint("ui_audit", __name__, url_prefix="/ui")

_ENTRIES_PER_PAGE = 50
_EVENT_FILTER_CHOICES = (
    ("", "all events"),
    ("changes", "changes"),
    ("certificate", "certificates"),
    ("key", "private keys"),
    ("token", "tokens"),
    ("api_key", "API keys"),
    ("operation", "bulk operations"),
    ("login", "logins"),
    ("ring", "cluster"),
    ("storage", "storage"),
    ("config", "configuration"),
    ("acme", "ACME clients"),
)
_ROUTINE_ACTIONS = frozenset(
    {"login", "login.refused", "logout", "key.read", "token.renew", "token.expire", "api_key.refused"}
)


@routes.get("/audit")
async def show_audit_log_page() -> Response:
    """Show the latest entries, or those that match the filters."""
    viewer = await get_current_viewer()
    args = current_request().args
    viewer.require_login()
    error = None
    try:
        query = _apply_ui_audit_filters(parse_audit_search(viewer.read_access))
        audit_page = await current_services().audit.search(
            query, limit=_ENTRIES_PER_PAGE, before=args.get("cursor", "")
        )
    except InvalidRequest as query_error:
        if wants_json():
            raise
        error = format_error_for_template(query_error)
        audit_page = AuditPage(entries=(), cursor="", complete=True, back_to=0)
    filters = {name: args.get(name, "") for name in ("q", "action", "actor", "object", "from", "to")}
    return await render_page_or_json(
        "audit.html",
        viewer,
        build_audit_page_response(audit_page),
        found=audit_page,
        filters=filters,
        kinds=_EVENT_FILTER_CHOICES,
        events=AUDIT_ACTIONS,
        way_back=_get_restore_page_url,
        spans=_build_date_range_presets(current_services().clock.now().astimezone(get_browser_time_zone())),
        error=error,
    )


@routes.get("/audit-csv")
async def export_audit_csv() -> Response:
    """Return all matching entries as CSV. The last row lets auditors verify later that the log is unchanged."""
    viewer = await get_current_viewer()
    viewer.require_login()
    query = _apply_ui_audit_filters(parse_audit_search(viewer.read_access))
    trailer = list[AuditRecord]()
    if viewer.oversees:
        verification = await current_services().audit.verify_hash_chain()
        now_ms = to_unix_milliseconds(current_services().clock.now())
        summary = "altered" if verification.breaks else f"intact; digest of its end: {verification.digest}"
        trailer.append(
            AuditRecord(
                at=now_ms, actor=SYSTEM_ACTOR, action="audit.verify", detail="" if verification.next else summary
            )
        )
    return await build_audit_export_response(
        query, AuditExportFormat.CSV, csv_prefix=get_csv_byte_order_mark(), trailing_entries=trailer
    )


@routes.get("/audit-verify")
async def show_audit_verification() -> Response:
    """Verify the hash chain of the stored entries. A changed, missing or swapped entry breaks the chain."""
    viewer = await require_admin_or_auditor()
    verdict = await current_services().audit.verify_hash_chain(get_query_number("begin") or 1)
    return await render_page("audit_verify.html", viewer, verdict=verdict)


def _get_restore_page_url(entry: AuditRecord) -> str:
    """Return the page that can restore a deleted certificate; empty if there is nothing to restore."""
    if (
        entry.action != DELETE_AUDIT_ACTION
        or entry.refused
        or current_services().certificates.list(ALL_CERTIFICATES, entry.object)
    ):
        return ""
    return build_certificate_page_url(CertificateId.from_key(entry.object))


def _build_date_range_presets(now: datetime) -> Sequence[tuple[str, dict[str, str]]]:
    """Return the most common date ranges, each as a label and filter values."""
    today = now.date()
    days_ago = {days: str(today - timedelta(days=days)) for days in (0, 1, 6)}
    return (
        ("Any time", {"from": "", "to": ""}),
        ("Today", {"from": days_ago[0], "to": days_ago[0]}),
        ("Yesterday", {"from": days_ago[1], "to": days_ago[1]}),
        ("Last 7 days", {"from": days_ago[6], "to": days_ago[0]}),
    )


def _apply_ui_audit_filters(query: AuditSearchCriteria) -> AuditSearchCriteria:
    """Apply the filters that the UI interprets differently from the API.

    `from` and `to` are inclusive days in the browser's time zone: people enter days, API clients exact times. The
    action `changes` selects all actions except the routine actions that change nothing.
    """
    if query.action == _EVENT_FILTER_CHOICES[1][0]:
        is_visible = query.seen or bool
        query = replace(query, action="", seen=lambda entry: entry.action not in _ROUTINE_ACTIONS and is_visible(entry))
    args = current_request().args
    zone = get_browser_time_zone()
    first_day, last_day = (parse_timestamp(args.get(name, ""), zone) for name in ("from", "to"))
    since = to_unix_milliseconds(first_day) if first_day else query.since
    until = to_unix_milliseconds(last_day.astimezone(zone) + timedelta(days=1)) - 1 if last_day else query.until
    return replace(query, since=since, until=until)
