"""The usage of this server's order rate limits that a viewer may see."""

from __future__ import annotations

from datetime import datetime
from operator import attrgetter

from acme_manager.actions.access.viewer import Viewer
from acme_manager.domain.certificates.names import normalize_for_search
from acme_manager.domain.text.search import matches_search_terms, parse_search_terms
from acme_manager.http_server.requests.request import current_services
from acme_manager.services.limits.rate_limits import Usage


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
