"""Rendering of a page, or of the same data as JSON, and of errors for people."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, tzinfo
from itertools import chain
from typing import Any, TypeVar, cast

import structlog
import trio
from quart import Response, current_app, g

from acme_manager.api.problem_kinds import kind_of
from acme_manager.api.request import ApiRequest, current_request, services, without_credentials
from acme_manager.api.responses import answer, in_parts
from acme_manager.api.tls import Tls
from acme_manager.domain.calendar import parse_zone
from acme_manager.domain.certificate import CertificateId
from acme_manager.domain.csv_text import csv_cell, csv_lines, readable_cell
from acme_manager.domain.times import span
from acme_manager.domain.titles import address
from acme_manager.errors import (
    AcmeManagerError,
    InvalidRequest,
    NotAuthenticated,
    NotFound,
    Outdated,
    RateLimited,
    StillStarting,
)
from acme_manager.services.runtime.readiness import trouble_of
from acme_manager.util.concurrency import leaves
from acme_manager.web.menu import help_for, menu_of
from acme_manager.web.templates import SAID, render
from acme_manager.web.viewer import Viewer, find_viewer

T = TypeVar("T")
_log = structlog.get_logger(__name__)

TLS = "acme_manager_tls"  # the extension that knows this server's key
_THEMES = frozenset({"dark", "light"})
_INVALID = re.compile(r"^invalid '\w+' parameter: ")  # not needed next to the field
_MISSING = re.compile(r"^missing/empty '\w+' parameter$")  # in the Go program's words
_BELOW_PAGE = re.compile(r"/ui/(?!static/|images/)([a-z0-9-]+)(/.*)")
_DIGITS = 10
ROWS = 50  # of a list
_ZONE = "acme_manager_zone"  # the cookie in which a browser says its time zone
_PLAIN_WORDS = {  # for those of the Go program
    'domain "': '"',
    "has a wildcard label in a non-leading position": "has a * that is not the first label (write it as *.example.com)",
    "contains an empty label": "has two dots in a row, or one at its start",
    "contains an invalid label": "has an invalid label",
}
_MOMENT = 3.0  # seconds; nodes inform each other within a fraction of one


def wants_json() -> bool:
    """Return whether the caller is a program: `Accept` contains `application/json`, as for the Go original."""
    return "application/json" in current_request().headers.get("Accept", "")


def csv_mark() -> str:
    """Return what a CSV file begins with for people: without a byte order mark, Excel garbles letters like ü."""
    return "\ufeff" if "text/html" in current_request().headers.get("Accept", "") else ""


def csv_file(name: str, columns: Sequence[str], rows: Iterable[Sequence[object]]) -> Response:
    """Return a table as a CSV file that is safe to open."""
    mark = csv_mark()
    cell = readable_cell if mark else csv_cell
    lines = (csv_lines([[cell(str(value)) for value in row]]) for row in chain((columns,), rows))
    headers = {"Content-Disposition": f'attachment; filename="{name}.csv"'}
    return in_parts(chain((mark.encode(),), lines), headers, "text/csv; charset=utf-8")


def reader_zone() -> tzinfo:
    """Return the time zone in which the reader's browser shows times; without scripts, that is UTC."""
    with suppress(ValueError):
        return parse_zone(current_request().cookies.get(_ZONE, ""))
    return UTC


async def page(
    template: str,
    viewer: Viewer | None = None,
    status: int = 200,
    *,
    failure: BaseException | None = None,
    **context: Any,
) -> Response:
    """Render a page. It says what is wrong if it is shown because of a `failure`, whose status it then has.

    Templates can use `viewer`, `here` (the page's name), `q` (what is searched for), `now`, `node`, `server` (its
    address), `news` (what has come of the last action), `acme` (whether the ACME server is on), and the context given.
    """
    request, theme = current_request(), current_request().cookies.get("acme_manager_theme", "")
    said, _, about = request.args.get("said", "").partition(" ")
    common = {
        "viewer": viewer,
        "here": request.path.rpartition("/")[2],
        "args": request.args,
        "q": request.args.get("q", ""),
        "now": services().clock.now(),
        "node": services().instance_id,
        "theme": theme if theme in _THEMES else "",
        "seen": g.get("seen", ""),
        "instead": g.get("instead", "") if request.method == "POST" else None,
        "news": SAID.get(said, ""),
        "undo": CertificateId.from_key(about) if said == "deleted" and about else None,
        "server": server_address(),
        "outside": bool(services().settings.config.ui.external_url),
        "acme": bool(services().settings.config.acme_server.url),
        "read_only": str(trouble_of(services().cluster) or ""),
        "help_for": help_for,
        "menu": menu_of(viewer) if viewer else (),
        "error": told(failure) if failure else None,
    }
    text = await render(template, common | context)
    status = kind_of(failure).status if failure else status
    return Response(text, status, content_type="text/html; charset=utf-8")


async def page_or_json(template: str, viewer: Viewer, data: Any, **context: Any) -> Response:
    """Return the page, or its data as JSON to programs."""
    return answer(data) if wants_json() else await page(template, viewer, **context)


