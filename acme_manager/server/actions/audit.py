"""Searches and exports the audit log."""

from __future__ import annotations

import difflib
import enum
import hashlib
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Annotated, Any

import attrs
import msgspec
import trio
from msgspec import Meta
from quart import Response

from acme_manager.common.errors import StillStarting, StorageUnavailable, Unavailable
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.audit.actions import AUDIT_ACTIONS
from acme_manager.domain.audit.command_words import expand_action_filter
from acme_manager.domain.audit.entries import TYPED_FIELDS, AuditRecord, audit_entry_to_public_json
from acme_manager.domain.audit.sanitize import MAX_AUDIT_TEXT_CHARACTERS
from acme_manager.domain.audit.search import AuditSearchCriteria
from acme_manager.domain.audit.text import (
    AuditTextFilter,
    format_audit_actor,
    format_audit_title,
    get_audit_result,
)
from acme_manager.domain.certificates.serials import normalize_serial
from acme_manager.domain.text.csv_text import encode_csv_rows, escape_csv_cell
from acme_manager.domain.text.go_json import encode_go_json
from acme_manager.domain.text.search import parse_pasted_identifiers
from acme_manager.domain.times import from_unix_milliseconds, parse_rfc3339_to_milliseconds
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.access.tokens import can_open_token_page
from acme_manager.server.http_server.requests.request import build_audit_origin, current_request, current_services
from acme_manager.server.http_server.responses.json import build_struct_from_attributes
from acme_manager.server.services.audit.history import restrict_to_history
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.audit.segments import AuditPage
from acme_manager.server.services.audit.visibility import AuditVisibility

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
    actor: Annotated[
        str, Meta(description="Only entries whose user, token or API key has this text in its name or ID")
    ] = ""
    object: Annotated[
        str, Meta(description="Only entries whose object, such as a certificate or a token ID, contains this text")
    ] = ""
    since: (
        Annotated[_DateTimeString, Meta(description="Only entries from this time on (RFC 3339)")] | msgspec.UnsetType
    ) = msgspec.UNSET
    until: (
        Annotated[_DateTimeString, Meta(description="Only entries up to this time (RFC 3339)")] | msgspec.UnsetType
    ) = msgspec.UNSET
    history: Annotated[
        str, Meta(description="Only entries of the certificate with this full ID, also under its earlier IDs")
    ] = ""
    owner: Annotated[str, Meta(description="Only entries of the owner with exactly this name")] = ""


class AuditEntry(msgspec.Struct, frozen=True, kw_only=True):
    """An audit log entry: an action that was performed or attempted. Empty fields are omitted.

    - `number`: the position of the entry in the audit log.
    - `at`: the time, in RFC 3339.
    - `event`, `result`, `actor_name`: the action, the status and the actor in the words of the web UI.
    - `alert_title`: for an entry about a silence, the title of the alert.
    - `purpose`: the purpose (description) of the actor's token or API key, or else the token's name.
    - `detail`: the changes that were made.
    - `count`: the number of similar requests that were refused or failed within one minute.
    - `source`: the IP address that the request came from.
    - `forwarded_for`: the `X-Forwarded-For` header, which any client can forge.
    - `serial`, `names`, `issuer`: of the certificate that the entry is about.
    - `id`: identifies the entry, also in the logs of the nodes.
    - `sha256`, `sha1`: the fingerprints of that certificate.
    - `actor_token_name`, `object_token_name`: `OWNER/NAME` at that time, if the actor or the object is a named token.
    - `on_behalf_of`: who started the bulk operation that caused the entry.
    - `account_token_id`: the ID of the account's token, if the actor is an ACME account.
    """

    number: int
    at: str
    action: str
    event: str
    result: str
    actor_name: str
    alert_title: str = ""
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
    serial: str = ""
    names: str = ""
    id: str = ""
    sha256: str = ""
    sha1: str = ""
    actor_token_name: str = ""
    object_token_name: str = ""
    on_behalf_of: str = ""
    issuer: str = ""
    account_token_id: str = ""


