"""Attacks on the login: tampered cookies, open redirects and forged headers."""

from __future__ import annotations

import re
from urllib.parse import unquote, urlencode

import httpx
import pytest

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.access.token import Scope
from acme_manager.server.web.rendering.page import redirect_to
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.api.socket_server import SOON, open_server
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.browser import Browser, administrator, owner

SESSION = "acme_manager_session"
LIES = {
    "Host": "evil.example",
    "X-Forwarded-Host": "evil.example",
    "X-Forwarded-Proto": "javascript",
    "X-Forwarded-Prefix": "//evil.example",
    "X-Forwarded-For": "<script>, 127.0.0.1\x7f",
    "Forwarded": "host=evil.example;proto=https",
    "X-Original-URL": "/ui/tokens",
    "X-Rewrite-URL": "/ui/tokens",
    "Referer": "https://evil.example/",
    "Origin": "https://evil.example",
}


async def opens(api: Api, cookie: str) -> bool:
    response = await api.client.get("/ui/tokens", headers={"Cookie": cookie})
    assert response.status_code in {200, 303}
    return bool(response.status_code == 200)


async def test_tampered_cookie_is_rejected() -> None:
    async with open_api() as api:
        value = (await administrator(api)).cookie(SESSION)
        assert await opens(api, f"{SESSION}={value}")
        changed = value[:40] + ("A" if value[40] != "A" else "B") + value[41:]
        for invalid in (
            "",
            "x",
            value[:-10],
            value[20:],
            changed,
            value.swapcase(),
            "\xff" * 50,
            "A" * 60_000,
        ):
            assert not await opens(api, f"{SESSION}={invalid}"), invalid[:40]
        many = "; ".join(f"{SESSION}{number}={value}" for number in range(500))
        assert not await opens(api, many)
        assert not await opens(api, f"{SESSION}=x; {many}")
        assert not await opens(api, f"acme_manager_oidc={value}; acme_manager_login={value}")


async def test_login_always_creates_a_new_session() -> None:
    async with open_api() as api:
        planted = (await owner(api, Scope.READ)).cookie(SESSION)
        browser = Browser(api)
        form = (await browser.get("login", Cookie=f"{SESSION}={planted}")).form("login")
        page = await browser.submit(form, secret="admin")
        first = browser.cookie(SESSION)
        assert first != planted
        assert "acme_manager_login=;" in str(page.headers.getlist("Set-Cookie"))
        again = await (await administrator(api)).get()
        (one, other) = [await api.services.access.sessions.load_session(value) for value in (first, planted)]
        assert one is not None
        assert other is not None
        assert one.id != other.id
        # The login form is bound to the browser, and works only once.
        assert (await (await owner(api, Scope.READ)).submit(form, secret="admin")).status == 403
        assert again.status == 200


async def test_login_form_cannot_be_forged() -> None:
    async with open_api() as api:
        theirs = Browser(api)
        form = (await theirs.get("login")).form("login")
        mark = theirs.cookie("acme_manager_login")
        for invalid in ("", "short", "x" * 65, "a b" * 10, mark[1:] + mark[0]):
            response = await api.client.post(
                "/ui/login",
                data=f"secret=admin&form_token={form.values['form_token']}",
                headers={
                    "Cookie": f"acme_manager_login={invalid}",
                    "Content-Type": "application/x-www-form-urlencoded",
                },
            )
            assert response.status_code == 403, invalid
        response = await api.client.post("/ui/login", data="secret=admin", headers={"Sec-Fetch-Site": "cross-site"})
        assert response.status_code == 403


