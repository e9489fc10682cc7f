"""`/ui/certificates`: the table of all certificates, also as CSV and in the Go implementation's JSON format."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime
from operator import attrgetter
from typing import Any

import msgspec
from msgspec.structs import replace
from quart import Blueprint, Response
from werkzeug.datastructures import MultiDict

from acme_manager.api.listing import read_lines
from acme_manager.api.request import current_request, services
from acme_manager.api.responses import answer_lines
from acme_manager.domain.certificate import FIELDS, FURTHER, Certificate
from acme_manager.domain.condition import CODES
from acme_manager.domain.go_json import Line, extend
from acme_manager.domain.labels import wanted_labels
from acme_manager.domain.times import rfc3339
from acme_manager.domain.token import Scope
from acme_manager.errors import InvalidRequest
from acme_manager.services.catalogue.row import SORT_KEYS, TRAITS, WEAKNESSES
from acme_manager.services.catalogue.views import CatalogueEntry, CatalogueQuery
from acme_manager.services.issuers.issuers import Issuers
from acme_manager.web.approvals import visible_queue
from acme_manager.web.bulk_operations import quoted
from acme_manager.web.filters import by_label, moment
from acme_manager.web.login import set_cookie
from acme_manager.web.page import csv_file, page, wants_json
from acme_manager.web.viewer import Viewer, find_viewer

routes = Blueprint("ui_certificates", __name__, url_prefix="/ui")

_COOKIE = "acme_manager_columns"
_YEAR = 365 * 86400
_ALL = 10**9
LIMITS = (25, 50, 100, 200)
DEFAULT_LIMIT = 50
RARE: Mapping[str, str] = {
    "weakness": "Weakness",
    "lifetime": "Lifetime",
    "profile": "Profile",
    "issued_by": "Issued by",
    "key": "Key created by",
    "client": "Renewed by",
    "reported": "Reported by a host",
    "expires": "Expires between",
}
"""The labels of the filters that the form does not offer. The Insights page links to them."""

_FILTERS = ("q", "condition", "issuer", "owner", "key_type", "challenge", "label", "expiring", *RARE)
_SELECTED = {"issuer": "issuers", "owner": "owners", "key_type": "key_types"}  # as bulk operations name them
_REPORTED = {"yes": True, "no": False, "": None}
_DIGITS = 9
Cell = Callable[[CatalogueEntry], Any]


@routes.get("/certificates")
async def certificates() -> Response:
    """Show the table, or return JSON records: all matches, or one page if the request has a `limit`."""
    viewer = await find_viewer()
    request = current_request()
    if wants_json():
        return await _records(viewer)
    try:
        query = parse_query(request.args)
        query_error = None
    except InvalidRequest as error:
        query = parse_query(type(request.args)())
        query_error = str(error)
    result = await services().catalogue.rows(viewer.read_access, query)
    filters = filters_of(request.args)
    requested_columns = ",".join(request.args.getlist("columns"))
    columns = chosen(requested_columns or request.cookies.get(_COOKIE, ""), viewer.sees_all)
    requested_columns = ",".join(columns) if requested_columns else ""  # for links
    link_parameters = filters | {"columns": requested_columns}
    response = await page(
        "certificates.html",
        viewer,
        found=result,
        queued=[request for request in visible_queue(viewer) if not request.error],
        query=query,
        wrong=query_error,
        filters=filters,
        kept=link_parameters | {"limit": query.limit if query.limit != DEFAULT_LIMIT else None},
        sort=f"-{query.sort}" if query.descending else query.sort,
        columns=[COLUMNS[key] for key in columns],
        offered=offered(viewer.sees_all),
        conditions=by_label(result.counts),
        limits=LIMITS,
        selection=selection_of(query),
        rare=RARE if viewer.sees_all else {"owner": "Owner", **RARE},
        weak={code: weakness.sentence for code, weakness in WEAKNESSES.items()},
        hosts=services().reports.of,
        lookalikes=services().owners.lookalikes() if viewer.sees_all else {},
        alike=lambda certificate: services().certificates.lookalikes(certificate, viewer.read_access),
        may_create=viewer.may(Scope.CREATE),
    )
    if (
        requested_columns and "remember" in request.args
    ):  # only for the user who chose the columns, not via a shared link
        set_cookie(response, _COOKIE, requested_columns, _YEAR)
    return response


async def _records(viewer: Viewer) -> Response:
    args = current_request().args
    query = parse_query(args, most=_ALL)
    query = query if args.get("limit") else replace(query, limit=_ALL)
    if query == CatalogueQuery(limit=_ALL):  # without filters, it is faster not to determine each one's condition
        certificates = services().certificates.list(viewer.read_access)
        total = len(certificates)
    else:
        result = await services().catalogue.rows(viewer.read_access, query)
        certificates = [entry.certificate for entry in result.rows]
        total = result.total
    response = answer_lines(original_lines(certificates, viewer))
    response.headers["X-Total-Count"] = str(total)
    return response


@routes.get("/certificates-csv")
async def export() -> Response:
    """Return all matches as CSV, with every column."""
    viewer = await find_viewer()
    query = replace(parse_query(current_request().args), offset=0, limit=_ALL)
    result = await services().catalogue.rows(viewer.read_access, query)
    rows = ([column.text(entry) for column in _EXPORTED] for entry in result.rows)
    return csv_file("certificates", [column.key for column in _EXPORTED], rows)


def original_lines(certificates: Sequence[Certificate], viewer: Viewer) -> Iterator[Line]:
    """Yield records as in the Go original's `/certificates`, with `renewal` as in `/api/v1/certificate/metadata`."""
    for certificate, line in zip(certificates, read_lines(certificates, viewer.read_access), strict=True):
        dns, http = effective_challenge(certificate, services().issuers)
        yield extend(line, {"EffectiveDNSChallenge": dns, "EffectiveHTTPChallenge": http})


