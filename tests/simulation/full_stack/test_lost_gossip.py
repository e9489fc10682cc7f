"""What a leader has acknowledged is known everywhere, even if the leader's gossip never arrived."""

from __future__ import annotations

from functools import partial

import attrs
import pytest
import trio

from acme_manager.common.config.ui import OidcConfig
from acme_manager.domain.access.session import LoginPermissions
from acme_manager.server.services.certificate_store.revocation_facts import COMPROMISED_KEYS
from tests.simulation.full_stack.cluster import ISSUER, run_concurrently, run_scenario
from tests.simulation.full_stack.network import GOSSIP_PORT, STORAGE_PORT
from tests.simulation.full_stack.records import CERTIFICATE_PATH, create_certificate
from tests.simulation.full_stack.tokens import ADMIN, create_token

REPLICATION_SECONDS = 2


async def request_certificate(node, headers, domain):
    return await node.client.post("/api/v1/certificate", json={"issuer": ISSUER, "domain": domain}, headers=headers)


async def report(node, headers, host, domains):
    body = {"host": host, "certificates": [{"issuer": ISSUER, "domain": domain} for domain in domains]}
    (await node.client.post("/api/v1/certificate/report", json=body, headers=headers)).raise_for_status()


def test_new_objects_are_never_reported_as_missing_during_a_failover():
    async def scenario(cluster):
        leader = await cluster.wait_for_leader()
        headers = await create_token(leader, "web")
        team = {"protected_names": ["*.pay.example.com"]}
        (await leader.client.put("/api/v1/team/pay", json=team, headers=ADMIN)).raise_for_status()
        await trio.sleep(REPLICATION_SECONDS)
        with cluster.block(leader, [GOSSIP_PORT]):
            (await request_certificate(leader, headers, "host.example.com")).raise_for_status()
            refusal = await request_certificate(leader, headers, "a.pay.example.com")
            (approval_id,) = refusal.json()["pending_approvals"]
            cluster.crash(leader)

        async def read_until_found(node, path, headers):
            with trio.fail_after(30):
                while (status := (await node.client.get(path, headers=headers)).status_code) != 200:
                    assert status == 503, f"{node.name} answered {status} for {path}"
                    await trio.sleep(0.02)

        reads = {
            CERTIFICATE_PATH: headers,
            f"/api/v1/certificates/details?issuer={ISSUER}&domain=host.example.com": headers,
            f"/api/v1/approvals/{approval_id}": ADMIN,
        }
        survivors = cluster.list_other_nodes(leader)
        await run_concurrently(partial(read_until_found, node, *read) for node in survivors for read in reads.items())
        for node in survivors:
            for path in (f"/api/v1/certificate/{ISSUER}/missing.example.com", "/api/v1/approvals/missing"):
                assert (await node.client.get(path, headers=headers)).status_code == 404

    run_scenario(scenario, 0, print)


def test_certificate_is_not_reported_as_missing_while_a_new_leader_loads_certificates(monkeypatch):
    async def load_forever(*_arguments):
        await trio.sleep_forever()

    async def scenario(cluster):
        leader = await cluster.wait_for_leader()
        headers = await create_token(leader, "web")
        await trio.sleep(REPLICATION_SECONDS)
        survivors = cluster.list_other_nodes(leader)
        monkeypatch.setattr(
            "acme_manager.server.services.leader.reconciler.StorageReconciler._load_state", load_forever
        )
        with cluster.block(leader, [GOSSIP_PORT]):
            (await request_certificate(leader, headers, "host.example.com")).raise_for_status()
            cluster.crash(leader)
        await create_token(await cluster.wait_for_leader(), "proof-that-writes-resumed")
        for node in survivors:
            assert (await node.client.get(CERTIFICATE_PATH, headers=headers)).status_code == 503
            missing = await node.client.get(f"/api/v1/certificate/{ISSUER}/missing.example.com", headers=headers)
            assert missing.status_code == 404

    run_scenario(scenario, 0, print)


@pytest.mark.parametrize("all_nodes_crash", [False, True])
def test_lock_outs_and_weekly_order_limits_count_what_was_acknowledged(all_nodes_crash):
    async def scenario(cluster):
        leader = await cluster.wait_for_leader()
        first_token = await create_certificate(leader, "web")
        second_token = await create_token(leader, "web")
        limited_token = await create_token(leader, "limited")
        team = {"max_orders_per_week": 1}
        (await leader.client.put("/api/v1/team/limited", json=team, headers=ADMIN)).raise_for_status()
        await report(leader, second_token, "web2", [])
        await trio.sleep(REPLICATION_SECONDS)
        with cluster.block(leader, [GOSSIP_PORT]):
            for host in ("web1", "web2"):
                await report(leader, first_token, host, ["host.example.com"])
            (await request_certificate(leader, limited_token, "first.example.com")).raise_for_status()
            for node in cluster.nodes if all_nodes_crash else [leader]:
                cluster.crash(node)
        if all_nodes_crash:
            for node in cluster.nodes:
                cluster.start(node)
        leader = await cluster.wait_for_leader()

        lock_out = {"owner": "web", "host": "web1", "preview": True}
        plan = (await leader.client.post("/api/v1/hosts/lock-out", json=lock_out, headers=ADMIN)).raise_for_status()
        assert [token["shared_with"] for token in plan.json()["tokens"]] == [["web2"]]
        assert [certificate["shared_with"] for certificate in plan.json()["certificates"]] == [["web2"]]
        assert (await request_certificate(leader, limited_token, "second.example.com")).status_code == 429

    run_scenario(scenario, 0, print)


