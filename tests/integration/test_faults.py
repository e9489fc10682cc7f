"""How a node handles faults of the CA, storage and the DNS server."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import httpx
import trio

from tests.integration.site import Site, case, eventually, nothing_left, open_site
from tests.parts.faults import HangUp, Hold, busy
from tests.parts.program import PATIENCE

FINALIZE = "POST /finalize-order/"
Wish = dict[str, str]


async def test_node_survives_or_reports_faults_of_its_dependencies(tmp_path: Path) -> None:
    async with open_site(tmp_path) as site, site.node.client() as client:
        for number, check in enumerate(
            (
                a_ca_that_is_busy_is_asked_again_when_it_says,
                a_ca_that_is_busy_for_longer_than_we_may_wait_says_so_at_once,
                a_ca_that_closes_connections_costs_only_time,
                a_caller_that_hangs_up_does_not_abort_the_issuance,
                sealed_storage_refuses_new_orders_and_keeps_what_was_issued,
                storage_that_is_stopped_in_the_middle_and_comes_back,
                a_dns_server_that_refuses_is_named,
            )
        ):
            site.to_ca.heal()
            site.to_ca.seen.clear()
            with case(check.__name__):
                await check(site, client, {"issuer": "pebble", "domain": f"f{number}.example.test"})


async def a_ca_that_is_busy_is_asked_again_when_it_says(site: Site, client: httpx.AsyncClient, wish: Wish) -> None:
    for pattern in ("POST /order-plz", "POST /authZ/", FINALIZE):
        site.to_ca.plan(busy("1"), on=pattern)
    began = trio.current_time()
    created = await client.post("/api/v1/certificate", json=wish)
    assert created.status_code == 201, created.text
    assert trio.current_time() - began >= 3


async def a_ca_that_is_busy_for_longer_than_we_may_wait_says_so_at_once(
    site: Site, client: httpx.AsyncClient, wish: Wish
) -> None:
    site.to_ca.plan(busy("3600"), on="POST /order-plz", times=100)
    with trio.fail_after(PATIENCE):
        refused = await client.post("/api/v1/certificate", json=wish)
    assert refused.status_code == 503, refused.text
    assert 3000 < int(refused.headers["Retry-After"]) <= 3600
    site.to_ca.heal()
    assert (await client.post("/api/v1/certificate", json=wish)).status_code == 201


async def a_ca_that_closes_connections_costs_only_time(site: Site, client: httpx.AsyncClient, wish: Wish) -> None:
    for pattern in ("/order-plz", "/authZ/", "/chalZ/", "/finalize-order/", "/certZ/"):
        site.to_ca.plan(HangUp(after=True), on=f"POST {pattern}")
    created = await client.post("/api/v1/certificate", json=wish)
    assert created.status_code == 201, created.text
    await nothing_left(site, wish["domain"])


async def a_caller_that_hangs_up_does_not_abort_the_issuance(site: Site, client: httpx.AsyncClient, wish: Wish) -> None:
    hold = Hold()
    site.to_ca.plan(hold, on=FINALIZE)
    with trio.move_on_after(PATIENCE) as timeout:
        async with trio.open_nursery() as nursery:

            async def leave_early() -> None:
                await hold.reached.wait()
                timeout.cancel()

            nursery.start_soon(leave_early)
            await client.post("/api/v1/certificate", json=wish)
    assert timeout.cancelled_caught
    hold.release.set()
    again = await client.post("/api/v1/certificate", json=wish)
    assert again.status_code in {201, 409}
    assert (await client.get(f"/api/v1/certificate/pebble/{wish['domain']}")).status_code == 200
    assert site.to_ca.count(FINALIZE) == 1


async def sealed_storage_refuses_new_orders_and_keeps_what_was_issued(
    site: Site, client: httpx.AsyncClient, wish: Wish
) -> None:
    hold = Hold()
    site.to_ca.plan(hold, on="POST /certZ/")
    async with trio.open_nursery() as nursery:

        async def ask() -> None:
            late = await client.post("/api/v1/certificate", json=wish)
            assert late.status_code == 503, late.text
            assert "has been issued, and will be stored" in late.json()["detail"]
            assert "Retry-After" in late.headers

        nursery.start_soon(ask)
        await hold.reached.wait()
        await site.bao.seal()
        hold.release.set()
    other = await client.post("/api/v1/certificate", json={**wish, "domain": "other.example.test"})
    assert other.status_code == 503, other.text
    assert "sealed" in (await client.get("/ready")).json()["parts"]["storage"]
    await site.bao.unseal()
    await eventually(partial(is_there, client, wish["domain"]))
    assert site.to_ca.count("POST /order-plz") == 1
    assert (await client.get("/ready")).json()["parts"]["storage"] == "ok"


async def storage_that_is_stopped_in_the_middle_and_comes_back(
    site: Site, client: httpx.AsyncClient, wish: Wish
) -> None:
    hold = Hold()
    site.to_ca.plan(hold, on=FINALIZE)
    async with trio.open_nursery() as nursery:

        async def ask() -> None:
            await client.post("/api/v1/certificate", json=wish)

        nursery.start_soon(ask)
        await hold.reached.wait()
        await site.bao.stop()
        hold.release.set()
    await site.bao.start()
    await eventually(partial(is_there, client, wish["domain"]))
    assert site.to_ca.count("POST /order-plz") == 1


async def a_dns_server_that_refuses_is_named(site: Site, client: httpx.AsyncClient, wish: Wish) -> None:
    await site.dns.stop()
    refused = await client.post("/api/v1/certificate", json=wish)
    assert refused.status_code == 500, refused.text
    assert f"{site.dns.address}:{site.dns.port}" in refused.json()["detail"]
    await site.dns.start()
    assert (await client.post("/api/v1/certificate", json=wish)).status_code == 201


async def is_there(client: httpx.AsyncClient, domain: str) -> bool:
    return (await client.get(f"/api/v1/certificate/pebble/{domain}")).status_code == 200
