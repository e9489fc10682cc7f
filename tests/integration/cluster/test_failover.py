"""The leader dies, hangs or stops, and the other nodes continue without losing or repeating anything."""

from __future__ import annotations

import itertools
import math
import re
import signal
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio

from acme_manager.common.storage.keys import IDENTITY
from tests.integration.cluster.api_requests import (
    SHORT_DEADLINE,
    STAMP,
    certificate_request,
    metadata,
    new_token,
    no_order_is_left,
    path_of,
    tokens_shown_by,
    until_written,
    written_with_one_retry,
)
from tests.integration.site import case, eventually
from tests.support.cluster import SHORT_LEASE, Cluster, members_told_by, open_cluster, stop_gracefully
from tests.support.faults import Hold
from tests.support.node import Node
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.support.servers.openbao import ENGINE
from tests.support.stored_certificates import fill, has_picture

VOTER_STARTUP_SECONDS = 3.0
FINALIZE = "POST /finalize-order/"
METADATA = "/api/v1/certificate/metadata"
LONG_PAUSE_SECONDS = 6


async def test_failover_loses_and_repeats_nothing(tmp_path: Path) -> None:
    async with open_cluster(tmp_path, flags=(SHORT_LEASE,)) as cluster:
        for scenario in (
            its_death_costs_seconds_and_nothing_else,
            once_it_slept_through_its_lease_it_answers_no_write_as_leader,
            an_order_goes_on_under_the_next_one,
            a_graceful_stop_is_seen_by_no_client_that_retries_once,
            the_last_of_three_reads_and_does_not_write,
            the_last_of_three_can_be_made_to_go_on_alone_and_the_others_join_it,
            who_will_not_come_back_is_forgotten_and_who_lives_is_not,
        ):
            with case(scenario.__name__):
                if ended := [node for node in cluster.nodes if not node.program.alive]:
                    await cluster.start(*ended)
                await cluster.wait_until_formed()
                await scenario(cluster)


async def its_death_costs_seconds_and_nothing_else(cluster: Cluster) -> None:
    leader = await cluster.wait_for_leader()
    follower, other = cluster.others(leader)
    before = str((await new_token(follower)).json()["id"])
    leader.program.kill()
    after = await until_written(follower)
    assert {before, after} <= await tokens_shown_by(follower)
    await eventually(partial(shows_tokens, other, {before, after}))
    await cluster.start(leader)
    await eventually(partial(shows_tokens, leader, {before, after}))
    successor = await cluster.wait_for_leader()
    assert successor is not leader  # who comes back takes nothing from a healthy leader


async def once_it_slept_through_its_lease_it_answers_no_write_as_leader(cluster: Cluster) -> None:
    leader = await cluster.wait_for_leader()
    others = cluster.others(leader)
    old_term = term_of(await new_token(leader))
    leader.program.freeze()
    thaw_at = trio.current_time() + LONG_PAUSE_SECONDS
    answers: list[httpx.Response] = []

    async def ask() -> None:
        answers.append(await new_token(leader))

    async with trio.open_nursery() as nursery:
        for _ in range(5):  # these wait in its sockets, and are what it sees first
            nursery.start_soon(ask)
        successor = await cluster.wait_for_leader(others)
        assert term_of(await new_token(successor)) > old_term
        await trio.sleep_until(thaw_at)
        leader.program.thaw()
    for answer in answers:  # forwarded to the successor, these writes could undo later changes
        assert (answer.status_code, "was paused" in answer.text) == (503, True), answer.text

    async def accepts_writes_again() -> bool:
        return (await new_token(leader)).is_success

    await eventually(accepts_writes_again)
    assert await cluster.wait_for_leader() is successor


async def an_order_goes_on_under_the_next_one(cluster: Cluster) -> None:
    domain = "www.example.test"
    leader = await cluster.wait_for_leader()
    follower = cluster.others(leader)[0]
    hold = Hold()
    cluster.to_ca.plan(hold, on=FINALIZE)
    body = certificate_request(domain)
    async with follower.client() as client, trio.open_nursery() as nursery:

        async def ask() -> None:
            lost = await client.post("/api/v1/certificate", json=body)
            assert lost.status_code == 503, lost.text
            assert lost.json()["type"].endswith("/outcome-unknown")

        nursery.start_soon(ask)
        with trio.fail_after(WAIT_TIMEOUT_SECONDS):
            await hold.reached.wait()
        leader.program.kill()
        hold.release.set()
    async with follower.client() as client:

        async def is_stored() -> bool:
            return (await client.get(path_of(domain))).is_success

        await eventually(is_stored)
        # Until then, an identical request joins the order.
        await eventually(partial(no_order_is_left, cluster))
        assert (await client.post("/api/v1/certificate", json=body)).status_code == 409
        serial = int((await client.get(path_of(domain))).json()["serial"], 16)
    assert await cluster.ca.status(serial) == "Valid"
    assert cluster.to_ca.count("POST /order-plz") == 1  # the nodes share nothing but storage, and so the account
    assert len({ca_request.target for ca_request in cluster.to_ca.seen if ca_request.line.startswith(FINALIZE)}) == 1
    assert await cluster.dns.txt(f"_acme-challenge.{domain}") == set()


