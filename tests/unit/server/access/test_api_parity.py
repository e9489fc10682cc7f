"""Everything that the web UI shows or does is available in the API. The table is in api_parity.py."""

from __future__ import annotations

import pytest

from acme_manager.server.http_server.openapi import build_openapi_document
from tests.unit.server.access.api_parity import API_EQUIVALENTS, BROWSER_ONLY
from tests.unit.server.access.harness import open_scene


def find_gaps(pages: set[str], operations: set[str], table: dict[str, list[str]]) -> list[str]:
    """Return what has to change so that every page and form has an equivalent among the operations."""
    gaps = []
    for page in sorted(pages - BROWSER_ONLY - table.keys()):
        is_form_of_action = page.startswith("GET ") and page.replace("GET", "POST", 1) in pages
        if not is_form_of_action:
            gaps.append(f"{page} has no API route: add one, and list it in api_parity.py")
    for page, equivalents in table.items():
        if page not in pages:
            gaps.append(f"{page} no longer exists: remove it from api_parity.py")
        gaps += [f"{page}: {name} is not in OpenAPI" for name in equivalents if name not in operations]
        is_action = not page.startswith("GET ")
        if not equivalents or (is_action and all(name.startswith("GET ") for name in equivalents)):
            gaps.append(f"{page} needs an API route that does the same")
    return gaps


@pytest.mark.exhaustive
async def test_every_page_and_form_has_an_api_route(tmp_path):
    async with open_scene(tmp_path) as scene:
        app = scene.acme_test_server.http.app
    pages = {
        f"{method} {rule.rule.removeprefix('/ui')}"
        for rule in app.url_map.iter_rules()
        if rule.rule.startswith("/ui")
        for method in rule.methods - {"HEAD", "OPTIONS"}
    }
    operations = {
        f"{method.upper()} {path.removeprefix('/api/v1')}"
        for path, methods in build_openapi_document(app)["paths"].items()
        if path.startswith("/api/v1/")
        for method in methods
    }
    assert pages >= BROWSER_ONLY
    assert find_gaps(pages, operations, API_EQUIVALENTS) == []


@pytest.mark.parametrize(
    ("pages", "table", "gap"),
    [
        ({"POST /new"}, {}, "POST /new has no API route"),
        ({"GET /new"}, {}, "GET /new has no API route"),
        ({"GET /new"}, {"GET /new": ["GET /undocumented"]}, "GET /undocumented is not in OpenAPI"),
        ({"GET /new", "POST /new"}, {"POST /new": ["GET /things"]}, "POST /new needs an API route"),
        (set(), {"GET /old": ["GET /things"]}, "GET /old no longer exists"),
    ],
)
def test_gap_is_reported(pages, table, gap):
    (reported,) = find_gaps(pages, {"GET /things"}, table)
    assert gap in reported
