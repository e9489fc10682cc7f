"""When storage is restored from a snapshot or replaced, the cluster keeps its data and reports the change."""

from __future__ import annotations

import shutil
from datetime import datetime
from functools import partial
from pathlib import Path

from acme_manager.common.storage.keys import IDENTITY
from tests.integration.cluster.api_requests import certificate_request, new_token, path_of, tokens_shown_by
from tests.integration.site import case, eventually
from tests.support.cluster import members_told_by, open_cluster, stop_gracefully
from tests.support.node import AS_ADMINISTRATOR, Node
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.support.servers.openbao import TOKENS, OpenBao, openbao


async def test_cluster_keeps_its_data_when_storage_is_rolled_back_or_replaced(tmp_path: Path) -> None:
    async with open_cluster(tmp_path) as cluster, openbao(tmp_path) as other:
        first, second, _ = cluster.nodes
        async with first.client() as client:
            for domain in ("kept.example.test", "revoked.example.test"):
                assert (await client.post("/api/v1/certificate", json=certificate_request(domain))).status_code == 201

        with case("a snapshot is restored"):
            data, snapshot = cluster.bao.program.folder / "data", tmp_path / "snapshot"
            await eventually(partial(is_noted, cluster.bao, "revoked.example.test"))
            await cluster.bao.stop()
            shutil.copytree(data, snapshot)
            await cluster.bao.start()
            async with first.client() as client:
                path = path_of("revoked.example.test") + "?revoke=true"
                await eventually(lambda: succeeds(client.delete(path)))
                assert (
                    await client.post("/api/v1/certificate", json=certificate_request("lost.example.test"))
                ).status_code == 201
            # Until it is noted, only this leader knows of the change, and another one may lead once storage is back.
            await eventually(partial(is_noted, cluster.bao, "lost.example.test"))
            await cluster.bao.stop()
            shutil.rmtree(data)
            shutil.copytree(snapshot, data)
            await cluster.bao.start()
            for node in cluster.nodes:
                await eventually(partial(readiness_reports, node, "restored"))
                status = (await parts_of(node))["restored"]
                assert "that reappeared after deletion or revocation: 1 (alice/pebble/revoked.example.test)" in status
                assert "certificates lost: 1 (alice/pebble/lost.example.test)" in status
            assert (await new_token(second)).status_code == 201

        with case("storage.vault.url changes, and the nodes are restarted one by one"):
            tokens = await tokens_shown_by(second)
            leader = await cluster.wait_for_leader()
            for node in (*cluster.others(leader), leader):
                node.use(other)
                await stop_gracefully(node)
                await cluster.start(node, ready=False)
                await eventually(partial(readiness_reports, node, "ring", "is not the cluster's"))
                refused = await new_token(node)
                assert (refused.status_code, refused.json()["type"]) == (503, "/problems/wrong-storage")
                for address in (other.url, cluster.to_bao.url):  # for the log only
                    assert address not in str((refused.text, await parts_of(node)))
                    assert address in node.program.log()
            for node in cluster.others(leader):
                assert await tokens_shown_by(node) == tokens
                assert "trouble" in (await members_told_by(node))[leader.name]
            assert await other.keys("certificates") == []

        with case("it is accepted"):
            async with leader.anonymous(**AS_ADMINISTRATOR) as client:
                preview = (await client.get("/api/v1/operations/accept-storage")).json()
                assert "alice/pebble/kept.example.test" in preview["certificates_gone"]["keys"]
                accepted = await client.post("/api/v1/operations/accept-storage")
            assert (accepted.status_code, accepted.json()) == (200, {"name": leader.name})
            await cluster.wait_until_formed()
            for node in cluster.nodes:
                await eventually(partial(takes_a_token, node))
                assert (await parts_of(node))["ring"] == "ok"

        with case("one node looks for tokens elsewhere in the same storage"):
            await restart_with_tokens_elsewhere(first)
            await eventually(partial(readiness_reports, first, "ring", "storage.vault.token_prefix"))


async def restart_with_tokens_elsewhere(node: Node) -> None:
    path = node.folder / "config.yml"
    path.write_text(path.read_text().replace(f"token_prefix: {TOKENS}", "token_prefix: token"))
    await stop_gracefully(node)
    await node.start(ready=False)


async def is_noted(bao: OpenBao, domain: str) -> bool:
    """Return True if the leader has written the identity record since it stored this certificate.

    That takes seconds.
    """
    keys = IDENTITY.build_path("certificates"), f"certificates/alice/pebble/{domain}"
    noted, stored = [(await bao.api("GET", f"secret/metadata/{key}"))["data"]["updated_time"] for key in keys]
    return datetime.fromisoformat(noted) > datetime.fromisoformat(stored)


async def parts_of(node: Node) -> dict[str, str]:
    async with node.anonymous() as client:
        return dict((await client.get("/ready", timeout=WAIT_TIMEOUT_SECONDS)).json()["parts"])


async def readiness_reports(node: Node, part: str, text: str = "") -> bool:
    return text in (await parts_of(node)).get(part, "ok" if text else "") and part in await parts_of(node)


async def takes_a_token(node: Node) -> bool:
    return (await new_token(node)).is_success


async def succeeds(request: object) -> bool:
    return (await request).is_success  # type: ignore[misc]