def effective_challenge(certificate: Certificate, issuers: Issuers) -> tuple[str, str]:
    """Return the effective `dns_challenge` and `http_challenge`: its own, else its issuer's. At most one is set."""
    try:
        return issuers.choice(certificate)
    except InvalidRequest:  # the issuer is not configured, or has no default challenge
        return "", ""


def parse_query(args: MultiDict[str, str], *, most: int = LIMITS[-1]) -> CatalogueQuery:
    """Read the query string, ignoring empty and unknown parameters. Raises InvalidRequest."""
    sort = args.get("sort", "")
    if sort and sort.removeprefix("-") not in SORT_KEYS:
        raise InvalidRequest(
            f"'sort' must be one of {', '.join(SORT_KEYS)}, optionally prefixed with '-' for descending order", "sort"
        )
    codes = {code.value: code for code in CODES}
    conditions = [text for text in args.getlist("condition") if text]
    unknown = [text for text in conditions if text not in codes]
    if unknown:
        raise InvalidRequest(f"'condition' must be one of {', '.join(codes)}, not '{unknown[0]}'", "condition")
    weakness = args.get("weakness", "")
    reported = args.get("reported", "")
    if weakness and weakness not in WEAKNESSES:
        raise InvalidRequest(f"'weakness' must be one of {', '.join(WEAKNESSES)}", "weakness")
    if reported not in _REPORTED:
        raise InvalidRequest("'reported' must be yes or no", "reported")
    return CatalogueQuery(
        q=args.get("q", ""),
        conditions=frozenset(codes[text] for text in conditions),
        labels=wanted_labels(args.get("label", "").split(",")),
        expiring=_number(args, "expiring", None),
        expires=_span(args.get("expires", "")),
        traits={name: args[name] for name in TRAITS if args.get(name)},
        weakness=weakness,
        reported=_REPORTED[reported],
        sort=sort.removeprefix("-") or "condition",
        descending=sort.startswith("-"),
        offset=_number(args, "offset", 0) or 0,
        limit=min(max(_number(args, "limit", DEFAULT_LIMIT) or 0, 1), most),
    )


def filters_of(args: MultiDict[str, str]) -> dict[str, Any]:
    """Return the filters that are set, for links that keep them."""
    filters: dict[str, Any] = {name: args.get(name, "") for name in _FILTERS if args.get(name, "")}
    conditions = [text for text in args.getlist("condition") if text]
    if len(conditions) > 1:
        filters["condition"] = conditions
    return filters


def selection_of(query: CatalogueQuery) -> Mapping[str, Sequence[str]] | None:
    """Return a query as the selector of a bulk operation, or None if the query is empty or cannot be expressed."""
    unsupported_filters = (query.q, query.conditions, query.traits.keys() - _SELECTED.keys(), query.weakness)
    if any(unsupported_filters) or (query.expiring, query.expires, query.reported) != (None, None, None):
        return None
    fields = {_SELECTED[name]: [quoted(value) if name == "owner" else value] for name, value in query.traits.items()}
    if query.labels:
        fields["labels"] = [name if value is None else f"{name}={value}" for name, value in query.labels]
    return fields or None


