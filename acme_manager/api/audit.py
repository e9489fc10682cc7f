"""`/api/v1/audit`: search, export and verify the audit log."""

from __future__ import annotations

import enum
from collections.abc import AsyncIterator, Sequence
from typing import Annotated, Any, Literal

import attrs
import msgspec
import trio
from msgspec import Meta
from quart import Blueprint, Response

from acme_manager.api.auth import for_administrators, require_api_key, require_token, sends_token
from acme_manager.api.listing import whole_number
from acme_manager.api.openapi import API_KEY, BEARER, Csv, Lines, describe
from acme_manager.api.request import current_request, services
from acme_manager.api.responses import answer, filled
from acme_manager.domain.access import EVERYTHING, Access
from acme_manager.domain.audit import AuditRecord, AuditSearch, ChainBreak, entry_to_json
from acme_manager.domain.bulk_operation import instant_of
from acme_manager.domain.csv_text import csv_cell, csv_lines
from acme_manager.domain.go_json import encode
from acme_manager.domain.times import from_milliseconds
from acme_manager.errors import InvalidRequest, StorageUnavailable, Unavailable
from acme_manager.services.audit.log import Audit
from acme_manager.services.audit.segments import AuditPage

routes = Blueprint("audit", __name__, url_prefix="/api/v1/audit")

_USUAL = 100
_MOST = 1000
_AT_ONCE = 4  # per node; each export reads storage at full speed
_PAGE = 1000  # held in memory at a time
_LASTS = 3600.0
_ATTEMPTS = 10
_PAUSE = 3.0

_open_exports = trio.CapacityLimiter(_AT_ONCE)
_Instant = Annotated[str, Meta(extra_json_schema={"format": "date-time"})]


class _AuditFilter(msgspec.Struct, frozen=True, kw_only=True):
    q: Annotated[str, Meta(description="Only entries that contain this text in any field")] = ""
    action: Annotated[
        str, Meta(description="Only this action (`token.create`), or this group of actions (`token`)")
    ] = ""
    actor: Annotated[str, Meta(description="Only entries whose actor (user, token or API key) contains this text")] = ""
    object: Annotated[
        str, Meta(description="Only entries whose object, such as a certificate or a token ID, contains this text")
    ] = ""
    since: Annotated[_Instant, Meta(description="Only entries from this time on (RFC 3339)")] | msgspec.UnsetType = (
        msgspec.UNSET
    )
    until: Annotated[_Instant, Meta(description="Only entries up to this time (RFC 3339)")] | msgspec.UnsetType = (
        msgspec.UNSET
    )