async def a_graceful_stop_is_seen_by_no_client_that_retries_once(cluster: Cluster) -> None:
    leader = await cluster.wait_for_leader()
    others = cluster.others(leader)
    answers: list[httpx.Response] = []
    enough = trio.Event()

    async def keep_asking(nodes: list[Node]) -> None:
        for turn in itertools.count():
            if enough.is_set():
                return
            answers.append(await written_with_one_retry(nodes[turn % 3 :] + nodes[: turn % 3]))
            await trio.sleep(0.05)  # the nodes need the processor, too

    await trio.sleep(VOTER_STARTUP_SECONDS)  # a node that has just started grants no lease for so long
    async with trio.open_nursery() as asking:
        for _ in range(4):
            asking.start_soon(keep_asking, [*cluster.nodes])
        await wait_for_more(answers, 10)
        leader.program.send(signal.SIGTERM)
        await until_written(others[0])
        await wait_for_more(answers, 20)
        enough.set()  # no request is cut off: httpx would leave its body half read
    assert {answer.status_code for answer in answers} == {201}
    await eventually(lambda: has_ended(leader))
    assert leader.program.returncode == 0
    assert 'reason="handing over"' in leader.program.log()  # so no node has waited for its lease to expire
    given = {answer.json()["id"] for answer in answers}
    for node in others:
        await eventually(partial(shows_tokens, node, given))
    members = await members_told_by(others[0])
    assert members[leader.name]["state"] == "LEAVING"


async def who_will_not_come_back_is_forgotten_and_who_lives_is_not(cluster: Cluster) -> None:
    leader = await cluster.wait_for_leader()
    follower, dead_node = cluster.others(leader)
    assert (await forget(follower, leader)).status_code == 409
    dead_node.program.kill()

    async def is_forgotten() -> bool:  # not before it is known to be dead
        return (await forget(follower, dead_node)).status_code == 302

    await eventually(is_forgotten)
    await eventually(lambda: votes_no_more(follower, dead_node))
    leader.program.kill()  # of two voters both are needed
    with pytest.raises(trio.TooSlowError):
        await until_written(follower, within=5)
    await cluster.start(leader)
    await until_written(follower)
    members = await members_told_by(follower)
    assert {name for name, shard in members.items() if shard["voter"]} == {leader.name, follower.name}


async def the_last_of_three_reads_and_does_not_write(cluster: Cluster) -> None:
    last, *dead_nodes = cluster.nodes
    body = certificate_request("last.example.test")
    async with last.client() as client:
        created = await client.post("/api/v1/certificate", json=body)
        assert created.status_code == 201, created.text
        assert await cluster.bao.read(IDENTITY.build_path("certificates"))  # without it none takes over
        listed = await serials(last)
        for node in dead_nodes:
            node.program.kill()

        async def is_refused() -> bool:
            answer = await new_token(last, wait_for_leader=False)
            return answer.status_code == 503 and answer.json()["type"].endswith("/no-quorum")

        await eventually(is_refused)
        refused = await client.put("/api/v1/certificate", json=body | {"labels": "a=b"}, headers=SHORT_DEADLINE)
        assert refused.status_code == 503, refused.text
        assert int(refused.headers["Retry-After"]) >= 1
        assert all(node.name in refused.json()["detail"] for node in dead_nodes)
        assert (await client.get(path_of("last.example.test"))).json() == created.json()
        assert await serials(last) == listed
        ready = await client.get("/ready")
        assert ready.status_code == 200
        assert ready.json()["parts"]["ring"].startswith("read-only")
    last.program.kill()  # what it knew is now only in storage
    await cluster.start(last)
    async with last.client() as client:
        assert (await client.get(path_of("last.example.test"))).json() == created.json()

        async def announces_takeover() -> bool:
            return "takes over in" in (await client.get("/ready")).json()["parts"]["ring"]

        await eventually(announces_takeover)
    assert "the session key could not be read" not in last.program.log()  # storage has been there all the time
    await cluster.start(dead_nodes[0])
    await until_written(last)


