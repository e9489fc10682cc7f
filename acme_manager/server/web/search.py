"""`/ui/find`: the global search for everything that has a page. `/` or Ctrl+K opens it on any page."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import msgspec
from quart import Blueprint, Response

from acme_manager.domain.certificates.titles import build_page_url
from acme_manager.domain.targets.catalogue import list_offered_targets
from acme_manager.domain.targets.model import TargetGroup
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.search.results import (
    SearchCandidate,
    SearchCandidates,
    SearchHit,
    SearchHitGroup,
    SearchKind,
)
from acme_manager.server.actions.search.search import search_everything
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.web.access.viewer import get_current_viewer
from acme_manager.server.web.rendering.menu import list_navigation_sections, list_permitted_actions
from acme_manager.server.web.rendering.page import CommonPageQuery, render_page_or_json

routes = Blueprint("ui_find", __name__, url_prefix="/ui")

_MAX_HITS_PER_KIND = 8
_TARGETS_MANUAL_PAGE = "manual/deployment/systems.html"


class _Section(msgspec.Struct, frozen=True):
    """How a kind of result is shown. `list_page` lists all results of the kind."""

    heading: str
    icon: str
    list_page: str = ""


class _DisplayedGroup(msgspec.Struct, frozen=True, kw_only=True):
    """The results below the heading `kind`: the `first` few, their `total`, and a link to `all` of them."""

    kind: str
    icon: str
    first: Sequence[SearchHit]
    total: int
    all: str


_SECTIONS: Mapping[SearchKind, _Section] = {
    SearchKind.CURRENT: _Section("Certificates", "file-badge", "certificates"),
    SearchKind.WILDCARD: _Section("Covered by a wildcard", "file-badge"),
    SearchKind.EARLIER: _Section("Earlier versions", "file-badge"),
    SearchKind.DELETED: _Section("Deleted certificates", "file-badge", "certificates-deleted"),
    SearchKind.REVOKED: _Section("Revoked certificates", "file-badge"),
    SearchKind.DISCOVERED: _Section("Discovered certificates", "file-badge", "findings"),
    SearchKind.AUDIT: _Section("Audit log entries", "scroll-text"),
    SearchKind.PAGE: _Section("Pages", "arrow-right"),
    SearchKind.HOST: _Section("Hosts", "server", "hosts"),
    SearchKind.ENDPOINT: _Section("Monitored endpoints", "server", "endpoints"),
    SearchKind.TOKEN: _Section("Tokens", "key-round", "tokens"),
    SearchKind.OWNER: _Section("Owners", "users"),
    SearchKind.ISSUER: _Section("Issuers", "landmark"),
}


@routes.get("/find")
async def show_search_results() -> Response:
    """Show the results that match all words. If there are none, search again with corrected spelling."""
    viewer = await get_current_viewer()
    query = parse_query(CommonPageQuery).q.strip()
    outcome = await search_everything(
        viewer,
        query,
        limit=_MAX_HITS_PER_KIND,
        pages=[*_list_pages(viewer), *_list_targets(viewer)],
        correct_typos=True,
    )
    data: dict[str, Any] = {
        "meant": outcome.corrected_query,
        "found": [_describe_group(group, outcome.corrected_query or query) for group in outcome.groups],
        "gaps": outcome.gaps,
        "notes": outcome.notes,
    }
    return await render_page_or_json("find.html", viewer, data, q=query, **data)


def _describe_group(group: SearchHitGroup, query: str) -> _DisplayedGroup:
    section = _SECTIONS[group.kind]
    list_link = build_page_url(section.list_page, q=query) if section.list_page else ""
    return _DisplayedGroup(kind=section.heading, icon=section.icon, first=group.first, total=group.total, all=list_link)


def _list_pages(viewer: Viewer) -> SearchCandidates:
    pages = (
        *(page for section in list_navigation_sections(viewer) for page in section.pages),
        *list_permitted_actions(viewer),
    )
    return [
        SearchCandidate(
            text=f"{page.title} {page.keywords}".casefold(), title=page.title, build_link=partial(str, page.address)
        )
        for page in pages
    ]


def _list_targets(viewer: Viewer) -> SearchCandidates:
    """Return the setup page of each target, or the manual for a viewer who can't add hosts."""
    candidates = []
    for target in list_offered_targets():
        prefix = "ACME client" if target.group is TargetGroup.ACME else "Install"
        link = build_page_url("host-add", target=target.id) if viewer.can_manage_tokens() else _TARGETS_MANUAL_PAGE
        candidate = SearchCandidate(
            text=target.search_text,
            title=f"{prefix}: {target.name}",
            detail=target.summary,
            build_link=partial(str, link),
        )
        candidates.append(candidate)
    return candidates
