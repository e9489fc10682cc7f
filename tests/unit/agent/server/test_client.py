"""Retries and server failover of the agent's API client."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import httpx
import pytest
import trio
from trio.testing import MockClock

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.server.client import ServerClient
from acme_manager.agent.server.connection import PreferredServerSelector, ServerConnectionSettings
from acme_manager.agent.server.errors import ServerRejectedRequest, ServerUnavailable, TooManyRequests
from acme_manager.agent.state.model import CertificateStateEntry
from acme_manager.common.errors import OrderInProgress
from acme_manager.domain.certificates.certificate import Certificate

FIRST_URL, SECOND_URL = "http://one.test/api/v1", "http://two.test/api/v1"
QUICK = CommonSection(http_client_retry_max=3, http_client_retry_wait_min=0.0, http_client_retry_wait_max=0.001)


class Servers:
    """Fake servers that return scripted responses in order and record the requests."""

    def __init__(self, *answers: httpx.Response | type[httpx.TransportError]) -> None:
        self.answers, self.requests = list(answers), list[httpx.Request]()

    def __call__(self, request: httpx.Request) -> httpx.Response:
        self.requests.append(request)
        answer = self.answers.pop(0)
        if isinstance(answer, httpx.Response):
            return answer
        raise answer("as the test wants it", request=request)

    @property
    def hosts(self) -> list[str]:
        return [request.url.host for request in self.requests]


@asynccontextmanager
async def manager(
    servers: Servers, retries: CommonSection = QUICK, preference: PreferredServerSelector | None = None
) -> AsyncIterator[ServerClient]:
    async with httpx.AsyncClient(transport=httpx.MockTransport(servers)) as client:
        yield ServerClient(
            ServerConnectionSettings(urls=(FIRST_URL, SECOND_URL), token="the-token"), retries, client, preference
        )


async def test_read_fails_over_and_sticks_to_the_responding_server() -> None:
    listed = httpx.Response(200, json=[])
    servers = Servers(httpx.ReadTimeout, httpx.Response(503), httpx.ConnectError, listed, listed)
    async with manager(servers) as api:
        assert await api.list_certificates() == []
        assert await api.list_certificates() == []
    assert servers.hosts == ["one.test", "two.test", "one.test", "two.test", "two.test"]
    # A server that accepts connections but never responds causes only a short delay if other servers exist.
    assert [request.extensions["timeout"]["read"] for request in servers.requests[:4]] == [10, 60, 60, 60]


async def test_unreachable_server_causes_no_delay_and_is_not_tried_first_again(
    autojump_clock: MockClock,
) -> None:
    listed, changed = httpx.Response(200, json=[]), httpx.Response(200, json={"digest": "d", "changed": True})
    servers, preference, began = (
        Servers(httpx.ConnectTimeout, listed, changed),
        PreferredServerSelector(),
        trio.current_time(),
    )
    async with manager(servers, CommonSection(), preference) as api:
        assert await api.list_certificates() == []
    async with manager(servers, CommonSection(), preference) as api:
        assert (await api.wait_for_certificate_change("", 1)).changed
    assert servers.hosts == ["one.test", "two.test", "two.test"]
    assert trio.current_time() == began


async def test_client_backs_off_after_all_servers_have_failed(autojump_clock: MockClock) -> None:
    servers, began = Servers(*[httpx.Response(503)] * 2, httpx.Response(200, json=[])), trio.current_time()
    async with manager(servers, CommonSection()) as api:
        assert await api.list_certificates() == []
    assert trio.current_time() - began >= CommonSection().http_client_retry_wait_min


@pytest.mark.parametrize(
    ("answer", "expected_message"),
    [(httpx.Response(502, json={"detail": "no leader"}), "no leader"), (httpx.ConnectTimeout, "set https?_proxy")],
)
async def test_error_gives_advice_when_no_server_responds(answer: Any, expected_message: str) -> None:
    servers = Servers(*[answer] * 4)
    async with manager(servers) as api:
        with pytest.raises(ServerUnavailable, match=expected_message):
            await api.list_certificates()
    assert len(servers.requests) == 4


async def test_rejection_is_not_retried_and_quotes_the_server() -> None:
    servers = Servers(httpx.Response(403, json={"error": "invalid scope"}))
    async with manager(servers) as api:
        with pytest.raises(ServerRejectedRequest, match="invalid scope") as caught:
            await api.list_certificates()
    assert caught.value.status == 403


async def test_write_fails_over_only_if_it_reached_no_server() -> None:
    servers = Servers(httpx.ConnectError, httpx.Response(201, json={"domain": "a", "cert": "c"}))
    async with manager(servers) as api:
        assert (await api.create_certificate({"domain": "a"})).cert == "c"
    assert servers.hosts == ["one.test", "two.test"]


@pytest.mark.parametrize("answer", [httpx.ReadTimeout, httpx.ReadError, httpx.Response(503), httpx.Response(500)])
async def test_write_with_unknown_outcome_is_not_retried(
    answer: httpx.Response | type[httpx.TransportError],
) -> None:
    servers = Servers(answer)
    async with manager(servers) as api:
        with pytest.raises(ServerUnavailable):
            await api.create_certificate({"domain": "a"})
    assert len(servers.requests) == 1


@pytest.mark.parametrize(("status", "kind"), [(503, "order-under-way"), (429, "operation-in-progress")])
async def test_order_in_progress_is_distinguished_from_a_failure(status: int, kind: str) -> None:
    servers = Servers(httpx.Response(status, json={"type": f"/problems/{kind}", "detail": "still working"}))
    async with manager(servers) as api:
        with pytest.raises(OrderInProgress, match="still working"):
            await api.create_certificate({"domain": "a"})


async def test_rate_limit_is_distinguished_from_an_outage() -> None:
    async with manager(Servers(httpx.Response(429, json={"detail": "too many names"}))) as api:
        with pytest.raises(TooManyRequests, match="too many names"):
            await api.send_sync_request("/verification", {}, dict)


async def test_update_does_not_leave_the_revocation_to_the_server() -> None:
    servers = Servers(httpx.Response(400, json={}), httpx.Response(400, json={}))
    async with manager(servers) as api:
        for params in ({}, {"revoke": True}):
            with pytest.raises(ServerRejectedRequest):
                await api.update_certificate(params)
    assert [json.loads(request.content)["revoke"] for request in servers.requests] == [False, True]


async def test_missing_certificate_counts_as_deleted_and_names_are_escaped() -> None:
    servers = Servers(httpx.Response(404, json={}), httpx.Response(204), httpx.Response(204))
    async with manager(servers) as api:
        await api.delete_certificate(Certificate(issuer="c a", domain="*.a"), revoke=True)
        await api.delete_certificate(Certificate(issuer="ca", domain="a", name="n&m"), revoke=False)
        await api.delete_certificate(Certificate(issuer="ca", domain="spiffe://a/b", name="n"), revoke=False)
    assert [str(request.url).removeprefix(FIRST_URL) for request in servers.requests] == [
        "/certificate/c%20a/%2A.a?revoke=true",
        "/certificate/ca/a?name=n%26m&revoke=false",
        "/certificate/ca/-?name=n&revoke=false",
    ]


async def test_list_marks_keys_that_must_be_replaced() -> None:
    listed = [{"domain": "a", "renewal": {"new_key_wanted": True}}, {"domain": "b", "renewal": {}}, {"domain": "c"}]
    async with manager(Servers(httpx.Response(200, json=listed))) as api:
        assert [certificate.new_key_wanted for certificate in await api.list_certificates()] == [True, False, False]


@pytest.mark.parametrize("body", ["{}", "[1]", "false", '"no list"', '[{"days": []}]'])
async def test_unparsable_list_is_an_error(body: str) -> None:
    async with manager(Servers(httpx.Response(200, text=body))) as api:
        with pytest.raises(ServerUnavailable, match=r"the answer of http://one\.test/api/v1 can't be read"):
            await api.list_certificates()


async def test_preflight_failures_include_advice_and_are_empty_for_the_go_server() -> None:
    checks = [{"ok": ok, "detail": f"detail {ok}", "remedy": "do this"} for ok in (True, None, False)]
    servers = Servers(httpx.Response(200, json={"findings": checks}), httpx.Response(404), httpx.Response(403))
    async with manager(servers) as api:
        assert await api.list_preflight_failures({}) == ["detail False: do this"]
        assert await api.list_preflight_failures({}) == []
        with pytest.raises(ServerRejectedRequest):
            await api.list_preflight_failures({})


async def test_null_from_the_go_server_is_an_empty_list() -> None:
    async with manager(Servers(httpx.Response(200, text="null"))) as api:
        assert await api.list_certificates() == []


LIST = f"{FIRST_URL}/certificate/metadata"
RIGHT = "check that --client.manager-url is the URL of the server's API"


@pytest.mark.parametrize(
    ("answer", "expected_message"),
    [
        (
            httpx.Response(200, html="<html><TITLE>\n Sign&nbsp;in \n</title>…"),
            f"{LIST} answered with the web page 'Sign in' (HTTP status 200); {RIGHT}",
        ),
        (httpx.Response(403, html="<p>no"), f"{LIST} answered with a web page (HTTP status 403); {RIGHT}"),
        (httpx.Response(200, text="hello"), f"{LIST} answered with text/plain (HTTP status 200); {RIGHT}"),
        (httpx.Response(200), f"{LIST} answered with nothing (HTTP status 200); {RIGHT}"),
        (httpx.Response(204), f"{LIST} answered with nothing (HTTP status 204); {RIGHT}"),
        (
            httpx.Response(301, headers={"Location": "https://one.test/api/v1/certificate/metadata"}),
            f"{LIST} redirects to https://one.test/api/v1/certificate/metadata (HTTP status 301); "
            "set --client.manager-url to https://one.test/api/v1, and restart this program",
        ),
        (
            httpx.Response(302, headers={"Location": "//me:pw@sso.test/login?state=secret#x"}),
            f"{LIST} redirects to http://sso.test/login (HTTP status 302); {RIGHT}",
        ),
    ],
)
async def test_response_from_another_service_is_reported_with_its_url(
    answer: httpx.Response, expected_message: str
) -> None:
    async with manager(Servers(answer)) as api:
        with pytest.raises((ServerUnavailable, ServerRejectedRequest)) as caught:
            await api.list_certificates()
    assert str(caught.value) == expected_message


async def test_gateway_error_page_is_reported_when_no_server_responds() -> None:
    page = httpx.Response(502, html="<title>502 Bad Gateway</title>")
    async with manager(Servers(httpx.ConnectError, page, httpx.ReadTimeout, page)) as api:
        with pytest.raises(ServerUnavailable) as caught:
            await api.list_certificates()
    assert str(caught.value) == (
        "no server answered GET /certificate/metadata (check that the ACME Manager server is running and reachable): "
        "http://two.test/api/v1/certificate/metadata answered with "
        "the web page '502 Bad Gateway' (HTTP status 502)"
    )


async def test_token_echoed_by_the_server_is_masked_in_errors() -> None:
    async with manager(Servers(httpx.Response(400, json={"error": "what is 'Bearer the-token'?"}))) as api:
        with pytest.raises(ServerRejectedRequest, match=r"^what is 'Bearer \*\*\*'\?$"):
            await api.list_certificates()


@pytest.mark.parametrize(
    ("versions", "revoked"),
    [
        (None, None),  # from the Go program
        ([{}, {"fingerprint": "old"}], False),
        ([{}, {"fingerprint": "old", "valid": False}], True),
        ([{}, {"fingerprint": "old", "unrevoked": "the CA is away"}], True),
        ([{}, {"valid": False, "destroyed": True}], True),  # as after a revocation
        ([{}], False),  # it was there before the first one came from the server
    ],
)
async def test_version_counts_as_revoked_if_revoked_or_destroyed_on_the_server(versions: Any, revoked: Any) -> None:
    whole = {"fingerprint": "", "valid": True, "unrevoked": "", "destroyed": False}
    document = {} if versions is None else {"versions": [whole | version for version in versions]}
    async with manager(Servers(httpx.Response(200, json=[document]))) as api:
        assert (
            await api.is_version_revoked(CertificateStateEntry(issuer="ca", domain="www.example.com"), "old") is revoked
        )


@pytest.mark.parametrize(("destroyed_year", "revoked"), [(2021, False), (2022, True), (2024, True)])
async def test_lost_version_is_not_affected_by_a_revocation_before_it(destroyed_year: int, *, revoked: bool) -> None:
    versions = [
        {"fingerprint": "", "created": f"{year}-01-01T00:00:00Z", "destroyed": year == destroyed_year, "unrevoked": ""}
        for year in (2025, 2024, 2022, 2021)
    ]
    entry = CertificateStateEntry(issuer="ca", domain="www.example.com")
    async with manager(Servers(httpx.Response(200, json=[{"versions": versions}]))) as api:
        assert await api.is_version_revoked(entry, "lost", issued_at=1_700_000_000_000) is revoked  # in 2023


async def test_hosts_use_a_certificate_if_they_reported_it_within_a_day_of_server_time() -> None:
    def host(name: str, at: str, **facts: Any) -> dict[str, Any]:
        return {"host": name, "reported_at": at, "fingerprint": "f", **facts}

    reports = [
        host("a", "2026-11-24T12:00:00Z", listed=True),
        host("long-gone", "2026-11-23T11:00:00Z", listed=True),
        host("unlisted", "2026-11-24T12:00:00Z", listed=False),
        host("older-server", "2026-11-24T12:00:00Z"),
    ]
    date = {"Date": "Tue, 24 Nov 2026 12:00:00 GMT"}
    servers = Servers(httpx.Response(200, json=reports, headers=date), httpx.Response(404), httpx.Response(403))
    certificate = Certificate(issuer="ca", domain="*.example.com")
    async with manager(servers) as api:
        assert await api.list_hosts_using_certificate(certificate) == {"a": "f"}
        assert await api.list_hosts_using_certificate(certificate) == {}
        with pytest.raises(ServerRejectedRequest):
            await api.list_hosts_using_certificate(certificate)
    assert dict(servers.requests[0].url.params) == {"issuer": "ca", "domain": "*.example.com", "name": ""}


async def test_pull_only_and_offline_hosts_also_have_a_certificate() -> None:
    reports = [
        {"host": "pull-only", "reported_at": "2026-11-24T12:00:00Z", "fingerprint": "f", "listed": False},
        {"host": "offline", "reported_at": "2026-10-01T12:00:00Z", "fingerprint": "f", "listed": True},
    ]
    date = {"Date": "Tue, 24 Nov 2026 12:00:00 GMT"}
    async with manager(Servers(httpx.Response(200, json=reports, headers=date))) as api:
        hosts = await api.list_hosts_with_certificate(Certificate(issuer="ca", domain="example.com"))
        assert list(hosts) == ["pull-only", "offline"]


async def test_outdated_hosts_count_even_if_they_are_offline() -> None:
    def host(name: str, use: str, *, current: bool = True, day: int = 18) -> dict[str, Any]:
        at = f"2026-11-{day}T12:00:00Z"
        return {"host": name, "reported_at": at, "fingerprint": name, "current": current, "use": use}

    reports = [
        host("has-it", "current"),
        host("without-a-look", "installed"),
        host("not-reloaded", "old_served"),
        host("new-to-it", "arriving"),
        host("without-it", "not_installed", current=False),
        host("gone", "not_installed", current=False, day=17),
    ]
    date = {"Date": "Tue, 24 Nov 2026 12:00:01 GMT"}
    async with manager(Servers(httpx.Response(200, json=reports, headers=date))) as api:
        hosts = await api.list_hosts_using_certificate(Certificate(issuer="ca", domain="*.example.com"), outdated=True)
        assert list(hosts) == ["not-reloaded", "new-to-it", "without-it", "gone"]


async def test_authentication_error_names_the_token_source() -> None:
    servers = Servers(httpx.Response(401, json={"detail": "token expired"}))
    async with httpx.AsyncClient(transport=httpx.MockTransport(servers)) as client:
        way = ServerConnectionSettings(
            urls=(FIRST_URL,), token="the-token", token_advice="the token is from /etc/acme-manager/token"
        )
        with pytest.raises(ServerRejectedRequest, match=r"^token expired; the token is from /etc/acme-manager/token$"):
            await ServerClient(way, QUICK, client).list_certificates()


def leaderless(kind: str) -> httpx.Response:
    return httpx.Response(503, json={"type": f"/problems/{kind}", "detail": "wait"}, headers={"Retry-After": "2"})


@pytest.mark.parametrize("kind", ["not-leader", "outcome-unknown"])
async def test_order_is_retried_immediately_after_a_leader_change(autojump_clock: MockClock, kind: str) -> None:
    done, began = httpx.Response(201, json={"domain": "a", "cert": "c"}), trio.current_time()
    async with manager(Servers(leaderless(kind), leaderless(kind), done), CommonSection()) as api:
        assert (await api.create_certificate({"domain": "a"})).cert == "c"
    assert trio.current_time() - began == 4


async def test_order_completed_despite_leader_loss_is_left_to_the_next_run(
    autojump_clock: MockClock,
) -> None:
    servers = Servers(leaderless("outcome-unknown"), httpx.Response(409, json={"detail": "it exists"}))
    async with manager(servers) as api:
        with pytest.raises(ServerUnavailable, match="wait"):
            await api.create_certificate({"domain": "a"})
