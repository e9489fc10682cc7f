"""Upgrades a real cluster of the previous release node by node, and an older cluster with all nodes stopped."""

from __future__ import annotations

import json
import os
import subprocess
from contextlib import suppress
from datetime import datetime
from pathlib import Path

import msgspec
import pytest
import trio
from cryptography import x509

from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.cluster import formats
from acme_manager.domain.private_ca.crl_bundle import CRL_PEM_BLOCK
from tests.integration.site import case, eventually, leaf
from tests.support.agent import agent_of
from tests.support.earlier_releases import extract_release, upgrade_node
from tests.support.embedded_cluster import Traffic, open_embedded_cluster
from tests.support.mutual_tls import CLIENT_ISSUER, ISSUERS
from tests.support.node import API_KEY, AS_ADMINISTRATOR, COMMAND
from tests.support.program import WAIT_TIMEOUT_SECONDS, ProgramFailed
from tests.support.source_tree import SourceTree

ROOT = Path(__file__).parents[3]
RELEASE_0_6_0 = "6b7982b1d5712618608fb78863962a6702d1100b"
PREVIOUS_RELEASE = "31ce9318ad29b644e1960332cb091a7fcbf21f01"  # 0.7.0
CERTIFICATE = "/api/v1/certificate"
MEMBERLIST_ACK = 2


def start_release(cluster, release):
    for node in cluster.nodes:
        node.program.env = {"PYTHONPATH": str(release.folder), "SSL_CERT_FILE": os.environ["SSL_CERT_FILE"]}
        # An earlier release's first check can fail while the cluster forms, and the default interval is 10 minutes.
        node.program.argv = (*node.program.argv, "--check-issuer-interval=10s")
        node.program.start()


async def run_old_cli(release, node, *arguments):
    """Run a command of a release's admin CLI as an administrator, and return its JSON output."""
    environment = {
        "ACME_MANAGER_URL": node.url,
        "ACME_MANAGER_API_KEY": API_KEY,
        "ACME_MANAGER_CONFIG_DIR": str(node.folder / "cli"),
        "SSL_CERT_FILE": os.environ["SSL_CERT_FILE"],
    }
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        done = await trio.run_process(
            [*release.cli_command, *arguments, "--json"],
            env=environment,
            capture_stdout=True,
            capture_stderr=True,
            check=False,
        )
    assert done.returncode == 0, done.stderr.decode()
    return json.loads(done.stdout)


async def check_old_cli(release, node):
    """Let a release's CLI create a token and a team, and read the token and the certificates."""
    await run_old_cli(release, node, "token", "create", "cli/from-old-cli", "--scope", "read")
    await run_old_cli(release, node, "team", "create", "support", "--max-certificates", "5")
    assert "from-old-cli" in json.dumps(await run_old_cli(release, node, "token", "list"))
    assert "old.shop.example" in json.dumps(await run_old_cli(release, node, "certificate", "list"))


async def run_agent(agent, source):
    if source == ROOT:
        done = await agent.run("--client.once")
        assert done.returncode == 0, (done.stdout + done.stderr).decode()
        return
    environment = agent._environment | {"PYTHONPATH": str(source)}
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        done = await trio.run_process(
            [*SourceTree("agent", source).agent_command, "--client.once", *agent._flags],
            env=environment,
            cwd=agent.folder,
            capture_stdout=True,
            stderr=subprocess.STDOUT,
            check=False,
        )
    assert done.returncode == 0, done.stdout.decode()


def revoked_serials(agent):
    crls = CRL_PEM_BLOCK.findall((agent.certificates / CLIENT_ISSUER / "CA.crl").read_text())
    return {entry.serial_number for pem in crls for entry in x509.load_pem_x509_crl(pem.encode())}


async def request(client, domain, **fields):
    return await client.post(CERTIFICATE, json={"issuer": CLIENT_ISSUER, "domain": domain, **fields})


async def wait_until_usable(cluster, token):
    await cluster.until_whole()
    for node in cluster.nodes:
        await node.answering()
        async with node.client(token) as client:

            async def issuers_are_healthy(client=client):
                response = await client.get("/api/v1/issuers")
                return response.is_success and all(issuer.get("health", {}).get("ok") for issuer in response.json())

            await eventually(issuers_are_healthy)


