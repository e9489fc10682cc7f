"""Clients without an ACME key: approved, refused or forgotten by an administrator, and nobody keeps others out."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest
from msgspec.json import encode
from quart import Response

from acme_manager.acme_server.accounts import PendingAccount, choose_account_to_evict
from acme_manager.acme_server.problems import AcmeProblem
from acme_manager.api.problem_kinds import get_problem_kind
from acme_manager.domain.keys import KeyType, generate_private_key
from acme_manager.errors import StorageUnavailable
from acme_manager.issuance.jws import AccountKey
from tests.unit.acme_server.test_audit import ADMIN, entries, open_audited
from tests.unit.acme_server.test_refusals import kind
from tests.unit.acme_server.world import Client, House
from tests.unit.api.world import Api
from tests.unit.services.world import MovableClock
from tests.unit.web.browser import administrator


async def decide(house: House, action: str, **wanted: str) -> Response:
    return await house.http.post(f"/api/v1/acme-account/{action}", json=wanted, headers=ADMIN)  # type: ignore[no-any-return]


async def waiting(house: House) -> list[dict[str, Any]]:
    answer = await house.http.get("/api/v1/acme-account/pending", headers=ADMIN)
    return list(await answer.get_json())


async def registered(house: House, **headers: str) -> Client:
    """A client that waits."""
    client = house.client()
    client.http = _With(house.http, headers)
    answer, problem = await client.post("new-account", {"contact": ["mailto:a@example.com"]}, kid="")
    assert answer.status_code == 201, problem
    client.account = answer.headers["Location"]
    return client


class _With:
    """An HTTP client that adds headers."""

    def __init__(self, http: Any, headers: dict[str, str]) -> None:
        self.head, self._http, self._headers = http.head, http, headers

    async def post(self, path: str, *, headers: dict[str, str], **more: Any) -> Any:
        return await self._http.post(path, headers=headers | self._headers, **more)


def id_of(client: Client) -> str:
    return client.account.rpartition("/")[2]


async def test_a_client_without_a_key_orders_once_an_administrator_has_approved_it() -> None:
    clock = MovableClock()
    async with open_audited(clock=clock, approval=True) as house:
        assert "externalAccountRequired" not in (await (await house.http.get("/acme/directory")).get_json())["meta"]
        client = await registered(house)
        answer, problem = await client.order("www.example.com")
        assert (answer.status_code, kind(problem)) == (403, "unauthorized")
        assert id_of(client) in problem["detail"]
        assert (await client.post(client.account, {"contact": []}))[0].status_code == 403
        clock.at += timedelta(days=4)  # a long weekend
        await house.acme.clean_up_expired_records()
        token = await house.token()
        stranger = await house.http.post("/api/v1/acme-account/approve", json={"account": id_of(client)})
        assert stranger.status_code == 401
        assert (await decide(house, "approve", account=id_of(client), token=token.id)).status_code == 204
        assert (await decide(house, "approve", account=id_of(client), token=token.id)).status_code == 404
        await client.certificate("www.example.com")
        assert await waiting(house) == []


async def test_an_approval_that_storage_has_not_confirmed_can_be_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    async def unanswered(*args: Any, **named: Any) -> int:
        await put(*args, **named)
        raise StorageUnavailable("no answer")

    async with open_audited(approval=True) as house:
        client, token = await registered(house), await house.token()
        storage = house.world.storage
        put = storage.put
        for way, status in ((unanswered, 503), (put, 204)):
            monkeypatch.setattr(storage, "put", way)
            assert (await decide(house, "approve", account=id_of(client), token=token.id)).status_code == status
        await client.certificate("www.example.com")
        assert await waiting(house) == []


async def test_the_list_and_the_log_say_where_a_client_came_from_and_which_names_it_got() -> None:
    async with open_audited(approval=True) as house:
        headers = {"User-Agent": "truenas/1", "X-Forwarded-For": "198.51.100.1, 203.0.113.9"}
        client, token = await registered(house, **headers), await house.token(purpose="NAS")
        (one,) = await waiting(house)
        assert (one["client"], one["contact"], one["forwarded_for"]) == (
            "truenas/1",
            ["mailto:a@example.com"],
            "203.0.113.9",
        )
        assert "address" in one
        await decide(house, "approve", account=id_of(client), token=token.id)
        (entry,) = await entries(house, action="acme_account.approve")
        assert (entry.object, entry.owner, entry.status) == (id_of(client), "alice", 204)
        for told in (token.id, "203.0.113.9", "*.example.com example.com", "purpose: NAS", "client: truenas/1"):
            assert told in entry.detail


async def test_a_token_for_all_names_is_refused_with_the_reason() -> None:
    async with open_audited(approval=True) as house:
        client, token = await registered(house), await house.token(domains=())
        answer = await decide(house, "approve", account=id_of(client), token=token.id)
        assert answer.status_code == 400
        assert "has no list of allowed names" in (await answer.get_json())["detail"]
        assert len(await waiting(house)) == 1


@pytest.mark.parametrize("type", ["unauthorized", "rateLimited", "serverInternal"])
def test_no_refusal_of_the_acme_server_looks_like_a_failure_elsewhere(type: str) -> None:
    assert get_problem_kind(AcmeProblem(type, "why")).status == 400


async def test_a_refused_client_is_told_and_can_still_be_approved() -> None:
    async with open_audited(approval=True) as house:
        client = await registered(house, **{"User-Agent": "unknown/2"})
        assert (await decide(house, "refuse", account=id_of(client))).status_code == 204
        assert (await decide(house, "refuse", account="nobody")).status_code == 404
        assert await waiting(house) == []
        for path, wanted, kid in (("new-account", {}, ""), ("new-order", {}, client.account)):
            answer, problem = await client.post(path, wanted, kid=kid)
            assert (answer.status_code, kind(problem)) == (403, "unauthorized")
            assert "an administrator has denied this ACME client" in problem["detail"]
        (entry, _) = await entries(house, action="acme_account.refuse")
        assert (entry.object, entry.detail) == (id_of(client), "client: unknown/2")
        await decide(house, "approve", account=id_of(client), token=(await house.token()).id)
        assert (await client.order("www.example.com"))[0].status_code == 201


async def test_whoever_fills_the_list_keeps_nobody_out_and_an_administrator_clears_it() -> None:
    clock = MovableClock()
    async with open_audited(clock=clock, approval=True) as house:
        flooding = {"X-Forwarded-For": "203.0.113.66"}
        wanted = await registered(house, **{"X-Forwarded-For": "198.51.100.1"})
        for number in range(110):
            clock.at += timedelta(seconds=1)
            await registered(house, **(flooding if number % 10 else {}))
        found = [one["id"] for one in await waiting(house)]
        assert (len(found), id_of(wanted) in found) == (100, True)
        assert len(await entries(house, action="acme_account.create")) < 5, "the log is not flooded either"
        clock.at += timedelta(seconds=1)
        last = await registered(house, **flooding)
        assert (await waiting(house))[0]["id"] == id_of(last)
        answer = await house.http.delete("/api/v1/acme-account/pending", headers=ADMIN)
        assert (answer.status_code, await waiting(house)) == (204, [])
        (entry,) = await entries(house, action="acme_account.clear")
        assert entry.detail == "100 pending clients removed"
        await registered(house)


async def test_a_full_list_does_not_change_faster_than_people_could_read_it() -> None:
    async with open_audited(clock=MovableClock(), approval=True) as house:
        for _ in range(100):
            await registered(house)
        answer, problem = await house.client().post("new-account", {}, kid="")
        assert (answer.status_code, kind(problem), answer.headers["Retry-After"]) == (429, "rateLimited", "60")


def client_at(address: str, forwarded_for: str = "", at: int = 0) -> PendingAccount:
    return PendingAccount(
        id=f"{address} {forwarded_for} {at}", key="", address=address, forwarded_for=forwarded_for, created_at=at
    )


@pytest.mark.parametrize(
    ("waiting", "new", "expected"),
    [
        # The one with the most, also if somebody else comes.
        ([("192.0.2.1", "", 1), ("192.0.2.2", "", 2), ("192.0.2.2", "", 3)], ("192.0.2.3", "", 4), 2),
        # All behind a load balancer that hides them: the oldest.
        ([("192.0.2.1", "", 1), ("192.0.2.1", "", 2)], ("192.0.2.1", "", 3), 1),
        # One that doesn't: the one with the most behind it.
        ([("192.0.2.1", "a", 1), ("192.0.2.1", "b", 2), ("192.0.2.1", "b", 3)], ("192.0.2.1", "c", 4), 2),
        # Whoever makes up what is behind them counts as one.
        ([("192.0.2.1", "", 1), ("192.0.2.2", "a", 2), ("192.0.2.2", "b", 3)], ("192.0.2.2", "c", 4), 2),
        # All addresses of a network with IPv6 are one, and those of IPv4 in IPv6 are what they are.
        ([("2001:db8::9", "", 1), ("2001:db8:0:1::1", "", 2), ("2001:db8:0:1::2", "", 3)], ("2001:db8:2::1", "", 4), 2),
        ([("::ffff:192.0.2.1", "", 1), ("::ffff:192.0.2.2", "", 2), ("192.0.2.2", "", 3)], ("x", "", 4), 2),
    ],
)
def test_the_largest_share_gives_way(
    waiting: list[tuple[str, str, int]], new: tuple[str, str, int], expected: int
) -> None:
    assert choose_account_to_evict([client_at(*one) for one in waiting], client_at(*new)).created_at == expected


async def test_administrators_decide_on_a_page() -> None:
    async with open_audited(approval=True) as house:
        api = Api(world=house.world, services=house.world.services, app=house.http.app)  # type: ignore[arg-type]
        token, admin = await house.token(purpose="NAS"), await administrator(api)
        assert "No clients are waiting" in (await admin.get("acme-clients")).text
        client = await registered(house, **{"User-Agent": "truenas/1"})
        assert "1 ACME client is pending approval" in (await admin.get()).text
        page = await admin.get("acme-clients")
        assert "truenas/1" in page.id("client-list").text
        nothing_chosen = await admin.submit(page.form("acme-client-approve"))
        assert (nothing_chosen.status, "select the token" in nothing_chosen.text) == (400, True)
        done = await admin.submit(page.form("acme-client-approve"), token=token.id)
        assert "The ACME client has been approved" in (await admin.get(done.goes_to)).said
        assert (await client.order("www.example.com"))[0].status_code == 201
        for action in ("acme-client-refuse", "acme-clients-clear"):
            await registered(house)
            done = await admin.submit((await admin.get("acme-clients")).form(action))
            assert "No clients are waiting" in (await admin.get(done.goes_to)).text


async def test_a_client_of_the_last_release_that_waits_can_be_approved() -> None:
    """Its record has no address. As a leader, that release also reads what this one writes, and refuses all clients."""
    async with open_audited(approval=True) as house:
        key = AccountKey.from_private_key(generate_private_key(KeyType.EC256))
        client = Client(http=house.http, key=key)
        await client.post("new-account", {}, kid="")
        ((place, _),) = house.world.cluster.items("acme-pending/")
        id = place.removeprefix("acme-pending/")
        record = b'{"id":"%s","key":%s,"contact":["mailto:a@example.com"],"client":"acmetool/0.2","created_at":%d}'
        pending = house.acme.accounts.pending.require_account(id)
        house.world.cluster.put(place, record % (id.encode(), encode(pending.key), pending.created_at))
        ((one,), token) = await waiting(house), await house.token()
        assert (one["client"], one["address"]) == ("acmetool/0.2", "")
        assert (await decide(house, "approve", account=id, token=token.id)).status_code == 204
