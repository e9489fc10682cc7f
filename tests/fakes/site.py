"""Builds web applications that share their routes, since registering routes takes a third of a typical test's time."""

from __future__ import annotations

from typing import Any

import pytest
from quart_trio import QuartTrio

from acme_manager.server import asgi as site
from acme_manager.server.http_server.app import ApiApplication

_ROUTES = ("url_map", "view_functions", "blueprints", "template_context_processors")
_cached_routes: dict[str, Any] = {}


def build_site(*given: Any) -> QuartTrio:
    """Build a web application as the server does, reusing the routes of the first application built."""
    if not _cached_routes:
        first = site.WebApplication(*given)
        _cached_routes.update({name: getattr(first, name) for name in _ROUTES})
        return first
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ApiApplication, "register_blueprint", lambda *_: None)
        application = site.WebApplication(*given)
    vars(application).update(_cached_routes)
    return application