class AuditQuery(_AuditFilter, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/audit`: filters and paging."""

    limit: Annotated[int, Meta(ge=1, le=1000, description="Maximum number of entries per page")] = 100
    cursor: Annotated[str, Meta(description="The `cursor` of the previous response, to get the next page")] = ""


class AuditExportQuery(_AuditFilter, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/audit/export`: filters and the file format."""

    format: Annotated[Literal["jsonl", "csv"], Meta(description="File format: JSON Lines or CSV")] = "jsonl"


class AuditEntry(msgspec.Struct, frozen=True, kw_only=True):
    """An audit log entry: an action that was performed or attempted. Empty fields are omitted.

    - `number`: the position of the entry in the audit log.
    - `at`: the time, in RFC 3339.
    - `purpose`: the purpose (description) of the actor's token or API key.
    - `detail`: the changes that were made.
    - `count`: the number of similar requests that were refused or failed within one minute.
    - `source`: the IP address that the request came from.
    - `forwarded_for`: the `X-Forwarded-For` header, which any client can forge.
    """

    number: int
    at: str
    action: str
    actor: str = ""
    purpose: str = ""
    owner: str = ""
    object: str = ""
    status: int = 0
    error: str = ""
    detail: str = ""
    count: int = 1
    source: str = ""
    forwarded_for: str = ""
    request_id: str = ""
    node: str = ""


class AuditAnswer(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A page of the audit log, newest entries first.

    Unless `complete` is true, send `cursor` to get the next page. A page can be short or empty without being the last
    page, because each request searches only a part of the log: `back_to` is the oldest time that was searched. If the
    older entries could not be read from storage, `trouble` contains the error.
    """

    entries: list[AuditEntry]
    complete: bool
    cursor: str = ""
    back_to: str = ""
    trouble: str = ""


class AuditVerifyQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/audit/verify`."""

    begin: Annotated[
        int,
        Meta(
            ge=1, le=10**9, description="Number of the first audit log segment to verify; default: the oldest segment"
        ),
    ] = 1


class AuditBreak(ChainBreak, frozen=True, kw_only=True):
    """A place where the audit log was altered after it was written, with a description of the alteration."""


class AuditVerdict(msgspec.Struct, frozen=True, kw_only=True):
    """The result of an integrity check of the audit log, which is stored in numbered segments.

    - `ok`: true if no checked segment was altered. Otherwise `breaks` lists the alterations.
    - `first`, `last`: the numbers of the oldest and the newest segment.
    - `next`: the segment to send as `begin` to continue the check, or 0 if the check is complete.
    - `digest`: the hash of the newest segment. The node that stored the segment also wrote this hash to its log, so you
      can compare the two.
    """

    ok: bool
    first: int
    last: int
    segments: int
    entries: int
    next: int
    breaks: list[AuditBreak]
    digest: str


@routes.get("")
@describe({200: AuditAnswer}, query=AuditQuery, security=(API_KEY, BEARER), problems=(400, 401, 503))
async def search_audit() -> Response:
    """Search the audit log.

    Returns the newest entries first: the admin API key sees all entries, and a token sees only its owner's entries. Any
    node can answer. While storage is unavailable, only the newest 1,000 entries are searched.
    """
    query = asked_for(_access())
    args = current_request().args
    limit = whole_number(args, "limit", _USUAL, range(1, _MOST + 1))
    return answer(page_of(await services().audit.search(query, limit=limit, before=args.get("cursor", ""))))


def asked_for(access: Access) -> AuditSearch:
    """Parse the query string into a search of the entries that the caller may see. Raises InvalidRequest.

    A limited token sees its own actions, and the actions on certificates that are visible to the token.
    """
    request = current_request()
    is_visible = services().certificates.sees
    args = request.args
    actor = request.actor
    return AuditSearch(
        **{name: args.get(name, "") for name in ("q", "action", "actor", "object")},
        owner=access.owner,
        seen=(lambda entry: entry.actor == actor or is_visible(access, entry.object)) if access.limited else None,
        since=instant_of(args.get("since", ""), "since"),
        until=instant_of(args.get("until", ""), "until"),
    )


def page_of(found: AuditPage) -> AuditAnswer:
    """Convert a page of audit entries to its API response."""
    back_to = instant(found.back_to) if found.back_to else ""
    return filled(AuditAnswer, found, entries=[shown(entry) for entry in found.entries], back_to=back_to)


@routes.get("/export")
@describe({200: (Csv, Lines)}, query=AuditExportQuery, security=(API_KEY, BEARER), problems=(400, 401, 503))
async def export_audit() -> Response:
    """Export the audit log.

    Returns all matching entries, newest first, as JSON Lines or CSV. If storage fails during the export, the server
    aborts the connection, so that a partial file is not mistaken for a complete export.
    """
    query = asked_for(_access())
    requested_format = current_request().args.get("format", ExportFormat.JSONL)
    if requested_format not in set(ExportFormat):
        raise InvalidRequest(f"'format' must be one of {', '.join(ExportFormat)}", "format")
    return await export(query, ExportFormat(requested_format))


@routes.get("/verify")
@for_administrators({200: AuditVerdict}, query=AuditVerifyQuery, problems=(400, 401, 503))
async def verify_audit() -> Response:
    """Verify the integrity of the audit log.

    Checks that no segment of the audit log has been changed, removed or moved in storage since it was written. One
    request checks at most 10,000 segments. To continue, send `next` from the response as `begin`.
    """
    result = await services().audit.verify(whole_number(current_request().args, "begin", 1, range(1, 10**9 + 1)))
    return answer(filled(AuditVerdict, result, ok=not result.breaks))


def _access() -> Access:
    if sends_token():
        return require_token().read_access
    require_api_key()
    return EVERYTHING


class ExportFormat(enum.StrEnum):
    """The file format of an export: one JSON object per line, or CSV with a column for each field."""

    JSONL = "jsonl"
    CSV = "csv"


def shown(entry: AuditRecord) -> dict[str, Any]:
    """Convert an audit entry to its JSON object in the API."""
    return entry_to_json(entry) | {"at": instant(entry.at)}


def instant(milliseconds: int) -> str:
    """Format a Unix time as RFC 3339 in UTC, with milliseconds."""
    return from_milliseconds(milliseconds).isoformat(timespec="milliseconds").replace("+00:00", "Z")


async def export(
    query: AuditSearch, format: ExportFormat, *, mark: str = "", last: Sequence[AuditRecord] = ()
) -> Response:
    """Return the matching entries as a streamed file download. Raises Unavailable.

    A CSV file begins with `csv_prefix`. In both formats, `trailing_entries` follow the search results.
    """
    if _open_exports.available_tokens < 1:
        raise Unavailable("too many exports of the audit log are running on this node: retry in a minute", 60.0)
    audit = services().audit  # the request context is gone while the response is streamed
    first_page = await _page(audit, query, "")
    body = b"" if current_request().method == "HEAD" else _parts(audit, query, first_page, format, mark, last)
    content_type = "text/csv; charset=utf-8" if format is ExportFormat.CSV else "application/jsonl"
    headers = {"Content-Disposition": f'attachment; filename="audit.{format}"', "Cache-Control": "no-store"}
    response = Response(body, headers=headers, content_type=content_type)
    response.timeout = _LASTS
    return response


async def _parts(
    audit: Audit, query: AuditSearch, page: AuditPage, format: ExportFormat, mark: str, last: Sequence[AuditRecord]
) -> AsyncIterator[bytes]:
    borrower = object()  # not the task: one task may start reading the stream, and another may close it
    _open_exports.acquire_on_behalf_of_nowait(borrower)
    try:
        columns = [field.name for field in attrs.fields(AuditRecord)]
        if format is ExportFormat.CSV:
            yield mark.encode() + csv_lines([columns])
        while True:
            trailing = last if page.complete else ()
            records = [shown(entry) for entry in (*page.entries, *trailing)]
            if format is ExportFormat.JSONL:
                yield b"".join(encode(record) + b"\n" for record in records)
            elif records:
                yield csv_lines([csv_cell(str(record.get(name, ""))) for name in columns] for record in records)
            if page.complete:
                return
            # If storage keeps failing, the connection is aborted, so that the file is not mistaken for a complete
            # export.
            page = await _page(audit, query, page.cursor)
    finally:
        _open_exports.release_on_behalf_of(borrower)


async def _page(audit: Audit, query: AuditSearch, cursor: str) -> AuditPage:
    """Return a page of entries, retrying for up to 30 s while storage fails. Raises StorageUnavailable."""
    error = ""
    for attempt in range(_ATTEMPTS):
        page = await audit.search(query, limit=_PAGE, before=cursor)
        if not page.trouble:
            return page
        error = page.trouble
        if not cursor and attempt:
            break
        await trio.sleep(_PAUSE)
    raise StorageUnavailable(f"the audit log can't be read from storage: {error}. Retry when storage is available")
