"""A client that renews in a loop is slowed down and reported, and other repeated orders are not."""

from __future__ import annotations

from datetime import timedelta

import pytest

from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.bulk_operations.operation import BulkOperationKind
from acme_manager.domain.certificates.keys import KeyType, generate_private_key
from acme_manager.domain.request_bodies import OperationParams
from tests.fakes.limits import LetsEncrypt
from tests.unit.server.acme_server.harness import AcmeTestServer, Client, csr_for, open_acme_test_server
from tests.unit.server.acme_server.helpers import Program, ari_id_of, bearer, problem_type
from tests.unit.server.services.harness import MovableClock, with_limits

pytestmark = pytest.mark.exhaustive

NAME = "www.example.com"
MAX_ORDERS = 12


async def renew_until_refused(client: Client) -> int:
    """Order with a new key each time, and return the number of certificates."""
    for issued in range(MAX_ORDERS):
        response, order = await client.order(NAME)
        if response.status_code != 201:
            assert problem_type(order) == "rateLimited"
            assert "renewal loop" in order["detail"]
            return issued
        _, order = await client.post(order["finalize"], {"csr": csr_for(NAME)})
        assert order["status"] == "valid"
    return MAX_ORDERS


async def is_reported(server: AcmeTestServer, owner: str = "alice") -> bool:
    response = await server.http.get("/api/v1/alerts", headers=await bearer(server, username=owner))
    assert response.status_code == 200
    return get_runbook_entry("renewal loop").advice in await response.get_data(as_text=True)


async def test_loop_is_slowed_down_and_reported_to_its_owner_until_it_ends() -> None:
    clock = MovableClock()
    async with open_acme_test_server(clock=clock) as server:
        client = await server.registered()
        assert await renew_until_refused(client) == 11
        assert await is_reported(server)
        assert not await is_reported(server, "bob")
        await client.certificate("other.example.com")

        client.http = Program(server.http, "cert-manager-orders/v1.19.4")
        response, _ = await client.order(NAME)
        assert (response.status_code, response.headers["Retry-After"]) == (503, "360")  # 429 would fail its Order
        clock.at += timedelta(seconds=360)
        await client.certificate(NAME)
        assert await is_reported(server)

        clock.at += timedelta(hours=1)
        assert not await is_reported(server)
        await server.acme.clean_up_expired_records()
        assert not list(server.harness.cluster.items("acme-early-renewal/"))


async def test_endless_loop_leaves_a_spare_certificate_at_lets_encrypt() -> None:
    clock = MovableClock()
    ca = LetsEncrypt()
    async with open_acme_test_server(clock=clock) as server:
        with_limits(server.harness.services.settings, "letsencrypt")
        client = await server.registered()
        for _day in range(10):
            for _ in range(await renew_until_refused(client)):
                ca.issued([NAME], clock.at)
            ca.new_order([NAME], clock.at)  # raises if the limit is exhausted
            clock.at += timedelta(days=1)
            assert await is_reported(server)
        assert len(server.harness.ca.placed) == 10


@pytest.mark.parametrize("distinct", ["account", "address"])
async def test_hosts_that_order_the_same_names_once_are_no_loop(distinct: str) -> None:
    async with open_acme_test_server() as server:
        with_limits(server.harness.services.settings, "letsencrypt")
        client = await server.registered()
        for number in range(6):
            if distinct == "account":
                client = await server.registered()
            else:
                client.http = Program(server.http, host=f"192.0.2.{number}")
            await client.certificate(NAME)
        assert not await is_reported(server)


@pytest.mark.parametrize(("limits", "expected_count"), [("letsencrypt", 4), ("none", MAX_ORDERS)])
async def test_restarts_with_new_accounts_are_a_loop_only_at_a_ca_with_a_limit(limits, expected_count) -> None:
    clock = MovableClock()
    async with open_acme_test_server(clock=clock) as server:
        with_limits(server.harness.services.settings, limits)
        eab = await server.eab(await server.token())
        for _ in range(MAX_ORDERS):
            clock.at += timedelta(seconds=10)
            client = server.client()
            await client.register(eab)
            response, order = await client.order(NAME)
            if response.status_code == 201:
                await client.post(order["finalize"], {"csr": csr_for(NAME)})
        assert len(server.harness.ca.placed) == expected_count
        assert await is_reported(server) == (expected_count < MAX_ORDERS)


async def test_simultaneous_orders_and_the_renewals_of_their_certificates_are_no_loop() -> None:
    async with open_acme_test_server() as server:
        with_limits(server.harness.services.settings, "letsencrypt")
        client = await server.registered()
        await client.certificate(NAME)
        chains = []
        for _, order in [await client.order(NAME) for _ in range(6)]:
            _, finalized = await client.post(order["finalize"], {"csr": csr_for(NAME)})
            _, chain = await client.post(finalized["certificate"])
            chains.append(chain)
        for chain in chains:
            await client.certificate(NAME, replaces=ari_id_of(chain))
        assert not await is_reported(server)


async def test_certificate_with_another_key_type_hides_no_loop() -> None:
    clock = MovableClock()
    async with open_acme_test_server(clock=clock) as server:
        with_limits(server.harness.services.settings, "letsencrypt")
        client = await server.registered()
        await client.certificate(NAME, csr=csr_for(NAME, key=generate_private_key(KeyType.RSA2048)))
        clock.at += timedelta(seconds=1)
        assert await renew_until_refused(client) == 3


async def test_bulk_renewal_admits_one_order_of_a_looping_client() -> None:
    clock = MovableClock()
    async with open_acme_test_server(clock=clock) as server:
        with_limits(server.harness.services.settings, "letsencrypt")
        client = await server.registered()
        assert await renew_until_refused(client) == 4
        clock.at += timedelta(minutes=1)
        await server.harness.operations.start_operation(BulkOperationKind.RENEW, OperationParams(all=True), "a test")
        clock.at += timedelta(minutes=1)
        assert await renew_until_refused(client) == 1
