"""After kill -9 between any two steps of an order and a restart, nothing is lost, left behind or ordered twice."""

from __future__ import annotations

import itertools
import signal
from functools import partial
from pathlib import Path

import httpx
import pytest
import trio

from tests.integration.site import Site, case, eventually, nothing_left, open_site
from tests.support.faults import FaultProxy, Hold
from tests.support.program import WAIT_TIMEOUT_SECONDS

ORDER = r"/\.acme-manager/orders/"
CERTIFICATE = r"/data/certificates/alice/"


@pytest.mark.parametrize(
    ("where", "patterns"),
    [
        ("ca", ["POST /order-plz", "POST /authZ/", "POST /chalZ/", "POST /finalize-order/", "POST /certZ/"]),
        (
            "bao",
            [
                f"(PUT|POST) /v1/secret/data/certificates{ORDER}",
                f"(PUT|POST) /v1/secret{CERTIFICATE}",
                f"DELETE /v1/secret/metadata/certificates{ORDER}",
            ],
        ),
    ],
)
async def test_an_order_outlives_kill_9(
    tmp_path: Path, where: str, patterns: list[str], pytestconfig: pytest.Config
) -> None:
    kills = list(itertools.product(patterns, (False, True)))
    if not pytestconfig.getoption("--long"):
        kills = [kill for number, kill in enumerate(kills) if number % 4 in {0, 3}]  # before one, after the next
    async with open_site(tmp_path, storage_proxy=where != "ca") as site:
        proxy = site.to_ca if where == "ca" else site.to_bao
        for number, (pattern, after) in enumerate(kills):
            with case(pattern, after):
                await check_order_survives_kill(site, proxy, pattern, after, f"h{number}.example.test")


async def check_order_survives_kill(site: Site, proxy: FaultProxy, pattern: str, after: bool, domain: str) -> None:
    """Kill the node before or after a request, restart the node, and check that the order completes."""
    seen_before = len(site.to_ca.seen)
    hold = Hold(after=after)
    proxy.plan(hold, on=pattern)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(request_expecting_disconnect, site, domain)
        with trio.fail_after(WAIT_TIMEOUT_SECONDS):
            await hold.reached.wait()
        await site.node.program.stop(signal.SIGKILL)
        hold.release.set()
    await site.node.start()

    async with site.node.client() as client:
        answer = await client.post("/api/v1/certificate", json=make_request_body(domain))
        assert answer.status_code in {201, 409}, answer.text
        stored = await client.get(f"/api/v1/certificate/pebble/{domain}")
        assert stored.status_code == 200, stored.text
        await eventually(partial(no_orders, site))
        await nothing_left(site, domain)
    finalized = {
        request.target for request in site.to_ca.seen[seen_before:] if request.target.startswith("/finalize-order/")
    }
    assert len(finalized) == 1
    serial = int(stored.json()["serial"], 16)
    assert await site.ca.status(serial) == "Valid"


def make_request_body(domain: str) -> dict[str, str]:
    return {"issuer": "pebble", "domain": domain}


async def request_expecting_disconnect(site: Site, domain: str) -> None:
    async with site.node.client() as client:
        with pytest.raises(httpx.TransportError):
            await client.post("/api/v1/certificate", json=make_request_body(domain))


async def no_orders(site: Site) -> bool:
    return await site.bao.keys("certificates/.acme-manager/orders") == []
