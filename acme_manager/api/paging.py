"""Filters and pagination of lists: `limit`, `offset`, and the headers `X-Total-Count` and `Link`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Annotated, Any, NamedTuple, TypeVar

import msgspec
from msgspec import Meta
from quart import Response

from acme_manager.api.listing import format_page_links
from acme_manager.api.query import MAX_INTEGER_PARAMETER, parse_query
from acme_manager.api.request import current_request
from acme_manager.api.responses import stream_json_list

T = TypeVar("T")


class PageQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query parameters that select a page of a list."""

    limit: Annotated[
        int, Meta(ge=0, le=MAX_INTEGER_PARAMETER, description="Maximum number of entries per page; 0 means all")
    ] = 0
    offset: Annotated[int, Meta(ge=0, le=MAX_INTEGER_PARAMETER, description="Number of entries to skip")] = 0


class Page(NamedTuple):
    """The requested part of a list. A `limit` of None means all entries."""

    offset: int
    limit: int | None

    def select(self, items: Sequence[T]) -> Sequence[T]:
        """Return the items on this page."""
        return items[self.offset : None if self.limit is None else self.offset + self.limit]


def parse_page() -> Page:
    """Return the page that the current request asks for. Raises InvalidRequest."""
    query = parse_query(PageQuery)
    return Page(offset=query.offset, limit=query.limit or None)


def paged_json_response(entries: Iterable[Any], total: int, page: Page) -> Response:
    """Return the entries of one page as a JSON list, with the number of all matches and links to the other pages."""
    request = current_request()
    response = stream_json_list(entries)
    response.headers["X-Total-Count"] = str(total)
    if page.limit is not None:
        response.headers["Link"] = format_page_links(request.path, page.offset, page.limit, total)
    return response


def paginate_as_json(items: Sequence[T], to_entry: Callable[[T], Any] = lambda item: item) -> Response:
    """Return the requested page of a complete list. Only that page's items are converted. Raises InvalidRequest."""
    page = parse_page()
    return paged_json_response(map(to_entry, page.select(items)), len(items), page)
