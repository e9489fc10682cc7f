"""Three nodes become one service: any of them may be asked for anything."""

from __future__ import annotations

import re
from contextlib import aclosing
from functools import partial
from pathlib import Path

import httpx
import trio

from acme_manager.agent.relay.publishing import write_relay_settings
from acme_manager.agent.relay.settings import RelaySettings
from acme_manager.agent.relay.upstream import ChallengeFetcher
from acme_manager.common.net.http01 import PROBE_TOKEN
from acme_manager.domain.access.token import decode_bearer_token
from tests.integration.cluster.api_requests import STAMP, certificate_request, path_of, tokens_shown_by
from tests.integration.site import case, eventually, names
from tests.support.cluster import Cluster, leader_told_by, members_told_by, open_cluster
from tests.support.node import AS_ADMINISTRATOR, Node
from tests.support.program import LOOPBACK, free_port
from tests.support.servers.openbao import OpenBao

METADATA, EVENTS = "/api/v1/certificate/metadata", "/api/v1/events"


async def test_three_nodes_are_one_service(tmp_path: Path) -> None:
    common, flags = {"audit_key_reads": True, "admin_key_downloads": True}, ("--check-token-interval=500ms",)
    async with open_cluster(tmp_path, common=common, flags=flags, a_day_later=True) as cluster:
        for scenario in (
            a_change_is_seen_on_every_node_whether_asked_for_or_due_or_made_by_hand,
            they_agree_on_who_is_there_who_leads_and_who_may_ask,
            http_01_is_answered_by_whichever_the_ca_asks,
            a_key_that_any_node_has_handed_out_is_in_the_log_of_all,
            one_that_starts_without_storage_has_its_state_from_the_others,
        ):
            with case(scenario.__name__):
                await scenario(cluster)


async def they_agree_on_who_is_there_who_leads_and_who_may_ask(cluster: Cluster) -> None:
    leader = await cluster.wait_for_leader()
    for node in cluster.nodes:
        members = await members_told_by(node)
        assert sorted(members) == cluster.names
        assert [name for name, shard in members.items() if shard["leader"]] == [leader.name]
        assert [name for name, shard in members.items() if 0 in shard["tokens"]] == [leader.name]
        assert {shard["state"] for shard in members.values()} == {"ACTIVE"}
        assert {name: shard["url"] for name, shard in members.items()} == {
            other.name: other.url for other in cluster.nodes
        }
    roles = sorted([await role_of(node) for node in cluster.nodes])
    assert roles == [1, 2, 2]
    token = await cluster.nodes[0].new_token("carol")
    for node in cluster.nodes:
        await eventually(partial(opens, node, token))


async def http_01_is_answered_by_whichever_the_ca_asks(cluster: Cluster) -> None:
    async with cluster.nodes[0].client() as client:
        for node in cluster.nodes:
            domain = f"{node.name}.example.test"
            created = await client.post("/api/v1/certificate", json=certificate_request(domain, "web"))
            assert created.status_code == 201, created.text
            assert names(created.json()) == {domain}
            assert asked_for_challenge(node)  # Pebble asks three times
            settings_file = node.program.folder / "relay.json"
            write_relay_settings(settings_file, RelaySettings(agent_config="", urls=(node.url,)))
            async with aclosing(ChallengeFetcher(settings_file, {})) as relay:
                assert (await relay.fetch(PROBE_TOKEN)).status == 404


async def one_that_starts_without_storage_has_its_state_from_the_others(cluster: Cluster) -> None:
    leader = await cluster.wait_for_leader()
    late = cluster.others(leader)[0]
    async with leader.client() as client:
        created = await client.post("/api/v1/certificate", json=certificate_request("www.example.test"))
        assert created.status_code == 201, created.text
        late.program.kill()
        meanwhile = (await client.post("/api/v1/certificate", json=certificate_request("new.example.test"))).json()
    config = late.folder / "config.yml"
    config.write_text(config.read_text().replace(cluster.to_bao.url, f"http://{LOOPBACK}:{free_port()}"))
    await cluster.start(late)
    assert await leader_told_by(late) == leader.name
    async with late.client() as client:
        listed = (await client.get(METADATA)).json()
    assert {entry["serial"] for entry in listed} >= {created.json()["serial"], meanwhile["serial"]}
    assert await tokens_shown_by(late) == await tokens_shown_by(leader)