async def wait_until_earlier_release_is_set_up(cluster, token):
    try:
        await wait_until_usable(cluster, token)
    except trio.TooSlowError:
        # If a storage election interrupts the set-up of the private CA, an earlier release retries only after an
        # hour, or in the next term.
        for node in cluster.nodes:
            await node.program.stop()
            node.program.start()
            await cluster.until_whole()
        await wait_until_usable(cluster, token)


async def check_audit_log(node, stage):
    """Wait until a node verifies the log and shows any revocation of a stage. Earlier releases can lose entries."""
    async with node.anonymous(**AS_ADMINISTRATOR) as admin:

        async def shows_revocation_and_verifies_log():
            found = await admin.get("/api/v1/audit", params={"q": stage, "action": "certificate.revoke"})
            verified = await admin.get("/api/v1/audit/verify")
            return found.is_success and verified.is_success and found.json()["entries"] and verified.json()["ok"]

        await eventually(shows_revocation_and_verifies_log)


async def check_no_removed_worker_is_listed(node):
    """Wait until every listed worker has run under the current leader. Any other worker would become overdue."""
    leftovers = None
    async with node.anonymous(**AS_ADMINISTRATOR) as admin:

        async def has_no_leftovers():
            nonlocal leftovers
            response = await admin.get("/api/v1/cluster")
            status = response.json()
            if not response.is_success or not status["leader_since"] or not status["workers"]:
                return False
            term_start = parse_whole_seconds(status["leader_since"])
            leftovers = {
                run["worker"]
                for run in status["workers"]
                if run["leader_only"] and parse_whole_seconds(run["ended"]) < term_start
            }
            leftovers -= {"map upkeep", "revocation lists"}  # these workers don't run at the start of a term
            return not leftovers

        with suppress(trio.TooSlowError):
            await eventually(has_no_leftovers, within=2 * WAIT_TIMEOUT_SECONDS)
    assert leftovers == set()


def parse_whole_seconds(timestamp):
    return datetime.fromisoformat(timestamp).replace(microsecond=0)


async def answers_plaintext_gossip(node):
    """Return True if a node's gossip port answers memberlist's unencrypted ping with an unencrypted ack."""
    port = next(word for word in node.program.argv if word.startswith("--ring.instance-port=")).partition("=")[2]
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        async with await trio.open_tcp_stream(node.program.place.address, int(port)) as stream:
            await stream.send_all(b"\0" + msgspec.msgpack.encode({"SeqNo": 7, "Node": node.name}))
            return (await stream.receive_some())[0] == MEMBERLIST_ACK


async def check_gossip_becomes_encrypted(cluster):
    for node in cluster.nodes:

        async def refuses_plaintext(node=node):
            return not await answers_plaintext_gossip(node)

        await eventually(refuses_plaintext)
        assert (node.folder / "certificates" / "gossip-key.json").exists()


async def issue_and_revoke(stage, nodes, token):
    """Issue and revoke a certificate through each node, and return the serial numbers."""
    serials = set()
    for node in nodes:
        with case(stage, node.name):
            async with node.client(token) as client:
                domain = f"{stage}-{node.name}.shop.example"
                issued = (await request(client, domain)).raise_for_status().json()
                (await client.delete(f"{CERTIFICATE}/{CLIENT_ISSUER}/{domain}?revoke=true")).raise_for_status()
                serials.add(leaf(issued).serial_number)
                assert (await request(client, "admin")).status_code == 403
    return serials


async def wait_until_agents_have_revocations(agents, revoked):
    for source, agent in agents.items():

        async def has_all_revocations(agent=agent, source=source):  # a node may have cached the CRL
            await run_agent(agent, source)
            return revoked <= revoked_serials(agent)

        with case("agent", source):
            await eventually(has_all_revocations, within=2 * WAIT_TIMEOUT_SECONDS)


