from __future__ import annotations

from datetime import timedelta
from math import inf
from typing import Any

import attrs
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from acme_manager.common.errors import StorageUnavailable
from acme_manager.common.storage import keys
from acme_manager.domain.certificates.keys import KeyType, generate_private_key
from acme_manager.server.issuance.jws import AccountKey
from tests.fakes.storage import MemoryStorage
from tests.unit.server.acme_server.harness import Client, key_change, open_acme_test_server
from tests.unit.server.acme_server.helpers import problem_type
from tests.unit.server.services.harness import FixedClock, MovableClock


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "key",
    [
        rsa.generate_private_key(65537, 2048),
        ec.generate_private_key(ec.SECP384R1()),
        ec.generate_private_key(ec.SECP521R1()),
        ed25519.Ed25519PrivateKey.generate(),
    ],
    ids=["RS256", "ES384", "ES512", "EdDSA"],
)
async def test_accounts_support_all_key_algorithms(key: Any) -> None:
    async with open_acme_test_server() as server:
        client = Client(http=server.http, key=AccountKey.from_private_key(key))
        eab = await server.eab(await server.token())
        response, account = await client.register(eab)
        assert (response.status_code, account["status"]) == (201, "valid")
        again, same = await client.register(eab)
        assert (again.status_code, again.headers["Location"], same) == (200, client.account, account)
        assert account.pop("externalAccountBinding") == client.binding(eab)
        assert (await client.post(client.account))[1] == account


@pytest.mark.exhaustive
async def test_account_is_deleted_a_year_after_its_token_is_revoked() -> None:
    clock = MovableClock()
    async with open_acme_test_server(clock=clock) as server:
        abandoned = await server.registered()
        moved = await server.registered()
        await abandoned.post(
            "key-change", key_change(abandoned, AccountKey.from_private_key(generate_private_key(KeyType.EC256)))
        )
        for token in server.harness.tokens.list_tokens():
            await server.harness.tokens.revoke_token(token.id)
        await server.acme.clean_up_expired_records()
        assert problem_type((await abandoned.order("www.example.com"))[1]) in {"unauthorized", "malformed"}
        clock.at += timedelta(days=364)
        await moved.register(await server.eab(await server.token()))
        clock.at += timedelta(days=2)
        for _ in range(2):
            await server.acme.clean_up_expired_records()
        assert (await moved.order("www.example.com"))[0].status_code == 201
        assert problem_type((await abandoned.order("www.example.com"))[1]) == "accountDoesNotExist"
        path = keys.ACME_ACCOUNT.build_path("certificates", abandoned.account.rpartition("/")[2])
        assert (await server.harness.storage.get(path)).value == {"account": "deleted"}  # 0.2.0 can't read `{}`
        for _ in range(2):
            await server.harness.base.collections.clean_up()
        assert len(await server.harness.storage.list(keys.ACME_ACCOUNT.build_path("certificates"))) == 1


async def test_an_account_without_a_certificate_is_kept() -> None:
    clock = MovableClock()
    async with open_acme_test_server(clock=clock) as server:
        unused = await server.registered()
        for _ in range(3):
            clock.at += timedelta(days=366)
            await server.acme.clean_up_expired_records()
        assert (await unused.order("www.example.com"))[0].status_code == 201


@pytest.mark.exhaustive
async def test_unused_accounts_per_token_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("acme_manager.server.acme_server.accounts._MAX_UNUSED_ACCOUNTS_PER_TOKEN", 2)
    clock = MovableClock()
    async with open_acme_test_server(clock=clock) as server:
        eab = await server.eab(await server.token())
        clients = [server.client() for _ in range(5)]
        await clients[0].register(eab)
        await clients[0].certificate("www.example.com")
        await clients[1].register(eab)
        await clients[2].register(eab)
        response, problem = await clients[3].register(eab)
        assert (response.status_code, problem_type(problem)) == (429, "rateLimited")
        clock.at += timedelta(days=2)
        assert (await clients[3].register(eab))[0].status_code == 201
        statuses = [(await candidate.order("www.example.com"))[0].status_code for candidate in clients[:4]]
        assert statuses == [201, 400, 201, 201]


