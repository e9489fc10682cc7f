"""Logout from the web UI invalidates copies of the cookie, across restarts of nodes and storage."""

from __future__ import annotations

import re
from pathlib import Path

import httpx

from tests.integration.site import case, eventually
from tests.support.node import API_KEY, Node, node
from tests.support.program import free_port
from tests.support.servers.openbao import openbao

_HIDDEN = re.compile(r'name="form_token" value="([^"]+)"')


async def log_in(browser: httpx.AsyncClient) -> None:
    form = _HIDDEN.search((await browser.get("/ui/login")).text)
    assert form
    answer = await browser.post("/ui/login", data={"form_token": form[1], "secret": API_KEY, "next": ""})
    assert answer.status_code == 303, answer.text


async def log_out(browser: httpx.AsyncClient) -> httpx.Cookies:
    """Return a copy of the cookie that the browser had."""
    copied, form = httpx.Cookies(browser.cookies), _HIDDEN.search((await browser.get("/ui/")).text)
    assert form
    assert (await browser.post("/ui/logout", data={"form_token": form[1]})).headers["Location"] == "login?ended=1"
    return copied


async def opens(running: Node, cookies: httpx.Cookies) -> bool:
    async with running.anonymous() as copy:
        copy.cookies = cookies
        answer = await copy.get("/ui/audit")
    assert answer.status_code in {200, 303}, answer.text
    return answer.status_code == 200


async def test_logout_survives_restarts_of_node_and_storage(tmp_path: Path) -> None:
    issuers = {"none": {"ca_dir_url": f"http://127.0.0.1:{free_port()}/dir", "http_challenge": "kvring"}}
    async with (
        openbao(tmp_path) as bao,
        node(tmp_path, bao=bao, issuers=issuers, ready=False) as running,
        running.anonymous() as stays,
        running.anonymous() as first,
        running.anonymous() as second,
    ):
        for browser in (stays, first, second):
            await log_in(browser)
        valid_cookies = httpx.Cookies(stays.cookies)
        with case("the only node is killed"):
            copy = await log_out(first)
            running.program.kill()
            await running.start(ready=False)
            await eventually(lambda: opens(running, valid_cookies))
            assert not await opens(running, copy)
        with case("storage was away, and comes back after a restart"):
            await bao.stop()
            copy = await log_out(second)
            assert not await opens(running, copy)
            running.program.kill()
            await bao.start()
            await running.start(ready=False)
            await eventually(lambda: opens(running, valid_cookies))
            assert not await opens(running, copy)