@pytest.mark.exhaustive
async def test_forged_headers_cause_no_redirect_or_login() -> None:
    async with open_server() as server, httpx.AsyncClient(base_url=server.url, trust_env=False, timeout=SOON) as client:
        for path in (
            "/",
            "/ui",
            "/ui/",
            "/ui/tokens",
            "/ui/certificates?q=x",
            "/certificates",
            "/tokens",
            "/ui//evil.example",
        ):
            response = await client.get(path, headers={"Accept": "text/html", **LIES})
            assert response.status_code in {303, 404}, path
            assert "evil" not in str(response.headers) or path.endswith("evil.example"), path
            assert "evil.example" not in response.text or path.endswith("evil.example"), path
            location = response.headers.get("Location", "")
            assert not location.startswith(("/", "http", "\\")), location
        page = await client.get("/ui/login", headers=LIES)
        assert "evil" not in page.text + str(page.headers)
        assert "<script>" not in page.text


ODD = (
    "\0", "?\0", "./?a\tb", "?\x7f", "./?ä", "?\u2028", "tokens?x=%0d%0aX:%20y", "tokens?\r\nX: y", "//x", "/\\x",
    "\\\\x", "https:x",
)  # fmt: skip


@pytest.mark.exhaustive
async def test_login_response_is_delivered_for_any_redirect_target() -> None:
    """Uses a real connection, which an invalid header would abort."""
    async with open_server() as server:
        for next in ODD:
            async with httpx.AsyncClient(base_url=server.url, trust_env=False, timeout=SOON) as client:
                page = await client.get("/ui/login", params={"next": next})
                token = page.text.partition('name="form_token" value="')[2].partition('"')[0]
                fields = {"form_token": token, "next": next, "secret": "admin"}
                response = await client.post("/ui/login", data=fields)
                assert response.status_code == 303, next
                assert response.headers["Location"] in {"./", "tokens?x=%0d%0aX:%20y"}
                assert "X" not in response.headers
                assert client.cookies.get(SESSION)


@pytest.mark.exhaustive
async def test_download_file_names_are_sanitized() -> None:
    async with open_api() as api:
        reader, taken = await owner(api), 0
        for name in (
            'a"; filename="evil.html',
            "a;b",
            "ä ö",
            "a\\b",
            ".htaccess",
            "a%0d%0ab",
            "CON",
            "\u202ex",
            "x" * 200,
        ):
            try:
                await api.harness.certificates.request(ALICE, certificate_params(domain="n.example", name=name))
            except InvalidRequest:
                continue
            taken += 1
            page = await reader.get(f"certificate-file?{urlencode({'owner': 'alice', 'name': name, 'part': 'leaf'})}")
            disposition = page.headers["Content-Disposition"]
            match = re.fullmatch(
                r"""attachment; filename="([\w-][\w.-]*\.crt)"(?:; filename\*=UTF-8''([\w%.-]+))?""", disposition
            )
            assert match, (name, disposition)
            assert match[1].isascii()
            assert re.fullmatch(r"[\w-][\w.-]*\.crt", unquote(match[2] or match[1])), (name, disposition)
        assert taken


@pytest.mark.exhaustive
async def test_attempts_are_counted_by_source_and_locked_out_by_peer() -> None:
    async with open_api() as api:
        browser = Browser(api)
        form = (await browser.get("login")).form("login")

        async def wrong(source: str) -> int:
            response = await browser._client.post(
                "/ui/login",
                data=f"secret=wrong&form_token={form.values['form_token']}",
                headers={"X-Forwarded-For": source, "Content-Type": "application/x-www-form-urlencoded"},
            )
            return int(response.status_code)

        assert [await wrong("192.0.2.1") for _ in range(11)] == [401] * 10 + [429]
        assert await wrong("192.0.2.2") == 401
        assert await wrong("198.51.100.1, 192.0.2.1") == 429  # all entries but the last can be forged
        assert {await wrong(f"203.0.113.{number}") for number in range(150)} == {401, 429}


def test_redirects_are_relative() -> None:
    assert (
        redirect_to("certificate", name="//evil\r\nX: y").headers["Location"]
        == "certificate?name=%2F%2Fevil%0D%0AX%3A+y"
    )
