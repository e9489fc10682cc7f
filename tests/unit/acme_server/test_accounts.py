from __future__ import annotations

from datetime import timedelta
from math import inf
from typing import Any

import attrs
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from acme_manager.acme_server.accounts import AcmeClientAccountStore
from acme_manager.domain.keys import KeyType, generate_private_key
from acme_manager.errors import StorageUnavailable
from acme_manager.issuance.jws import AccountKey
from acme_manager.storage import keys
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.acme_server.test_refusals import kind
from tests.unit.acme_server.world import Client, key_change, open_house
from tests.unit.services.world import FixedClock, MovableClock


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
async def test_clients_have_keys_of_all_kinds(key: Any) -> None:
    async with open_house() as house:
        client = Client(http=house.http, key=AccountKey.from_private_key(key))
        eab = await house.eab(await house.token())
        answer, account = await client.register(eab)
        assert (answer.status_code, account["status"]) == (201, "valid")
        again, same = await client.register(eab)
        assert (again.status_code, again.headers["Location"], same) == (200, client.account, account)
        assert account.pop("externalAccountBinding") == client.binding(eab)
        assert (await client.post(client.account))[1] == account


async def test_accounts_outlive_a_restart_of_all_nodes() -> None:
    async with open_house() as house:
        client = await house.registered()
        id = client.account.rpartition("/")[2]
        account, nothing_stored = await house.acme.accounts.find_by_id(id), MemoryStorage(FixedClock())
        assert account is not None

        def accounts(storage: MemoryStorage, cluster: SingleNode) -> AcmeClientAccountStore:
            return AcmeClientAccountStore(storage, cluster, house.world.state, FixedClock(), "certificates")

        await house.world.storage.purge(keys.ACME_ACCOUNT.build_path("certificates", id))  # by a snapshot from before
        await house.acme.clean_up_expired_records()
        for learn in (
            lambda one: one.find_by_id(id),
            AcmeClientAccountStore.clean_up_accounts,
        ):  # when it is used, or soon after the start
            cluster = SingleNode()
            await learn(accounts(house.world.storage, cluster))
            assert await accounts(nothing_stored, cluster).find_by_id(id) == account


async def test_an_account_is_forgotten_a_year_after_its_end() -> None:
    clock = MovableClock()
    async with open_house(clock=clock) as house:
        gone, moved = await house.registered(), await house.registered()
        await gone.post(
            "key-change", key_change(gone, AccountKey.from_private_key(generate_private_key(KeyType.EC256)))
        )
        for token in house.world.tokens.list_tokens():
            await house.world.tokens.revoke_token(token.id)
        await house.acme.clean_up_expired_records()
        assert kind((await gone.order("www.example.com"))[1]) in {"unauthorized", "malformed"}
        clock.at += timedelta(days=364)
        await moved.register(await house.eab(await house.token()))
        clock.at += timedelta(days=2)
        for _ in range(2):
            await house.acme.clean_up_expired_records()
        assert (await moved.order("www.example.com"))[0].status_code == 201
        assert kind((await gone.order("www.example.com"))[1]) == "accountDoesNotExist"
        assert len(await house.world.storage.list(keys.ACME_ACCOUNT.build_path("certificates"))) == 1


async def test_an_account_without_a_certificate_is_kept() -> None:
    clock = MovableClock()
    async with open_house(clock=clock) as house:
        unused = await house.registered()
        for _ in range(3):
            clock.at += timedelta(days=366)
            await house.acme.clean_up_expired_records()
        assert (await unused.order("www.example.com"))[0].status_code == 201


async def test_a_client_that_registers_at_each_start_leaves_only_some_accounts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("acme_manager.acme_server.accounts._MAX_UNUSED_ACCOUNTS_PER_TOKEN", 2)
    clock = MovableClock()
    async with open_house(clock=clock) as house:
        eab = await house.eab(await house.token())
        clients = [house.client() for _ in range(5)]
        await clients[0].register(eab)
        await clients[0].certificate("www.example.com")
        await clients[1].register(eab)
        await clients[2].register(eab)
        answer, problem = await clients[3].register(eab)
        assert (answer.status_code, kind(problem)) == (429, "rateLimited")
        clock.at += timedelta(days=2)
        assert (await clients[3].register(eab))[0].status_code == 201
        answers = [(await one.order("www.example.com"))[0].status_code for one in clients[:4]]
        assert answers == [201, 400, 201, 201]


async def test_an_account_is_changed_and_deactivated() -> None:
    async with open_house() as house:
        client = await house.registered()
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
            answer, problem = await client.post(url, payload)
            assert (answer.status_code, kind(problem)) == (401, "unauthorized"), url
        assert (await client.post("new-account", {}, kid=""))[0].status_code == 401


