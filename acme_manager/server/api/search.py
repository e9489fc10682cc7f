"""`/api/v1/search`: one search for certificates of all kinds, hosts, endpoints, tokens, owners and issuers."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta
from quart import Blueprint, Response

from acme_manager.common.errors import InvalidRequest
from acme_manager.server.actions.access.permissions import require_viewer
from acme_manager.server.actions.schemas import DisplayStatusResponse, build_display_status
from acme_manager.server.actions.search.results import SearchHit, SearchKind
from acme_manager.server.actions.search.search import search_everything
from acme_manager.server.http_server.openapi import ANY_CALLER, describe_route
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.responses.json import build_struct_from_attributes, json_response

routes = Blueprint("global_search", __name__, url_prefix="/api/v1/search")


class GlobalSearchQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/search`."""

    q: Annotated[str, Meta(description="Words, a name, a URL, a serial number, or a SHA-256 or SHA-1 fingerprint")] = ""
    per_kind: Annotated[int, Meta(ge=1, le=100, description="Maximum number of results of each kind")] = 20


class SearchResult(msgspec.Struct, frozen=True, kw_only=True):
    """A search result. Links lead to pages of the web UI, and are relative to `/ui/`.

    - `id`: the ID of the certificate, discovered certificate, host, endpoint or token, or the object of an audit entry.
    - `serial`, `expires_at`, `status_label`: describe the version that matched.
    - `display_status`: only for the current version of a managed certificate.
    - `hosts`: the first 20 of the `host_count` hosts or locations that hold this version.
    """

    kind: SearchKind
    id: str
    title: str
    detail: str
    status_label: str
    display_status: DisplayStatusResponse | None
    serial: str
    expires_at: str | None
    hosts: list[str]
    host_count: int
    link: str
    history_link: str
    hosts_link: str


class SearchResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The results of a search.

    - `totals`: the number of matches of each kind, including those beyond `per_kind`.
    - `complete`: false if results may be missing. `gaps` then says what could not be searched, and why.
    - `notes`: if nothing matches, what the search never covers for this caller.
    """

    results: list[SearchResult]
    totals: dict[str, int]
    complete: bool
    gaps: list[str]
    notes: list[str]


@routes.get("")
@describe_route({200: SearchResponse}, query=GlobalSearchQuery, security=ANY_CALLER, problems=(400, 401, 403, 503))
async def search_globally() -> Response:
    """Search certificates of all kinds, hosts, endpoints, tokens, owners and issuers.

    Finds current, earlier, deleted and discovered certificates by serial number or fingerprint, and wildcard
    certificates by a name that they cover. Check `complete` before you conclude that a certificate is unknown.
    """
    viewer = await require_viewer()
    query = parse_query(GlobalSearchQuery)
    if not query.q.strip():
        raise InvalidRequest("missing 'q' parameter: set it to a name, a serial number or a fingerprint", "q")
    outcome = await search_everything(viewer, query.q.strip(), limit=query.per_kind)
    response = SearchResponse(
        results=[_build_result(group.kind, hit) for group in outcome.groups for hit in group.first],
        totals={group.kind.value: group.total for group in outcome.groups},
        complete=not outcome.gaps,
        gaps=list(outcome.gaps),
        notes=list(outcome.notes),
    )
    return json_response(response)


def _build_result(kind: SearchKind, hit: SearchHit) -> SearchResult:
    return build_struct_from_attributes(
        SearchResult,
        hit,
        kind=kind,
        status_label=hit.status[1] if hit.status else "",
        display_status=build_display_status(hit.display_status) if hit.display_status else None,
    )
