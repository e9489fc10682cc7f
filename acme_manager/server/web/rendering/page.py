"""Renders pages, their data as JSON, and error pages."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, tzinfo
from typing import Any
from urllib.parse import urlencode

import msgspec
import structlog
import trio
from quart import Response, g

from acme_manager.common.errors import (
    AcmeManagerError,
    AddressesUnconfirmed,
    AdministratorsOnly,
    EditConflict,
    InputRejected,
    InvalidRequest,
    NotAuthenticated,
    NotFound,
    RateLimited,
    StillStarting,
)
from acme_manager.common.util.concurrency import flatten_exception_group
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.titles import FLASH_PARAMETER, build_page_url
from acme_manager.domain.cluster.copy_mode import TEST_COPY_NOTICE
from acme_manager.domain.renewal.calendar import parse_time_zone
from acme_manager.domain.times import format_approximate_duration
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.endpoint import get_public_server_url
from acme_manager.server.http_server.requests.query import list_sent_parameters, parse_query
from acme_manager.server.http_server.requests.request import (
    current_request,
    current_services,
    redact_request_credentials,
)
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.http_server.responses.problem_kinds import get_problem_kind
from acme_manager.server.http_server.responses.problems import choose_problem_kind
from acme_manager.server.services.access.offboarding.service import UndecidedCredentials
from acme_manager.server.services.runtime.readiness import get_write_unavailable_error
from acme_manager.server.web.access.viewer import get_current_viewer
from acme_manager.server.web.rendering.menu import build_navigation, get_manual_link
from acme_manager.server.web.rendering.templates import FLASH_MESSAGES, render_template

_log = structlog.get_logger(__name__)

_THEMES = frozenset({"dark", "light"})
_INVALID_PARAMETER_PREFIX = re.compile(r"^invalid ('\w+' parameter|value in '\w+'): ")  # not needed next to the field
_MISSING_PARAMETER_MESSAGE = re.compile(r"^missing/empty '\w+' parameter.*")  # the Go implementation's wording
_PATH_BELOW_PAGE = re.compile(r"/ui/(?!static/|images/)([a-z0-9-]+)(/.*)")
_TIME_ZONE_COOKIE = "acme_manager_zone"
_INVALID_LABEL_NAMES = re.compile(r"^\[invalid Label Name ('[^']*')\. Must match .*\]: ")
_MESSAGE_REPLACEMENTS = {  # for the Go implementation's validation messages
    'domain "': '"',
    "has a wildcard label in a non-leading position": "has a * that is not the first label (write it as *.example.com)",
    "contains an empty label": "has two dots in a row, or one at its start",
    "contains an invalid label": "has an invalid label",
}
_REPLICATION_TIMEOUT_SECONDS = 3.0  # nodes usually inform each other in less than a second


class CommonPageQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query parameters that mean the same on every page. Decoding these parameters never fails."""

    q: str = ""
    owner: str = ""
    flash: str = msgspec.field(default="", name=FLASH_PARAMETER)


def wants_json() -> bool:
    """Return whether `Accept` contains `application/json`, the same test as in the Go implementation."""
    return "application/json" in current_request().headers.get("Accept", "")


def get_browser_time_zone() -> tzinfo:
    """Return the browser's time zone, or UTC if no script has reported it."""
    with suppress(ValueError):
        return parse_time_zone(current_request().cookies.get(_TIME_ZONE_COOKIE, ""))
    return UTC


async def render_page(
    template: str,
    viewer: Viewer | None = None,
    status: int = 200,
    *,
    failure: BaseException | None = None,
    **context: Any,
) -> Response:
    """Render a page. With a `failure`, the page shows that error and has its HTTP status.

    Besides `context`, templates can use `viewer`, `here` (the page's name), `q` (the search text), `now`, `node`,
    `server` (its address), `flash_message` (the result of the last action) and `acme` (whether the ACME server is
    enabled). The sidebar uses `listed_alerts`, an AlertCount, if `context` has that.
    """
    request = current_request()
    theme = current_request().cookies.get("acme_manager_theme", "")
    query = parse_query(CommonPageQuery)
    flash_key, _, flash_subject = query.flash.partition(" ")
    deletion_id, _, certificate_key = flash_subject.partition(" ")
    common_context = {
        "viewer": viewer,
        "here": request.path.rpartition("/")[2],
        "q": query.q,
        "now": current_services().clock.now(),
        "node": current_services().instance_id,
        "theme": theme if theme in _THEMES else "",
        "change_cursor": g.get("change_cursor", ""),
        "form_url": g.get("form_url", "") if request.method == "POST" else None,
        "flash_key": flash_key,
        "flash_message": FLASH_MESSAGES.get(flash_key, ""),
        "deletion_id": deletion_id,
        "deleted_certificate": CertificateId.from_key(certificate_key)
        if flash_key == "deleted" and certificate_key
        else None,
        "server": get_public_server_url(),
        "has_external_url": bool(current_services().settings.config.ui.external_url),
        "acme": bool(current_services().settings.config.acme_server.url),
        "read_only": str(get_write_unavailable_error(current_services().cluster) or ""),
        "test_copy_notice": TEST_COPY_NOTICE if current_services().settings.common.test_copy else "",
        "issuers_from_file_only": current_services().settings.common.issuers_from_file_only,
        "manual_link": get_manual_link,
        "navigation": await build_navigation(viewer, context.get("listed_alerts")) if viewer else None,
        "error": format_error_for_template(failure) if failure else None,
    }
    html = await render_template(template, common_context | context)
    status = get_problem_kind(failure).status if failure else status
    return Response(html, status, content_type="text/html; charset=utf-8")