@pytest.mark.exhaustive
async def test_accounts_of_an_owner_share_a_limit_for_open_orders(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("acme_manager.server.acme_server.order_limits._MAX_OPEN_NAMES_PER_OWNER", 3)
    async with open_acme_test_server() as server:
        first = await server.registered()
        second = await server.registered()
        await first.certificate("finished.example.com")
        assert (await first.order("a.example.com", "b.example.com"))[0].status_code == 201
        response, problem = await second.order("c.example.com", "d.example.com")
        assert (response.status_code, problem_type(problem)) == (429, "rateLimited")
        assert (await second.order("c.example.com"))[0].status_code == 201


@pytest.mark.exhaustive
async def test_an_account_is_changed_and_deactivated() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        assert (await client.post(client.account, {"contact": ["mailto:b@example.com"]}))[1]["contact"] == [
            "mailto:b@example.com"
        ]
        assert (await client.post(client.account))[1]["contact"] == ["mailto:b@example.com"]
        assert (await client.post(client.account, {"status": "deactivated"}))[1]["status"] == "deactivated"
        for url, payload in (
            ("new-order", {"identifiers": [{"type": "dns", "value": "www.example.com"}]}),
            (client.account, None),
            (client.account, {"contact": []}),
            (f"{client.account}/orders", None),
            ("key-change", key_change(client, AccountKey.from_private_key(generate_private_key(KeyType.EC256)))),
        ):
            response, problem = await client.post(url, payload)
            assert (response.status_code, problem_type(problem)) == (401, "unauthorized"), url
        assert (await client.post("new-account", {}, kid=""))[0].status_code == 401


async def test_registering_key_of_another_owner_is_rejected() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        original_url = ""
        original_url = client.account
        response, problem = await client.register(await server.eab(await server.token(username="bob")))
        assert (response.status_code, problem_type(problem)) == (403, "unauthorized")
        assert "belong to a different owner" in problem["detail"]
        again, _ = await client.register(await server.eab(await server.token()))
        assert (again.status_code, client.account) == (200, original_url)


@pytest.mark.exhaustive
async def test_after_a_key_change_only_the_new_key_works() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        new = AccountKey.from_private_key(generate_private_key(KeyType.EC384))
        response, _ = await client.post("key-change", key_change(client, new))
        assert response.status_code == 200
        assert (await client.order("www.example.com"))[0].status_code == 400
        _, problem = await attrs.evolve(client).register(await server.eab(await server.token()))
        assert "delete the ACME client's saved account" in problem["detail"]
        client.key = new
        assert (await client.order("www.example.com"))[0].status_code == 201
        again, _ = await client.post("new-account", {"onlyReturnExisting": True}, kid="")
        assert again.headers["Location"] == client.account

        other = await server.registered()
        response, _ = await other.post("key-change", key_change(other, new))
        assert (response.status_code, response.headers["Location"]) == (409, client.account)


class Interrupted(MemoryStorage):
    """Storage that loses a later write, or only its response."""

    writes: float = inf
    done = False

    async def put(self, key: str, value: Any, *, expected: int) -> int:
        if "/acme-server/accounts/" not in key:
            return await super().put(key, value, expected=expected)
        self.writes -= 1
        if self.writes == 0 and not self.done:
            raise StorageUnavailable("the write is lost")
        version = await super().put(key, value, expected=expected)
        if self.writes == 0:
            raise StorageUnavailable("the answer is lost")
        return version


@pytest.mark.exhaustive
@pytest.mark.parametrize("done", [False, True])
@pytest.mark.parametrize("write", [1, 2])
async def test_an_interrupted_key_change_leaves_one_key_and_can_be_repeated(write: int, done: bool) -> None:
    storage = Interrupted(FixedClock())
    async with open_acme_test_server(storage=storage) as server:
        client = await server.registered()
        new = AccountKey.from_private_key(generate_private_key(KeyType.EC256))
        storage.writes = write
        storage.done = done
        assert (await client.post("key-change", key_change(client, new)))[0].status_code == 503
        await server.harness.base.collections.catch_up()
        other = attrs.evolve(client, key=new)
        works = [(await candidate.post(client.account))[0].status_code == 200 for candidate in (client, other)]
        assert works == ([False, True] if (write, done) == (2, True) else [True, False])
        if works[0]:
            assert (await client.post("key-change", key_change(client, new)))[0].status_code == 200
        assert (await other.order("www.example.com"))[0].status_code == 201


async def test_an_account_moves_to_the_successor_of_its_token() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        old = server.harness.tokens.list_tokens()[0]
        new = await server.token(domains=("*.example.org",))
        await client.register(await server.eab(new))
        await server.harness.tokens.revoke_token(old.id)
        assert (await client.order("www.example.org"))[0].status_code == 201


@pytest.mark.exhaustive
@pytest.mark.parametrize("change", ["key", "token"])
async def test_node_with_stale_account_falls_back_to_storage(change: str) -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        old = server.harness.tokens.list_tokens()[0]
        (map_key, before), *_ = server.harness.cluster.items("acme-account/")
        if change == "key":
            new = AccountKey.from_private_key(generate_private_key(KeyType.EC256))
            assert (await client.post("key-change", key_change(client, new)))[0].status_code == 200
            client.key = new
        else:
            await client.register(await server.eab(await server.token()))
            await server.harness.tokens.revoke_token(old.id)
        server.harness.cluster.put(map_key, before)
        response, record = await client.post(client.account)
        assert (response.status_code, record["status"]) == (200, "valid")


@pytest.mark.exhaustive
@pytest.mark.parametrize("url", ["https://acme.house.test", "https://ca.house.test:8443"])
async def test_accounts_keep_working_after_server_url_changes(url: str) -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        settings = server.harness.services.settings
        moved = attrs.evolve(settings.config.acme_server, url=url)
        settings.apply_config(attrs.evolve(settings.config, acme_server=moved))
        client.url = url  # from the directory; clients keep the address of their account
        assert (await client.order("www.example.com"))[0].status_code == 201
        change = key_change(client, AccountKey.from_private_key(generate_private_key(KeyType.EC256)))
        assert (await client.post("key-change", change))[0].status_code == 200


async def test_cleanup_keeps_records_of_newer_versions() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        id = client.account.rpartition("/")[2]
        shared = server.harness.cluster
        written = {f"acme-account/{id}": b'{"key":7}', "acme-order/x": b'{"names":7}'}
        shared.put_all(written)
        await server.acme.clean_up_expired_records()
        assert {key: shared.get(key) for key in written} == written
