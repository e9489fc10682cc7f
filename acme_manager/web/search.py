"""`/ui/find`: the global search for everything that has a page. `/` or Ctrl+K opens it on any page."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import msgspec
import trio
from quart import Blueprint, Response

from acme_manager.api.issuers import issuers_of
from acme_manager.api.request import current_request, services
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.condition import Tone
from acme_manager.domain.names import searchable
from acme_manager.domain.search import fits, words_in
from acme_manager.domain.titles import address, of_certificate, subtitle_of, title_of
from acme_manager.domain.token import Token
from acme_manager.services.activity.host_reports import HostReport
from acme_manager.services.catalogue.views import corrected
from acme_manager.util.concurrency import Checkpoints
from acme_manager.web.filters import condition
from acme_manager.web.menu import actions_of, menu_of
from acme_manager.web.page import page_or_json
from acme_manager.web.viewer import Viewer, find_viewer

routes = Blueprint("ui_find", __name__, url_prefix="/ui")

_MOST = 8
_LONGEST = 200


class Hit(msgspec.Struct, frozen=True, kw_only=True):
    """One search result."""

    title: str
    link: str
    detail: str = ""
    status: tuple[Tone, str] | None = None


Searchable = Sequence[tuple[str, Hit]]
"""Possible results, each with the text that a query is matched against."""


class Hits(msgspec.Struct, frozen=True, kw_only=True):
    """The results of one kind: the `first` few, their `total`, and a link to `all` of them."""

    kind: str
    first: Sequence[Hit]
    total: int
    all: str = ""


@routes.get("/find")
async def find() -> Response:
    """Show the results that match all words. If there are none, search again with corrected spelling."""
    viewer = await find_viewer()
    query = current_request().args.get("q", "").strip()[:_LONGEST]
    candidates = await _others(viewer) if query else {}
    groups = await _matching(viewer, query, candidates) if query else ()
    corrected_query = ""
    if query and not groups:
        vocabulary = await services().catalogue.words(viewer.read_access)
        vocabulary |= {word for entries in candidates.values() for text, _ in entries for word in text.split()}
        corrected_query = await trio.to_thread.run_sync(corrected, query, vocabulary)
        groups = await _matching(viewer, corrected_query, candidates) if corrected_query != query.casefold() else ()
    data = {"meant": corrected_query if groups else "", "found": groups}
    return await page_or_json("find.html", viewer, data, q=query, **data)


async def _matching(viewer: Viewer, text: str, others: Mapping[str, Searchable]) -> Sequence[Hits]:
    certificates = await services().catalogue.find(viewer.read_access, text, _MOST)
    certificate_hits = [
        Hit(
            title=title_of(certificate),
            link=of_certificate(certificate),
            detail=_detail(viewer, certificate),
            status=(severity, condition(code)),
        )
        for certificate, code, severity in certificates.best
    ]
    groups = [
        Hits(kind="Certificates", first=certificate_hits, total=certificates.total, all=address("certificates", q=text))
    ]
    words = words_in(text)
    for kind, candidates in others.items():
        hits = [hit for search_text, hit in candidates if fits(words, search_text)]
        hits.sort(key=lambda hit: not fits(words, hit.title.casefold()))
        list_link = address(kind.lower(), q=text) if kind in {"Hosts", "Tokens"} else ""
        groups.append(Hits(kind=kind, first=hits[:_MOST], total=len(hits), all=list_link))
    return [group for group in groups if group.total]


def _detail(viewer: Viewer, one: Certificate) -> str:
    return " · ".join(filter(None, (subtitle_of(one), one.owner if viewer.sees_all else "")))


async def _others(viewer: Viewer) -> Mapping[str, Searchable]:
    """Return everything but certificates that the viewer may see, by kind."""
    app_services = services()
    is_usable_issuer = issuers_of(viewer.token)
    pages = (*(entry for _, entries in menu_of(viewer) for entry in entries), *actions_of(viewer))
    return {
        "Pages": [
            (f"{entry.title} {entry.words}".casefold(), Hit(title=entry.title, link=entry.address)) for entry in pages
        ],
        "Hosts": await _hosts(viewer, app_services.reports.all().values()),
        "Tokens": [
            (searchable(f"{token.purpose} {token.id}"), _of_token(token))
            for token in app_services.tokens.list()
            if token.purpose and (viewer.oversees or viewer.manages(token.username))
        ],
        "Owners": _with_certificates("owner", app_services.owners.all() if viewer.sees_all else ()),
        "Issuers": _with_certificates("issuer", filter(is_usable_issuer, app_services.settings.issuers)),
    }


def _of_token(one: Token) -> Hit:
    return Hit(title=one.purpose, link=address("tokens", q=one.id), detail=one.username)


def _with_certificates(field: str, names: Iterable[str]) -> Searchable:
    return [(name.casefold(), Hit(title=name, link=address("certificates", **{field: name}))) for name in sorted(names)]


async def _hosts(viewer: Viewer, reports: Iterable[HostReport]) -> Searchable:
    """Return the visible hosts. A viewer who is limited to some certificates sees only the hosts that have them."""
    access = viewer.read_access
    sees = services().certificates.sees
    checkpoints = Checkpoints()
    hits = dict[tuple[str, str], Hit]()
    for report in tuple(reports):
        name = report.report.host
        installed = report.report.certificates
        if viewer.sees(report.owner) and (
            not access.limited or any(sees(access, entry.key(report.owner)) for entry in installed)
        ):
            detail = report.owner if viewer.sees_all else ""
            hits[name, report.owner] = Hit(title=name, link=address("hosts", q=name), detail=detail)
        await checkpoints.take()
    return [(name.casefold(), hit) for (name, _), hit in sorted(hits.items())]
