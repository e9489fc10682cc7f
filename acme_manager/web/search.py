"""`/ui/find`: one search for everything that has a page. Every page opens it with `/` or Ctrl+K."""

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

_MOST = 8  # of each kind
_LONGEST = 200  # characters


class Hit(msgspec.Struct, frozen=True, kw_only=True):
    """Something that was found."""

    title: str
    link: str
    detail: str = ""
    status: tuple[Tone, str] | None = None


Searchable = Sequence[tuple[str, Hit]]
"""What can be found, each with the text that it is found by."""


class Hits(msgspec.Struct, frozen=True, kw_only=True):
    """What was found of one kind: the first ones, how many there are, and where to see them all."""

    kind: str
    first: Sequence[Hit]
    total: int
    all: str = ""


@routes.get("/find")
async def find() -> Response:
    """Show what matches all words; if nothing does, what matches the words that were probably meant."""
    viewer, typed = await find_viewer(), current_request().args.get("q", "").strip()[:_LONGEST]
    others = await _others(viewer) if typed else {}
    found, meant = await _matching(viewer, typed, others) if typed else (), ""
    if typed and not found:
        known = await services().catalogue.words(viewer.read_access)
        known |= {word for each in others.values() for text, _ in each for word in text.split()}
        meant = await trio.to_thread.run_sync(corrected, typed, known)
        found = await _matching(viewer, meant, others) if meant != typed.casefold() else ()
    data = {"meant": meant if found else "", "found": found}
    return await page_or_json("find.html", viewer, data, q=typed, **data)


async def _matching(viewer: Viewer, text: str, others: Mapping[str, Searchable]) -> Sequence[Hits]:
    certificates = await services().catalogue.find(viewer.read_access, text, _MOST)
    first = [
        Hit(title=title_of(one), link=of_certificate(one), detail=_detail(viewer, one), status=(tone, condition(code)))
        for one, code, tone in certificates.best
    ]
    found = [Hits(kind="Certificates", first=first, total=certificates.total, all=address("certificates", q=text))]
    words = words_in(text)
    for kind, each in others.items():
        fitting = [hit for known, hit in each if fits(words, known)]
        fitting.sort(key=lambda hit: not fits(words, hit.title.casefold()))
        more = address(kind.lower(), q=text) if kind in {"Hosts", "Tokens"} else ""
        found.append(Hits(kind=kind, first=fitting[:_MOST], total=len(fitting), all=more))
    return [one for one in found if one.total]


def _detail(viewer: Viewer, one: Certificate) -> str:
    return " · ".join(filter(None, (subtitle_of(one), one.owner if viewer.sees_all else "")))


async def _others(viewer: Viewer) -> Mapping[str, Searchable]:
    """Return everything but certificates that the viewer may see, by kind."""
    known, usable = services(), issuers_of(viewer.token)
    pages = (*(one for _, entries in menu_of(viewer) for one in entries), *actions_of(viewer))
    return {
        "Pages": [(f"{one.title} {one.words}".casefold(), Hit(title=one.title, link=one.address)) for one in pages],
        "Hosts": await _hosts(viewer, known.reports.all().values()),
        "Tokens": [
            (searchable(f"{one.purpose} {one.id}"), _of_token(one))
            for one in known.tokens.list()
            if one.purpose and (viewer.oversees or viewer.manages(one.username))
        ],
        "Owners": _with_certificates("owner", known.owners.all() if viewer.sees_all else ()),
        "Issuers": _with_certificates("issuer", filter(usable, known.settings.issuers)),
    }


def _of_token(one: Token) -> Hit:
    return Hit(title=one.purpose, link=address("tokens", q=one.id), detail=one.username)


def _with_certificates(field: str, names: Iterable[str]) -> Searchable:
    return [(name.casefold(), Hit(title=name, link=address("certificates", **{field: name}))) for name in sorted(names)]


async def _hosts(viewer: Viewer, reports: Iterable[HostReport]) -> Searchable:
    """Return the visible hosts; who sees only some certificates of an owner sees the hosts that have these."""
    access, sees, turns = viewer.read_access, services().certificates.sees, Checkpoints()
    found = dict[tuple[str, str], Hit]()
    for one in tuple(reports):
        name, has = one.report.host, one.report.certificates
        if viewer.sees(one.owner) and (not access.limited or any(sees(access, each.key(one.owner)) for each in has)):
            detail = one.owner if viewer.sees_all else ""
            found[name, one.owner] = Hit(title=name, link=address("hosts", q=name), detail=detail)
        await turns.take()
    return [(name.casefold(), hit) for (name, _), hit in sorted(found.items())]
