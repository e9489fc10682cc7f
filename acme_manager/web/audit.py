"""`/ui/audit`: who did what, and for administrators a check that nobody has tampered with the log."""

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
        found = await services().audit.search(query, limit=_PAGE, before=args.get("cursor", ""))
    except InvalidRequest as wrong:
        if wants_json():
            raise
        error = told(wrong)
        found = AuditPage(entries=(), cursor="", complete=True, back_to=0)
    filters = {name: args.get(name, "") for name in ("q", "action", "actor", "object", "from", "to")}
    return await page_or_json(
        "audit.html",
        viewer,
        page_of(found),
        found=found,
        filters=filters,
        kinds=_KINDS,
        events=EVENTS,
        way_back=_way_back,
        spans=_spans(services().clock.now().astimezone(reader_zone())),
        error=error,
    )


@routes.get("/audit-csv")
async def export_matches() -> Response:
    """Return all matches as CSV; auditors can tell by its last row later whether the log is still the same."""
    viewer = await find_viewer()
    viewer.require_login()
    query = _with_days(asked_for(viewer.read_access))
    last = list[AuditRecord]()
    if viewer.oversees:
        found = await services().audit.verify()
        at = milliseconds(services().clock.now())
        said = "altered" if found.breaks else f"intact; digest of its end: {found.digest}"
        last.append(AuditRecord(at=at, actor=SYSTEM, action="audit.verify", detail="" if found.next else said))
    return await export(query, ExportFormat.CSV, mark=csv_mark(), last=last)


@routes.get("/audit-verify")
async def verify() -> Response:
    """Verify the chain of stored entries: a changed, missing or swapped one breaks it."""
    viewer = await find_overseer()
    verdict = await services().audit.verify(queried_number("begin") or 1)
    return await page("audit_verify.html", viewer, verdict=verdict)


def _way_back(entry: AuditRecord) -> str:
    """Return the page that can restore what was deleted; empty if there is nothing to restore."""
    if entry.action != DELETION or entry.refused or services().certificates.list(EVERYTHING, entry.object):
        return ""
    return of_certificate(CertificateId.from_key(entry.object))


def _spans(now: datetime) -> Sequence[tuple[str, dict[str, str]]]:
    """Return the spans of days that most people look for, as filters."""
    today = now.date()
    ago = {days: str(today - timedelta(days=days)) for days in (0, 1, 6)}
    return (
        ("Any time", {"from": "", "to": ""}),
        ("Today", {"from": ago[0], "to": ago[0]}),
        ("Yesterday", {"from": ago[1], "to": ago[1]}),
        ("Last 7 days", {"from": ago[6], "to": ago[0]}),
    )


def _with_days(query: AuditSearch) -> AuditSearch:
    """Read `from` and `to` as days of the reader, both included: people enter days, programs exact times.

    `changes` are all actions without those that change nothing.
    """
    if query.action == _KINDS[1][0]:
        sees = query.seen or bool
        query = replace(query, action="", seen=lambda entry: entry.action not in _ROUTINE and sees(entry))
    args = current_request().args
    zone = reader_zone()
    first, last = (moment(args.get(name, ""), zone) for name in ("from", "to"))
    since = milliseconds(first) if first else query.since
    until = milliseconds(last.astimezone(zone) + timedelta(days=1)) - 1 if last else query.until
    return replace(query, since=since, until=until)
