"""`/ui/find`: the global search for everything that has a page. `/` or Ctrl+K opens it on any page."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import msgspec
import trio
from quart import Blueprint, Response

from acme_manager.actions.access.viewer import Viewer
from acme_manager.actions.issuers import make_issuer_filter
from acme_manager.domain.access.token import Token
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import normalize_for_search
from acme_manager.domain.certificates.titles import (
    build_certificate_page_url,
    build_page_url,
    format_certificate_subtitle,
    format_certificate_title,
)
from acme_manager.domain.text.search import matches_search_terms, parse_search_terms
from acme_manager.http_server.requests.query import parse_query
from acme_manager.http_server.requests.request import current_services
from acme_manager.services.activity.host_reports import HostReport
from acme_manager.services.catalogue.views import CatalogueEntry, correct_search_typos
from acme_manager.util.concurrency import CooperativeIterator, PeriodicYielder
from acme_manager.web.access.token_list import can_open_token_page
from acme_manager.web.access.viewer import get_current_viewer
from acme_manager.web.rendering.menu import list_navigation_sections, list_permitted_actions
from acme_manager.web.rendering.page import CommonPageQuery, render_page_or_json

routes = Blueprint("ui_find", __name__, url_prefix="/ui")

_MAX_HITS_PER_KIND = 8
_MAX_QUERY_LENGTH = 200


class SearchHit(msgspec.Struct, frozen=True, kw_only=True):
    """One search result."""

    title: str
    link: str
    detail: str = ""
    status: tuple[Severity, str] | None = None
    deployment_problem: tuple[Severity, str] | None = None


SearchCandidates = Sequence[tuple[str, SearchHit]]
"""Possible results, each with the text that a query is matched against."""


class SearchHitGroup(msgspec.Struct, frozen=True, kw_only=True):
    """The results of one kind: the `first` few, their `total`, and a link to `all` of them."""

    kind: str
    first: Sequence[SearchHit]
    total: int
    all: str = ""


@routes.get("/find")
async def show_search_results() -> Response:
    """Show the results that match all words. If there are none, search again with corrected spelling."""
    viewer = await get_current_viewer()
    query = parse_query(CommonPageQuery).q.strip()[:_MAX_QUERY_LENGTH]
    candidates = await _collect_search_candidates(viewer) if query else {}
    groups = await _search_all_kinds(viewer, query, candidates) if query else ()
    corrected_query = ""
    if query and not groups:
        vocabulary = await current_services().catalogue.certificates.get_search_vocabulary(viewer.read_access)
        vocabulary |= {word for entries in candidates.values() for text, _ in entries for word in text.split()}
        corrected_query = await trio.to_thread.run_sync(correct_search_typos, query, vocabulary)
        groups = (
            await _search_all_kinds(viewer, corrected_query, candidates) if corrected_query != query.casefold() else ()
        )
    data = {"meant": corrected_query if groups else "", "found": groups}
    return await render_page_or_json("find.html", viewer, data, q=query, **data)


async def _search_all_kinds(
    viewer: Viewer, query: str, candidates_by_kind: Mapping[str, SearchCandidates]
) -> Sequence[SearchHitGroup]:
    certificates = await current_services().catalogue.certificates.search_certificates(
        viewer.read_access, query, _MAX_HITS_PER_KIND
    )
    certificate_hits = [_make_certificate_hit(viewer, entry) for entry in certificates.best]
    groups = [
        SearchHitGroup(
            kind="Certificates",
            first=certificate_hits,
            total=certificates.total,
            all=build_page_url("certificates", q=query),
        )
    ]
    words = parse_search_terms(query)
    for kind, candidates in candidates_by_kind.items():
        hits = [
            hit
            async for search_text, hit in CooperativeIterator(candidates)
            if matches_search_terms(words, search_text)
        ]
        hits.sort(key=lambda hit: not matches_search_terms(words, hit.title.casefold()))
        list_link = build_page_url(kind.lower(), q=query) if kind in {"Hosts", "Tokens"} else ""
        groups.append(SearchHitGroup(kind=kind, first=hits[:_MAX_HITS_PER_KIND], total=len(hits), all=list_link))
    return [group for group in groups if group.total]


def _make_certificate_hit(viewer: Viewer, entry: CatalogueEntry) -> SearchHit:
    """Return a certificate's result, with the same badges as in the certificate list."""
    deployment = entry.deployment
    return SearchHit(
        title=format_certificate_title(entry.certificate),
        link=build_certificate_page_url(entry.certificate),
        detail=_format_certificate_hit_detail(viewer, entry.certificate),
        status=(entry.status.severity, entry.status.label),
        deployment_problem=(deployment.severity, deployment.label) if deployment.severity.needs_attention else None,
    )


def _format_certificate_hit_detail(viewer: Viewer, certificate: Certificate) -> str:
    return " · ".join(
        filter(None, (format_certificate_subtitle(certificate), certificate.owner if viewer.sees_all else ""))
    )


async def _collect_search_candidates(viewer: Viewer) -> Mapping[str, SearchCandidates]:
    """Return everything but certificates that the viewer may see, by kind."""
    app_services = current_services()
    is_usable_issuer = make_issuer_filter(viewer.token)
    pages = (
        *(page for section in list_navigation_sections(viewer) for page in section.pages),
        *list_permitted_actions(viewer),
    )
    return {
        "Pages": [
            (f"{entry.title} {entry.keywords}".casefold(), SearchHit(title=entry.title, link=entry.address))
            for entry in pages
        ],
        "Hosts": await _collect_host_candidates(viewer, app_services.activity.reports.all_reports().values()),
        "Tokens": [
            (normalize_for_search(f"{token.token_name} {token.purpose} {token.id}"), _make_token_hit(token))
            async for token in CooperativeIterator(app_services.access.tokens.list_tokens())
            if (token.token_name or token.purpose) and can_open_token_page(viewer, token)
        ],
        "Owners": _make_certificate_filter_candidates(
            "owner", app_services.access.owners.list_owners() if viewer.sees_all else ()
        ),
        "Issuers": _make_certificate_filter_candidates(
            "issuer", filter(is_usable_issuer, app_services.settings.issuers)
        ),
    }


def _make_token_hit(token: Token) -> SearchHit:
    return SearchHit(
        title=token.token_name or token.purpose, link=build_page_url("token", id=token.id), detail=token.username
    )


def _make_certificate_filter_candidates(field: str, names: Iterable[str]) -> SearchCandidates:
    return [
        (name.casefold(), SearchHit(title=name, link=build_page_url("certificates", **{field: name})))
        for name in sorted(names)
    ]


async def _collect_host_candidates(viewer: Viewer, reports: Iterable[HostReport]) -> SearchCandidates:
    """Return the visible hosts. A viewer who is limited to some certificates sees only the hosts that have them."""
    access = viewer.read_access
    sees = current_services().certificates.actions.is_visible
    checkpoints = PeriodicYielder()
    hits = dict[tuple[str, str], SearchHit]()
    for report in tuple(reports):
        name = report.report.host
        installed = report.report.certificates
        if viewer.can_see_owner(report.owner) and (
            not access.is_restricted
            or any(sees(access, entry.build_certificate_key(report.owner)) for entry in installed)
        ):
            detail = report.owner if viewer.sees_all else ""
            hits[name, report.owner] = SearchHit(
                title=name, link=build_page_url("host", owner=report.owner, host=name), detail=detail
            )
        await checkpoints.yield_if_due()
    return [(name.casefold(), hit) for (name, _), hit in sorted(hits.items())]
