"""`/ui/audit`: the audit log, its CSV export, and the verification of its hash chain."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from typing import Annotated

import msgspec
from msgspec.structs import replace
from quart import Blueprint, Response

from acme_manager.common.errors import InvalidRequest, MissingScope, StillStarting, StorageUnavailable
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.domain.access.token import Scope
from acme_manager.domain.audit.actions import AUDIT_ACTIONS, DELETE_ACTION, REVOKE_ACTION
from acme_manager.domain.audit.entries import SYSTEM_ACTOR, AuditRecord
from acme_manager.domain.audit.search import AuditSearchCriteria
from acme_manager.domain.audit.text import (
    format_audit_actor,
    format_audit_detail,
    format_audit_object,
    format_audit_title,
    get_audit_result,
)
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.titles import build_certificate_page_url, build_page_url
from acme_manager.domain.times import parse_timestamp, to_unix_milliseconds
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.audit import (
    AuditExportFormat,
    AuditFilterQuery,
    build_audit_export_response,
    build_audit_page_response,
    build_audit_search,
    build_audit_search_with_history,
    collect_token_names,
    explain_missing_entries,
)
from acme_manager.server.http_server.requests.query import DEFAULT_IF_INVALID, parse_query
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.downloads import get_csv_byte_order_mark
from acme_manager.server.services.audit.segments import AuditPage
from acme_manager.server.web.access.viewer import get_current_viewer, require_admin_or_auditor
from acme_manager.server.web.rendering.features import get_features_in_use
from acme_manager.server.web.rendering.page import (
    format_error_for_template,
    get_browser_time_zone,
    render_page,
    render_page_or_json,
    wants_json,
)

routes = Blueprint("ui_audit", __name__, url_prefix="/ui")

_ENTRIES_PER_PAGE = 50
_CHANGES_FILTER = "changes"
_DELETIONS_FILTER = "deletions"
_DELETION_ACTIONS = frozenset({DELETE_ACTION, REVOKE_ACTION})
_EVENT_FILTER_OPTIONS = (
    (_CHANGES_FILTER, "Changes"),
    ("certificate", "Certificates"),
    (_DELETIONS_FILTER, "Deleted or revoked"),
    ("key", "Private keys"),
    ("approval", "Approvals"),
    ("host", "Hosts"),
    ("endpoint", "Endpoints"),
    ("issuer", "Issuers"),
    ("dns_credentials", "DNS credentials"),
    ("problem", "Alerts"),
    ("team", "Teams"),
    ("token", "Tokens"),
    ("api_key", "API keys"),
    ("receiver", "Receivers"),
    ("operation", "Bulk operations"),
    ("login", "Logins"),
    ("access", "Denied reads"),
    ("user", "Users"),
    ("finding", "Discovery"),
    ("ring", "Cluster"),
    ("storage", "Storage"),
    ("backup", "Backup jobs"),
    ("config", "Configuration"),
    ("acme_account", "ACME accounts"),
    ("acme_order", "ACME orders"),
)
_ROUTINE_ACTIONS = frozenset(
    {
        "login",
        "login.refused",
        "logout",
        "key.read",
        "token.renew",
        "token.expire",
        "token.refused",
        "api_key.refused",
        "access.denied",
    }
)


class AuditVerificationPageQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of the page that verifies the audit log. `begin` is the first segment to verify."""

    begin: Annotated[int, DEFAULT_IF_INVALID] = 0


class AuditPageQuery(AuditFilterQuery, frozen=True, kw_only=True):
    """The query string of `/ui/audit`."""

    first_day: str = msgspec.field(default="", name="from")
    last_day: str = msgspec.field(default="", name="to")
    cursor: str = ""


class AuditObject(msgspec.Struct, frozen=True):
    """The object of an entry. `restore_link` is set for a deleted certificate that the viewer may restore."""

    text: str
    link: str = ""
    restore_link: str = ""


async def _require_audit_reader() -> Viewer:
    """Return the viewer. Raises NotAuthenticated, and MissingScope for a token without the scope `read`."""
    viewer = await get_current_viewer()
    viewer.require_login()
    if not viewer.can_read_audit_log:
        raise MissingScope(Scope.READ)
    return viewer


@routes.get("/audit")
async def show_audit_log_page() -> Response:
    """Show the latest entries, or those that match the filters."""
    viewer = await _require_audit_reader()
    page_query = parse_query(AuditPageQuery)
    token_names = await collect_token_names(viewer)
    error = None
    notice = ""
    try:
        try:
            criteria = await build_audit_search_with_history(viewer.read_access, page_query, token_names)
        except StorageUnavailable as history_error:  # the entries with the current ID are still useful
            if wants_json():
                raise
            error = format_error_for_template(history_error)
            criteria = build_audit_search(
                viewer.read_access, replace(page_query, object=page_query.history), token_names
            )
        query = _apply_ui_audit_filters(criteria)
        audit_page = await current_services().audit.search(query, limit=_ENTRIES_PER_PAGE, before=page_query.cursor)
        notice = explain_missing_entries(viewer.read_access, page_query, query, audit_page.entries)
    except InvalidRequest as query_error:
        if wants_json():
            raise
        error = format_error_for_template(query_error)
        audit_page = AuditPage(entries=(), cursor="", complete=True, back_to=0)
    filters = {
        "q": page_query.q,
        "action": page_query.action,
        "actor": page_query.actor,
        "object": page_query.object,
        "owner": page_query.owner,
        "history": page_query.history,
        "from": page_query.first_day,
        "to": page_query.last_day,
        "since": page_query.since or "",
        "until": page_query.until or "",
    }
    return await render_page_or_json(
        "audit/log.html",
        viewer,
        build_audit_page_response(audit_page, notice),
        search_notice=notice,
        audit_page=audit_page,
        filters=filters,
        cursor=page_query.cursor,
        event_options=_list_event_options(filters["action"]),
        format_title=format_audit_title,
        format_detail=format_audit_detail,
        describe_object=partial(_describe_object, viewer, token_names),
        format_actor=format_audit_actor,
        get_result=get_audit_result,
        date_ranges=_build_date_range_presets(current_services().clock.now().astimezone(get_browser_time_zone())),
        error=error,
    )


