"""A page that is asked for before its node has heard of what it shows."""

from __future__ import annotations

import json

import pytest
import trio
import trio.testing

from acme_manager.domain.times import format_rfc3339
from acme_manager.errors import InvalidRequest
from acme_manager.web.templates import compile_template_with_dependencies
from tests.unit.api.world import open_api
from tests.unit.services.world import NOW
from tests.unit.web.browser import Page, administrator

WANTED = "certificate?owner=alice&issuer=test&domain=new.example"
RUNNING = [{"began": format_rfc3339(NOW), "outcome": "running", "reason": "requested", "steps": [], "records": []}]


async def test_who_comes_from_a_form_waits_until_the_node_has_heard_of_it(
    autojump_clock: trio.testing.MockClock,
) -> None:
    compile_template_with_dependencies(
        "certificate_request.html"
    )  # else this happens in a thread, for which this clock doesn't wait
    async with open_api() as api, trio.open_nursery() as nursery:
        browser, pages = await administrator(api), list[Page]()

        async def ask() -> None:
            pages.append(await browser.get(f"{WANTED}&said=requested"))

        with api.services.signals.subscribed():
            nursery.start_soon(ask)
            await trio.sleep(1)
            assert pages == []
            api.world.cluster.put("attempt/alice/test/new.example", json.dumps(RUNNING).encode())
            await trio.sleep(1)
        assert [one.status for one in pages] == [200]


async def test_nobody_waits_for_ever_and_without_a_form_nobody_waits(autojump_clock: trio.testing.MockClock) -> None:
    compile_template_with_dependencies("problem.html")
    async with open_api() as api:
        browser = await administrator(api)
        began = trio.current_time()
        assert (await browser.get(WANTED)).status == 404
        assert trio.current_time() == began
        assert (await browser.get(f"{WANTED}&said=requested")).status == 404
        assert 2 < trio.current_time() - began < 5


async def test_who_comes_while_a_node_starts_sees_how_far_it_is_and_then_the_page() -> None:
    async with open_api() as api:
        admin, state = await administrator(api), api.world.state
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


async def test_code_in_a_message_is_code_and_what_people_have_typed_stays_as_it_is() -> None:
    async with open_api() as api:
        admin, settings = await administrator(api), api.services.settings
        settings.reload_error = str(InvalidRequest("run `init <b>`, not '`date` <b>'; it isn't `x`"))
        said = (await admin.get("")).root.one("li", class_="warn")
        assert [one.text for one in said.all("code")][:2] == ["init <b>", "x"]
        assert "not '`date` <b>'; it isn't x" in said.text
        page = await admin.get("certificate?owner=alice&name=`date`")
        assert "alice/`date`' not found" in page.root.one(role="alert").text


@pytest.mark.parametrize(
    ("address", "leads_to"),
    [
        ("certificates/?q=shop", "../certificates?q=shop"),
        ("tokens/42/edit", "../../tokens"),
        ("nowhere/", "../nowhere"),
    ],
)
async def test_an_address_below_a_page_leads_to_that_page_where_links_work(address: str, leads_to: str) -> None:
    async with open_api() as api:
        answer = await api.client.get(f"/ui/{address}", headers={"Accept": "text/html"})
        assert (answer.status_code, answer.headers["Location"]) == (303, leads_to)
