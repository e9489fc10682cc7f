"""Selects pages by key: a page begins after the last row of the previous page, whatever was added or removed since."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterable, Sequence
from operator import itemgetter
from typing import Any, Generic, NamedTuple, TypeVar

import msgspec

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.util.concurrency import CooperativeIterator

T = TypeVar("T")
U = TypeVar("U")

SortKey = tuple[str | float, ...]
"""A row's place in its list: unique, the same on every node, and made only of what the row's viewer may know."""

KeyedRow = tuple[SortKey, T]

MAX_SORT_TEXT_LENGTH = 256  # longer free text is cut off in a sort key, because the key travels in URLs and headers


class PageRequest(NamedTuple):
    """The requested part of a list. `after` overrides `offset`. A `limit` of None means all rows."""

    offset: int = 0
    limit: int | None = None
    after: SortKey | None = None

    async def select_from_sorted(self, list_sorted_rows: Callable[[], Awaitable[Sequence[KeyedRow[T]]]]) -> Page[T]:
        """Build a list, and return this part of the list. This method is a `PageSelector`."""
        return select_keyed_page(await list_sorted_rows(), self)


class PagePosition(msgspec.Struct, frozen=True, kw_only=True):
    """Where a page is in a list of `total` rows. The next page begins after `last_key`."""

    offset: int
    limit: int | None
    total: int
    last_key: SortKey | None

    @property
    def has_next_page(self) -> bool:
        """Whether more rows follow."""
        return self.limit is not None and self.offset + self.limit < self.total


class Page(PagePosition, Generic[T], frozen=True, kw_only=True):
    """The rows of one page."""

    rows: Sequence[T]

    def with_rows(self, rows: Iterable[U]) -> Page[U]:
        """Return a page at the same position with other rows."""
        return Page(rows=list(rows), offset=self.offset, limit=self.limit, total=self.total, last_key=self.last_key)

    def convert_rows(self, convert: Callable[[T], U]) -> Page[U]:
        """Return the page with each row converted."""
        return self.with_rows(map(convert, self.rows))


PageSelector = Callable[[Callable[[], Awaitable[Sequence[KeyedRow[Any]]]]], Awaitable[Page[Any]]]
"""Returns a page, given a function that builds the whole sorted list. A selector may reuse an earlier result."""


def build_invalid_cursor_error() -> InvalidRequest:
    """Return the error for a cursor that is damaged, or that belongs to another list or sort order."""
    return InvalidRequest(
        "'after' must be a paging cursor: use the 'next' URL from the previous response's Link header unchanged, "
        "with the same 'sort'",
        "after",
    )


def is_after(key: SortKey, cursor_key: SortKey, *, descending: bool = False) -> bool:
    """Return whether a row follows the cursor. Raises InvalidRequest if the keys can't be compared.

    `descending` reverses the order of all elements but the last, which only breaks ties.
    """
    try:
        if descending and key[:-1] != cursor_key[:-1]:
            return key < cursor_key
        return key > cursor_key
    except TypeError:
        raise build_invalid_cursor_error() from None


def select_page(
    rows: Sequence[T], key: Callable[[T], SortKey], request: PageRequest, *, descending: bool = False
) -> Page[T]:
    """Return a page of rows that are already sorted by `key`, without a pass over the rows. Raises InvalidRequest."""
    start = request.offset
    after = request.after
    if after is not None:
        start = bisect_left(rows, True, key=lambda row: is_after(key(row), after, descending=descending))
    selected = rows[start : None if request.limit is None else start + request.limit]
    last_key = key(selected[-1]) if selected else None
    return Page(rows=selected, offset=start, limit=request.limit, total=len(rows), last_key=last_key)


def select_keyed_page(rows: Sequence[KeyedRow[T]], request: PageRequest, *, descending: bool = False) -> Page[T]:
    """Like `select_page`, for rows that come with their keys."""
    return select_page(rows, itemgetter(0), request, descending=descending).convert_rows(itemgetter(1))


async def sort_with_keys(rows: Iterable[T], key: Callable[[T], SortKey]) -> list[KeyedRow[T]]:
    """Return each row with its key, in ascending order. Other tasks run while the keys are computed."""
    keyed_rows = [(key(row), row) async for row in CooperativeIterator(list(rows))]
    keyed_rows.sort(key=itemgetter(0))
    return keyed_rows