async def test_whoever_registers_again_with_the_key_of_another_owner_is_told() -> None:
    async with open_house() as house:
        client, place = await house.registered(), ""
        place = client.account
        answer, problem = await client.register(await house.eab(await house.token(username="bob")))
        assert (answer.status_code, kind(problem)) == (403, "unauthorized")
        assert "belong to a different owner" in problem["detail"]
        again, _ = await client.register(await house.eab(await house.token()))
        assert (again.status_code, client.account) == (200, place)


async def test_after_a_key_change_only_the_new_key_works() -> None:
    async with open_house() as house:
        client, new = await house.registered(), AccountKey.from_private_key(generate_private_key(KeyType.EC384))
        answer, _ = await client.post("key-change", key_change(client, new))
        assert answer.status_code == 200
        assert (await client.order("www.example.com"))[0].status_code == 400
        _, problem = await attrs.evolve(client).register(await house.eab(await house.token()))
        assert "delete the ACME client's saved account" in problem["detail"]
        client.key = new
        assert (await client.order("www.example.com"))[0].status_code == 201
        again, _ = await client.post("new-account", {"onlyReturnExisting": True}, kid="")
        assert again.headers["Location"] == client.account

        other = await house.registered()
        answer, _ = await other.post("key-change", key_change(other, new))
        assert (answer.status_code, answer.headers["Location"]) == (409, client.account)


class Interrupted(MemoryStorage):
    """Loses the answer to a later write, or the write itself."""

    writes: float = inf
    done = False

    async def put(self, key: str, value: Any, *, expected: int) -> int:
        self.writes -= 1
        if self.writes == 0 and not self.done:
            raise StorageUnavailable("the write is lost")
        version = await super().put(key, value, expected=expected)
        if self.writes == 0:
            raise StorageUnavailable("the answer is lost")
        return version


@pytest.mark.parametrize("done", [False, True])
@pytest.mark.parametrize("write", [1, 2])
async def test_an_interrupted_key_change_leaves_one_key_and_can_be_repeated(write: int, done: bool) -> None:
    storage = Interrupted(FixedClock())
    async with open_house(storage=storage) as house:
        client, new = await house.registered(), AccountKey.from_private_key(generate_private_key(KeyType.EC256))
        storage.writes, storage.done = write, done
        assert (await client.post("key-change", key_change(client, new)))[0].status_code == 503
        other = attrs.evolve(client, key=new)
        works = [(await one.post(client.account))[0].status_code == 200 for one in (client, other)]
        assert works == ([False, True] if (write, done) == (2, True) else [True, False])
        if works[0]:
            assert (await client.post("key-change", key_change(client, new)))[0].status_code == 200
        assert (await other.order("www.example.com"))[0].status_code == 201


async def test_an_account_moves_to_the_successor_of_its_token() -> None:
    async with open_house() as house:
        client, old = await house.registered(), house.world.tokens.list_tokens()[0]
        new = await house.token(domains=("*.example.org",))
        await client.register(await house.eab(new))
        await house.world.tokens.revoke_token(old.id)
        assert (await client.order("www.example.org"))[0].status_code == 201


@pytest.mark.parametrize("change", ["key", "token"])
async def test_a_node_that_has_not_heard_of_a_change_goes_by_storage(change: str) -> None:
    async with open_house() as house:
        client, old = await house.registered(), house.world.tokens.list_tokens()[0]
        (place, before), *_ = house.world.cluster.items("acme-account/")
        if change == "key":
            new = AccountKey.from_private_key(generate_private_key(KeyType.EC256))
            assert (await client.post("key-change", key_change(client, new)))[0].status_code == 200
            client.key = new
        else:
            await client.register(await house.eab(await house.token()))
            await house.world.tokens.revoke_token(old.id)
        house.world.cluster.put(place, before)
        answer, record = await client.post(client.account)
        assert (answer.status_code, record["status"]) == (200, "valid")


@pytest.mark.parametrize("url", ["https://acme.house.test", "https://ca.house.test:8443"])
async def test_accounts_go_on_at_another_url_of_the_server(url: str) -> None:
    async with open_house() as house:
        client, settings = await house.registered(), house.world.services.settings
        moved = attrs.evolve(settings.config.acme_server, url=url)
        settings.apply_config(attrs.evolve(settings.config, acme_server=moved))
        client.url = url  # from the directory; clients keep the address of their account
        assert (await client.order("www.example.com"))[0].status_code == 201
        change = key_change(client, AccountKey.from_private_key(generate_private_key(KeyType.EC256)))
        assert (await client.post("key-change", change))[0].status_code == 200


async def test_what_only_newer_nodes_can_read_stays() -> None:
    async with open_house() as house:
        client = await house.registered()
        id, shared = client.account.rpartition("/")[2], house.world.cluster
        written = {f"acme-account/{id}": b'{"key":7}', "acme-order/x": b'{"names":7}'}
        shared.put_all(written)
        assert await house.acme.accounts.find_by_id(id) is None
        await house.acme.clean_up_expired_records()
        assert {key: shared.get(key) for key in written} == written
