"""`/api/v1/audit`: search, export and verify the audit log."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Literal

import msgspec
from msgspec import Meta
from quart import Blueprint, Response

from acme_manager.domain.access.token import Scope
from acme_manager.domain.audit.chain import AuditChainBreak
from acme_manager.domain.audit.entries import AuditGap, AuditRecord
from acme_manager.domain.audit.search import AuditSearchCriteria
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.audit import (
    AuditExportFormat,
    AuditFilterQuery,
    AuditPageResponse,
    build_audit_export_response,
    build_audit_page_response,
    build_audit_search_with_history,
    collect_token_names,
    explain_missing_entries,
)
from acme_manager.server.http_server.openapi import API_KEY_SCHEME, BEARER_SCHEME, Csv, Lines, describe_route
from acme_manager.server.http_server.requests.auth import (
    describe_admin_route,
    has_bearer_authorization,
    require_api_key,
    require_token,
)
from acme_manager.server.http_server.requests.query import has_other_parameters, parse_query
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.json import build_struct_from_attributes, json_response

routes = Blueprint("audit", __name__, url_prefix="/api/v1/audit")


class AuditQuery(AuditFilterQuery, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/audit`: filters and paging."""

    limit: Annotated[int, Meta(ge=1, le=1000, description="Maximum number of entries per page")] = 100
    cursor: Annotated[str, Meta(description="The `cursor` of the previous response, to get the next page")] = ""


class AuditExportQuery(AuditFilterQuery, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/audit/export`: filters and the file format."""

    format: Annotated[Literal["jsonl", "csv"], Meta(description="File format: JSON Lines or CSV")] = "jsonl"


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
    - `gaps`: the periods in which entries may be missing, for example after a restore. Gaps don't affect `ok`.
    - `unconfirmed_revocations`: the serial numbers that a CA was asked to revoke, and that have no entry yet.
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
    gaps: list[AuditGap]
    unconfirmed_revocations: list[str]


@routes.get("")
@describe_route(
    {200: AuditPageResponse}, query=AuditQuery, security=(API_KEY_SCHEME, BEARER_SCHEME), problems=(400, 401, 503)
)
async def search_audit() -> Response:
    """Search the audit log.

    Returns the newest entries first: the admin API key sees all entries, and a token sees only its owner's entries. Any
    node can answer. While storage is unavailable, only the newest 1,000 entries are searched.
    """
    viewer = _require_audit_reader()
    criteria = await _build_search(viewer)
    query = parse_query(AuditQuery)
    page = await current_services().audit.search(criteria, limit=query.limit, before=query.cursor)
    return json_response(build_audit_page_response(page, _build_notice(viewer, query, criteria, page.entries)))


@routes.get("/export")
@describe_route(
    {200: (Csv, Lines)}, query=AuditExportQuery, security=(API_KEY_SCHEME, BEARER_SCHEME), problems=(400, 401, 503)
)
async def export_audit() -> Response:
    """Export the audit log.

    Returns all matching entries, newest first, as JSON Lines or CSV. If storage fails during the export, the server
    aborts the connection, so that a partial file is not mistaken for a complete export. The response header
    `Audit-Notice` warns of a filter that is probably a mistake.
    """
    viewer = _require_audit_reader()
    criteria = await _build_search(viewer)
    query = parse_query(AuditExportQuery)
    response = await build_audit_export_response(
        criteria, AuditExportFormat(query.format), is_audited=viewer.is_admin_or_auditor
    )
    notice = _build_notice(viewer, query, criteria, ())
    if notice:
        response.headers["Audit-Notice"] = notice
    return response


@routes.get("/verify")
@describe_admin_route({200: AuditVerificationResponse}, query=AuditVerifyQuery, problems=(400, 401, 503))
async def verify_audit() -> Response:
    """Verify the integrity of the audit log.

    Checks that no segment of the audit log has been changed, removed or moved in storage since it was written. One
    request checks at most 10,000 segments. To continue, send `next` from the response as `begin`.
    """
    result = await current_services().audit.verify_hash_chain(parse_query(AuditVerifyQuery).begin)
    return json_response(build_struct_from_attributes(AuditVerificationResponse, result, ok=not result.breaks))


def _build_notice(
    viewer: Viewer, query: AuditFilterQuery, criteria: AuditSearchCriteria, entries: Sequence[AuditRecord]
) -> str:
    """Return why the result may differ from what the caller has meant; empty if there is no reason."""
    notice = explain_missing_entries(viewer.read_access, query, criteria, entries)
    known_names = [field.encode_name for field in msgspec.structs.fields(query)]
    if has_other_parameters(known_names):
        notice += f" An unknown query parameter was ignored. The parameters are: {', '.join(known_names)}."
    return notice.strip()


def _require_audit_reader() -> Viewer:
    if has_bearer_authorization():
        return Viewer.from_token(require_token(Scope.READ))
    return Viewer.from_api_key(require_api_key())


async def _build_search(viewer: Viewer) -> AuditSearchCriteria:
    return await build_audit_search_with_history(
        viewer.read_access, parse_query(AuditFilterQuery), await collect_token_names(viewer)
    )
