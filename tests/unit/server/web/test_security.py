"""Security rules for every page and form.

These are security headers, no inline code, no external links, CSRF protection, and no server error for any input.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any
from urllib.parse import urlencode

import pytest

from acme_manager.server.asgi import SECURITY_HEADERS
from acme_manager.server.http_server.requests import query as query_decoder
from acme_manager.server.web.rendering.forms import Form
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.web.access.isolation import NONEXISTENT_NAMES, snapshot
from tests.unit.server.web.browser import Browser, Page, administrator, owner
from tests.unit.server.web.marked_data import ALICE, open_planted
from tests.unit.server.web.routes import Get, Role, address_of, fill_placeholders, get_routes, post_routes
from tests.unit.server.web.security_checks import check_headers, check_link, check_markup

pytestmark = [pytest.mark.usefixtures("reused_alert_count"), pytest.mark.exhaustive]

POLICY = {
    "default-src": "'none'",
    "script-src": "'self'",
    "style-src": "'self'",
    "img-src": "'self'",
    "connect-src": "'self'",
    "form-action": "'self'",
    "frame-ancestors": "'none'",
    "base-uri": "'none'",
}


def check_file(page: Page) -> None:
    assert page.headers["Content-Disposition"].startswith('attachment; filename="')
    assert "html" not in page.headers["Content-Type"]


def check_response(page: Page, route: Get) -> None:
    check_headers(page)
    if page.status == 303:
        check_link(page.root, page.goes_to)
    elif page.status == 200 and not route.html:
        check_file(page)
    else:
        check_markup(page)


async def test_pages_have_security_headers_and_no_inline_code(take_turns, pytestconfig: pytest.Config) -> None:
    assert dict(part.split(" ", 1) for part in SECURITY_HEADERS["Content-Security-Policy"].split("; ")) == POLICY
    assert (SECURITY_HEADERS["X-Content-Type-Options"], SECURITY_HEADERS["Cache-Control"]) == ("nosniff", "no-store")
    async with open_planted() as api:
        viewers = [await administrator(api), await owner(api), Browser(api)]
        for path, route in get_routes(api):
            if path == "events":
                continue  # tests/unit/server/web/rendering/test_live.py
            address = address_of(path, route, ALICE.place)
            address_of_missing_object = address_of(path, route, NONEXISTENT_NAMES)
            for viewer in viewers:
                check_response(await viewer.get(address), route)
            for viewer in take_turns(viewers):
                check_headers(await viewer.json(address))
            if address_of_missing_object != address:
                for viewer in viewers if pytestconfig.getoption("--long") else viewers[:1]:
                    check_response(await viewer.get(address_of_missing_object), route)
        for address in ("nothing-here", "static/nothing", "//evil.example", "..%2f..%2fetc%2fpasswd"):
            page = await viewers[0].get(address)
            check_headers(page)
            assert page.status == 404, address
            check_markup(page)
        page = await viewers[0].get("certificate/")
        check_headers(page)
        assert (page.status, page.goes_to) == (303, "../certificate")


async def test_forms_require_the_csrf_token_of_the_same_session(take_turns) -> None:
    async with open_planted() as api:
        alice, again, admin = await owner(api), await owner(api), await administrator(api)
        own, other, theirs = [(await one.get()).form("logout").values["form_token"] for one in (alice, again, admin)]
        assert len({own, other, theirs}) == 3
        before = snapshot(api)
        for path, form in post_routes(api):
            viewer, token, foreign = (admin, theirs, own) if form.who is Role.ADMIN else (alice, own, other)
            fields = fill_placeholders(form.fields, ALICE.place)
            malformed_tokens = ({}, {"form_token": ""}, {"form_token": "x"}, {"form_token": token[:-1]})
            for invalid in ({"form_token": foreign}, *take_turns(malformed_tokens)):
                page = await viewer.post(path, fields | invalid)
                assert page.status == 403, (path, invalid)
                assert "PRIVATE" not in page.body
                check_headers(page)
            sent = urlencode(fields | {"form_token": token})
            requests_with_valid_token = (
                (path, sent, {"Sec-Fetch-Site": "cross-site"}),
                (path, sent, {"Sec-Fetch-Site": "same-site"}),
                (path, sent, {"Sec-Fetch-Site": "nonsense"}),
                # The token is not accepted in the URL, and a body that is not a form has no fields.
                (f"{path}?{sent}", "", {}),
                (path, json.dumps({"form_token": token}), {"Content-Type": "application/json"}),
            )
            for address, body, headers in take_turns(requests_with_valid_token):
                assert await _status(viewer, address, body, headers) == 403, (address, headers)
            for program in take_turns((ADMIN, api.token())):
                assert await _status(Browser(api), path, sent, program) == 401, path
        assert snapshot(api) == before
        assert (await alice.get()).status == (await admin.get()).status == 200


async def _status(viewer: Browser, path: str, body: str | bytes, headers: dict[str, str]) -> int:
    headers = {"Content-Type": "application/x-www-form-urlencoded"} | headers
    response = await viewer._client.post(f"/ui/{path}", data=body, headers=headers)
    return int(response.status_code)


BOMBS = (
    b"&".join(b"a%d=" % number for number in range(2_001)),
    b"a=" + b"x" * 1_048_577,
    b"owner=\xff\xfe&form_token=%ff",
    b"form_token=%00&domain=%00%0d%0a&owner=%ed%a0%80",
    b"=&==&&&;;%&%zz=%zz",
    b"\0" * 1000,
    b"form_token=" + "ä".encode() * 1000,
)


async def test_malformed_form_body_is_refused_without_server_error(take_turns) -> None:
    async with open_planted() as api:
        admin, stranger = await administrator(api), Browser(api)
        for path in [path for path, _form in post_routes(api)] + ["login"]:
            for bomb in BOMBS if path == "login" else take_turns(BOMBS):
                for viewer in (admin, stranger):
                    assert 400 <= await _status(viewer, path, bomb, {}) < 500, (path, bomb[:40])


MIXED = "../../etc\0\r\nX: y'\"<>{{7*7}}=,*[\\\u202e\U0001f600"
GARBAGE = ("-1", "9" * 5000, "\u0663", "0001-01-01T00:00:00+23:59", "9999-12-31T23:59:59-23:59", MIXED)
OF_ALL = {"form_token", "said"}
SINGLE_THING = ("owner", "issuer", "domain", "name")


class ParameterRecorder:
    """Records the query parameters and form fields that any handler reads."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.names: set[str] = set()
        for method in ("__getitem__", "get_values"):
            monkeypatch.setattr(Form, method, self._noting(getattr(Form, method)))
        list_parameters = query_decoder._list_parameters

        def record_parameters(query_class: type) -> Any:
            parameters = list_parameters(query_class)
            self.names.update(parameters)
            return parameters

        monkeypatch.setattr(query_decoder, "_list_parameters", record_parameters)

    def _noting(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def noting(this: object, *arguments: Any, **more: Any) -> Any:
            self.names.update(one for one in arguments[:1] if isinstance(one, str))
            return method(this, *arguments, **more)

        return noting

    def taken(self) -> list[str]:
        names = sorted(one for one in self.names if one not in OF_ALL and not one.startswith("acme_manager_"))
        self.names = set()
        return names


async def test_no_query_parameter_causes_a_server_error(monkeypatch: pytest.MonkeyPatch, take_turns) -> None:
    async with open_planted() as api:
        admin, recorder = await administrator(api), ParameterRecorder(monkeypatch)
        found: dict[str, list[str]] = {}
        for path, route in get_routes(api):
            if path == "events":
                continue
            recorder.taken()
            query = fill_placeholders(route.query, ALICE.place)
            await admin.get(f"{path}?{urlencode(query)}")
            found[path] = recorder.taken()
            for name in sorted({*found[path], *(SINGLE_THING if route.about_one else ())}):
                for text in take_turns(GARBAGE):
                    page = await admin.get(f"{path}?{urlencode(query | {name: text})}")
                    assert page.status < 500, (path, name, text[:40], page.said)
                    check_headers(page)
            page = await admin.get(f"{path}?{'&'.join(f'{name}=%ff&%ff={name}' for name in found[path])}")
            assert page.status < 500, path
        # Otherwise the test would prove nothing.
        assert {"q", "sort", "limit", "offset", "columns"} <= set(found["certificates"])
        assert {"from", "to", "cursor"} <= set(found["audit"])
        assert (await admin.get(f"?{urlencode({'said': MIXED})}")).status == 200


async def test_no_form_field_causes_a_server_error(monkeypatch: pytest.MonkeyPatch, take_turns) -> None:
    async with open_planted() as api:
        admin, recorder = await administrator(api), ParameterRecorder(monkeypatch)
        token = (await admin.get()).form("logout").values["form_token"]
        for path, form in post_routes(api):
            if path == "logout":
                continue
            fields = fill_placeholders(form.fields, ALICE.place) | {"form_token": token}
            recorder.taken()
            await admin.post(path, fields | {"typed": "", "confirm": ""})
            for name in recorder.taken():
                for text in take_turns(("9" * 5000, MIXED)):
                    page = await admin.post(path, fields | {name: text})
                    assert page.status < 500, (path, name, text[:40], page.said)
