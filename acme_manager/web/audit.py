"""`/ui/audit`: the audit log, its CSV export, and the verification of its hash chain."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta

from msgspec.structs import replace
from quart import Blueprint, Response

from acme_manager.api.audit import ExportFormat, asked_for, export, page_of
from acme_manager.api.request import current_request, services
from acme_manager.domain.access import EVERYTHING
from acme_manager.domain.audit import EVENTS, SYSTEM, AuditRecord, AuditSearch
from acme_manager.domain.certificate import CertificateId
from acme_manager.domain.times import milliseconds
from acme_manager.domain.titles import of_certificate
from acme_manager.errors import InvalidRequest
from acme_manager.services.audit.segments import AuditPage
from acme_manager.web.certificate import DELETION
from acme_manager.web.filters import moment
from acme_manager.web.page import csv_mark, page, page_or_json, queried_number, reader_zone, told, wants_json
from acme_manager.web.viewer import find_overseer, find_viewer

routes = Blueprint("ui_audit", __name__, url_prefix="/ui")

_PAGE = 50
_KINDS = (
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
_ROUTINE = frozenset({"login", "login.refused", "logout", "key.read", "token.renew", "token.expire", "api_key.refused"})


@routes.get("/audit")
async def audit() -> Response:
    """Show the latest entries, or those that match the filters."""
    viewer = await find_viewer()
    args = current_request().args
    viewer.require_login()
    error = None
    try:
        query = _with_days(asked_for(viewer.read_access))
        audit_page = await services().audit.search(query, limit=_PAGE, before=args.get("cursor", ""))
    except InvalidRequest as query_error:
        if wants_json():
            raise
        error = told(query_error)
        audit_page = AuditPage(entries=(), cursor="", complete=True, back_to=0)
    filters = {name: args.get(name, "") for name in ("q", "action", "actor", "object", "from", "to")}
    return await page_or_json(
        "audit.html",
        viewer,
        page_of(audit_page),
        found=audit_page,
        filters=filters,
        kinds=_KINDS,
        events=EVENTS,
        way_back=_way_back,
        spans=_spans(services().clock.now().astimezone(reader_zone())),
        error=error,
    )


@routes.get("/audit-csv")
async def export_matches() -> Response:
    """Return all matching entries as CSV. The last row lets auditors verify later that the log is unchanged."""
    viewer = await find_viewer()
    viewer.require_login()
    query = _with_days(asked_for(viewer.read_access))
    trailer = list[AuditRecord]()
    if viewer.oversees:
        verification = await services().audit.verify()
        now_ms = milliseconds(services().clock.now())
        summary = "altered" if verification.breaks else f"intact; digest of its end: {verification.digest}"
        trailer.append(
            AuditRecord(at=now_ms, actor=SYSTEM, action="audit.verify", detail="" if verification.next else summary)
        )
    return await export(query, ExportFormat.CSV, mark=csv_mark(), last=trailer)


@routes.get("/audit-verify")
async def verify() -> Response:
    """Verify the hash chain of the stored entries. A changed, missing or swapped entry breaks the chain."""
    viewer = await find_overseer()
    verdict = await services().audit.verify(queried_number("begin") or 1)
    return await page("audit_verify.html", viewer, verdict=verdict)


def _way_back(entry: AuditRecord) -> str:
    """Return the page that can restore a deleted certificate; empty if there is nothing to restore."""
    if entry.action != DELETION or entry.refused or services().certificates.list(EVERYTHING, entry.object):
        return ""
    return of_certificate(CertificateId.from_key(entry.object))


def _spans(now: datetime) -> Sequence[tuple[str, dict[str, str]]]:
    """Return the most common date ranges, each as a label and filter values."""
    today = now.date()
    days_ago = {days: str(today - timedelta(days=days)) for days in (0, 1, 6)}
    return (
        ("Any time", {"from": "", "to": ""}),
        ("Today", {"from": days_ago[0], "to": days_ago[0]}),
        ("Yesterday", {"from": days_ago[1], "to": days_ago[1]}),
        ("Last 7 days", {"from": days_ago[6], "to": days_ago[0]}),
    )


def _with_days(query: AuditSearch) -> AuditSearch:
    """Apply the filters that the UI interprets differently from the API.

    `from` and `to` are inclusive days in the browser's time zone: people enter days, API clients exact times. The
    action `changes` selects all actions except the routine actions that change nothing.
    """
    if query.action == _KINDS[1][0]:
        is_visible = query.seen or bool
        query = replace(query, action="", seen=lambda entry: entry.action not in _ROUTINE and is_visible(entry))
    args = current_request().args
    zone = reader_zone()
    first_day, last_day = (moment(args.get(name, ""), zone) for name in ("from", "to"))
    since = milliseconds(first_day) if first_day else query.since
    until = milliseconds(last_day.astimezone(zone) + timedelta(days=1)) - 1 if last_day else query.until
    return replace(query, since=since, until=until)