async def a_change_is_seen_on_every_node_whether_asked_for_or_due_or_made_by_hand(cluster: Cluster) -> None:
    leader = await cluster.wait_for_leader()
    for node in cluster.nodes:
        domain = f"by-{node.name}.example.test"
        async with node.client() as client:
            created = await client.post("/api/v1/certificate", json=certificate_request(domain))
            assert created.status_code == 201, created.text
            assert created.headers[STAMP]
            assert (await client.get(path_of(domain))).json() == created.json()
            changed = await client.put("/api/v1/certificate", json=certificate_request(domain) | {"labels": "a=b"})
            assert changed.status_code == 200, changed.text
            assert (await client.get(path_of(domain))).json()["labels"] == "a=b"
        for other in cluster.others(node):
            await eventually(partial(shows, other, domain, "a=b"))
    follower = cluster.others(leader)[0]
    async with follower.client() as client:
        deleted_domain = f"by-{leader.name}.example.test"
        assert (await client.delete(path_of(deleted_domain), params={"revoke": "true"})).status_code == 204
        assert (await client.get(path_of(deleted_domain))).status_code == 404
    for node in cluster.nodes:  # each PUT came with another CSR
        await eventually(partial(has_counted, node, created=6, revoke=2))
    await a_renewal_wakes_who_waits_elsewhere(leader, follower, f"by-{follower.name}.example.test")
    await tokens_end_in_time(cluster, follower)
    await changes_by_hand_are_taken_up(cluster, follower)


async def a_key_that_any_node_has_handed_out_is_in_the_log_of_all(cluster: Cluster) -> None:
    """The audit entry survives even if that node is killed immediately."""
    leader, place = await cluster.wait_for_leader(), path_of("keys.example.test", "web")
    async with leader.client() as client:
        made = await client.post("/api/v1/certificate", json={"issuer": "web", "domain": "keys.example.test"})
    assert made.status_code == 201, made.text

    async def fetch(node: Node) -> bool:
        async with node.client() as client:
            return "PRIVATE KEY" in (await client.get(place)).text

    for node in cluster.nodes:
        await eventually(partial(fetch, node))
    killed = cluster.others(leader)[0]
    async with killed.anonymous(**AS_ADMINISTRATOR) as client:  # the leader serves an administrator's download
        body = {"issuer": "web", "domain": "keys.example.test"}
        key = await client.post("/api/v1/certificates/key", params={"owner": made.json()["owner"]}, json=body)
    assert (key.text, key.headers["Cache-Control"]) == (made.json()["private_key"], "no-store")
    killed.program.kill()
    await cluster.start(killed)
    async with leader.anonymous(**AS_ADMINISTRATOR) as client:
        downloads = (await client.get("/api/v1/audit?action=key.download")).json()["entries"]
    assert [entry["node"] for entry in downloads] == [leader.name]

    async def all_have() -> bool:
        return [await who_noted(node) for node in cluster.nodes] == [set(cluster.names)] * 3

    await eventually(all_have)


async def who_noted(via_node: Node) -> set[str]:
    """The nodes that have handed out a private key, as one of them has it in the log."""
    async with via_node.anonymous(**AS_ADMINISTRATOR) as client:
        answer = await client.get("/api/v1/audit?action=key.read")
    return {entry["node"] for entry in answer.raise_for_status().json()["entries"]}


