"""Pagination of the API's lists: `limit`, `offset` and `after`, and the headers `X-Total-Count` and `Link`."""

from __future__ import annotations

import hashlib
import inspect
from collections.abc import Awaitable, Callable, Hashable, Iterable, Sequence
from typing import Annotated, Any, TypeVar
from urllib.parse import urlencode

import msgspec
from msgspec import Meta
from quart import Response, current_app

from acme_manager.common.util.paging import (
    KeyedRow,
    Page,
    PagePosition,
    PageRequest,
    SortKey,
    select_keyed_page,
    sort_with_keys,
)
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.http_server.requests.query import MAX_INTEGER_PARAMETER, list_sent_parameters, parse_query
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import stream_json_list
from acme_manager.server.http_server.responses.list_snapshots import SNAPSHOTS_EXTENSION, ListSnapshots
from acme_manager.server.http_server.responses.page_cursor import PageCursor, decode_cursor, encode_cursor

T = TypeVar("T")

RowSource = Callable[[], Iterable[T] | Awaitable[Iterable[T]]]
"""Returns all rows of a list, in any order. It is not called for every page, so authorize the caller beforehand."""


class PageQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query parameters that select a page of a list."""

    limit: Annotated[
        int, Meta(ge=0, le=MAX_INTEGER_PARAMETER, description="Maximum number of entries per page; 0 means all")
    ] = 0
    offset: Annotated[int, Meta(ge=0, le=MAX_INTEGER_PARAMETER, description="Number of entries to skip")] = 0
    after: Annotated[
        str, Meta(description="The paging cursor from the `next` link in the previous response; overrides `offset`")
    ] = ""


class NestedPageQuery(PageQuery, frozen=True, kw_only=True):
    """The query parameters that select a page of entries, each of which contains a list that can be long."""

    nested_limit: Annotated[
        int,
        Meta(
            ge=0,
            le=MAX_INTEGER_PARAMETER,
            description="Maximum `locations`, `deployments` or `sites` per entry; 0 means all",
        ),
    ] = 0


class SnapshotReader:
    """The current request's access to the snapshot of its list, which is specific to the caller and the filters.

    `pass_id` comes from the cursor, and tells one pass over the list from earlier passes.
    """

    def __init__(self, pass_id: Hashable) -> None:
        request = current_request()
        credentials = [request.headers.get(name) for name in ("Authorization", "X-API-Key")]
        caller = hashlib.sha256(repr(credentials).encode()).digest()
        self._id = (caller, request.path, tuple(_list_parameters_without_position()), pass_id)
        self._snapshots: ListSnapshots = current_app.extensions[SNAPSHOTS_EXTENSION]

    async def get_or_build(self, build: Callable[[], Awaitable[Sequence[T]]]) -> Sequence[T]:
        """Return the rows of the snapshot. Build the rows anew after any write, or if there is no recent snapshot."""
        version = current_services().activity.signals.write_version
        rows = self._snapshots.get(self._id, version)
        if rows is None:
            rows = await build()
            self._snapshots.put(self._id, version, rows)
        return rows

    def release(self) -> None:
        """Drop the snapshot."""
        self._snapshots.discard(self._id)


class Pager:
    """Selects the page that the current request asks for, and builds the response with links to the other pages."""

    def __init__(self, *, sort: str = "", max_limit: int | None = None) -> None:
        """Read the query string. Raises InvalidRequest."""
        query = parse_query(PageQuery)
        limit = query.limit or None
        if max_limit is not None:
            limit = min(limit or max_limit, max_limit)
        if query.after:
            cursor = decode_cursor(query.after, current_request().path, sort)
        else:
            cursor = PageCursor((), started_at=to_unix_milliseconds(current_services().clock.now()))
        self.request = PageRequest(query.offset, limit, cursor.key or None)
        self.newest = cursor.newest
        self._started_at = cursor.started_at
        self._sort = sort

    async def select(self, list_rows: RowSource[T], key: Callable[[T], SortKey]) -> Page[T]:
        """Return the page of a list in the order of `key`. Raises InvalidRequest."""

        async def list_sorted_rows() -> Sequence[KeyedRow[T]]:
            rows = list_rows()
            return await sort_with_keys(await rows if inspect.isawaitable(rows) else rows, key)

        return await self.select_from_sorted(list_sorted_rows)

    async def select_from_sorted(
        self, list_sorted_rows: Callable[[], Awaitable[Sequence[KeyedRow[T]]]], *, descending: bool = False
    ) -> Page[T]:
        """Return the page of a sorted list, which is built anew unless a snapshot can continue at the cursor."""
        if self.request.limit is None:
            return select_keyed_page(await list_sorted_rows(), self.request, descending=descending)
        reader = SnapshotReader((self._started_at, self.newest))
        if self.request.after is None:
            reader.release()  # a first page is always current
        page = select_keyed_page(await reader.get_or_build(list_sorted_rows), self.request, descending=descending)
        if not page.has_next_page:
            reader.release()
        return page

    def build_response(self, page: PagePosition, entries: Iterable[Any]) -> Response:
        """Return the entries of a page as a JSON list, with the number of all matches and links to the other pages."""
        return self.add_headers(page, stream_json_list(entries))

    def add_headers(self, page: PagePosition, response: Response) -> Response:
        """Add the number of all matches and the links to the other pages to a page's response, and return it."""
        response.headers["X-Total-Count"] = str(page.total)
        if self.request.limit is not None:
            cursor = PageCursor(page.last_key or (), self._started_at, self.newest)
            after = encode_cursor(cursor, current_request().path, self._sort)
            response.headers["Link"] = format_page_links(page.offset, self.request.limit, page.total, after)
        return response


async def paginate_as_json(
    list_rows: RowSource[T], key: Callable[[T], SortKey], to_entry: Callable[[T], Any] = lambda row: row
) -> Response:
    """Return the requested page of a list. Only that page's rows are converted. Raises InvalidRequest."""
    pager = Pager()
    page = await pager.select(list_rows, key)
    return pager.build_response(page, map(to_entry, page.rows))


def format_page_links(start: int, limit: int, total: int, after: str) -> str:
    """Return `Link` (RFC 8288) with the first, previous, next and last page. `after` is the next page's cursor.

    The next link has an offset too, because during an upgrade it may reach a node that ignores the cursor.
    """
    paging_by_relation: dict[str, dict[str, Any]] = {"first": {"offset": 0}}
    if start:
        paging_by_relation["prev"] = {"offset": max(0, start - limit)}
    if start + limit < total:
        paging_by_relation["next"] = {"offset": start + limit, "after": after}
    paging_by_relation["last"] = {"offset": max(0, (total - 1) // limit * limit)}
    other_parameters = _list_parameters_without_position()
    return ", ".join(
        f'<{current_request().path}?{urlencode([*other_parameters, *paging.items()])}>; rel="{relation}"'
        for relation, paging in paging_by_relation.items()
    )


def _list_parameters_without_position() -> list[tuple[str, str]]:
    return [(name, value) for name, value in list_sent_parameters() if name not in {"offset", "after"}]