def test_removed_host_stays_removed_unless_it_reports_again():
    async def scenario(cluster):
        leader = await cluster.wait_for_leader()
        for host in ("removed", "returning"):
            await report(leader, await create_token(leader, "web"), host, [])
        await trio.sleep(REPLICATION_SECONDS)
        with cluster.block(leader, [GOSSIP_PORT]):
            for host in ("removed", "returning"):
                lock_out = {"owner": "web", "host": host}
                (await leader.client.post("/api/v1/hosts/lock-out", json=lock_out, headers=ADMIN)).raise_for_status()
            await report(leader, await create_token(leader, "web"), "returning", [])
            cluster.crash(leader)
        await cluster.wait_for_leader()
        await trio.sleep(REPLICATION_SECONDS)
        for node in cluster.list_other_nodes(leader):
            hosts = (await node.client.get("/api/v1/hosts", headers=ADMIN)).raise_for_status().json()
            assert [host["name"] for host in hosts] == ["returning"]

    run_scenario(scenario, 0, print)


def test_crl_request_fails_quickly_on_a_node_without_storage():
    async def scenario(cluster):
        follower, _ = cluster.list_other_nodes(await cluster.wait_for_leader())
        with cluster.block(follower, [STORAGE_PORT]), trio.fail_after(6):
            response = await follower.client.get("/crl/00.crl")
        assert response.json()["type"] == "/problems/storage-unavailable"

    run_scenario(scenario, 0, print)


def test_session_of_an_offboarded_user_ends_on_every_node_although_the_leader_crashes():
    async def scenario(cluster):
        leader = await cluster.wait_for_leader()
        for node in cluster.nodes:
            settings = node.server.services.settings
            ui = attrs.evolve(settings.config.ui, oidc=OidcConfig(issuer_url="https://login.test", client_id="acme"))
            settings.apply_config(attrs.evolve(settings.config, ui=ui))
        await trio.sleep(REPLICATION_SECONDS)
        session = leader.server.services.access.sessions.log_in_with_oidc("ann", LoginPermissions(admin=True))
        survivors = cluster.list_other_nodes(leader)
        for node in survivors:
            assert await node.server.services.access.sessions.confirm_session(session, strict=True)
        with cluster.block(leader, [GOSSIP_PORT]):
            body = {"user": "ann", "force": True}
            (await leader.client.post("/api/v1/users/offboard", json=body, headers=ADMIN)).raise_for_status()
            cluster.crash(leader)
        assert not await survivors[0].server.services.access.sessions.confirm_session(session, strict=True)
        assert not await survivors[1].server.services.access.sessions.confirm_session(session, strict=False)
        next_leader = await cluster.wait_for_leader()
        await trio.sleep(REPLICATION_SECONDS)
        assert len((await next_leader.client.get("/api/v1/users/offboarded", headers=ADMIN)).json()) == 1

    run_scenario(scenario, 0, print)


def test_backup_right_after_a_revocation_has_the_leaked_key():
    async def scenario(cluster):
        leader = await cluster.wait_for_leader()
        headers = await create_token(leader, "web")
        (await request_certificate(leader, headers, "host.example.com")).raise_for_status()
        revocation = f"{CERTIFICATE_PATH}?owner=web&revoke=true&reason=keyCompromise"
        (await leader.client.delete(revocation, headers=ADMIN)).raise_for_status()
        deps = leader.server.services.certificates.deletion.deps
        assert (await deps.collections.open(COMPROMISED_KEYS).stored.read_all()).entries

    run_scenario(scenario, 0, print)


def test_invitation_works_once_and_a_removal_applies_everywhere_although_the_leader_crashes():
    async def scenario(cluster):
        leader = await cluster.wait_for_leader()
        await trio.sleep(REPLICATION_SECONDS)
        survivors = cluster.list_other_nodes(leader)
        response = await survivors[0].client.post("/api/v1/users", json={"name": "ann"}, headers=ADMIN)
        link = response.raise_for_status().json()["link"]
        assert survivors[0].client.base_url.host in link
        responses = []

        async def accept(node):
            responses.append(await node.client.post("/api/v1/users/accept", json={"code": link.partition("=")[2]}))

        async with trio.open_nursery() as nursery:
            for node in cluster.nodes:
                nursery.start_soon(accept, node)
        [api_key] = [response.json()["api_key"] for response in responses if response.status_code != 401]
        headers = {"X-API-Key": api_key}
        for node in survivors:
            (await node.client.get("/api/v1/users", headers=headers)).raise_for_status()
        with cluster.block(leader, [GOSSIP_PORT]):
            body = {"api_key": "ann"}
            (await leader.client.post("/api/v1/users/offboard", json=body, headers=ADMIN)).raise_for_status()
            cluster.crash(leader)
        for node in survivors:
            assert (await node.client.get("/api/v1/users", headers=headers)).status_code in {401, 503}
        await cluster.wait_for_leader()
        await trio.sleep(REPLICATION_SECONDS)
        for node in survivors:
            assert (await node.client.get("/api/v1/users", headers=headers)).status_code == 401

    run_scenario(scenario, 0, print)