async def a_renewal_wakes_who_waits_elsewhere(leader: Node, via_node: Node, domain: str) -> None:
    async def renew() -> None:
        async with leader.client() as client:
            answer = await client.post("/api/v1/certificate/renew", json={"issuer": "pebble", "domain": domain})
            answer.raise_for_status()

    async with via_node.client() as client:
        digest = (await client.get(EVENTS)).json()["digest"]
        with trio.fail_after(60):  # long before the wait is over
            async with trio.open_nursery() as nursery:
                nursery.start_soon(renew)
                events = (await client.get(EVENTS, params={"digest": digest, "wait": "300"}, timeout=310)).json()
    assert events["changed"]
    async with leader.client() as client:
        assert (await client.get(EVENTS)).json() == events


async def tokens_end_in_time(cluster: Cluster, via_node: Node) -> None:
    token = await via_node.new_token("dave", duration="1s")
    id, _ = decode_bearer_token(token)
    await eventually(partial(holds_nothing, cluster.bao, "tokens/dave"))
    for node in cluster.nodes:
        await eventually(partial(knows_not, node, id))
        assert not await opens(node, token)


async def changes_by_hand_are_taken_up(cluster: Cluster, via_node: Node) -> None:
    """A certificate and a token are deleted directly in Vault, and a certificate is written as a Go node would."""
    retained, deleted = (f"by-{node.name}.example.test" for node in cluster.others(await cluster.wait_for_leader()))
    bearer = await via_node.new_token("erin")
    [token] = await cluster.bao.keys("tokens/erin")
    secret = await cluster.bao.read(f"certificates/alice/pebble/{retained}")
    assert secret is not None
    await cluster.bao.write("certificates/alice/by-hand", secret | {"name": "by-hand"})
    await cluster.bao.api("DELETE", f"secret/data/certificates/alice/pebble/{deleted}")
    await cluster.bao.api("DELETE", f"secret/data/tokens/erin/{token}")
    async with via_node.anonymous(**AS_ADMINISTRATOR) as client:
        resync_result = (await client.post("/api/v1/operations/resync")).raise_for_status().json()
    assert resync_result["certificates_changed"]["keys"] == ["alice/by-hand"]
    assert resync_result["certificates_gone"]["keys"] == [f"alice/pebble/{deleted}"]
    assert resync_result["tokens_gone"]["keys"] == [token]
    for node in cluster.nodes:
        await eventually(partial(lists, node, {(retained, ""), (retained, "by-hand")}))
        await eventually(partial(refuses, node, bearer))  # each change comes to a node by itself


async def has_counted(node: Node, **counts: int) -> bool:
    async with node.anonymous() as client:
        text = (await client.get("/metrics")).text
    samples = {
        name: re.findall(rf"^acme_manager_certificate_{name}{{.*}} (\S+)$", text, re.MULTILINE) for name in counts
    }
    return {name: sum(map(float, values)) for name, values in samples.items()} == counts


async def holds_nothing(bao: OpenBao, prefix: str) -> bool:
    return not await bao.keys(prefix)


async def knows_not(node: Node, token_id: str) -> bool:
    return token_id not in await tokens_shown_by(node)


async def lists(node: Node, expected: set[tuple[str, str]]) -> bool:
    async with node.client() as client:
        listed = (await client.get(METADATA)).json()
    return {(entry["domain"], entry.get("name", "")) for entry in listed} == expected


async def opens(node: Node, token: str) -> bool:
    async with node.client(token) as client:
        return (await client.get(METADATA)).is_success


async def refuses(node: Node, token: str) -> bool:
    return not await opens(node, token)


async def role_of(node: Node) -> int:
    async with node.anonymous() as client:
        match = re.search(r"^acme_manager_node_role (\d)", (await client.get("/metrics")).text, re.MULTILINE)
    assert match
    return int(match[1])


async def shows(node: Node, domain: str, labels: str) -> bool:
    async with node.client() as client:
        answer = await client.get(path_of(domain))
    return answer.status_code == httpx.codes.OK and answer.json()["labels"] == labels


def asked_for_challenge(node: Node) -> int:
    """Return the number of http-01 challenge requests that a node has answered."""
    return len(re.findall(r"path=/\.well-known/acme-challenge/\S+ status_code=200", node.program.log()))
