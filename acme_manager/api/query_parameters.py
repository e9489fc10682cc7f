"""Refuses the query parameters of a write that the route would ignore, although the caller may rely on them."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from acme_manager.api.openapi import get_route_description
from acme_manager.api.request import ApiRequest
from acme_manager.errors import InvalidRequest

_READ_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})
_PREVIEW_PARAMETER = re.compile(r"preview|dry[-_]?run|simulate|(check|validate)[-_]?only", re.IGNORECASE)
_MAX_QUOTED_CHARACTERS = 60


def reject_ignored_query_parameters(request: ApiRequest, handler: Callable[..., Any] | None) -> None:
    """Raise InvalidRequest for a parameter that asks a write for a preview, or may narrow a destructive write.

    Other writes accept unknown parameters, because clients may be newer than the server.
    """
    description = get_route_description(handler)
    if description is None or request.method in _READ_METHODS:
        return
    is_destructive = description.destructive or request.method == "DELETE"
    known_names = description.query_parameter_names
    path_parameters = request.view_args or {}
    for name, values in request.args.lists():
        # The CLI repeats parts of the path, such as `issuer`, in the query string.
        repeats_path_parameter = all(value == path_parameters.get(name) for value in values)
        is_ignored = name not in known_names and not repeats_path_parameter
        if is_ignored and (is_destructive or _PREVIEW_PARAMETER.fullmatch(name)):
            accepted = f"It accepts only: {', '.join(known_names)}" if known_names else "It accepts none"
            body_hint = ". Other options are fields of the JSON body" if description.body else ""
            raise InvalidRequest(
                f"nothing was changed, because this route has no query parameter '{name[:_MAX_QUOTED_CHARACTERS]}'. "
                f"{accepted}{body_hint}"
            )
        if is_destructive and len(set(values)) > 1:
            raise InvalidRequest(
                f"nothing was changed, because the query parameter '{name}' has several values: give one value", name
            )
