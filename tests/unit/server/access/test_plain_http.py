"""A server without TLS exchanges no key, login or new host's token with another machine over a readable connection."""

from __future__ import annotations

import re
from datetime import timedelta

import attrs
import pytest
import trio

from acme_manager.common.config.model import TlsConfig
from acme_manager.server.web.access.viewer import SESSION_COOKIE
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.unit.server.access.harness import open_scene
from tests.unit.server.access.outcomes import build_request
from tests.unit.server.access.principals import ADMINISTRATOR, Principal
from tests.unit.server.access.routes import ROUTES
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.socket_server import Follower, open_server
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.harness import MovableClock
from tests.unit.server.web.browser import Browser

CERTIFICATES = "/api/v1/certificate"
BODY = {"issuer": "test", "domain": "a.example"}
PATH = f"{CERTIFICATES}/test/a.example"
REFUSED = "/problems/connection-unencrypted"
REMOTE = {"client": ("192.0.2.7", 50000), "server": ("192.0.2.1", 8989)}
HTTPS_PROXY = {"X-Forwarded-Proto": "https"}


def allow_plain_http(api):
    settings = api.services.settings
    settings.apply_config(attrs.evolve(settings.config, tls=TlsConfig(allow_plain_http=True)))


async def find_alert(api):
    response = await api.client.get("/api/v1/alerts", headers=ADMIN)
    text = await response.get_data(as_text=True)
    return text if "Clients use the API without TLS" in text else ""


@pytest.mark.guarantee
@pytest.mark.parametrize("route", [route for route in ROUTES if route.sends_keys], ids=lambda route: route.rule)
async def test_no_route_sends_keys_to_another_machine_over_plain_http(route, tmp_path):
    """The access matrix fails for a route that sends a key and lacks `sends_keys`."""
    principal = Principal.PLAIN_TOKEN if Principal.PLAIN_TOKEN in route.allowed else ADMINISTRATOR
    async with open_scene(tmp_path, route.given) as scene:
        scene.client_address = "192.0.2.7"
        before = scene.snapshot()

        reply = await scene.send(principal, route.method, *build_request(scene, route))

        assert (reply.status, reply.has_keys) == (400, False)
        assert "X-Forwarded-Proto" in reply.text
        assert scene.snapshot() == before
        assert scene.services.activity.plain_http.list_refused_clients()


async def test_connection_decides_whether_the_key_is_sent():
    local = {"client": ("127.0.0.1", 50000), "server": ("127.0.0.1", 8989)}
    cases = [
        (REMOTE, {}, False),
        (REMOTE | {"scheme": "https"}, {}, True),
        (REMOTE, HTTPS_PROXY, True),
        (REMOTE, {"X-Forwarded-Proto": "HTTPS, http"}, True),
        (REMOTE, {"X-Forwarded-Proto": "http, https"}, False),
        (REMOTE, {"Forwarded": 'for=198.51.100.1;Proto="https", for=10.0.0.1;proto=http'}, True),
        (REMOTE, {"Forwarded": "for=198.51.100.1;proto=http, for=10.0.0.1;proto=https"}, False),
        (REMOTE, {"Forwarded": "proto=https", "X-Forwarded-Proto": "http"}, False),
        (REMOTE, {"X-Forwarded-For": "127.0.0.1"}, False),
        (REMOTE | {"client": ("192.0.2.1", 50000)}, {}, True),
        (local, {}, True),
        ({"client": ("::ffff:127.0.0.1", 50000)}, {}, True),
        ({"client": ("::1", 50000)}, {}, True),
        (local, {"X-Forwarded-For": "127.0.0.1"}, False),
        (local, HTTPS_PROXY, True),
        (local, {"Host": "acme.example:8989"}, True),
        (local, {"Host": "localhost:9000"}, True),  # a tunnel
        (local, {"Host": "acme.example"}, False),  # HAProxy without any settings
        (local, {"Host": "192.0.2.1:8989"}, False),
        (local, {"X-Forwarded-For": "127.0.0.1, 198.51.100.1"}, False),
        (local, {"X-Forwarded-Proto": "http"}, False),
        (local | {"http_version": "1.0"}, {}, False),  # nginx without any settings
    ]
    async with open_api() as api:
        bearer = api.token()
        await api.client.post(CERTIFICATES, json=BODY, headers=bearer)
        for scope, headers, is_sent in cases:
            response = await api.client.get(PATH, headers=bearer | headers, scope_base=scope)
            assert ("private_key" in await response.get_json()) is is_sent, (scope, headers)
            assert response.status_code == (200 if is_sent else 400)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("head", "status"),
    [
        ("Host: {host}\r\nConnection: close\r\nAuthorization: {token}", 400),
        ("Host: {host}\r\nAuthorization: {token}\r\nConnection: close", 200),
    ],
    ids=["nginx with proxy_http_version 1.1", "urllib"],
)
async def test_local_nginx_without_forwarding_headers_gets_no_key(head, status):
    async with open_server() as server:
        bearer = server.api.token()
        await server.api.client.post(CERTIFICATES, json=BODY, headers=bearer)
        headers = head.format(host=server.address, token=bearer["Authorization"])
        host, _, port = server.address.rpartition(":")
        with trio.fail_after(WAIT_TIMEOUT_SECONDS):
            async with await trio.open_tcp_stream(host, int(port)) as stream:
                await stream.send_all(f"GET {PATH} HTTP/1.1\r\n{headers}\r\n\r\n".encode())
                assert (await stream.receive_some()).startswith(b"HTTP/1.1 %d" % status)


