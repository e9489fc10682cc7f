"""Tests approval of ACME clients without EAB credentials, and that the pending list can't be flooded."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest
from msgspec.json import encode
from quart import Response

from acme_manager.common.errors import StorageUnavailable
from acme_manager.domain.certificates.keys import KeyType, generate_private_key
from acme_manager.server.acme_server.accounts import PendingAccount, choose_account_to_evict
from acme_manager.server.acme_server.problems import AcmeProblem
from acme_manager.server.http_server.responses.problem_kinds import get_problem_kind
from acme_manager.server.issuance.jws import AccountKey
from tests.unit.server.acme_server.harness import AcmeTestServer, Client
from tests.unit.server.acme_server.helpers import ADMIN, entries, open_audited, problem_type
from tests.unit.server.api.harness import Api
from tests.unit.server.services.harness import MovableClock
from tests.unit.server.services.monitoring.catalogue.harness import certificate
from tests.unit.server.web.browser import administrator


async def decide(server: AcmeTestServer, action: str, **body: str) -> Response:
    return await server.http.post(f"/api/v1/acme-account/{action}", json=body, headers=ADMIN)  # type: ignore[no-any-return]


async def list_pending(server: AcmeTestServer) -> list[dict[str, Any]]:
    response = await server.http.get("/api/v1/acme-account/pending", headers=ADMIN)
    return list(await response.get_json())


async def register_pending(server: AcmeTestServer, **headers: str) -> Client:
    """Register a client without EAB credentials, which leaves the client pending approval."""
    client = server.client()
    client.http = _HttpClientWithHeaders(server.http, headers)
    response, problem = await client.post("new-account", {"contact": ["mailto:a@example.com"]}, kid="")
    assert response.status_code == 201, problem
    client.account = response.headers["Location"]
    return client


class _HttpClientWithHeaders:
    """An HTTP client that adds headers."""

    def __init__(self, http: Any, headers: dict[str, str]) -> None:
        self.head = http.head
        self._http = http
        self._headers = headers

    async def post(self, path: str, *, headers: dict[str, str], **more: Any) -> Any:
        return await self._http.post(path, headers=headers | self._headers, **more)


def id_of(client: Client) -> str:
    return client.account.rpartition("/")[2]


@pytest.mark.exhaustive
async def test_client_without_eab_can_order_after_approval() -> None:
    clock = MovableClock()
    async with open_audited(clock=clock, approval=True) as server:
        assert "externalAccountRequired" not in (await (await server.http.get("/acme/directory")).get_json())["meta"]
        client = await register_pending(server)
        response, problem = await client.order("www.example.com")
        assert (response.status_code, problem_type(problem)) == (403, "unauthorized")
        assert id_of(client) in problem["detail"]
        assert (await client.post(client.account, {"contact": []}))[0].status_code == 403
        clock.at += timedelta(days=4)  # a long weekend
        await server.harness.base.collections.clean_up()
        token = await server.token()
        stranger = await server.http.post("/api/v1/acme-account/approve", json={"account": id_of(client)})
        assert stranger.status_code == 401
        assert (await decide(server, "approve", account=id_of(client), token=token.id)).status_code == 204
        assert (await decide(server, "approve", account=id_of(client), token=token.id)).status_code == 404
        await client.certificate("www.example.com")
        assert await list_pending(server) == []


async def test_an_approval_that_storage_has_not_confirmed_can_be_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    async def unanswered(*args: Any, **named: Any) -> int:
        await put(*args, **named)
        raise StorageUnavailable("no answer")

    async with open_audited(approval=True) as server:
        client = await register_pending(server)
        token = await server.token()
        storage = server.harness.storage
        put = storage.put
        for put_method, status in ((unanswered, 503), (put, 204)):
            monkeypatch.setattr(storage, "put", put_method)
            assert (await decide(server, "approve", account=id_of(client), token=token.id)).status_code == status
        await client.certificate("www.example.com")
        assert await list_pending(server) == []


async def test_pending_list_and_audit_log_show_client_address_and_names() -> None:
    async with open_audited(approval=True) as server:
        headers = {"User-Agent": "truenas/1", "X-Forwarded-For": "198.51.100.1, 203.0.113.9"}
        client = await register_pending(server, **headers)
        token = await server.token(purpose="NAS")
        (pending_client,) = await list_pending(server)
        assert (pending_client["client"], pending_client["contact"], pending_client["forwarded_for"]) == (
            "truenas/1",
            ["mailto:a@example.com"],
            "203.0.113.9",
        )
        assert "address" in pending_client
        await decide(server, "approve", account=id_of(client), token=token.id)
        (entry,) = await entries(server, action="acme_account.approve")
        assert (entry.object, entry.owner, entry.status) == (id_of(client), "alice", 204)
        for detail in (token.id, "203.0.113.9", "*.example.com example.com", "purpose: NAS", "client: truenas/1"):
            assert detail in entry.detail


async def test_a_token_for_all_names_is_refused_with_the_reason() -> None:
    async with open_audited(approval=True) as server:
        client = await register_pending(server)
        token = await server.token(domains=())
        response = await decide(server, "approve", account=id_of(client), token=token.id)
        assert response.status_code == 400
        assert "has no list of allowed names" in (await response.get_json())["detail"]
        assert len(await list_pending(server)) == 1


@pytest.mark.parametrize("type", ["unauthorized", "rateLimited", "serverInternal"])
def test_acme_problems_map_to_status_400_outside_the_acme_server(type: str) -> None:
    assert get_problem_kind(AcmeProblem(type, "why")).status == 400


async def test_denied_client_gets_error_and_can_still_be_approved() -> None:
    async with open_audited(approval=True) as server:
        client = await register_pending(server, **{"User-Agent": "unknown/2"})
        assert (await decide(server, "refuse", account=id_of(client), reason="Not ours")).status_code == 204
        assert (await decide(server, "refuse", account="nobody")).status_code == 404
        assert await list_pending(server) == []
        for path, payload, kid in (("new-account", {}, ""), ("new-order", {}, client.account)):
            response, problem = await client.post(path, payload, kid=kid)
            assert (response.status_code, problem_type(problem)) == (403, "unauthorized")
            assert "an administrator has denied this ACME client" in problem["detail"]
        (entry, _) = await entries(server, action="acme_account.refuse")
        assert (entry.object, entry.detail) == (id_of(client), "reason: Not ours; client: unknown/2")
        await decide(server, "approve", account=id_of(client), token=(await server.token()).id)
        assert (await client.order("www.example.com"))[0].status_code == 201


@pytest.mark.exhaustive
async def test_flooding_does_not_evict_other_clients_and_list_can_be_cleared() -> None:
    clock = MovableClock()
    async with open_audited(clock=clock, approval=True) as server:
        flooding = {"X-Forwarded-For": "203.0.113.66"}
        legitimate = await register_pending(server, **{"X-Forwarded-For": "198.51.100.1"})
        for number in range(110):
            clock.at += timedelta(seconds=1)
            await register_pending(server, **(flooding if number % 10 else {}))
        pending_ids = [pending_client["id"] for pending_client in await list_pending(server)]
        assert (len(pending_ids), id_of(legitimate) in pending_ids) == (100, True)
        assert len(await entries(server, action="acme_account.create")) < 5, "the log is not flooded either"
        clock.at += timedelta(seconds=1)
        last = await register_pending(server, **flooding)
        assert (await list_pending(server))[0]["id"] == id_of(last)
        response = await server.http.delete("/api/v1/acme-account/pending", headers=ADMIN)
        assert (response.status_code, await list_pending(server)) == (204, [])
        (entry,) = await entries(server, action="acme_account.clear")
        assert entry.detail == "100 pending clients removed"
        await register_pending(server)


@pytest.mark.exhaustive
async def test_full_pending_list_rate_limits_new_clients() -> None:
    async with open_audited(clock=MovableClock(), approval=True) as server:
        for _ in range(100):
            await register_pending(server)
        response, problem = await server.client().post("new-account", {}, kid="")
        assert (response.status_code, problem_type(problem), response.headers["Retry-After"]) == (
            429,
            "rateLimited",
            "60",
        )


def client_at(address: str, forwarded_for: str = "", at: int = 0) -> PendingAccount:
    return PendingAccount(
        id=f"{address} {forwarded_for} {at}", key="", address=address, forwarded_for=forwarded_for, created_at=at
    )


@pytest.mark.parametrize(
    ("pending", "new", "expected"),
    [
        # The address with the most entries, even if the new client has another address.
        ([("192.0.2.1", "", 1), ("192.0.2.2", "", 2), ("192.0.2.2", "", 3)], ("192.0.2.3", "", 4), 2),
        # All clients are behind a load balancer that hides their addresses: the oldest entry.
        ([("192.0.2.1", "", 1), ("192.0.2.1", "", 2)], ("192.0.2.1", "", 3), 1),
        # The load balancer forwards addresses: the forwarded address with the most entries.
        ([("192.0.2.1", "a", 1), ("192.0.2.1", "b", 2), ("192.0.2.1", "b", 3)], ("192.0.2.1", "c", 4), 2),
        # A peer that invents forwarded addresses counts as one source.
        ([("192.0.2.1", "", 1), ("192.0.2.2", "a", 2), ("192.0.2.2", "b", 3)], ("192.0.2.2", "c", 4), 2),
        # An IPv6 network counts as one source, and IPv4-mapped addresses count as IPv4.
        ([("2001:db8::9", "", 1), ("2001:db8:0:1::1", "", 2), ("2001:db8:0:1::2", "", 3)], ("2001:db8:2::1", "", 4), 2),
        ([("::ffff:192.0.2.1", "", 1), ("::ffff:192.0.2.2", "", 2), ("192.0.2.2", "", 3)], ("x", "", 4), 2),
    ],
)
def test_source_with_most_pending_accounts_is_evicted(
    pending: list[tuple[str, str, int]], new: tuple[str, str, int], expected: int
) -> None:
    assert choose_account_to_evict([client_at(*fields) for fields in pending], client_at(*new)).created_at == expected


@pytest.mark.exhaustive
@pytest.mark.usefixtures("full_layout")
async def test_administrator_approves_and_denies_clients_in_web_ui() -> None:
    async with open_audited(approval=True) as server:
        api = Api(harness=server.harness, services=server.harness.services, app=server.http.app)  # type: ignore[arg-type]
        server.harness.state.publish_certificate(certificate("a.example", issuer="test"))  # brings the key figures
        token = await server.token(purpose="NAS")
        admin = await administrator(api)
        assert "No clients are waiting" in (await admin.get("acme-clients")).text
        client = await register_pending(server, **{"User-Agent": "truenas/1"})
        home = await admin.get()
        assert "1 ACME client is pending approval" in home.text
        assert home.id("alerts").one("details").text.endswith("Silence…")
        assert "Approvals 1" in home.id("navigation").text
        figure = home.id("key-figures").one("a", href="acme-clients")
        assert figure.text == "Pending approval 1 1 ACME client"
        assert (await admin.get("approvals")).id("section-tabs").text == "Protected names ACME clients 1"
        page = await admin.get("acme-clients")
        assert "truenas/1" in page.id("client-list").text
        nothing_chosen = await admin.submit(page.form("acme-client-approve"))
        assert (nothing_chosen.status, "select the token" in nothing_chosen.text) == (400, True)
        done = await admin.submit(page.form("acme-client-approve"), token=token.id)
        assert "The ACME client has been approved" in (await admin.get(done.goes_to)).said
        assert (await client.order("www.example.com"))[0].status_code == 201
        for action in ("acme-client-refuse", "acme-clients-clear"):
            await register_pending(server)
            done = await admin.submit(await admin.open_confirmation(await admin.get("acme-clients"), action))
            assert "No clients are waiting" in (await admin.get(done.goes_to)).text


async def test_pending_client_of_last_release_can_be_approved() -> None:
    """The old record has no address. As leader, that release also reads the new records, and denies all clients."""
    async with open_audited(approval=True) as server:
        key = AccountKey.from_private_key(generate_private_key(KeyType.EC256))
        client = Client(http=server.http, key=key)
        await client.post("new-account", {}, kid="")
        ((map_key, _),) = server.harness.cluster.items("acme-pending/")
        id = map_key.removeprefix("acme-pending/")
        record = b'{"id":"%s","key":%s,"contact":["mailto:a@example.com"],"client":"acmetool/0.2","created_at":%d}'
        pending = server.acme.accounts.pending.require_account(id)
        server.harness.cluster.put(map_key, record % (id.encode(), encode(pending.key), pending.created_at))
        ((pending_client,), token) = await list_pending(server), await server.token()
        assert (pending_client["client"], pending_client["address"]) == ("acmetool/0.2", "")
        assert (await decide(server, "approve", account=id, token=token.id)).status_code == 204