async def the_last_of_three_can_be_made_to_go_on_alone_and_the_others_join_it(cluster: Cluster) -> None:
    last, *dead_nodes = cluster.nodes
    before = str((await new_token(last)).json()["id"])
    for node in cluster.nodes:
        node.program.kill()
    usual = last.program.argv
    last.program.argv = (*usual, "--ring.force-new-cluster")
    await cluster.start(last, ready=False)
    after = await until_written(last)
    members = await members_told_by(last)
    assert {name for name, shard in members.items() if shard["voter"]} == {last.name}
    assert "--ring.force-new-cluster" in last.program.log()  # loud
    last.program.argv = usual
    await cluster.start(*dead_nodes)
    await cluster.wait_until_formed()
    for node in cluster.nodes:
        await eventually(partial(shows_tokens, node, {before, after}))


async def reads(node: Node, certificate: dict[str, Any]) -> bool:
    """Return True if a node serves a certificate to its owner."""
    async with node.client() as client:
        answer = await client.get(path_of(certificate["domain"]))
    assert answer.status_code == 503 or answer.json() == certificate
    return answer.is_success


async def test_all_nodes_restart_with_the_same_data_and_one_leader(tmp_path: Path) -> None:
    async with open_cluster(tmp_path, flags=(SHORT_LEASE,)) as cluster:
        async with cluster.nodes[0].client() as client:
            created = await client.post("/api/v1/certificate", json=certificate_request("www.example.test"))
            assert created.status_code == 201, created.text
            deleted = await client.post("/api/v1/certificate", json=certificate_request("old.example.test"))
            assert deleted.status_code == 201, deleted.text
            assert (await client.delete(path_of("old.example.test"))).status_code == 204
        tokens = await tokens_shown_by(cluster.nodes[0])
        await fill(cluster.bao, 200, owners=1)  # enough for the next leader to write an index snapshot
        for node in cluster.nodes:
            node.program.kill()

        with case("every node answers an owner, although the leader can't read a certificate of another one yet"):
            cluster.to_bao.plan(stuck := Hold(), on="GET .*/host-000100", times=math.inf)
            await cluster.start(ready=False)
            for node in cluster.nodes:
                await eventually(partial(reads, node, created.json()))
            cluster.to_bao.heal()
            stuck.release.set()
            for node in cluster.nodes:
                await node.answering()

        await cluster.wait_until_formed()
        for node in cluster.nodes:
            async with node.client() as client:
                assert (await client.get(path_of("www.example.test"))).json() == created.json()
                assert (await client.get(path_of("old.example.test"))).status_code == 404
            assert await tokens_shown_by(node) == tokens
        await until_written(cluster.nodes[0])

        first, *others = cluster.nodes
        with case("after an orderly stop of all, another than the last one starts, from the picture"):
            await eventually(partial(has_picture, cluster.bao))
            revoked = await first.new_token("erin")
            async with first.client() as client:
                changed = await client.put(
                    "/api/v1/certificate", json=certificate_request("www.example.test") | {"labels": "a=b"}
                )
                assert changed.status_code == 200, changed.text
            for node in cluster.nodes:
                await stop_gracefully(node)
            [token] = await cluster.bao.keys("tokens/erin")
            await cluster.bao.api("DELETE", f"{ENGINE}/metadata/tokens/erin/{token}")
            await cluster.start(first)
            async with first.client() as client:
                assert (await client.get(path_of("www.example.test"))).json()["labels"] == "a=b"
                assert (await client.get(path_of("old.example.test"))).status_code == 404
            async with first.client(revoked) as client:
                assert (await client.get(METADATA)).status_code == 401
            assert re.search(r"certificates=201 .* every_secret=false", first.program.log())
            await until_written(first)

        with case("it comes back under another name, as a container does"):
            await stop_gracefully(first)
            first.program.argv = tuple(flag.replace(f"-id={first.name}", "-id=n9") for flag in first.program.argv)
            await cluster.start(first)
            await until_written(first)
            assert await tokens_shown_by(first) >= tokens
            await cluster.start(*others)
            for node in others:
                await until_written(node)


async def serials(node: Node) -> set[str]:
    return {entry["serial"] for entry in await metadata(node)}


async def forget(via_node: Node, member: Node) -> httpx.Response:
    async with via_node.anonymous(**{"X-API-Key": "the administrator's key"}) as client:
        return await client.post("/ring", data={"forget": member.name})


def term_of(answer: httpx.Response) -> int:
    """The term in which a write was made."""
    assert answer.is_success, answer.text
    return int(answer.headers[STAMP].partition(".")[0])


async def shows_tokens(node: Node, expected: set[str]) -> bool:
    return expected <= await tokens_shown_by(node)


async def votes_no_more(via_node: Node, member: Node) -> bool:
    members = await members_told_by(via_node)
    return member.name not in members or not members[member.name]["voter"]


async def wait_for_more(answers: list[httpx.Response], count: int) -> None:
    until = len(answers) + count
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        while len(answers) < until:  # noqa: ASYNC110 the list tells nobody
            await trio.sleep(0.02)


async def has_ended(node: Node) -> bool:
    await trio.lowlevel.checkpoint()
    return not node.program.alive