@pytest.mark.exhaustive
async def test_ui_has_no_login_or_import_form_without_tls():
    async with open_api() as api:
        browser = await Browser(api).log_in()
        session = {"Cookie": f"{SESSION_COOKIE}={browser.cookie(SESSION_COOKIE)}"}

        async def fetch(page, **options):
            response = await api.client.open(f"/ui/{page}", scope_base=REMOTE, **options)
            return response.status_code, await response.get_data(as_text=True)

        for page in ("login", "login-oidc", "invitation?code=x"):
            _, html = await fetch(page)
            assert ("this connection is not encrypted" in html, 'action="login"' in html) == (True, False), page
        assert (await fetch("login", method="POST", form={"secret": ADMIN["X-API-Key"]}))[0] == 400
        status, html = await fetch("certificate-import", headers=session)
        assert (status, 'type="file"' in html, "X-Forwarded-Proto" in html) == (400, False, True)
        assert 'name="secret"' in (await fetch("login", headers=HTTPS_PROXY))[1]

        allow_plain_http(api)
        assert 'name="secret"' in (await fetch("login"))[1]
        assert 'type="file"' in (await fetch("certificate-import", headers=session))[1]


@pytest.mark.exhaustive
async def test_no_host_is_enrolled_without_tls():
    async with open_api() as api:
        bearer = api.token()
        await api.client.post(CERTIFICATES, json=BODY, headers=bearer)
        settings = api.services.settings
        ui = attrs.evolve(settings.config.ui, external_url="https://acme.example")
        settings.apply_config(attrs.evolve(settings.config, ui=ui))
        response = await api.client.post("/api/v1/enrollments?owner=alice", json=BODY, headers=ADMIN)
        code = re.search(r"/install/(\S+)", (await response.get_json())["install_command"])[1]
        enrollment = {"code": code, "host": "web"}

        script = await api.client.get(f"/install/{code}", scope_base=REMOTE)
        assert "Nothing was installed: the server enrolls no host" in await script.get_data(as_text=True)
        for path in ("host", "migration"):
            response = await api.client.post(f"/api/v1/invitation/{path}", json=enrollment, scope_base=REMOTE)
            assert (await response.get_json())["type"] == REFUSED

        allow_plain_http(api)
        response = await api.client.post("/api/v1/invitation/host", json=enrollment, scope_base=REMOTE)
        assert (await response.get_json())["token"]


