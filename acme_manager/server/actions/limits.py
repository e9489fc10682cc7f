"""The usage of this server's order rate limits that a viewer may see."""

from __future__ import annotations

import math
from datetime import datetime
from operator import attrgetter

import msgspec

from acme_manager.domain.certificates.names import normalize_for_search
from acme_manager.domain.text.search import matches_search_terms, parse_search_terms
from acme_manager.domain.times import format_go_time
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.limits.order_limits import Usage


class RateLimitUsageResponse(msgspec.Struct, frozen=True, kw_only=True):
    """An owner's usage of this server's order rate limit for one certificate.

    Times look like `2025-02-09 11:09:01 +0000 UTC`. `Remaining` is the time until the rate limit window ends: `1h5m`,
    `5m10s`, `10s`, or `expired`.
    """

    Owner: str
    Issuer: str
    Domain: str
    Name: str
    RequestCount: int
    MaxRequests: int
    WindowStart: str
    WindowEnd: str
    Remaining: str


def search_rate_limit_windows(viewer: Viewer, text: str, now: datetime) -> list[Usage]:
    """Return the current windows of the certificates that match a search text, fullest first."""
    words = parse_search_terms(text)
    current_windows = [
        usage for usage in current_services().limits.rate_limits.list(viewer.read_access) if usage.end() > now
    ]
    matching_windows = [
        usage for usage in current_windows if matches_search_terms(words, normalize_for_search(usage.id.key))
    ]
    matching_windows.sort(key=attrgetter("sort_key"))
    return matching_windows


def build_rate_limit_usage_response(usage: Usage, now: datetime) -> RateLimitUsageResponse:
    """Return the usage with the Go program's field names."""
    return RateLimitUsageResponse(
        Owner=usage.owner,
        Issuer=usage.issuer,
        Domain=usage.domain,
        Name=usage.name,
        RequestCount=usage.request_count,
        MaxRequests=usage.max_requests,
        WindowStart=format_go_time(usage.start),
        WindowEnd=format_go_time(usage.end()),
        Remaining=_format_remaining_time((usage.end() - now).total_seconds()),
    )


def _format_remaining_time(seconds: float) -> str:
    """Return the time left as `1h5m`, `5m10s`, `10s`, or `expired`."""
    if seconds <= 0:
        return "expired"
    minutes, remaining_seconds = divmod(math.ceil(seconds), 60)
    if minutes >= 60:
        return f"{minutes // 60}h{minutes % 60}m"
    return f"{minutes}m{remaining_seconds}s" if minutes else f"{remaining_seconds}s"
