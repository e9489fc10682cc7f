"""Logins: accepted credentials, the session cookie, and the events that end a session."""

from __future__ import annotations

from datetime import timedelta

import attrs
import pytest

from acme_manager.common.errors import StorageUnavailable
from acme_manager.domain.access.token import Scope, hash_secret
from acme_manager.domain.times import format_go_time
from acme_manager.server.http_server.forwarding.forward import ForwardingTimeouts
from acme_manager.server.web.access.login import sanitize_next_page
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.socket_server import Follower, Recorder, serving
from tests.unit.server.services.harness import NOW, MovableClock
from tests.unit.server.web.access.helpers import configure
from tests.unit.server.web.browser import Browser, administrator, owner

SHORT = ForwardingTimeouts(leader_election=0.1)


async def test_anonymous_user_is_redirected_to_login_and_back() -> None:
    async with open_api() as api:
        browser = Browser(api)
        page = await browser.get("certificates?q=www")
        assert page.goes_to == "login?next=certificates%3Fq%3Dwww"
        login = await browser.follow(page)
        assert (await browser.submit(login.form("login"), secret="admin")).goes_to == "certificates?q=www"
        assert (await browser.get("certificates?q=www")).status == 200


@pytest.mark.exhaustive
@pytest.mark.parametrize("pasted", ["{} \n", '"{}"', "\u201c{}\u201d", "Bearer {}"])
async def test_pasted_credentials_may_have_surrounding_text(pasted: str) -> None:
    async with open_api() as api:
        for secret in ("admin", api.token()["Authorization"].removeprefix("Bearer ")):
            browser = Browser(api)
            form = (await browser.get("login")).form("login")
            assert (await browser.submit(form, secret=pasted.format(secret))).goes_to == "./"


async def test_program_without_credentials_is_refused_without_redirect() -> None:
    async with open_api() as api:
        page = await Browser(api).json("certificates")
        assert (page.status, page.json["type"]) == (401, "/problems/not-authenticated")


async def test_session_cookie_is_http_only_and_same_site() -> None:
    async with open_api() as api:
        browser = Browser(api)
        login = await browser.get("login")
        page = await browser.submit(login.form("login"), secret="admin")
        cookie = next(
            cookie for cookie in page.headers.getlist("Set-Cookie") if cookie.startswith("acme_manager_session=")
        )
        assert {"HttpOnly", "SameSite=Lax"} <= {part.strip() for part in cookie.split(";")}
        assert "Path" not in cookie  # the folder of the page, whatever the prefix
        assert "Secure" not in cookie
        configure(api, external_url="https://acme.example.com/acme")
        page = await browser.submit((await browser.get("login")).form("login"), secret="admin")
        assert all("Secure" in cookie for cookie in page.headers.getlist("Set-Cookie") if "session=" in cookie)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("said", "secure"),
    [("https", True), ("https, http", True), ("HTTPS,https", True), ("http, https", False), ("", False)],
)
async def test_first_proxy_determines_whether_browser_uses_tls(said: str, secure: bool) -> None:
    async with open_api() as api:
        page = await api.client.get("/ui/login", headers={"X-Forwarded-Proto": said})
        assert ("Secure" in page.headers["Set-Cookie"]) is secure


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("headers", "restricted"),
    [
        ({}, [True]),
        ({"X-Forwarded-Proto": "https"}, [True]),
        ({"X-Forwarded-Proto": "http"}, [False, True]),
        ({"Via": "1.1 proxy"}, [False, True]),
    ],
)
async def test_cookie_works_when_proxy_and_server_differ_in_tls(
    headers: dict[str, str], restricted: list[bool]
) -> None:
    async with open_api() as api:
        page = await api.client.get("/ui/login", headers=headers, scheme="https")
        assert ["Secure" in cookie for cookie in page.headers.getlist("Set-Cookie")] == restricted