@pytest.mark.exhaustive
async def test_client_without_tls_keeps_working_and_is_listed_until_it_uses_https():
    async with open_api() as api:
        bearer = api.token()

        async def list_certificates(headers):
            return (await api.client.get(f"{CERTIFICATES}/metadata", headers=headers, scope_base=REMOTE)).status_code

        assert await list_certificates({"Authorization": "Bearer wrong"}) == 401
        assert not await find_alert(api)
        assert await list_certificates(bearer | {"X-Forwarded-For": "198.51.100.1"}) == 200
        assert "credentials of 198.51.100.1 (Quart, alice)" in await find_alert(api)
        assert await list_certificates(bearer | {"X-Forwarded-For": "198.51.100.1"} | HTTPS_PROXY) == 200
        assert not await find_alert(api)


@pytest.mark.exhaustive
async def test_requests_without_a_key_in_the_response_need_no_tls():
    async with open_api() as api:
        bearer = api.token()

        async def send(method, path, headers=bearer, **options):
            response = await api.client.open(path, method=method, headers=headers, scope_base=REMOTE, **options)
            assert response.status_code < 300, await response.get_data()

        with_csr = BODY | {"csr": csr_for("a.example")}
        await send("POST", CERTIFICATES, json=with_csr)
        await send("PUT", CERTIFICATES, json=with_csr | {"labels": "a=b"})
        await send("POST", f"{CERTIFICATES}/renew", json=BODY)
        await send("GET", PATH)
        await send("DELETE", PATH)
        await send("POST", f"{CERTIFICATES}/restore", json=BODY)
        await send("POST", f"{CERTIFICATES}?owner=alice", ADMIN, json=BODY | {"domain": "b.example"})
        await send("GET", f"{CERTIFICATES}/test/b.example?owner=alice", ADMIN)
        await send("HEAD", f"{CERTIFICATES}/test/b.example")
        assert not api.services.activity.plain_http.has_refusals


async def test_refusal_raises_an_alert_that_ends_with_the_fix():
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        bearer = api.token()
        await api.client.post(CERTIFICATES, json=BODY, headers=bearer)

        async def download(headers):
            return (await api.client.get(PATH, headers=headers, scope_base=REMOTE)).status_code

        def count_refused_clients():
            return api.served("acme_manager_plain_http_refused_clients")

        assert await download({"Authorization": "Bearer wrong"}) == 401
        assert count_refused_clients() == 0
        assert await download(bearer) == 400
        alert = await find_alert(api)
        assert "192.0.2.7 (Quart, alice)" in alert
        assert "X-Forwarded-Proto: https" in alert
        assert await download(bearer | HTTPS_PROXY) == 200
        assert count_refused_clients() == 0

        assert await download(bearer) == 400
        clock.at += timedelta(hours=24)
        assert count_refused_clients() == 1
        clock.at += timedelta(hours=2)
        assert count_refused_clients() == 0

        allow_plain_http(api)
        assert await download(bearer) == 200


async def test_key_access_check_explains_the_refusal():
    async with open_api() as api:
        bearer = api.token()
        await api.client.post(CERTIFICATES, json=BODY, headers=bearer)
        response = await api.client.get(
            "/api/v1/certificates/key-access", query_string=BODY, headers=bearer, scope_base=REMOTE
        )
        access = await response.get_json()
        assert not access["downloadable"]
        assert "plain HTTP" in access["reason"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("allowing_node", ["leader", "follower"])
async def test_node_that_the_client_has_reached_decides(allowing_node):
    async with (
        open_server() as leader,
        open_api(replaced={"cluster": Follower(leader.url)}) as follower,
    ):
        allow_plain_http(leader.api if allowing_node == "leader" else follower)
        bearer = leader.api.token()

        response = await follower.client.post(CERTIFICATES, json=BODY, headers=bearer, scope_base=REMOTE)

        if allowing_node == "leader":
            assert (await response.get_json())["type"] == REFUSED
            assert len(leader.api.harness.state.certificates) == 0
            assert await find_alert(leader.api)
            response = await follower.client.post(
                CERTIFICATES, json=BODY, headers=bearer | HTTPS_PROXY, scope_base=REMOTE
            )
        assert "PRIVATE KEY" in (await response.get_json())["private_key"]
