"""`/ui/certificates`: the table of all certificates, also as CSV and in the Go implementation's JSON format."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Annotated, Any

import msgspec
from msgspec.structs import replace
from quart import Blueprint, Response

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.key_labels import format_key_type
from acme_manager.domain.certificates.labels import parse_label_filter
from acme_manager.domain.certificates.titles import build_page_url, reveal_hidden_whitespace
from acme_manager.domain.health.certificate_status import DEPLOYMENT_BADGES
from acme_manager.domain.health.condition import ConditionCode
from acme_manager.domain.health.health import HealthLevel
from acme_manager.domain.health.reasons import REASON_LABELS, parse_reason_filter
from acme_manager.domain.orders.http_challenge import format_challenge
from acme_manager.domain.text.go_json import JsonFragments, append_json_members
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.certificates.details import get_effective_challenge
from acme_manager.server.actions.certificates.listing import encode_certificate_metadata
from acme_manager.server.actions.certificates.table import (
    COLUMNS,
    DEPLOYMENT_COLUMN,
    CertificateTableColumn,
    make_certificates_csv,
)
from acme_manager.server.http_server.requests.query import (
    DEFAULT_IF_INVALID,
    describe_choices,
    describe_sort_choices,
    parse_query,
)
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import stream_encoded_json_list
from acme_manager.server.services.monitoring.catalogue.row import (
    AUTOMATION_LEVELS,
    FILTER_PROPERTIES,
    SORT_KEYS,
    WEAKNESSES,
)
from acme_manager.server.services.monitoring.catalogue.views import CatalogueQuery, FilterFacets
from acme_manager.server.web.access.approvals import list_queued_request_rows
from acme_manager.server.web.access.login import set_cookie
from acme_manager.server.web.access.viewer import get_current_viewer
from acme_manager.server.web.bulk_operations import quote_owner_name
from acme_manager.server.web.rendering.features import get_features_in_use, shows_list_tools
from acme_manager.server.web.rendering.filters import count_conditions_by_label
from acme_manager.server.web.rendering.page import render_page, wants_json
from acme_manager.server.web.rendering.paging import parse_page_request

routes = Blueprint("ui_certificates", __name__, url_prefix="/ui")

_MAX_FAILED_REQUESTS = 5
_COLUMNS_COOKIE = "acme_manager_columns"
_COOKIE_LIFETIME_SECONDS = 365 * 86400
_UNLIMITED = 10**9
_MAX_SELECTED_SERIALS = 5000
PAGE_SIZES = (25, 50, 100, 200)
DEFAULT_PAGE_SIZE = 50
LINK_ONLY_FILTERS: Mapping[str, str] = {
    "reason": "Reason",
    "weakness": "Weakness",
    "automation": "Automation",
    "lifetime": "Lifetime",
    "profile": "Profile",
    "issued_by": "Issued by",
    "key": "Key created by",
    "client": "Renewed by",
    "reported": "Reported by a host",
    "expires": "Expires between",
    "expired": "Expired, or expired on a host",
}
"""The labels of the filters that are shown only if they are set. The Overview and the reports link to them."""

_FILTERS = (
    "q",
    "condition",
    "health",
    "deployment",
    "issuer",
    "owner",
    "key_type",
    "challenge",
    "label",
    "expiring",
    *LINK_ONLY_FILTERS,
)
_SELECTOR_FIELDS = {"issuer": "issuers", "owner": "owners", "key_type": "key_types"}  # as bulk operations name them
_EXPIRY_FILTER_DAYS = (7, 14, 30, 60, 90)
_DEFAULT_COLUMNS = ("domain", "condition", "deployment", "expires", "issuer", "key_type", "owner", "labels")
_ALL_COLUMNS = {**COLUMNS, DEPLOYMENT_COLUMN.key: DEPLOYMENT_COLUMN}
_COLUMN_ORDER = tuple(dict.fromkeys((*_DEFAULT_COLUMNS, *_ALL_COLUMNS)))

FilterOptions = Sequence[tuple[str, str]]


class CertificateTableQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of `/ui/certificates` and `/ui/certificates-csv`."""

    q: str = ""
    condition: Sequence[ConditionCode] = ()
    health: Annotated[str, describe_choices("Only this health level", HealthLevel)] = ""
    reason: str = ""
    issuer: str = ""
    owner: str = ""
    key_type: str = ""
    challenge: str = ""
    profile: str = ""
    issued_by: str = ""
    key: str = ""
    client: str = ""
    lifetime: str = ""
    deployment: str = ""
    automation: str = ""
    label: str = ""
    weakness: Annotated[str, describe_choices("Only certificates with this weakness", WEAKNESSES)] = ""
    reported: bool | None = None
    expired: Annotated[bool, DEFAULT_IF_INVALID] = False
    expiring: int | None = None
    expires: str = ""
    sort: Annotated[str, describe_sort_choices("The column to sort by", SORT_KEYS)] = ""
    offset: int = 0
    limit: int | None = None
    columns: Sequence[str] = ()
    select_all: bool = False
    remember: str | None = None