@routes.get("/audit-csv")
async def export_audit_csv() -> Response:
    """Return all matching entries as CSV. The last row lets auditors verify later that the log is unchanged."""
    viewer = await _require_audit_reader()
    token_names = await collect_token_names(viewer)
    query = _apply_ui_audit_filters(
        await build_audit_search_with_history(viewer.read_access, parse_query(AuditPageQuery), token_names)
    )
    trailer = list[AuditRecord]()
    if viewer.is_admin_or_auditor:
        verification = await current_services().audit.verify_hash_chain()
        now_ms = to_unix_milliseconds(current_services().clock.now())
        state = "unaltered, but with gaps" if verification.gaps else "intact"
        summary = "altered" if verification.breaks else f"{state}; digest of its end: {verification.digest}"
        trailer.append(
            AuditRecord(
                at=now_ms, actor=SYSTEM_ACTOR, action="audit.verify", detail="" if verification.next else summary
            )
        )
    return await build_audit_export_response(
        query,
        AuditExportFormat.CSV,
        is_audited=viewer.is_admin_or_auditor,
        csv_prefix=get_csv_byte_order_mark(),
        trailing_entries=trailer,
    )


@routes.get("/audit-verify")
async def show_audit_verification() -> Response:
    """Verify the hash chain of the stored entries. A changed, missing or swapped entry breaks the chain."""
    viewer = await require_admin_or_auditor()
    verification = await current_services().audit.verify_hash_chain(parse_query(AuditVerificationPageQuery).begin or 1)
    return await render_page("audit/verification.html", viewer, verification=verification)


def _list_event_options(selected_action: str) -> Sequence[tuple[str, str]]:
    """Return the options of the event filter, including a single action that a link has selected."""
    options = dict(_EVENT_FILTER_OPTIONS)
    if not get_features_in_use().owners and selected_action != "team":
        del options["team"]
    if selected_action in AUDIT_ACTIONS:
        options.setdefault(selected_action, AUDIT_ACTIONS[selected_action].label)
    return list(options.items())


def _describe_object(viewer: Viewer, token_names: Mapping[str, str], entry: AuditRecord) -> AuditObject:
    """Return an entry's object, with a link if it is a bulk operation, or a certificate or token that exists."""
    text = format_audit_object(entry, token_names)
    if not get_features_in_use().owners:
        text = shorten_id(text)
    if entry.action.startswith("token.") and entry.object in token_names:
        return AuditObject(text, link=build_page_url("token", id=entry.object))
    if entry.action.startswith("operation.") and entry.object.isdecimal() and viewer.is_admin_or_auditor:
        return AuditObject(text, link=build_page_url("operation", id=entry.object))
    if entry.object and entry.action.startswith(("certificate.", "key.")):
        with suppress(StillStarting):
            return _describe_certificate(viewer, entry, text)
    return AuditObject(text)


def _describe_certificate(viewer: Viewer, entry: AuditRecord, text: str) -> AuditObject:
    certificate_id = CertificateId.from_key(entry.object)
    page_url = build_certificate_page_url(certificate_id)
    visible = current_services().certificates.actions.list(viewer.read_access, entry.object)
    if any(entry.object_uid in {"", certificate.ref.uid} for certificate in visible):
        return AuditObject(text, link=page_url)
    is_deletion = entry.action == DELETE_ACTION and not entry.refused
    if is_deletion and viewer.has_scope(Scope.DELETE, certificate_id.owner):
        return AuditObject(text, restore_link=page_url)
    return AuditObject(text)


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
    action `changes` selects all actions except the routine actions that change nothing. The action `deletions`
    selects the deletions and revocations of certificates, because revoking a certificate also deletes it.
    """
    is_visible = query.seen or bool
    if query.action == _DELETIONS_FILTER:
        query = replace(query, action="", seen=lambda entry: entry.action in _DELETION_ACTIONS and is_visible(entry))
    elif query.action == _CHANGES_FILTER:
        query = replace(query, action="", seen=lambda entry: entry.action not in _ROUTINE_ACTIONS and is_visible(entry))
    page_query = parse_query(AuditPageQuery)
    zone = get_browser_time_zone()
    first_day = parse_timestamp(page_query.first_day, zone)
    last_day = parse_timestamp(page_query.last_day, zone)
    since = to_unix_milliseconds(first_day) if first_day else query.since
    until = to_unix_milliseconds(last_day.astimezone(zone) + timedelta(days=1)) - 1 if last_day else query.until
    return replace(query, since=since, until=until)