def server_address() -> str:
    """Return the address of this server as its users know it: as configured, else as the request has it.

    A proxy may hide the latter from us, so the script corrects it (`data-address`).
    """
    request = current_request()
    scheme = "https" if under_tls(request) else "http"
    return services().settings.config.ui.external_url or f"{scheme}://{request.host}"


def shown_key() -> str:
    """Return the key that this server shows at that address, to pin it; empty: a CA vouches for it, or a proxy."""
    request, tls = current_request(), cast("Tls | None", current_app.extensions.get(TLS))
    directly = not request.is_proxied and server_address() == f"https://{request.host}"
    return tls.identity.pin if directly and tls and tls.identity else ""


def under_tls(request: ApiRequest) -> bool:
    """Return whether the browser uses TLS, to us or to the first proxy. A false header only harms its sender."""
    outside = services().settings.config.ui.external_url
    return "https" in {request.scheme, request.scheme_outside} or outside.startswith("https:")


def queried_number(name: str) -> int:
    """Return a number in the query string, such as the `offset` of a page in its list; 0 if there is none."""
    text = current_request().args.get(name, "")
    return int(text) if text.isdecimal() and len(text) < _DIGITS else 0


def part_of(found: Sequence[T], show: Callable[[T], Any] = lambda one: one) -> Mapping[str, Any]:
    """Return the part of a list that the query string asks for, as it is shown, with what `ui.pager` needs."""
    offset = queried_number("offset")
    shown = [show(one) for one in found[offset : offset + ROWS]]
    return {"shown": shown, "total": len(found), "offset": offset, "limit": ROWS}


def go_to(target: str, **query: Any) -> Response:
    """Redirect the browser to another page with a GET. URLs are relative, so that any path prefix works."""
    return Response(b"", 303, headers={"Location": address(target, **query)})


async def problem_page(failure: BaseException, document: Response) -> Response:
    """Return the page for people instead of a problem document; if a login is needed, redirect there and back."""
    error, request = leaves(failure)[0], current_request()
    if isinstance(error, NotAuthenticated) and request.method in {"GET", "HEAD"}:
        query = request.query_string.decode("latin-1")
        name = request.path.rpartition("/")[2]
        return go_to("login", next=f"{name or './'}?{query}" if query else name)
    kind = kind_of(error)
    below = _BELOW_PAGE.fullmatch(request.path)
    if below and kind.slug == "no-such-page" and not request.url_rule and request.method in {"GET", "HEAD"}:
        # All links on pages begin at /ui/, and would be dead here. People get there by a slash after a page's name.
        query = request.query_string.decode("latin-1")
        return go_to("../" * below[2].count("/") + below[1] + f"?{query}" * bool(query))
    try:
        viewer = await find_viewer()
    except AcmeManagerError:
        viewer = None
    waits = isinstance(error, StillStarting) and request.method in {"GET", "HEAD"}
    response = await page(
        "starting.html" if waits else "problem.html",
        viewer,
        failure=error,
        kind=kind,
        starting=error,
        request_id=request.request_id,
        go_on_at=g.get("go_on_at", ""),
        left_out=g.get("left_out", ()),
    )
    for name in ("Retry-After", "Allow"):
        if value := document.headers.get(name):
            response.headers[name] = value
    return response


def told(error: BaseException) -> dict[str, Any]:
    """Return an error as templates show it: title, detail, remedy, and messages by field."""
    kind = kind_of(error)
    title, remedy = kind.title, kind.remedy
    if isinstance(error, StillStarting):
        title, remedy = "This server is starting", "Try again in a few seconds."
    known = isinstance(error, AcmeManagerError) and str(error)
    complaints = error.complaints if isinstance(error, InvalidRequest) else ()
    detail = without_credentials(str(error), current_request(), services().tokens) if known else ""
    if isinstance(error, RateLimited):  # programs rely on the seconds in the API's message
        detail = re.sub(r"retry after \d+s$", f"try again in {span(error.retry_after)}", detail)
    return {
        "title": title,
        "detail": detail,
        "remedy": remedy,
        "fields": {one.where: in_plain_words(one.message) for one in complaints if one.where},
        "others": [one.message for one in complaints if not one.where],
        "changes": error.changes if isinstance(error, Outdated) else (),
    }


def in_plain_words(message: str) -> str:
    """Return a message about a parameter as it is shown next to its field."""
    text = _MISSING.sub("required", _INVALID.sub("", message))
    for theirs, ours in _PLAIN_WORDS.items():
        text = text.replace(theirs, ours)
    return text


async def wait_for_copy(there: Callable[[], object]) -> None:
    """After a form was submitted, wait a few seconds until `there` finds something; until then it may raise NotFound.

    If nothing arrives, the page itself reports that it was not found.
    """
    if "said" not in current_request().args:
        return
    signals = services().signals
    with trio.move_on_after(_MOMENT):
        while True:
            known = signals.now()
            with suppress(NotFound):
                if there():
                    return
            await signals.wait(known, None, _MOMENT)