@pytest.mark.exhaustive
@pytest.mark.parametrize("sent", ["Basic dXNlcjpwYXNz", "Digest username=x", "Negotiate YII="])
async def test_proxy_basic_auth_does_not_end_session(sent: str) -> None:
    async with open_api() as api:
        browser = await administrator(api)
        for page in ("", "certificates", "certificates-csv", "audit"):
            assert (await browser.get(page, Authorization=sent)).status == 200, page
        for route in ("audit", "token/self"):  # Swagger's page sends both, too
            response = await api.client.get(f"/api/v1/{route}", headers={**ADMIN, "Authorization": sent})
            assert response.status_code == (200 if route == "audit" else 404)


@pytest.mark.exhaustive
@pytest.mark.parametrize("secret", ["", "wrong", "d3Jvbmc6d3Jvbmc=", "ä" * 5000])
async def test_wrong_credentials_show_error_and_create_no_session(secret: str) -> None:
    async with open_api() as api:
        browser = Browser(api)
        page = await browser.submit((await browser.get("login?next=tokens")).form("login"), secret=secret)
        assert page.status == 401
        assert page.said
        assert page.form("login").values["next"] == "tokens"
        assert secret == "" or secret not in page.body
        assert (await browser.get("tokens")).status == 303


async def test_repeated_failures_throttle_even_correct_credentials() -> None:
    async with open_api() as api:
        browser = Browser(api)
        form = (await browser.get("login")).form("login")
        for _ in range(10):
            assert (await browser.submit(form, secret="wrong")).status == 401
        page = await browser.submit(form, secret="admin")
        assert page.status == 429
        assert int(page.headers["Retry-After"]) >= 1
        assert api.served("acme_manager_ui_logins_total", outcome="refused") == 10
        assert api.served("acme_manager_ui_logins_total", outcome="throttled") == 1


async def test_login_form_of_another_browser_is_refused() -> None:
    async with open_api() as api:
        foreign = (await Browser(api).get("login")).form("login")
        browser = Browser(api)
        await browser.get("login")
        assert (await browser.submit(foreign, secret="admin")).status == 403
        configure(api, external_url="https://acme.example.com")
        without_cookies = await Browser(api).submit(foreign, secret="admin")
        assert "the login cookie is missing" in without_cookies.said
        assert "log in again at https://acme.example.com/ui/" in without_cookies.said


@pytest.mark.exhaustive
async def test_login_in_one_tab_lets_other_login_tabs_continue() -> None:
    async with open_api() as api:
        browser = Browser(api)
        forms = [(await browser.get(f"login?next={page}")).form("login") for page in ("certificates", *["hosts"] * 12)]
        assert (await browser.submit(forms[0], secret="admin")).goes_to == "certificates"
        session = browser.cookie("acme_manager_session")
        assert {(await browser.submit(form, secret="admin")).goes_to for form in forms[1:]} == {"hosts"}
        assert browser.cookie("acme_manager_session") == session  # forms that are open in the first tab stay valid
        other = api.token()["Authorization"].removeprefix("Bearer ")
        refused = await browser.submit(forms[1], secret=other)
        assert refused.status == 403
        assert (await browser.submit(refused.form("login"), secret=other)).goes_to == "hosts"


async def test_a_session_ends_with_its_token() -> None:
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        ends = format_go_time(NOW + timedelta(minutes=5))
        browser = await owner(api, Scope.READ, expires=ends)
        assert (await browser.get()).status == 200
        clock.at = NOW + timedelta(minutes=6)
        assert (await browser.get()).status == 303


@pytest.mark.exhaustive
async def test_a_session_ends_when_its_token_is_replaced_revoked_or_given_other_rights() -> None:
    async with open_api() as api:
        tokens = api.harness.state.tokens
        for change in ({"token_hash": hash_secret("new")}, {"scope": ()}, {"username": "bob"}, None):
            browser = await owner(api, Scope.READ)
            assert (await browser.get()).status == 200
            (id, token), *_ = tokens.items()
            if change is None:
                tokens.remove(id)
            else:
                tokens.put(id, attrs.evolve(token, **change))
            assert (await browser.get()).status == 303, change