@routes.get("/certificates")
async def show_certificates_page() -> Response:
    """Show the table, or return JSON records: all matches, or one page if the request has a `limit`."""
    viewer = await get_current_viewer()
    request = current_request()
    if wants_json():
        return await _list_certificates_as_json(viewer)
    try:
        table_query = parse_query(CertificateTableQuery)
        query = replace(_build_catalogue_query(table_query), after=parse_page_request(table_query.sort).after)
        query_error = None
    except InvalidRequest as error:
        table_query = CertificateTableQuery()
        query = _build_catalogue_query(table_query)
        query_error = str(error)
    result = await current_services().monitoring.catalogue.certificates.query_page(viewer.read_access, query)
    filters = _extract_active_filters(table_query)
    requested_columns = ",".join(table_query.columns)
    columns = parse_selected_columns(requested_columns or request.cookies.get(_COLUMNS_COOKIE, ""), viewer.sees_all)
    requested_columns = ",".join(columns) if requested_columns else ""  # for links
    link_parameters = filters | {"columns": requested_columns}
    offers_owner_column = viewer.sees_all and (get_features_in_use().owners or "owner" in columns)
    all_matches_fields = None
    if viewer.admin and table_query.select_all:
        all_matches_fields = await _build_fields_for_all_matches(query, result.total, is_filtered=bool(filters))
    failed_requests = []
    if not shows_list_tools():
        catalogue = current_services().monitoring.catalogue.certificates
        failed_requests = await catalogue.list_failed_first_requests(viewer.read_access, _MAX_FAILED_REQUESTS)
    response = await render_page(
        "certificates/list.html",
        viewer,
        failed_requests=failed_requests,
        results=result,
        pending_count=sum(row.is_waiting for row in await list_queued_request_rows(viewer)),
        deletions_link=build_page_url("certificates-deleted", q=query.q) if viewer.has_scope(Scope.READ) else "",
        query=query,
        query_error=query_error,
        requested_sort=table_query.sort,
        filters=filters,
        select_filters=_build_select_filters(viewer, result.facets, filters),
        link_only_filters=LINK_ONLY_FILTERS if viewer.sees_all else {"owner": "Owner", **LINK_ONLY_FILTERS},
        filter_value_labels={
            "automation": AUTOMATION_LEVELS,
            "weakness": {code: weakness.description for code, weakness in WEAKNESSES.items()},
            "reason": {table_query.reason: ", ".join(sorted({REASON_LABELS[code] for code in query.reasons}))},
        },
        condition_tabs=count_conditions_by_label(result.counts),
        link_parameters=link_parameters | {"limit": query.limit if query.limit != DEFAULT_PAGE_SIZE else None},
        sort=f"-{query.sort}" if query.descending else query.sort,
        columns=[_ALL_COLUMNS[key] for key in columns],
        column_options=[(column.key, column.label) for column in list_available_columns(offers_owner_column)[1:]],
        page_size_options=[(size, size) for size in sorted({*PAGE_SIZES, query.limit})],
        select_all=table_query.select_all,
        all_matches_fields=all_matches_fields,
        count_hosts=current_services().hosts.reports.count_hosts_with_certificate,
        key_hosts=_find_distinguishing_key_hosts([entry.certificate for entry in result.rows]),
        lookalikes=current_services().access.owners.find_confusable_owners() if viewer.sees_all else {},
        find_lookalike_names=lambda certificate: current_services().certificates.actions.find_confusable_names(
            certificate, viewer.read_access
        ),
        may_create=viewer.has_scope(Scope.CREATE),
    )
    if requested_columns and table_query.remember is not None:  # chosen by this user, not by a shared link
        set_cookie(response, _COLUMNS_COOKIE, requested_columns, _COOKIE_LIFETIME_SECONDS)
    return response