async def render_page_or_json(template: str, viewer: Viewer, data: Any, **context: Any) -> Response:
    """Render the page, or return `data` if the client asks for JSON."""
    return json_response(data) if wants_json() else await render_page(template, viewer, **context)


def redirect_to(target: str, **query: Any) -> Response:
    """Redirect the browser to another page with a GET. URLs are relative, so that any path prefix works."""
    return Response(b"", 303, headers={"Location": build_page_url(target, **query)})


async def render_error_page(failure: BaseException, problem_document: Response) -> Response:
    """Return an HTML page in place of a problem document, or redirect to the login page if a login is required."""
    error = flatten_exception_group(failure)[0]
    request = current_request()
    if isinstance(error, NotAuthenticated) and request.method in {"GET", "HEAD"}:
        query = request.query_string.decode("latin-1")
        name = request.path.rpartition("/")[2]
        return redirect_to("login", next=f"{name or './'}?{query}" if query else name)
    kind = choose_problem_kind(error)
    subpath_match = _PATH_BELOW_PAGE.fullmatch(request.path)
    if subpath_match and kind.slug == "no-such-page" and not request.url_rule and request.method in {"GET", "HEAD"}:
        # A slash after a page's name leads here. Links are relative to /ui/ and would break, so redirect to the page.
        query = request.query_string.decode("latin-1")
        target = "../" * subpath_match[2].count("/") + subpath_match[1]
        return redirect_to(f"{target}?{query}" if query else target)
    try:
        viewer = await get_current_viewer()
    except AcmeManagerError:
        viewer = None
    is_starting = isinstance(error, StillStarting) and request.method in {"GET", "HEAD"}
    response = await render_page(
        "starting.html" if is_starting else "problem.html",
        viewer,
        failure=error,
        kind=kind,
        owner=parse_query(CommonPageQuery).owner,
        query_string=urlencode(list_sent_parameters()),
        starting=error,
        request_id=request.request_id,
        continue_url=g.get("continue_url", ""),
        omitted_fields=g.get("omitted_fields", ()),
    )
    for name in ("Retry-After", "Allow"):
        if value := problem_document.headers.get(name):
            response.headers[name] = value
    return response


class ConfirmationRequired(InputRejected):
    """A valid form must be submitted a second time. Pages show this error as a warning."""

    heading = "Confirm this change"


def format_error_for_template(error: BaseException) -> dict[str, Any]:
    """Return an error as templates show it: title, detail, remedy, and messages by field."""
    if isinstance(error, AddressesUnconfirmed):
        question = ConfirmationRequired(f"Nothing was changed yet. To monitor {error.devices}, confirm below.")
        return format_error_for_template(question) | {
            "title": "Monitor a device on the LAN?",
            "remedy": "",
            "unconfirmed_addresses": error.addresses,
        }
    kind = choose_problem_kind(error)
    title = kind.title
    remedy = kind.render_remedy(is_admin=current_request().is_from_admin)
    if isinstance(error, StillStarting):
        title = "This server is starting"
        remedy = "Try again in a few seconds."
    if isinstance(error, ConfirmationRequired):
        title = error.heading
    has_public_message = isinstance(error, AcmeManagerError) and str(error)
    validation_errors = error.validation_errors if isinstance(error, InvalidRequest) else ()
    detail = (
        redact_request_credentials(str(error), current_request(), current_services().access.tokens)
        if has_public_message
        else ""
    )
    if isinstance(error, AdministratorsOnly):  # the message repeats the title and the remedy
        detail = ""
    if isinstance(error, UndecidedCredentials):  # the API's message has IDs and field names
        detail = "Nothing was changed, because a credential is in use, or may be. Decide for each credential below."
    if isinstance(error, RateLimited):  # programs rely on the seconds in the API's message
        detail = re.sub(r"retry after \d+s$", f"try again in {format_approximate_duration(error.retry_after)}", detail)
    if error is current_request().error_without_effect and "Nothing was changed" not in detail:
        remedy = f"Nothing was changed. {remedy}"
    return {
        "title": title,
        "detail": detail,
        "remedy": remedy,
        "severity": "warn" if isinstance(error, ConfirmationRequired) else "bad",
        "fields": {
            field_error.where: simplify_validation_message(field_error.message).removeprefix(f"'{field_error.where}' ")
            for field_error in validation_errors
            if field_error.where
        },
        "others": [field_error.message for field_error in validation_errors if not field_error.where],
        "changes": error.changes if isinstance(error, EditConflict) else (),
    }


def simplify_validation_message(message: str) -> str:
    """Return a message about a parameter as it is shown next to its field."""
    text = _MISSING_PARAMETER_MESSAGE.sub("this field is required", _INVALID_PARAMETER_PREFIX.sub("", message))
    text = _INVALID_LABEL_NAMES.sub(r"\1 is not a valid label name: ", text)
    for original, replacement in _MESSAGE_REPLACEMENTS.items():
        text = text.replace(original, replacement)
    return text


async def wait_for_replication(is_present: Callable[[], object]) -> None:
    """After a form submission, wait a few seconds until the change has reached this node.

    The callback returns a true value once it has, and may raise NotFound until then. After the timeout, the page itself
    reports that the object was not found.
    """
    if not parse_query(CommonPageQuery).flash:
        return
    signals = current_services().activity.signals
    with trio.move_on_after(_REPLICATION_TIMEOUT_SECONDS):
        while True:
            sequence = signals.next_sequence_number()
            with suppress(NotFound):
                if is_present():
                    return
            await signals.wait_for_changed_topics(sequence, None, _REPLICATION_TIMEOUT_SECONDS)