async def test_a_session_of_the_api_key_ends_when_the_key_is_changed() -> None:
    async with open_api() as api:
        browser, settings = await administrator(api), api.services.settings
        common = attrs.evolve(settings.common, api_key_hash=hash_secret("another"))
        settings.apply_config(attrs.evolve(settings.config, common=common))
        assert (await browser.get()).status == 303


async def test_logout_invalidates_copied_cookie_on_every_node() -> None:
    async with open_api() as api:
        browser = await administrator(api)
        page = await browser.get()
        cookie = browser.cookie("acme_manager_session")
        assert (await browser.submit(page.form("logout"))).goes_to == "login?ended=1"
        assert (await browser.get()).status == 303
        assert await api.services.access.sessions.load_session(cookie) is None


async def test_logout_works_without_leader_and_storage() -> None:
    cluster = Follower()
    async with open_api(replaced={"cluster": cluster}, waits=SHORT) as api:
        browser = await administrator(api)
        cookie = browser.cookie("acme_manager_session")
        api.harness.storage.down = StorageUnavailable("sealed")
        page = await browser.submit((await browser.get()).form("logout"))
        assert page.goes_to == "login?ended=1"
        assert (await browser.get()).status == 303
        assert await api.services.access.sessions.load_session(cookie) is None


async def test_login_works_during_storage_outage_with_cached_session_key() -> None:
    async with open_api() as api:
        browser = await administrator(api)
        api.harness.storage.down = StorageUnavailable("sealed")
        assert (await browser.get()).status == 200


async def test_public_mode_shows_pages_without_buttons() -> None:
    async with open_api() as api:
        configure(api, public_read=True)
        browser = Browser(api)
        page = await browser.get("tokens")
        assert page.status == 200
        assert not page.root.all("form", method="post")
        assert (await browser.get("token-create")).goes_to.startswith("login?next=")


@pytest.mark.exhaustive
async def test_form_without_csrf_token_is_refused() -> None:
    async with open_api() as api:
        browser = await administrator(api)
        form = (await browser.get("token-create")).form("token-create")
        other = await (await administrator(api)).get("token-create")
        for value in ((), "", "x", other.form("token-create").values["form_token"]):
            page = await browser.submit(form, username="alice", form_token=value)
            assert page.status == 403
            assert "token" in page.said
        assert not list(api.harness.state.tokens.items())


@pytest.mark.parametrize(
    ("asked", "goes"),
    [
        ("tokens", "tokens"), ("certificate?owner=a&name=b%2Fc", "certificate?owner=a&name=b%2Fc"), ("./", "./"),
        ("./?q=x", "./?q=x"), ("", ""), ("?q=x", ""),
        ("//evil.example", ""), ("https://evil.example", ""), ("/\\evil", ""), ("login", ""), ("logout", ""),
        ("javascript:alert(1)", ""), ("tokens\r\nSet-Cookie: x", ""), ("../api/v1/token", ""),
    ],
)  # fmt: skip
def test_login_redirects_only_to_local_pages(asked: str, goes: str) -> None:
    assert sanitize_next_page(asked) == goes


async def test_login_is_forwarded_to_leader_with_local_fallback() -> None:
    leader = Recorder()
    async with serving(leader.app) as served:
        cluster = Follower(served.url)
        async with open_api(replaced={"cluster": cluster}, waits=SHORT) as api:
            browser = Browser(api)
            form = (await browser.get("login")).form("login")
            assert (await browser.submit(form, secret="admin")).body == "{}"
            assert b"secret=admin" in leader.bodies[-1]
            cluster.url = "http://127.0.0.1:1"
            assert (await browser.submit(form, secret="admin")).goes_to == "./"
            cluster.url = None
            form = (await browser.get("login")).form("login")
            assert (await browser.submit(form, secret="admin")).goes_to == "./"
