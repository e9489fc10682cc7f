"""Filters and pagination of lists: `limit`, `offset`, and the headers `X-Total-Count` and `Link`."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Annotated, Any, NamedTuple, TypeVar

import msgspec
from msgspec import Meta
from quart import Response

from acme_manager.api.listing import MAX_INTEGER_PARAMETER, format_page_links, parse_integer_parameter
from acme_manager.api.request import current_request
from acme_manager.api.responses import stream_json_list
from acme_manager.errors import InvalidRequest

T = TypeVar("T")

SearchParameter = Annotated[str, Meta(description="Only entries that contain all of these words")]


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
    args = current_request().args
    return Page(offset=parse_integer_parameter(args, "offset"), limit=parse_integer_parameter(args, "limit") or None)


def parse_choice_parameter(name: str, choices: Collection[str], default: str = "") -> str:
    """Return a query parameter that must be one of `choices`, or `default` if it is empty. Raises InvalidRequest."""
    value = current_request().args.get(name, "")
    if not value:
        return default
    check_choice(name, value, choices)
    return value


def check_choice(name: str, value: str, choices: Collection[str]) -> None:
    """Raise InvalidRequest unless the value of a parameter is one of `choices`."""
    if value not in choices:
        raise InvalidRequest(f"'{name}' must be one of {', '.join(choices)}, not '{value[:40]}'", name)


def describe_choices(description: str, choices: Iterable[str]) -> Meta:
    """Return the OpenAPI annotation of an optional query parameter that has fixed values."""
    return Meta(description=description, extra_json_schema={"enum": ["", *map(str, choices)]})


def paged_json_response(entries: Iterable[Any], total: int, page: Page) -> Response:
    """Return the entries of one page as a JSON list, with the number of all matches and links to the other pages."""
    request = current_request()
    response = stream_json_list(entries)
    response.headers["X-Total-Count"] = str(total)
    if page.limit is not None:
        response.headers["Link"] = format_page_links(request.path, request.args, page.offset, page.limit, total)
    return response


def paginate_as_json(items: Sequence[T], to_entry: Callable[[T], Any] = lambda item: item) -> Response:
    """Return the requested page of a complete list. Only that page's items are converted. Raises InvalidRequest."""
    page = parse_page()
    return paged_json_response(map(to_entry, page.select(items)), len(items), page)
