"""Which requests the agent makes again, and where."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import httpx
import pytest
import trio
from trio.testing import MockClock

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.server.client import (
    PreferredServerSelector,
    ServerClient,
    ServerConnectionSettings,
    ServerRejectedRequest,
    ServerUnavailable,
)
from acme_manager.agent.state.model import CertificateStateEntry
from acme_manager.domain.certificate import Certificate
from acme_manager.errors import OrderInProgress

ONE, TWO = "http://one.test/api/v1", "http://two.test/api/v1"
QUICK = CommonSection(http_client_retry_max=3, http_client_retry_wait_min=0.0, http_client_retry_wait_max=0.001)


class Servers:
    """Answers by turns, and remembers what was asked."""

    def __init__(self, *answers: httpx.Response | type[httpx.TransportError]) -> None:
        self.answers, self.asked = list(answers), list[httpx.Request]()

    def __call__(self, request: httpx.Request) -> httpx.Response:
        self.asked.append(request)
        answer = self.answers.pop(0)
        if isinstance(answer, httpx.Response):
            return answer
        raise answer("as the test wants it", request=request)

    @property
    def hosts(self) -> list[str]:
        return [request.url.host for request in self.asked]


@asynccontextmanager
async def manager(
    servers: Servers, retries: CommonSection = QUICK, preference: PreferredServerSelector | None = None
) -> AsyncIterator[ServerClient]:
    async with httpx.AsyncClient(transport=httpx.MockTransport(servers)) as client:
        yield ServerClient(ServerConnectionSettings(urls=(ONE, TWO), token="the-token"), retries, client, preference)


async def test_a_question_goes_to_the_next_server_until_one_answers_and_stays_with_that() -> None:
    listed = httpx.Response(200, json=[])
    servers = Servers(httpx.ReadTimeout, httpx.Response(503), httpx.ConnectError, listed, listed)
    async with manager(servers) as api:
        assert await api.list_certificates() == []
        assert await api.list_certificates() == []
    assert servers.hosts == ["one.test", "two.test", "one.test", "two.test", "two.test"]
    # One that accepts connections and never answers holds nobody up for long while there are others.
    assert [request.extensions["timeout"]["read"] for request in servers.asked[:4]] == [10, 60, 60, 60]


async def test_a_server_that_is_away_costs_no_pause_and_is_not_asked_first_the_next_time(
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


async def test_the_servers_are_left_in_peace_once_each_of_them_has_failed(autojump_clock: MockClock) -> None:
    servers, began = Servers(*[httpx.Response(503)] * 2, httpx.Response(200, json=[])), trio.current_time()
    async with manager(servers, CommonSection()) as api:
        assert await api.list_certificates() == []
    assert trio.current_time() - began >= CommonSection().http_client_retry_wait_min


@pytest.mark.parametrize(
    ("answer", "said"),
    [(httpx.Response(502, json={"detail": "no leader"}), "no leader"), (httpx.ConnectTimeout, "set https?_proxy")],
)
async def test_a_question_that_nobody_answers_says_so_and_what_may_help(answer: Any, said: str) -> None:
    servers = Servers(*[answer] * 4)
    async with manager(servers) as api:
        with pytest.raises(ServerUnavailable, match=said):
            await api.list_certificates()
    assert len(servers.asked) == 4


async def test_a_refusal_is_final_and_told_in_the_servers_words() -> None:
    servers = Servers(httpx.Response(403, json={"error": "invalid scope"}))
    async with manager(servers) as api:
        with pytest.raises(ServerRejectedRequest, match="invalid scope") as caught:
            await api.list_certificates()
    assert caught.value.status == 403


async def test_a_change_goes_on_to_another_server_only_if_it_reached_none() -> None:
    servers = Servers(httpx.ConnectError, httpx.Response(201, json={"domain": "a", "cert": "c"}))
    async with manager(servers) as api:
        assert (await api.create_certificate({"domain": "a"})).cert == "c"
    assert servers.hosts == ["one.test", "two.test"]


@pytest.mark.parametrize("answer", [httpx.ReadTimeout, httpx.ReadError, httpx.Response(503), httpx.Response(500)])
async def test_a_change_that_may_have_arrived_is_not_made_again(
    answer: httpx.Response | type[httpx.TransportError],
) -> None:
    servers = Servers(answer)
    async with manager(servers) as api:
        with pytest.raises(ServerUnavailable):
            await api.create_certificate({"domain": "a"})
    assert len(servers.asked) == 1


@pytest.mark.parametrize(("status", "kind"), [(503, "order-under-way"), (429, "operation-in-progress")])
async def test_an_order_under_way_is_told_from_a_failure(status: int, kind: str) -> None:
    servers = Servers(httpx.Response(status, json={"type": f"/problems/{kind}", "detail": "still working"}))
    async with manager(servers) as api:
        with pytest.raises(OrderInProgress, match="still working"):
            await api.create_certificate({"domain": "a"})


async def test_what_is_gone_counts_as_deleted_and_names_are_escaped() -> None:
    servers = Servers(httpx.Response(404, json={}), httpx.Response(204))
    async with manager(servers) as api:
        await api.delete_certificate(Certificate(issuer="c a", domain="*.a"), revoke=True)
        await api.delete_certificate(Certificate(issuer="ca", domain="a", name="n&m"), revoke=False)
    assert [str(request.url).removeprefix(ONE) for request in servers.asked] == [
        "/certificate/c%20a/%2A.a?revoke=true",
        "/certificate/ca/a?name=n%26m&revoke=false",
    ]


async def test_a_list_tells_which_keys_are_to_be_replaced() -> None:
    listed = [{"domain": "a", "renewal": {"new_key_wanted": True}}, {"domain": "b", "renewal": {}}, {"domain": "c"}]
    async with manager(Servers(httpx.Response(200, json=listed))) as api:
        assert [one.new_key_wanted for one in await api.list_certificates()] == [True, False, False]


@pytest.mark.parametrize("body", ["{}", "[1]", "false", '"no list"', '[{"days": []}]'])
async def test_a_list_that_can_not_be_read_is_none(body: str) -> None:
    async with manager(Servers(httpx.Response(200, text=body))) as api:
        with pytest.raises(ServerUnavailable, match=r"the answer of http://one\.test/api/v1 can't be read"):
            await api.list_certificates()


async def test_what_speaks_against_a_request_comes_with_its_remedy_and_the_go_program_knows_nothing() -> None:
    found = [{"ok": ok, "detail": f"detail {ok}", "remedy": "do this"} for ok in (True, None, False)]
    servers = Servers(httpx.Response(200, json={"findings": found}), httpx.Response(404), httpx.Response(403))
    async with manager(servers) as api:
        assert await api.list_preflight_failures({}) == ["detail False: do this"]
        assert await api.list_preflight_failures({}) == []
        with pytest.raises(ServerRejectedRequest):
            await api.list_preflight_failures({})


async def test_null_is_the_go_programs_empty_list() -> None:
    async with manager(Servers(httpx.Response(200, text="null"))) as api:
        assert await api.list_certificates() == []


LIST = f"{ONE}/certificate/metadata"
RIGHT = "check that -client.manager-url is the URL of the server's API"


@pytest.mark.parametrize(
    ("answer", "told"),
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
            "set -client.manager-url to https://one.test/api/v1, and restart this program",
        ),
        (
            httpx.Response(302, headers={"Location": "//me:pw@sso.test/login?state=secret#x"}),
            f"{LIST} redirects to http://sso.test/login (HTTP status 302); {RIGHT}",
        ),
    ],
)
async def test_what_something_else_has_answered_is_told_with_its_address(answer: httpx.Response, told: str) -> None:
    async with manager(Servers(answer)) as api:
        with pytest.raises((ServerUnavailable, ServerRejectedRequest)) as caught:
            await api.list_certificates()
    assert str(caught.value) == told


async def test_a_gateways_page_is_told_when_no_server_has_answered() -> None:
    page = httpx.Response(502, html="<title>502 Bad Gateway</title>")
    async with manager(Servers(httpx.ConnectError, page, httpx.ReadTimeout, page)) as api:
        with pytest.raises(ServerUnavailable) as caught:
            await api.list_certificates()
    assert str(caught.value) == (
        "no server answered GET /certificate/metadata (check that the ACME Manager server is running and reachable): "
        "http://two.test/api/v1/certificate/metadata answered with "
        "the web page '502 Bad Gateway' (HTTP status 502)"
    )


async def test_our_token_is_in_no_message_though_a_server_repeats_it() -> None:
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
async def test_a_version_is_revoked_if_the_server_says_so_or_has_destroyed_it(versions: Any, revoked: Any) -> None:
    whole = {"fingerprint": "", "valid": True, "unrevoked": "", "destroyed": False}
    told = {} if versions is None else {"versions": [whole | one for one in versions]}
    async with manager(Servers(httpx.Response(200, json=[told]))) as api:
        assert (
            await api.is_version_revoked(CertificateStateEntry(issuer="ca", domain="www.example.com"), "old") is revoked
        )


async def test_hosts_count_that_have_listed_a_certificate_within_a_day_of_the_servers_clock() -> None:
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
    assert dict(servers.asked[0].url.params) == {"issuer": "ca", "domain": "*.example.com", "name": ""}


async def test_hosts_with_an_earlier_version_count_until_they_have_been_silent_for_a_week() -> None:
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
        found = await api.list_hosts_using_certificate(Certificate(issuer="ca", domain="*.example.com"), outdated=True)
        assert list(found) == ["not-reloaded", "new-to-it", "without-it"]


async def test_who_is_refused_hears_where_the_token_is_from() -> None:
    servers = Servers(httpx.Response(401, json={"detail": "token expired"}))
    async with httpx.AsyncClient(transport=httpx.MockTransport(servers)) as client:
        way = ServerConnectionSettings(
            urls=(ONE,), token="the-token", token_advice="the token is from /etc/acme-manager/token"
        )
        with pytest.raises(ServerRejectedRequest, match=r"^token expired; the token is from /etc/acme-manager/token$"):
            await ServerClient(way, QUICK, client).list_certificates()


def leaderless(kind: str) -> httpx.Response:
    return httpx.Response(503, json={"type": f"/problems/{kind}", "detail": "wait"}, headers={"Retry-After": "2"})


@pytest.mark.parametrize("kind", ["not-leader", "outcome-unknown"])
async def test_an_order_that_came_while_the_leader_changed_is_sent_again_at_once(
    autojump_clock: MockClock, kind: str
) -> None:
    done, began = httpx.Response(201, json={"domain": "a", "cert": "c"}), trio.current_time()
    async with manager(Servers(leaderless(kind), leaderless(kind), done), CommonSection()) as api:
        assert (await api.create_certificate({"domain": "a"})).cert == "c"
    assert trio.current_time() - began == 4


async def test_an_order_that_was_carried_out_although_the_leader_was_lost_is_left_to_the_next_run(
    autojump_clock: MockClock,
) -> None:
    servers = Servers(leaderless("outcome-unknown"), httpx.Response(409, json={"detail": "it exists"}))
    async with manager(servers) as api:
        with pytest.raises(ServerUnavailable, match="wait"):
            await api.create_certificate({"domain": "a"})
