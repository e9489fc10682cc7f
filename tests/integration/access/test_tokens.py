"""Token changes while real storage loses replies or is busy: a returned secret works, and no other token remains."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import attrs
import httpx

from tests.integration.site import case, eventually
from tests.support.faults import HangUp, busy, fault_proxy
from tests.support.node import AS_ADMINISTRATOR, Node, node
from tests.support.program import free_port
from tests.support.servers.openbao import openbao

PATH = "/api/v1/token"
WRITES = "(POST|PUT) /v1/[a-z]+/data/tokens/"
PURGES = "DELETE /v1/[a-z]+/metadata/tokens/"


async def works(running: Node, token: str) -> bool:
    async with running.client(token) as client:
        return (await client.get(f"{PATH}/self")).status_code == 200


async def owners(client: httpx.AsyncClient) -> list[str]:
    await client.post("/api/v1/operations/resync")
    return sorted(token["username"] for token in (await client.get(PATH)).json())


async def test_returned_secret_works_and_unreturned_secret_is_rolled_back(tmp_path: Path) -> None:
    issuers = {"none": {"ca_dir_url": f"http://127.0.0.1:{free_port()}/dir", "http_challenge": "kvring"}}
    async with openbao(tmp_path) as bao, fault_proxy(bao.url) as proxy:
        through, flags = attrs.evolve(bao, url=proxy.url), ("--check-token-interval=1s",)
        async with (
            node(tmp_path, bao=through, issuers=issuers, vault={"retry_max": 1}, flags=flags) as running,
            running.anonymous(**AS_ADMINISTRATOR) as admin,
        ):
            made = (await admin.post(PATH, json={"username": "host", "scope": ["read"]})).json()
            request: dict[str, Any] = {"id": made["id"], "username": "host", "scope": ["read", "create"]}

            with case("the reply is lost, and storage answers again"):
                proxy.plan(HangUp(after=True), on=WRITES)
                replaced = await admin.put(PATH, json=request)
                assert replaced.status_code == 200, replaced.text
                secret = replaced.json()["token"]
                assert await works(running, secret)

            with case("the reply is lost, and storage is busy"):
                proxy.plan(HangUp(after=True), on=WRITES)
                proxy.plan(busy(), on=f"{WRITES}|{PURGES}", times=100)
                unknown = await admin.put(PATH, json=request)
                assert (unknown.status_code, unknown.json()["type"]) == (503, "/problems/outcome-unknown")
                assert "repeat the request" in unknown.json()["detail"]
                proxy.heal()
                again = await admin.put(PATH, json=request)
                assert again.status_code == 200, again.text
                assert [await works(running, candidate) for candidate in (secret, again.json()["token"])] == [
                    False,
                    True,
                ]
                secret = again.json()["token"]

            with case("nobody sends it again"):
                before = undone(running)  # the repeated request may have been rolled back just before
                proxy.plan(HangUp(after=True), on=WRITES)
                proxy.plan(busy(), on=f"{WRITES}|{PURGES}", times=100)
                assert (await admin.put(PATH, json=request)).status_code == 503
                proxy.heal()
                proxy.plan(HangUp(after=True), on=f"{WRITES}new")
                proxy.plan(busy(), on=f"({WRITES}|{PURGES})new", times=100)
                unknown = await admin.post(PATH, json={"username": "new", "scope": ["read"]})
                assert unknown.status_code == 503
                assert "Its secret was never shown" in unknown.json()["detail"]
                proxy.heal()
                await eventually(partial(both_are_undone, running, before))
                assert await owners(admin) == ["alice", "host"]
                assert await works(running, secret)

            with case("the path of the old owner can't be removed"):
                proxy.plan(busy(), on=PURGES, times=100)
                moved = await admin.put(PATH, json={**request, "username": "moved"})
                assert moved.status_code == 200, moved.text
                proxy.heal()
                assert await owners(admin) == ["alice", "moved"]
                assert await works(running, moved.json()["token"])


def undone(running: Node) -> int:
    return running.program.log().count("replacing a token was rolled back")


async def both_are_undone(running: Node, before: int) -> bool:
    return undone(running) == before + 2
