"""Page rendering, including requests that arrive before the node has received the data to show."""

from __future__ import annotations

import json

import pytest
import trio
import trio.testing

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.web.rendering.templates import compile_template_with_dependencies
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.harness import NOW
from tests.unit.server.web.browser import Page, administrator

WANTED = "certificate?owner=alice&issuer=test&domain=new.example"
RUNNING = [{"began": format_rfc3339(NOW), "outcome": "running", "reason": "requested", "steps": [], "records": []}]


async def test_page_after_form_submission_waits_for_replication(
    autojump_clock: trio.testing.MockClock,
) -> None:
    # Otherwise this runs in a thread, for which the mock clock doesn't wait.
    compile_template_with_dependencies("certificates/unissued.html")
    async with open_api() as api, trio.open_nursery() as nursery:
        browser, pages = await administrator(api), list[Page]()

        async def ask() -> None:
            pages.append(await browser.get(f"{WANTED}&said=requested"))

        nursery.start_soon(ask)
        await trio.sleep(1)
        assert pages == []
        api.harness.cluster.put("attempt/alice/test/new.example", json.dumps(RUNNING).encode())
        await trio.sleep(1)
        assert [page.status for page in pages] == [200]


async def test_replication_wait_times_out_and_applies_only_after_forms(autojump_clock: trio.testing.MockClock) -> None:
    compile_template_with_dependencies("problem.html")
    async with open_api() as api:
        browser = await administrator(api)
        began = trio.current_time()
        assert (await browser.get(WANTED)).status == 404
        assert trio.current_time() == began
        assert (await browser.get(f"{WANTED}&said=requested")).status == 404
        assert 2 < trio.current_time() - began < 5


async def test_starting_node_shows_progress_and_then_the_page() -> None:
    async with open_api() as api:
        admin, state = await administrator(api), api.harness.state
        state.loaded, loaded = trio.Event(), state.loaded
        state.set_expected_certificate_count(10_000, range(3_283))
        page = await admin.get("certificates", Accept="text/html")
        assert (page.status, page.headers["Retry-After"]) == (503, "2")
        assert page.root.one("h1").text == "Starting"
        assert "3,283 of 10,000 certificates read" in page.text
        assert page.root.one("svg", class_="meter")["aria-label"] == "3,283 of 10,000 certificates"
        assert page.root.one("meta", http_equiv="refresh")["content"] == "2"
        state.set_expected_certificate_count(0)
        assert "0 certificates so far read" in (await admin.get("certificates", Accept="text/html")).text
        state.loaded = loaded
        assert (await admin.get("certificates")).status == 200


async def test_messages_format_code_and_leave_user_input_unchanged() -> None:
    async with open_api() as api:
        admin, settings = await administrator(api), api.services.settings
        settings.reload_error = str(InvalidRequest("run `init <b>`, not '`date` <b>'; it isn't `x`"))
        said = (await admin.get("")).root.one("li", class_="warn")
        assert [element.text for element in said.all("code")][:2] == ["init <b>", "x"]
        assert "not '`date` <b>'; it isn't x" in said.text
        page = await admin.get("certificate?owner=alice&name=`date`")
        assert "alice/`date`' not found" in page.root.one(role="alert").text


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("address", "leads_to"),
    [
        ("certificates/?q=shop", "../certificates?q=shop"),
        ("tokens/42/edit", "../../tokens"),
        ("nowhere/", "../nowhere"),
    ],
)
async def test_path_below_a_page_redirects_to_that_page(address: str, leads_to: str) -> None:
    async with open_api() as api:
        response = await api.client.get(f"/ui/{address}", headers={"Accept": "text/html"})
        assert (response.status_code, response.headers["Location"]) == (303, leads_to)