def _find_distinguishing_key_hosts(certificates: Sequence[Certificate]) -> dict[str, str]:
    """Return by key the host that holds the key of each certificate whose primary name another row has too."""
    key_holders = current_services().orders.key_holders
    counts = Counter(certificate.domain for certificate in certificates)
    return {
        certificate.key: key_holders.find_host_name(certificate.key_token)
        for certificate in certificates
        if counts[certificate.domain] > 1
    }


def _build_select_filters(
    viewer: Viewer, facets: FilterFacets, active_filters: Mapping[str, Any]
) -> list[tuple[str, str, FilterOptions]]:
    """Return the name, label and options of each filter that has known values."""

    def list_options(counts: Mapping[str, int], format_value: Callable[[str], str] = str) -> FilterOptions:
        return [(value, format_value(value)) for value in counts if value]

    filters: list[tuple[str, str, FilterOptions]] = [
        ("health", "Health", [(level, level.label) for level in HealthLevel]),
        ("deployment", "Deployment", [(state, label) for state, (_, label) in DEPLOYMENT_BADGES.items()]),
        ("expiring", "Expires", [(str(days), f"Within {days} days") for days in _EXPIRY_FILTER_DAYS]),
        ("issuer", "Issuer", list_options(facets.issuers)),
        ("key_type", "Key type", list_options(facets.key_types, format_key_type)),
    ]
    if viewer.sees_all and (get_features_in_use().owners or "owner" in active_filters):
        filters.append(("owner", "Owner", list_options(facets.owners, reveal_hidden_whitespace)))
    challenges = list_options(facets.challenges, format_challenge)
    if len(challenges) > 1 or "challenge" in active_filters:
        filters.append(("challenge", "Challenge", challenges))
    return filters


async def _list_certificates_as_json(viewer: Viewer) -> Response:
    table_query = parse_query(CertificateTableQuery)
    query = _build_catalogue_query(table_query, max_limit=_UNLIMITED)
    query = query if table_query.limit is not None else replace(query, limit=_UNLIMITED)
    if query == CatalogueQuery(limit=_UNLIMITED):  # without filters, it is faster not to determine each one's condition
        certificates = current_services().certificates.actions.list(viewer.read_access)
        total = len(certificates)
    else:
        result = await current_services().monitoring.catalogue.certificates.query_page(viewer.read_access, query)
        certificates = [entry.certificate for entry in result.rows]
        total = result.total
    response = stream_encoded_json_list(iter_legacy_certificate_records(certificates, viewer))
    response.headers["X-Total-Count"] = str(total)
    return response


@routes.get("/certificates-csv")
async def export_certificates_csv() -> Response:
    """Return all matches as CSV, with every column."""
    viewer = await get_current_viewer()
    query = replace(_build_catalogue_query(parse_query(CertificateTableQuery)), offset=0, limit=_UNLIMITED)
    result = await current_services().monitoring.catalogue.certificates.query_page(viewer.read_access, query)
    return make_certificates_csv(result.rows)


def iter_legacy_certificate_records(certificates: Sequence[Certificate], viewer: Viewer) -> Iterator[JsonFragments]:
    """Yield records as in the Go original's `/certificates`, with `renewal` as in `/api/v1/certificate/metadata`."""
    for certificate, line in zip(
        certificates, encode_certificate_metadata(certificates, viewer.read_access), strict=True
    ):
        dns, http = get_effective_challenge(certificate, current_services().issuers)
        yield append_json_members(line, {"EffectiveDNSChallenge": dns, "EffectiveHTTPChallenge": http})


