"""Tests of the `Browser` helper: log in with an API key or a token, open a page, and log out."""

from __future__ import annotations

import pytest

from acme_manager.domain.access.token import Scope
from tests.unit.server.api.harness import open_api
from tests.unit.server.web.browser import Browser, administrator, owner

pytestmark = pytest.mark.exhaustive


async def test_browser_logs_in_and_out_and_shows_the_user() -> None:
    async with open_api() as api:
        stranger = Browser(api)
        assert (await stranger.get()).goes_to == "login"
        page = await stranger.get("login")
        refused = await stranger.submit(page.form("login"), secret="wrong")
        assert refused.status == 401
        assert "the API key or token is not valid" in refused.said
        assert refused.wrong() == {"secret": "Enter a valid API key or token."}

        admin = await administrator(api)
        assert (await admin.get()).id("status-title").text == "No active alerts"
        assert "Administrator" in (await admin.get()).id("account-menu").text

        alice = await owner(api, Scope.READ)
        page = await alice.get()
        assert "Owner alice, scopes: read" in page.id("account-menu").text
        assert (await alice.follow(await alice.submit(page.form("logout")))).status == 200
        assert (await alice.get()).goes_to == "login"
