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

from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter
from acme_manager.domain.access.token import Scope
from acme_manager.domain.audit import (
    AuditChainBreak,
    AuditRecord,
    AuditSearchCriteria,
    audit_entry_to_json,
    parse_approval_decision,
)
from acme_manager.domain.bulk_operations.operation import parse_rfc3339_to_milliseconds
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.text.csv_text import encode_csv_rows, escape_csv_cell
from acme_manager.domain.text.go_json import encode_go_json
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.errors import StorageUnavailable, Unavailable
from acme_manager.http_server.openapi import API_KEY_SCHEME, BEARER_SCHEME, Csv, Lines, describe_route
from acme_manager.http_server.requests.auth import (
    describe_admin_route,
    has_bearer_authorization,
    require_api_key,
    require_token,
)
from acme_manager.http_server.requests.query import parse_query
from acme_manager.http_server.requests.request import current_request, current_services
from acme_manager.http_server.responses.json import build_struct_from_attributes, json_response
from acme_manager.services.audit.log import AuditLog
from acme_manager.services.audit.segments import AuditPage

routes = Blueprint("audit", __name__, url_prefix="/api/v1/audit")

_MAX_CONCURRENT_EXPORTS = 4  # per node; each export reads storage at full speed
_EXPORT_BATCH_ENTRIES = 1000  # held in memory at a time
_EXPORT_TIMEOUT_SECONDS = 3600.0
_MAX_STORAGE_ATTEMPTS = 10
_STORAGE_RETRY_DELAY_SECONDS = 3.0

_export_limiter = trio.CapacityLimiter(_MAX_CONCURRENT_EXPORTS)
_DateTimeString = Annotated[str, Meta(extra_json_schema={"format": "date-time"})]


class AuditFilterQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query parameters that filter the audit log."""

    q: Annotated[str, Meta(description="Only entries that contain this text in any field")] = ""
    action: Annotated[
        str, Meta(description="Only this action (`token.create`), or this group of actions (`token`)")
    ] = ""
    actor: Annotated[str, Meta(description="Only entries whose actor (user, token or API key) contains this text")] = ""
    object: Annotated[
        str, Meta(description="Only entries whose object, such as a certificate or a token ID, contains this text")
    ] = ""
    since: (
        Annotated[_DateTimeString, Meta(description="Only entries from this time on (RFC 3339)")] | msgspec.UnsetType
    ) = msgspec.UNSET
    until: (
        Annotated[_DateTimeString, Meta(description="Only entries up to this time (RFC 3339)")] | msgspec.UnsetType
    ) = msgspec.UNSET


class AuditQuery(AuditFilterQuery, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/audit`: filters and paging."""

    limit: Annotated[int, Meta(ge=1, le=1000, description="Maximum number of entries per page")] = 100
    cursor: Annotated[str, Meta(description="The `cursor` of the previous response, to get the next page")] = ""


