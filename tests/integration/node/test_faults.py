"""How a node handles faults of the CA, storage and the DNS server, and a pause of its own process."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import httpx
import pytest
import trio

from tests.integration.site import Site, case, eventually, nothing_left, open_site
from tests.support.faults import HangUp, Hold, busy
from tests.support.program import WAIT_TIMEOUT_SECONDS

FINALIZE = "POST /finalize-order/"
RequestBody = dict[str, str]


@pytest.mark.parametrize("pause_seconds", [3, pytest.param(17, marks=pytest.mark.long)])
async def test_node_survives_or_reports_faults_of_its_dependencies(tmp_path: Path, pause_seconds: int) -> None:
    async with open_site(tmp_path) as site, site.node.client() as client:
        with case("the node itself is paused"):
            await check_order_survives_pause(site, client, pause_seconds)
        for number, check in enumerate(
            (
                check_retry_after_is_honored,
                check_long_retry_after_fails_immediately,
                check_closed_connections_are_retried,
                check_client_disconnect_does_not_abort_order,
                check_sealed_storage_keeps_issued_certificate,
                check_order_survives_storage_restart,
                check_error_names_unreachable_dns_server,
            )
        ):
            site.to_ca.heal()
            site.to_ca.seen.clear()
            with case(check.__name__):
                await check(site, client, {"issuer": "pebble", "domain": f"f{number}.example.test"})


async def check_order_survives_pause(site: Site, client: httpx.AsyncClient, seconds: int) -> None:
    hold = Hold()

    async def pause_during_the_order() -> None:
        with trio.fail_after(WAIT_TIMEOUT_SECONDS):
            await hold.reached.wait()
        site.node.program.freeze()
        hold.release.set()
        await trio.sleep(seconds)
        site.node.program.thaw()

    site.to_ca.plan(hold, on=FINALIZE)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(pause_during_the_order)
        created = await client.post("/api/v1/certificate", json={"issuer": "pebble", "domain": "paused.example.test"})
    assert created.status_code == 201, created.text
    assert "leadership lost" not in site.node.program.log()
    assert "the event loop was blocked" in site.node.program.log()


async def check_retry_after_is_honored(site: Site, client: httpx.AsyncClient, request: RequestBody) -> None:
    for pattern in ("POST /order-plz", "POST /authZ/", FINALIZE):
        site.to_ca.plan(busy("1"), on=pattern)
    began = trio.current_time()
    created = await client.post("/api/v1/certificate", json=request)
    assert created.status_code == 201, created.text
    assert trio.current_time() - began >= 3


async def check_long_retry_after_fails_immediately(site: Site, client: httpx.AsyncClient, request: RequestBody) -> None:
    site.to_ca.plan(busy("3600"), on="POST /order-plz", times=100)
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        refused = await client.post("/api/v1/certificate", json=request)
    assert refused.status_code == 503, refused.text
    assert 3000 < int(refused.headers["Retry-After"]) <= 3600
    site.to_ca.heal()
    assert (await client.post("/api/v1/certificate", json=request)).status_code == 201


async def check_closed_connections_are_retried(site: Site, client: httpx.AsyncClient, request: RequestBody) -> None:
    patterns = ("POST /order-plz", "POST /authZ/", "POST /chalZ/", FINALIZE, "POST /certZ/")
    for pattern in patterns:
        site.to_ca.plan(HangUp(after=True), on=pattern)
    created = await client.post("/api/v1/certificate", json=request)
    assert created.status_code == 201, created.text
    assert [pattern for pattern in patterns if not site.to_ca.count(pattern)] == [], "these faults never occurred"
    await nothing_left(site, request["domain"])


async def check_client_disconnect_does_not_abort_order(
    site: Site, client: httpx.AsyncClient, request: RequestBody
) -> None:
    hold = Hold()
    site.to_ca.plan(hold, on=FINALIZE)
    with trio.move_on_after(WAIT_TIMEOUT_SECONDS) as timeout:
        async with trio.open_nursery() as nursery:

            async def leave_early() -> None:
                await hold.reached.wait()
                timeout.cancel()

            nursery.start_soon(leave_early)
            await client.post("/api/v1/certificate", json=request)
    assert timeout.cancelled_caught
    hold.release.set()
    again = await client.post("/api/v1/certificate", json=request)
    assert again.status_code in {201, 409}
    assert (await client.get(f"/api/v1/certificate/pebble/{request['domain']}")).status_code == 200
    assert site.to_ca.count(FINALIZE) == 1


async def check_sealed_storage_keeps_issued_certificate(
    site: Site, client: httpx.AsyncClient, request: RequestBody
) -> None:
    hold = Hold()
    site.to_ca.plan(hold, on="POST /certZ/")
    async with trio.open_nursery() as nursery:

        async def ask() -> None:
            late = await client.post("/api/v1/certificate", json=request)
            assert late.status_code == 503, late.text
            assert "has been issued, and will be stored" in late.json()["detail"]
            assert "Retry-After" in late.headers

        nursery.start_soon(ask)
        await hold.reached.wait()
        await site.bao.seal()
        hold.release.set()
    other = await client.post("/api/v1/certificate", json={**request, "domain": "other.example.test"})
    assert other.status_code == 503, other.text
    assert "sealed" in (await client.get("/ready")).json()["parts"]["storage"]
    await site.bao.unseal()
    await eventually(partial(certificate_exists, client, request["domain"]))
    assert site.to_ca.count("POST /order-plz") == 1
    assert (await client.get("/ready")).json()["parts"]["storage"] == "ok"


async def check_order_survives_storage_restart(site: Site, client: httpx.AsyncClient, request: RequestBody) -> None:
    hold = Hold()
    site.to_ca.plan(hold, on=FINALIZE)
    async with trio.open_nursery() as nursery:

        async def ask() -> None:
            await client.post("/api/v1/certificate", json=request)

        nursery.start_soon(ask)
        await hold.reached.wait()
        await site.bao.stop()
        hold.release.set()
    await site.bao.start()
    await eventually(partial(certificate_exists, client, request["domain"]))
    assert site.to_ca.count("POST /order-plz") == 1


async def check_error_names_unreachable_dns_server(site: Site, client: httpx.AsyncClient, request: RequestBody) -> None:
    await site.dns.stop()
    refused = await client.post("/api/v1/certificate", json=request)
    assert refused.status_code == 500, refused.text
    assert f"{site.dns.address}:{site.dns.port}" in refused.json()["detail"]
    await site.dns.start()
    assert (await client.post("/api/v1/certificate", json=request)).status_code == 201


async def certificate_exists(client: httpx.AsyncClient, domain: str) -> bool:
    return (await client.get(f"/api/v1/certificate/pebble/{domain}")).status_code == 200
