"""Refuses the query parameters and fields of a write that the route would ignore, although the caller may rely on them.

Every write refuses input that asks for a preview. A destructive write also refuses other unknown input, which may have
been meant to narrow the action. Other writes accept unknown input, because clients may be newer than the server.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

import msgspec
from quart import current_app

from acme_manager.common.errors import InvalidRequest
from acme_manager.server.http_server.openapi import describe_route, get_route_description
from acme_manager.server.http_server.requests.request import ApiRequest

_READ_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})
_PREVIEW_NAME = re.compile(r"preview|dry[-_]?run|simulate|(check|validate)[-_]?only", re.IGNORECASE)
_MAX_QUOTED_CHARACTERS = 60


async def reject_ignored_input(request: ApiRequest) -> None:
    """Raise InvalidRequest for a query parameter, or for a body of a route that reads none. Also Quart's errors."""
    description = _get_write_description(request)
    if description is None:
        return
    _reject_ignored_query_parameters(request, description)
    takes_body = description.body is not None or description.form is not None
    if description.preview and not takes_body and not await _is_body_redundant(request):
        raise InvalidRequest(
            f"nothing was changed, because this route takes no request body. {_list_parameters(description)}"
            f"{_advise_preview(description)}"
        )


def reject_ignored_fields(request: ApiRequest, unknown_fields: Iterable[str]) -> None:
    """Raise InvalidRequest for an unknown field of the body.

    A PUT request often repeats a response with its read-only fields, so it is refused only if it asks for a preview.
    """
    description = _get_write_description(request)
    if description is None or description.is_dry_run:
        return
    refuses_all = bool(description.preview) and request.method != "PUT"
    for field in unknown_fields:
        if refuses_all or _PREVIEW_NAME.fullmatch(field):
            name = field[:_MAX_QUOTED_CHARACTERS]
            raise InvalidRequest(
                f"nothing was changed, because this route has no field '{name}'{_advise_preview(description)}", name
            )


async def _is_body_redundant(request: ApiRequest) -> bool:
    """Return True if the body is empty, or a JSON object that only repeats the parameters of the URL."""
    body = await request.read_body_bytes()
    try:
        fields = msgspec.json.decode(body.strip() or b"null", type=dict[str, str] | None)
    except (msgspec.DecodeError, UnicodeError):
        return False
    parameters = {**request.args.to_dict(), **(request.view_args or {})}
    return all(value == parameters.get(name, "") for name, value in (fields or {}).items())


def _get_write_description(request: ApiRequest) -> describe_route | None:
    if request.method in _READ_METHODS:
        return None
    return get_route_description(current_app.view_functions.get(request.endpoint or ""))


def list_ignored_query_parameters(request: ApiRequest) -> list[str]:
    """Return the query parameters that the route of an API write doesn't know."""
    description = _get_write_description(request)
    if description is None:
        return []
    path_parameters = request.view_args or {}  # the CLI repeats parts of the path, such as `issuer`, in the query
    return [
        name
        for name, values in request.args.lists()
        if name not in description.query_parameter_names and set(values) != {path_parameters.get(name)}
    ]


def _reject_ignored_query_parameters(request: ApiRequest, description: describe_route) -> None:
    ignored_names = set(list_ignored_query_parameters(request))
    for name, values in request.args.lists():
        if name in ignored_names and (description.preview or _PREVIEW_NAME.fullmatch(name)):
            body_hint = ". Other options are fields of the JSON body" if description.body else ""
            raise InvalidRequest(
                f"nothing was changed, because this route has no query parameter '{name[:_MAX_QUOTED_CHARACTERS]}'. "
                f"{_list_parameters(description)}{body_hint}{_advise_preview(description)}"
            )
        if description.preview and len(set(values)) > 1:
            raise InvalidRequest(
                f"nothing was changed, because the query parameter '{name}' has several values: give one value", name
            )


def _list_parameters(description: describe_route) -> str:
    names = description.query_parameter_names
    return f"Its query parameters are: {', '.join(names)}" if names else "It has no query parameters"


def _advise_preview(description: describe_route) -> str:
    return f". For a preview, use {description.preview}" if description.preview else ""