def _span(text: str) -> tuple[float, float] | None:
    """Read two times in RFC 3339 with a slash between them (ISO 8601-1, 5.5)."""
    if not text:
        return None
    try:
        first, last = (datetime.fromisoformat(timestamp).timestamp() for timestamp in text.split("/"))
    except (ValueError, OverflowError):
        raise InvalidRequest(
            "'expires' must be a time range, such as 2026-12-24T00:00:00Z/2026-12-31T00:00:00Z", "expires"
        ) from None
    return first, last + 1


def _number(args: MultiDict[str, str], name: str, otherwise: int | None) -> int | None:
    text = args.get(name, "").strip()
    if not text:
        return otherwise
    if not (text.isascii() and text.isdigit()) or len(text) > _DIGITS:
        raise InvalidRequest(f"'{name}' must be a whole number with at most {_DIGITS} digits", name)
    return int(text)


class Column(msgspec.Struct, frozen=True, kw_only=True):
    """A column of the certificate table.

    `sort` is a name in SORT_KEYS (catalogue/row.py), or empty if the column is not sortable. `text` returns the value
    for exports.
    """

    key: str
    label: str
    text: Cell
    sort: str = ""
    chosen: bool = False  # shown by default
    everybody: bool = True  # False hides the column from single owners, for whom it never varies


def _of(field: str) -> Cell:
    read: Callable[[Certificate], Any] = attrgetter(field)
    return lambda entry: read(entry.certificate)


def _instant(field: str) -> Cell:
    def format_timestamp_cell(entry: CatalogueEntry) -> str:
        value = getattr(entry.certificate, field)
        timestamp = moment(value)
        return rfc3339(timestamp) if timestamp is not None else str(value or "")

    return format_timestamp_cell


_LABELS = {field.name: field.label for field in FIELDS}


def _field(name: str, text: Cell | None = None, *, chosen: bool = False, everybody: bool = True) -> Column:
    get_value = text or _of(name)
    return Column(key=name, label=_LABELS[name], text=get_value, sort=name, chosen=chosen, everybody=everybody)


COLUMNS: Mapping[str, Column] = {
    column.key: column
    for column in (
        Column(key="condition", label="Status", text=lambda entry: entry.condition.code, sort="condition", chosen=True),
        _field("domain", chosen=True),
        _field("name"),
        _field("san"),
        _field("issuer", chosen=True),
        _field("owner", chosen=True, everybody=False),
        _field("expires", _instant("expires"), chosen=True),
        Column(
            key="due",
            label="Next renewal",
            text=lambda entry: rfc3339(entry.plan.due) if entry.plan else "",
            sort="due",
            chosen=True,
        ),
        _field("labels", chosen=True),
        Column(key="challenge", label="Challenge", text=lambda entry: entry.challenge, sort="challenge"),
        _field("key_type", lambda entry: entry.key_type),
        _field("encryption"),
        _field("profile"),
        _field("serial"),
        _field("bundle"),
        _field("days"),
        _field("renewal_days"),
        _field("renewal_date", _instant("renewal_date")),
        _field("renewal_count"),
        Column(key="issued", label="Issued", text=_instant("issued_at"), sort="issued"),
        _field("updated_at", _instant("updated_at")),
        Column(key="hosts", label="Hosts", text=lambda entry: len(services().reports.of(entry.id))),
        _field("acme_client"),
        *(_field(field.name) for field in FURTHER),
    )
}

_MORE = (
    Column(
        key="reason", label="Reason for the next renewal", text=lambda entry: entry.plan.reason if entry.plan else ""
    ),
    Column(key="sentence", label="Status details", text=lambda entry: entry.condition.sentence),
    _field("fingerprint"),
    _field("issued_by", lambda entry: entry.certificate.actual_issuer),
)
_EXPORTED = (*COLUMNS.values(), *_MORE)


def offered(everybody: bool) -> Sequence[Column]:
    """Return the columns that a viewer can choose from."""
    return [column for column in COLUMNS.values() if everybody or column.everybody]


def chosen(text: str, everybody: bool) -> Sequence[str]:
    """Return the valid columns in a comma-separated list, in table order, or else the default columns."""
    requested = set(text.split(","))
    available = offered(everybody)
    return [column.key for column in available if column.key in requested] or [
        column.key for column in available if column.chosen
    ]