def _build_catalogue_query(query: CertificateTableQuery, *, max_limit: int = PAGE_SIZES[-1]) -> CatalogueQuery:
    """Translate the filters, the sort order and the page for the catalogue. Raises InvalidRequest."""
    return CatalogueQuery(
        q=query.q,
        conditions=frozenset(query.condition),
        reasons=parse_reason_filter(query.reason),
        labels=parse_label_filter(query.label.split(",")),
        expired=query.expired,
        expiring=query.expiring,
        expires=_parse_expiry_range(query.expires),
        traits={name: getattr(query, name) for name in FILTER_PROPERTIES if getattr(query, name)},
        weakness=query.weakness,
        reported=query.reported,
        sort=query.sort.removeprefix("-") or "condition",
        descending=query.sort.startswith("-"),
        offset=query.offset,
        limit=DEFAULT_PAGE_SIZE if query.limit is None else min(max(query.limit, 1), max_limit),
    )


def _extract_active_filters(query: CertificateTableQuery) -> dict[str, Any]:
    """Return the filters that are set, as the toolbar shows them and as links keep them."""
    filters = {name: getattr(query, name) for name in _FILTERS}
    filters["condition"] = query.condition[0] if len(query.condition) == 1 else query.condition
    filters["expired"] = "yes" if query.expired else ""
    if query.reported is not None:
        filters["reported"] = "yes" if query.reported else "no"
    if query.expiring is not None:
        filters["expiring"] = str(query.expiring)
    return {name: value for name, value in filters.items() if value}


def query_to_bulk_selector(query: CatalogueQuery) -> Mapping[str, Sequence[str]] | None:
    """Return a query as the selector of a bulk operation, or None if the query is empty or cannot be expressed."""
    unsupported_filters = (query.q, query.conditions, query.traits.keys() - _SELECTOR_FIELDS.keys(), query.weakness)
    if (
        any(unsupported_filters)
        or query.reasons
        or query.expired
        or (query.expiring, query.expires, query.reported) != (None, None, None)
    ):
        return None
    fields = {
        _SELECTOR_FIELDS[name]: [quote_owner_name(value) if name == "owner" else value]
        for name, value in query.traits.items()
    }
    if query.labels:
        fields["labels"] = [name if value is None else f"{name}={value}" for name, value in query.labels]
    return fields or None


async def _build_fields_for_all_matches(
    query: CatalogueQuery, total: int, *, is_filtered: bool
) -> Mapping[str, str] | None:
    """Return the fields of a bulk form that select all matches.

    Return None if there are too many matches to list, and bulk operations don't support one of the filters.
    """
    if not is_filtered:
        return {"all": "on"}
    selector = query_to_bulk_selector(query)
    if selector:
        return {name: ",".join(values) for name, values in selector.items()}
    if total > _MAX_SELECTED_SERIALS:
        return None
    all_pages = replace(query, offset=0, after=None, limit=_UNLIMITED)
    matches = await current_services().monitoring.catalogue.certificates.query_page(ALL_CERTIFICATES, all_pages)
    return {"serials": ",".join(entry.certificate.serial for entry in matches.rows if entry.certificate.serial)}


def _parse_expiry_range(text: str) -> tuple[float, float] | None:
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


def list_available_columns(sees_all_owners: bool) -> Sequence[CertificateTableColumn]:
    """Return the columns that a viewer can see, in table order. The first is the name."""
    return [_ALL_COLUMNS[key] for key in _COLUMN_ORDER if sees_all_owners or key != "owner"]


def _choose_default_columns() -> set[str]:
    uses = get_features_in_use()
    is_used = {"owner": uses.owners, "labels": uses.labels}
    return {key for key in _DEFAULT_COLUMNS if is_used.get(key, True)}


def parse_selected_columns(column_list: str, sees_all_owners: bool) -> Sequence[str]:
    """Return the name and the valid columns in a comma-separated list, or else the default columns."""
    available = [column.key for column in list_available_columns(sees_all_owners)]
    requested = set(column_list.split(",")).intersection(available) or _choose_default_columns()
    return [key for key in available if key in requested or key == "domain"]
