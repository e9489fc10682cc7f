"""Pagination of the web UI's lists. Pass a page to the macro `ui.pagination`."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Annotated, TypeVar

import msgspec

from acme_manager.common.util.paging import Page, PagePosition, PageRequest, SortKey, select_keyed_page, sort_with_keys
from acme_manager.server.http_server.requests.query import DEFAULT_IF_INVALID, parse_query
from acme_manager.server.http_server.requests.request import current_request
from acme_manager.server.http_server.responses.page_cursor import PageCursor, decode_cursor, encode_cursor

T = TypeVar("T")

PAGE_SIZE = 50  # rows of a list


class ListPageQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query parameters that select a page of a list. The cursor `after` overrides `offset`."""

    offset: Annotated[int, DEFAULT_IF_INVALID] = 0
    after: str = ""


def parse_page_request(sort: str = "") -> PageRequest:
    """Return the page that the query string selects. Raises InvalidRequest."""
    query = parse_query(ListPageQuery)
    page_name = current_request().path.rpartition("/")[2]
    after = decode_cursor(query.after, page_name, sort).key if query.after else None
    return PageRequest(query.offset, PAGE_SIZE, after)


async def paginate(rows: Iterable[T], key: Callable[[T], SortKey]) -> Page[T]:
    """Sort the rows by `key`, and return the page that the query string selects. Raises InvalidRequest."""
    return select_keyed_page(await sort_with_keys(rows, key), parse_page_request())


def format_page_cursor(position: PagePosition, page_name: str, sort: str) -> str:
    """Return the value of `after` in the link to the next page."""
    return encode_cursor(PageCursor(position.last_key), page_name, sort) if position.last_key else ""
