"""`/api/v1/rate-limits`: how much of this server's order rate limit each certificate has used."""

from __future__ import annotations

from functools import partial
from operator import attrgetter

import msgspec
from quart import Blueprint, Response

from acme_manager.domain.times import format_rfc3339
from acme_manager.server.actions.access.permissions import require_viewer
from acme_manager.server.actions.limits import search_rate_limit_windows
from acme_manager.server.actions.schemas import CertificateReference, build_certificate_reference
from acme_manager.server.http_server.openapi import ANY_CALLER, describe_route
from acme_manager.server.http_server.requests.query import SearchParameter, parse_query
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.paging import PageQuery, paginate_as_json
from acme_manager.server.services.limits.order_limits import Usage

routes = Blueprint("order_rate_limits", __name__, url_prefix="/api/v1/rate-limits")


class RateLimitWindowResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The number of `orders` for a certificate in the current window. Times are in RFC 3339."""

    certificate: CertificateReference
    orders: int
    max_orders: int
    window_start: str
    window_end: str


class RateLimitQuery(PageQuery, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/rate-limits`."""

    q: SearchParameter = ""


@routes.get("")
@describe_route(
    {200: list[RateLimitWindowResponse]}, query=RateLimitQuery, security=ANY_CALLER, problems=(400, 401, 403, 503)
)
async def list_rate_limit_windows() -> Response:
    """List the usage of this server's order rate limit.

    The certificate that is closest to its limit comes first. `/api/v1/issuers` shows the rate limits of the CAs.
    """
    viewer = await require_viewer()
    list_windows = partial(
        search_rate_limit_windows, viewer, parse_query(RateLimitQuery).q, current_services().clock.now()
    )
    return await paginate_as_json(list_windows, attrgetter("sort_key"), _convert_usage)


def _convert_usage(usage: Usage) -> RateLimitWindowResponse:
    return RateLimitWindowResponse(
        certificate=build_certificate_reference(usage.id),
        orders=usage.request_count,
        max_orders=usage.max_requests,
        window_start=format_rfc3339(usage.start),
        window_end=format_rfc3339(usage.end()),
    )
