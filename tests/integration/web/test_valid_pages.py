"""Validates the HTML of every page with the Nu HTML checker."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import trio

from tests.support.page_checkers import NU_HTML_CHECKER
from tests.support.program import PATH
from tests.unit.server.web.browser import Browser, administrator, owner
from tests.unit.server.web.marked_data import ALICE, open_planted
from tests.unit.server.web.routes import address_of, fill_placeholders, get_routes, post_routes

CHANGES_MUCH = {"logout", "certificates-retry", "certificate-delete", "certificate-revoke"}
FAKE_ROOT_EXPIRY = "“3000-01-01T00:00:00Z”"  # valid, but the checker suspects a typing error


@pytest.mark.skipif(not NU_HTML_CHECKER.exists(), reason="`scripts/test all` gets the checker with npm")
async def test_every_page_is_valid_html(tmp_path: Path) -> None:
    async with open_planted(ALICE) as api:
        for log_in in (administrator, owner):
            folder = tmp_path / log_in.__name__
            folder.mkdir()
            bodies = await pages(await log_in(api))
            assert len(bodies) > 30
            for address, text in bodies.items():
                (folder / f"{address or 'home'}.html").write_text(text)
    lean = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xss4m")  # it ends before better code would pay
    command = ("java", *lean, "-jar", str(NU_HTML_CHECKER), "--format", "json", "--stdout", str(tmp_path))
    checked = await trio.run_process(command, capture_stdout=True, check=False, env={"PATH": PATH})
    errors = [error for error in json.loads(checked.stdout)["messages"] if FAKE_ROOT_EXPIRY not in error["message"]]
    assert [
        (error["url"].rpartition(tmp_path.name)[2], error["message"], error.get("extract")) for error in errors
    ] == []


async def pages(browser: Browser) -> dict[str, str]:
    """Return the HTML of each page, and of the response to each form that changes a single object."""
    form = (await browser.get()).form("logout")
    responses = {
        path: await browser.get(address_of(path, route, ALICE.place))
        for path, route in get_routes(browser.api)
        if route.html
    }
    for path, route in post_routes(browser.api):
        if path not in CHANGES_MUCH:
            responses[f"{path} sent"] = await browser.post(
                path, form.values | fill_placeholders(route.fields, ALICE.place)
            )
    return {name: page.body for name, page in responses.items() if page.body.lstrip().startswith("<!doctype")}
