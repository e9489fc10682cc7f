"""Sites that share their routes: to add them takes a third of the time of most tests that have one."""

from __future__ import annotations

from typing import Any

import pytest
from quart_trio import QuartTrio

from acme_manager.api.app import ApiApplication
from acme_manager.web import site

_ROUTES = ("url_map", "view_functions", "blueprints", "template_context_processors")
_known: dict[str, Any] = {}


def build_site(*given: Any) -> QuartTrio:
    """Build one as the program does, and give it the routes of the first."""
    if not _known:
        first = site.WebApplication(*given)
        _known.update({name: getattr(first, name) for name in _ROUTES})
        return first
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ApiApplication, "register_blueprint", lambda *_: None)
        another = site.WebApplication(*given)
    vars(another).update(_known)
    return another