class AuditPageResponse(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A page of the audit log, newest entries first.

    Unless `complete` is true, send `cursor` to get the next page. A page can be short or empty without being the last
    page, because each request searches only a part of the log: `back_to` is the oldest time that was searched. If the
    older entries could not be read from storage, `trouble` contains the error. `notice` says why the caller may
    miss entries, for example because `action` is unknown.
    """

    entries: list[AuditEntry]
    complete: bool
    cursor: str = ""
    back_to: str = ""
    trouble: str = ""
    notice: str = ""


class AuditExportFormat(enum.StrEnum):
    """The file format of an export: one JSON object per line, or CSV with a column for each field."""

    JSONL = "jsonl"
    CSV = "csv"


async def collect_token_names(viewer: Viewer) -> Mapping[str, str]:
    """Return the names of the tokens whose pages the viewer may open, by ID."""
    with suppress(StillStarting):
        return {
            token.id: token.token_name or token.purpose or token.id
            async for token in CooperativeIterator(current_services().access.tokens.list_tokens())
            if can_open_token_page(viewer, token)
        }
    return {}


def build_audit_search(
    access: CertificateAccessFilter, query: AuditFilterQuery, token_names: Mapping[str, str] | None = None
) -> AuditSearchCriteria:
    """Return a search of the entries that the caller may see. Raises InvalidRequest.

    `token_names` has the names that the caller is shown instead of token IDs.
    """
    visibility = AuditVisibility(current_services().audit_subjects, access, current_request().actor)
    text_filter = AuditTextFilter(text=query.q, actor=query.actor, object=query.object, token_names=token_names or {})
    return AuditSearchCriteria(
        action=query.action,
        owner=access.owner,
        seen=lambda entry: (
            query.owner in {"", entry.owner} and text_filter.matches(entry) and visibility.includes(entry)
        ),
        since=parse_rfc3339_to_milliseconds(query.since or "", "since"),
        until=parse_rfc3339_to_milliseconds(query.until or "", "until"),
    )


async def build_audit_search_with_history(
    access: CertificateAccessFilter, query: AuditFilterQuery, token_names: Mapping[str, str]
) -> AuditSearchCriteria:
    """Like `build_audit_search`, but also apply `history`, which reads the log. Raises StorageUnavailable too."""
    criteria = build_audit_search(access, query, token_names)
    if not query.history:
        return criteria
    visible = build_audit_search(access, AuditFilterQuery())
    audit = current_services().audit
    current = current_services().audit_subjects.get_certificate(query.history)
    uid = current.ref.uid if current is not None and access.covers(current) else ""
    return await restrict_to_history(audit, criteria, visible, query.history, uid)


def explain_missing_entries(
    access: CertificateAccessFilter,
    query: AuditFilterQuery,
    criteria: AuditSearchCriteria,
    entries: Sequence[AuditRecord],
) -> str:
    """Return why a search may miss entries; empty if there is no reason.

    An unknown action is no error, because another release may have recorded the action.
    """
    sentences = []
    action = criteria.action
    known_actions = {*AUDIT_ACTIONS, *(name.partition(".")[0] for name in AUDIT_ACTIONS)}
    if action and not any(f"{name}.".startswith(expand_action_filter(action)) for name in AUDIT_ACTIONS):
        sentences.append('The action is unknown: "Audit events" in the manual lists all actions.')
        similar = difflib.get_close_matches(action[:MAX_AUDIT_TEXT_CHARACTERS].lower(), known_actions, n=1)
        if similar:
            sentences.append(f"Did you mean '{similar[0]}'?")
    if query.history and "/" not in query.history:
        sentences.append("A history needs the certificate's full ID: OWNER/NAME or OWNER/ISSUER/DOMAIN.")
    if criteria.until and criteria.since > criteria.until:
        sentences.append("The period ends before it begins: swap its start and its end.")
    elif criteria.until and criteria.since == criteria.until:
        sentences.append(
            "The period is empty, because it ends when it begins: a date means 00:00 UTC. To include the last day, "
            "end the period on the next day, or use --through instead of --until."
        )
    identifiers = parse_pasted_identifiers(query.q)
    serials = [entry.serial for entry in entries if entry.sha1 and normalize_serial(entry.sha1) in identifiers]
    if serials:
        sentences.append(
            f"Not every entry has the SHA-1 fingerprint. To see all entries, search for serial={serials[0]}."
        )
    if identifiers and action.partition(".")[0] == "key":
        sentences.append(
            "Only this version was searched. With key reuse, or after an import, other versions can have the same "
            "private key: to include their downloads, search the certificate's history instead "
            "(acme-manager audit list --history ID --action key)."
        )
    if access.is_restricted:
        sentences.append("This token is restricted. To see all entries of its owner, use an unrestricted token.")
    return " ".join(sentences)


def build_audit_page_response(page: AuditPage, notice: str) -> AuditPageResponse:
    """Convert a page of audit entries to its API response."""
    back_to = format_rfc3339_milliseconds(page.back_to) if page.back_to else ""
    return build_struct_from_attributes(
        AuditPageResponse,
        page,
        entries=[format_audit_entry(entry) for entry in page.entries],
        back_to=back_to,
        trouble=page.storage_error,
        notice=notice,
    )


def format_audit_entry(entry: AuditRecord) -> dict[str, Any]:
    """Convert an audit entry to its JSON object in the API."""
    alert_title = entry.alert_title
    return audit_entry_to_public_json(entry) | {
        "at": format_rfc3339_milliseconds(entry.at),
        "event": format_audit_title(entry),
        "result": get_audit_result(entry)[1],
        "actor_name": format_audit_actor(entry),
        **({"alert_title": alert_title} if alert_title else {}),
    }


def format_rfc3339_milliseconds(unix_milliseconds: int) -> str:
    """Format a Unix time as RFC 3339 in UTC, with milliseconds."""
    return from_unix_milliseconds(unix_milliseconds).isoformat(timespec="milliseconds").replace("+00:00", "Z")


async def build_audit_export_response(
    query: AuditSearchCriteria,
    format: AuditExportFormat,
    *,
    is_audited: bool,
    csv_prefix: str = "",
    trailing_entries: Sequence[AuditRecord] = (),
) -> Response:
    """Return the matching entries as a streamed file download. Raises Unavailable.

    A CSV file begins with `csv_prefix`. In both formats, `trailing_entries` follow the search results. With
    `is_audited`, the export gets an entry. Tokens must not cause these entries, because they could flood the log.
    """
    if _export_limiter.available_tokens < 1:
        raise Unavailable("too many exports of the audit log are running on this node: retry in a minute", 60.0)
    audit = current_services().audit  # the request context is gone while the response is streamed
    first_page = await _fetch_page_with_retries(audit, query, "")
    chunks = _stream_export_chunks(audit, query, first_page, format, csv_prefix, trailing_entries)
    if is_audited:
        origin: dict[str, Any] = build_audit_origin(current_request(), current_services()).to_entry_fields()
        chunks = _record_checksum(
            chunks, partial(audit.record_action, action="audit.export", subject=None, status=200, **origin)
        )
    body = b"" if current_request().method == "HEAD" else chunks
    content_type = "text/csv; charset=utf-8" if format is AuditExportFormat.CSV else "application/jsonl"
    headers = {"Content-Disposition": f'attachment; filename="audit.{format}"', "Cache-Control": "no-store"}
    response = Response(body, headers=headers, content_type=content_type)
    response.timeout = _EXPORT_TIMEOUT_SECONDS
    return response


async def _record_checksum(
    chunks: AsyncGenerator[bytes, None], record_entry: Callable[..., None]
) -> AsyncGenerator[bytes, None]:
    """Pass on an export, and record its SHA-256 checksum, with which an auditor can show that the file is unchanged."""
    checksum = hashlib.sha256()
    detail = "interrupted"
    try:
        async for chunk in chunks:
            checksum.update(chunk)
            yield chunk
        detail = f"SHA-256 of the file: {checksum.hexdigest()}"
    finally:
        record_entry(detail=detail)
        await chunks.aclose()


async def _stream_export_chunks(
    audit: AuditLog,
    query: AuditSearchCriteria,
    page: AuditPage,
    format: AuditExportFormat,
    csv_prefix: str,
    trailing_entries: Sequence[AuditRecord],
) -> AsyncGenerator[bytes, None]:
    borrower = object()  # not the task: one task may start reading the stream, and another may close it
    _export_limiter.acquire_on_behalf_of_nowait(borrower)
    try:
        columns = [name for name in attrs.fields_dict(AuditRecord) if name not in TYPED_FIELDS]
        columns += ["event", "result", "actor_name"]
        columns.remove("decisive_write")  # no logged entry has this field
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