async def test_rolling_upgrade_keeps_data_and_clients_working(tmp_path):
    release = extract_release(PREVIOUS_RELEASE, tmp_path / "release")
    earlier_release = release.folder
    issuers = {
        name: {"type": issuer["type"], "role": issuer["role"], "restricted": False} for name, issuer in ISSUERS.items()
    }
    async with open_embedded_cluster(tmp_path, issuers=issuers, command=COMMAND) as cluster:
        start_release(cluster, release)
        first = cluster.nodes[0]
        await cluster.until_whole()
        await first.answering()
        token = await first.new_token("shop", domains=["*.shop.example"])
        await wait_until_earlier_release_is_set_up(cluster, token)
        visitor = await first.new_token("visitor")

        async with first.anonymous(**AS_ADMINISTRATOR) as admin, first.client(visitor) as client:
            (await admin.put("/api/v1/team/pay", json={"protected_names": ["*.pay.example"]})).raise_for_status()
            for name in ("approved.pay.example", "pending.pay.example"):
                assert (await request(client, name)).status_code == 403
            approval_ids = {entry["name"]: entry["id"] for entry in (await admin.get("/api/v1/approvals")).json()}
            (await admin.post(f"/api/v1/approvals/{approval_ids['approved.pay.example']}/approve")).raise_for_status()

        agents = {}
        # The first agent is repeated until the CRL is current, and a run of the new agent takes less CPU time.
        for name, source in (("new", ROOT), ("old", earlier_release)):
            agents[source] = agent_of(tmp_path, first.url, token)
            agents[source].configure({"issuer": CLIENT_ISSUER, "domain": f"{name}.shop.example"}, trust=[CLIENT_ISSUER])

        revoked = await issue_and_revoke("before", [first], token)
        # An earlier release logs tracebacks if its storage starts slowly.
        log_offsets = {node.name: len(node.program.log()) for node in cluster.nodes}
        traffic = Traffic(cluster.nodes)
        for node in reversed(cluster.nodes):
            if node is first:  # the agents' node is the last one with the earlier release
                await wait_until_agents_have_revocations(agents, revoked)
            async with run_in_background(traffic.run):
                await upgrade_node(node)
            await wait_until_usable(cluster, token)
            stage = f"after-{node.name}"
            revoked |= await issue_and_revoke(stage, [first] if node is first else cluster.nodes, token)
            for member in cluster.nodes:
                with case(stage, "audit log", member.name):
                    await check_audit_log(member, stage)
        await wait_until_agents_have_revocations(agents, revoked)
        await check_old_cli(release, first)
        assert traffic.made
        assert traffic.made <= {entry["id"] for entry in first.read_api("/token")}
        await run_agent(agents[earlier_release], ROOT)

        async with first.anonymous(**AS_ADMINISTRATOR) as admin, first.client(visitor) as client:
            (await request(client, "approved.pay.example")).raise_for_status()
            pending = (await admin.get("/api/v1/approvals?status=pending")).json()
            assert [entry["name"] for entry in pending] == ["pending.pay.example"]
        for node in cluster.nodes:
            assert node.read_api("/cluster")["storage_format"] == formats.NEWEST
            await check_no_removed_worker_is_listed(node)
            assert "Traceback" not in node.program.log()[log_offsets[node.name] :]


async def test_older_cluster_is_refused_until_all_its_nodes_are_stopped(tmp_path):
    release = extract_release(RELEASE_0_6_0, tmp_path / "release")
    async with open_embedded_cluster(tmp_path, count=2, command=COMMAND) as cluster:
        start_release(cluster, release)
        first, second = cluster.nodes
        for node in cluster.nodes:
            await node.answering()
        await cluster.until_whole(voters=1)
        token = await first.new_token("shop")
        assert await answers_plaintext_gossip(first)

        with pytest.raises(ProgramFailed, match="ended with status 1"):
            await upgrade_node(second)
        assert f"(still running: {first.name}). Storage has not been changed. Stop all nodes" in second.program.log()

        await first.program.stop()
        second.program.start()
        await upgrade_node(first)
        await second.answering()
        async with second.client(token) as client:
            (await client.get("/api/v1/token/self")).raise_for_status()
        await second.new_token("after")
        assert [node.read_api("/cluster")["storage_format"] for node in cluster.nodes] == [formats.NEWEST] * 2
        (backup,) = tmp_path.glob("**/before-upgrade/*.age")
        assert any(f"file={backup}" in node.program.log() for node in cluster.nodes)
        await check_gossip_becomes_encrypted(cluster)