class AuditExportQuery(AuditFilterQuery, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/audit/export`: filters and the file format."""

    format: Annotated[Literal["jsonl", "csv"], Meta(description="File format: JSON Lines or CSV")] = "jsonl"


class AuditEntry(msgspec.Struct, frozen=True, kw_only=True):
    """An audit log entry: an action that was performed or attempted. Empty fields are omitted.

    - `number`: the position of the entry in the audit log.
    - `at`: the time, in RFC 3339.
    - `purpose`: the purpose (description) of the actor's token or API key, or else the token's name.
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


class AuditPageResponse(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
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


class AuditChainBreakResponse(AuditChainBreak, frozen=True, kw_only=True):
    """A place where the audit log was altered after it was written, with a description of the alteration."""


class AuditVerificationResponse(msgspec.Struct, frozen=True, kw_only=True):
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
    breaks: list[AuditChainBreakResponse]
    digest: str


@routes.get("")
@describe_route(
    {200: AuditPageResponse}, query=AuditQuery, security=(API_KEY_SCHEME, BEARER_SCHEME), problems=(400, 401, 503)
)
async def search_audit() -> Response:
    """Search the audit log.

    Returns the newest entries first: the admin API key sees all entries, and a token sees only its owner's entries. Any
    node can answer. While storage is unavailable, only the newest 1,000 entries are searched.
    """
    criteria = parse_audit_search(_require_read_access())
    query = parse_query(AuditQuery)
    page = await current_services().audit.search(criteria, limit=query.limit, before=query.cursor)
    return json_response(build_audit_page_response(page))


def parse_audit_search(access: CertificateAccessFilter) -> AuditSearchCriteria:
    """Parse the query string into a search of the entries that the caller may see. Raises InvalidRequest.

    A limited token sees its own actions, the actions on certificates that are visible to the token, and the decisions
    on its owner's approval requests for the token's names and issuers.
    """
    request = current_request()
    is_visible = current_services().certificates.actions.is_visible
    query = parse_query(AuditFilterQuery)
    actor = request.actor

    def is_entry_visible(entry: AuditRecord) -> bool:
        if entry.actor == actor:
            return True
        decision = parse_approval_decision(entry, entry.owner)
        if decision is None:
            return is_visible(access, entry.object)
        name, issuer = decision
        return access.covers(Certificate(owner=entry.owner, issuer=issuer, domain=name))

    return AuditSearchCriteria(
        q=query.q,
        action=query.action,
        actor=query.actor,
        object=query.object,
        owner=access.owner,
        seen=is_entry_visible if access.is_restricted else None,
        since=parse_rfc3339_to_milliseconds(query.since or "", "since"),
        until=parse_rfc3339_to_milliseconds(query.until or "", "until"),
    )


def build_audit_page_response(page: AuditPage) -> AuditPageResponse:
    """Convert a page of audit entries to its API response."""
    back_to = format_rfc3339_milliseconds(page.back_to) if page.back_to else ""
    return build_struct_from_attributes(
        AuditPageResponse,
        page,
        entries=[format_audit_entry(entry) for entry in page.entries],
        back_to=back_to,
        trouble=page.storage_error,
    )


@routes.get("/export")
@describe_route(
    {200: (Csv, Lines)}, query=AuditExportQuery, security=(API_KEY_SCHEME, BEARER_SCHEME), problems=(400, 401, 503)
)
async def export_audit() -> Response:
    """Export the audit log.

    Returns all matching entries, newest first, as JSON Lines or CSV. If storage fails during the export, the server
    aborts the connection, so that a partial file is not mistaken for a complete export.
    """
    criteria = parse_audit_search(_require_read_access())
    return await build_audit_export_response(criteria, AuditExportFormat(parse_query(AuditExportQuery).format))


@routes.get("/verify")
@describe_admin_route({200: AuditVerificationResponse}, query=AuditVerifyQuery, problems=(400, 401, 503))
async def verify_audit() -> Response:
    """Verify the integrity of the audit log.

    Checks that no segment of the audit log has been changed, removed or moved in storage since it was written. One
    request checks at most 10,000 segments. To continue, send `next` from the response as `begin`.
    """
    result = await current_services().audit.verify_hash_chain(parse_query(AuditVerifyQuery).begin)
    return json_response(build_struct_from_attributes(AuditVerificationResponse, result, ok=not result.breaks))


def _require_read_access() -> CertificateAccessFilter:
    if has_bearer_authorization():
        return require_token(Scope.READ).read_access
    require_api_key()
    return ALL_CERTIFICATES


class AuditExportFormat(enum.StrEnum):
    """The file format of an export: one JSON object per line, or CSV with a column for each field."""

    JSONL = "jsonl"
    CSV = "csv"


def format_audit_entry(entry: AuditRecord) -> dict[str, Any]:
    """Convert an audit entry to its JSON object in the API."""
    return audit_entry_to_json(entry) | {"at": format_rfc3339_milliseconds(entry.at)}


def format_rfc3339_milliseconds(unix_milliseconds: int) -> str:
    """Format a Unix time as RFC 3339 in UTC, with milliseconds."""
    return from_unix_milliseconds(unix_milliseconds).isoformat(timespec="milliseconds").replace("+00:00", "Z")


async def build_audit_export_response(
    query: AuditSearchCriteria,
    format: AuditExportFormat,
    *,
    csv_prefix: str = "",
    trailing_entries: Sequence[AuditRecord] = (),
) -> Response:
    """Return the matching entries as a streamed file download. Raises Unavailable.

    A CSV file begins with `csv_prefix`. In both formats, `trailing_entries` follow the search results.
    """
    if _export_limiter.available_tokens < 1:
        raise Unavailable("too many exports of the audit log are running on this node: retry in a minute", 60.0)
    audit = current_services().audit  # the request context is gone while the response is streamed
    first_page = await _fetch_page_with_retries(audit, query, "")
    body = (
        b""
        if current_request().method == "HEAD"
        else _stream_export_chunks(audit, query, first_page, format, csv_prefix, trailing_entries)
    )
    content_type = "text/csv; charset=utf-8" if format is AuditExportFormat.CSV else "application/jsonl"
    headers = {"Content-Disposition": f'attachment; filename="audit.{format}"', "Cache-Control": "no-store"}
    response = Response(body, headers=headers, content_type=content_type)
    response.timeout = _EXPORT_TIMEOUT_SECONDS
    return response


async def _stream_export_chunks(
    audit: AuditLog,
    query: AuditSearchCriteria,
    page: AuditPage,
    format: AuditExportFormat,
    csv_prefix: str,
    trailing_entries: Sequence[AuditRecord],
) -> AsyncIterator[bytes]:
    borrower = object()  # not the task: one task may start reading the stream, and another may close it
    _export_limiter.acquire_on_behalf_of_nowait(borrower)
    try:
        columns = [field.name for field in attrs.fields(AuditRecord)]
        if format is AuditExportFormat.CSV:
            yield csv_prefix.encode() + encode_csv_rows([columns])
        while True:
            trailing = trailing_entries if page.complete else ()
            records = [format_audit_entry(entry) for entry in (*page.entries, *trailing)]
            if format is AuditExportFormat.JSONL:
                yield b"".join(encode_go_json(record) + b"\n" for record in records)
            elif records:
                yield encode_csv_rows(
                    [escape_csv_cell(str(record.get(name, ""))) for name in columns] for record in records
                )
            if page.complete:
                return
            # If storage keeps failing, the connection is aborted, so that the file is not mistaken for a complete
            # export.
            page = await _fetch_page_with_retries(audit, query, page.cursor)
    finally:
        _export_limiter.release_on_behalf_of(borrower)


async def _fetch_page_with_retries(audit: AuditLog, query: AuditSearchCriteria, cursor: str) -> AuditPage:
    """Return a page of entries, retrying for up to 30 s while storage fails. Raises StorageUnavailable."""
    error = ""
    for attempt in range(_MAX_STORAGE_ATTEMPTS):
        page = await audit.search(query, limit=_EXPORT_BATCH_ENTRIES, before=cursor)
        if not page.storage_error:
            return page
        error = page.storage_error
        if not cursor and attempt:
            break
        await trio.sleep(_STORAGE_RETRY_DELAY_SECONDS)
    raise StorageUnavailable(f"the audit log can't be read from storage: {error}. Retry when storage is available")
