"""The API client `python -m tests.bench.api_client`, a separate process so that its CPU time is not the server's."""

from __future__ import annotations

import json
import sys
from typing import Any

import attrs
import httpx
import trio

from tests.bench.machine import measured
from tests.bench.servers import csr_text, names


async def run(order: dict[str, Any]) -> dict[str, Any]:
    """Request all certificates concurrently over persistent connections. The CSRs are created before timing starts.

    A warm-up request creates the server's account, because the other programs' accounts are also created beforehand.
    """
    bodies = [{"issuer": order["issuer"], "domain": name, "csr": csr_text(name)} for name in order["names"]]
    (warm,) = names("warm", 1)
    answers: dict[str, str] = {}

    async def ask(body: dict[str, str]) -> None:
        response = await client.post("/api/v1/certificate", json=body)
        if response.status_code != httpx.codes.CREATED:
            raise RuntimeError(f"{body['domain']}: {response.status_code} {response.text}")
        answers[body["domain"]] = response.json()["cert"]

    async with httpx.AsyncClient(
        base_url=order["url"],
        headers={"Authorization": f"Bearer {order['token']}"},
        timeout=None,
        trust_env=False,
        limits=httpx.Limits(max_connections=None, max_keepalive_connections=None),
    ) as client:
        await ask({"issuer": order["issuer"], "domain": warm, "csr": csr_text(warm)})
        with measured(order["pids"]) as cost:
            async with trio.open_nursery() as nursery:
                for body in bodies:
                    nursery.start_soon(ask, body)
    return {"cost": attrs.asdict(cost), "certificates": answers}


if __name__ == "__main__":
    json.dump(trio.run(run, json.load(sys.stdin)), sys.stdout)
