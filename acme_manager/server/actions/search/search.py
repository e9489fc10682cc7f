"""Searches everything that a viewer may see: certificates, hosts, endpoints, tokens, owners and issuers."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from operator import attrgetter

from acme_manager.common.portable.object_ids import omit_default_owner
from acme_manager.common.util.concurrency import CooperativeIterator, compute_in_thread
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.names import normalize_for_search
from acme_manager.domain.certificates.titles import build_host_page_url, build_page_url
from acme_manager.domain.text.search import GlobalQuery, matches_search_terms, parse_global_query
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.access.tokens import can_open_token_page
from acme_manager.server.actions.issuers import make_issuer_filter
from acme_manager.server.actions.search.certificate_hits import holds_version
from acme_manager.server.actions.search.certificates import CertificateSearch
from acme_manager.server.actions.search.results import (
    SearchCandidate,
    SearchCandidates,
    SearchHitGroup,
    SearchKind,
    SearchOutcome,
)
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.features.search.storage_index import SearchCoverage
from acme_manager.server.services.monitoring.catalogue.views import correct_search_typos

_MAX_QUERY_CHARACTERS = 300  # enough for the longest DNS name in a URL


async def search_everything(
    viewer: Viewer, text: str, *, limit: int, pages: SearchCandidates = (), correct_typos: bool = False
) -> SearchOutcome:
    """Return at most `limit` results of each kind. Raises InvalidRequest, StillStarting.

    With `correct_typos`, a search for words that finds nothing is repeated with corrected spelling.
    """
    query = parse_global_query(text[:_MAX_QUERY_CHARACTERS])
    if not query.terms:
        return SearchOutcome()
    coverage = SearchCoverage(current_services().health.checker.storage_error or "")
    if len(text) > _MAX_QUERY_CHARACTERS:
        coverage.gaps["The words"] = f"only the first {_MAX_QUERY_CHARACTERS} characters were used. Shorten the search"
    candidates = {SearchKind.PAGE: pages, **await _collect_candidates(viewer, query)}
    groups = await _search_all_kinds(viewer, query, candidates, limit, coverage)
    corrected_text = ""
    if correct_typos and not (groups or query.identifiers):
        vocabulary = await current_services().monitoring.catalogue.certificates.get_search_vocabulary(
            viewer.read_access
        )
        vocabulary |= {word for entries in candidates.values() for entry in entries for word in entry.text.split()}
        corrected_text = await compute_in_thread(correct_search_typos, query.text, vocabulary)
        if corrected_text != query.text.casefold():
            groups = await _search_all_kinds(viewer, parse_global_query(corrected_text), candidates, limit, coverage)
    return SearchOutcome(
        groups=groups,
        corrected_query=corrected_text if groups else "",
        gaps=coverage.describe_gaps(),
        notes=() if groups else _explain_empty_result(viewer, query),
    )


def _explain_empty_result(viewer: Viewer, query: GlobalQuery) -> Sequence[str]:
    notes = []
    if viewer.public:
        notes.append("Log in to search deleted and discovered certificates too.")
    elif not viewer.has_scope(Scope.READ):
        notes.append("Searching deleted certificates and the audit log requires the scope 'read'.")
    if not viewer.sees_all:
        notes.append("Only the certificates that you may see were searched.")
    if query.identifiers:
        notes.append(
            "Storage does not keep revoked versions, and keeps only the latest expired versions. "
            "Such a version is found only if the audit log or a host has recorded the version."
        )
    return notes


async def _search_all_kinds(
    viewer: Viewer,
    query: GlobalQuery,
    candidates_by_kind: Mapping[SearchKind, SearchCandidates],
    limit: int,
    coverage: SearchCoverage,
) -> Sequence[SearchHitGroup]:
    groups = list(await CertificateSearch(viewer=viewer, query=query, limit=limit, coverage=coverage).run())
    for kind, candidates in candidates_by_kind.items():
        matches = [
            candidate
            async for candidate in CooperativeIterator(candidates)
            if matches_search_terms(query.terms, candidate.text)
        ]
        matches.sort(key=lambda match: not matches_search_terms(query.terms, match.title.casefold()))
        hits = [match.build_hit() async for match in CooperativeIterator(matches[:limit])]
        groups.append(SearchHitGroup(kind, hits, len(matches)))
    return [group for group in groups if group.total]


async def _collect_candidates(viewer: Viewer, query: GlobalQuery) -> Mapping[SearchKind, SearchCandidates]:
    """Return everything but certificates that the viewer may see, by kind."""
    services = current_services()
    owners = services.access.owners.list_owners() if viewer.sees_all else ()
    issuers = filter(make_issuer_filter(viewer.token), services.settings.issuers)
    return {
        SearchKind.HOST: await _collect_host_candidates(viewer, query),
        SearchKind.ENDPOINT: await _collect_endpoint_candidates(viewer),
        SearchKind.TOKEN: [
            _build_token_candidate(token)
            async for token in CooperativeIterator(services.access.tokens.list_tokens())
            if (token.token_name or token.purpose) and can_open_token_page(viewer, token)
        ],
        SearchKind.OWNER: _build_certificate_filter_candidates("owner", owners),
        SearchKind.ISSUER: _build_certificate_filter_candidates("issuer", issuers),
    }


def _build_token_candidate(token: Token) -> SearchCandidate:
    return SearchCandidate(
        text=normalize_for_search(f"{token.token_name} {token.purpose} {token.id}"),
        id=token.id,
        title=token.token_name or token.purpose,
        build_link=partial(build_page_url, "token", id=token.id),
        detail=omit_default_owner(token.username),
    )


def _build_certificate_filter_candidates(field: str, names: Iterable[str]) -> SearchCandidates:
    return [
        SearchCandidate(
            text=name.casefold(),
            id=name,
            title=name,
            build_link=partial(build_page_url, "certificates", **{field: name}),
        )
        for name in sorted(names)
    ]


async def _collect_host_candidates(viewer: Viewer, query: GlobalQuery) -> SearchCandidates:
    """Return the visible hosts. A viewer who is limited to some certificates sees only the hosts that have them.

    A host also matches the serial number of a version that it holds, even if storage has destroyed the version.
    """
    services = current_services()
    access = viewer.read_access
    query_words = " ".join(spellings[0] for spellings in query.terms)
    candidates = []
    async for host in CooperativeIterator(tuple(services.hosts.reports.all_reports().values())):
        installed = services.hosts.catalogue.select_visible(host, access)
        if installed is None:
            continue
        name = host.report.host
        is_holder = bool(query.identifiers) and any(holds_version(entry, query.identifiers) for entry in installed)
        candidate = SearchCandidate(
            text=query_words if is_holder else name.casefold(),
            id=host.key,
            title=name,
            build_link=partial(build_host_page_url, host.owner, name),
            detail=omit_default_owner(host.owner) if viewer.sees_all else "",
        )
        candidates.append(candidate)
    return sorted(candidates, key=attrgetter("title", "id"))


async def _collect_endpoint_candidates(viewer: Viewer) -> SearchCandidates:
    """Return the visible monitored endpoints, which also match the IP addresses of their last check."""
    if viewer.public:
        return []
    statuses = await current_services().features.endpoints.registry.list_statuses(viewer.read_access)
    candidates = []
    async for status in CooperativeIterator(statuses):
        endpoint = status.endpoint
        addresses = (result.address for result in status.state.addresses)
        candidate = SearchCandidate(
            text=normalize_for_search(" ".join((endpoint.title, *addresses))),
            id=endpoint.id,
            title=endpoint.title,
            build_link=partial(attrgetter("page"), endpoint),
            detail=omit_default_owner(endpoint.owner) if viewer.sees_all else "",
        )
        candidates.append(candidate)
    return sorted(candidates, key=attrgetter("title", "id"))
