"""Revocation has the effect that the dialog describes, with a real agent, a real CA and nginx verifying clients."""

import socket
from functools import partial

import httpx
import pytest
from cryptography import x509

from acme_manager.agent.run.runner import OK
from tests.integration.site import case, eventually, open_site
from tests.support import closing_check
from tests.support.agent import agent_of
from tests.support.fork_server import QUICK_PRESENCE
from tests.support.mutual_tls import CLIENT_ISSUER, mutual_tls
from tests.support.node import AS_ADMINISTRATOR

WORKER = {"issuer": CLIENT_ISSUER, "domain": "worker"}
EACH_WAY_ONCE = [("delete", "superseded"), ("bulk", "superseded"), ("replace key", "keyCompromise")]
OTHER_REASONS = [("delete", "keyCompromise"), ("bulk", "keyCompromise"), ("replace key", "superseded")]


async def post(node, path, **body):
    async with httpx.AsyncClient(base_url=node.url, headers=AS_ADMINISTRATOR, trust_env=False, timeout=60) as admin:
        response = await admin.post(f"/api/v1/{path}", json=body)
    assert response.is_success, response.text
    return response.json()


async def wait_for(api, path, status):
    async def has_status():
        return (await api.get(path)).status_code == status

    await eventually(has_status)


async def wait_for_bulk_operations(node):
    """Wait until no operation runs, because a certificate refuses other changes during its revocation."""

    async def are_finished():
        async with node.anonymous(**AS_ADMINISTRATOR) as admin:
            operations = (await admin.get("/api/v1/operations")).raise_for_status().json()
        return all(operation["state"] != "running" for operation in operations)

    await eventually(are_finished)


async def needs_new_key(api):
    [listed] = (await api.get("/api/v1/certificate/metadata")).json()
    return listed["renewal"].get("new_key_wanted")


async def run_as(host, agent):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(socket, "gethostname", lambda: host)
        return await agent.once()


async def run(agent):
    result = await run_as("worker-1" if agent.content["certificate"] else "nginx-1", agent)
    assert result.exit_code == OK, result


async def start_worker(site, tmp_path):
    token = await site.node.new_token(issuers=[CLIENT_ISSUER])
    worker = agent_of(tmp_path, site.node.url, token)
    worker.configure(WORKER)
    await run(worker)
    return worker


@pytest.mark.vault
async def test_revocation_key_replacement_and_lockout_take_effect(tmp_path):
    path = f"/api/v1/certificate/{CLIENT_ISSUER}/worker"
    async with mutual_tls(tmp_path) as site:
        worker = await start_worker(site, tmp_path)
        clients = [site.copy_from(worker, "worker")]

        async def expect_new_key():
            await run(worker)
            new = site.copy_from(worker, "worker")
            assert all(new.leaf.public_key() != old.leaf.public_key() for old in clients)
            clients.append(new)

        with case("a deletion without revocation keeps the key"):
            (await site.api.delete(f"{path}?revoke=false")).raise_for_status()
            await run(worker)
            assert site.copy_from(worker, "worker").leaf.public_key() == clients[0].leaf.public_key()

        for reason in ("cessationOfOperation", "keyCompromise"):
            with case("revoked", reason):
                (await site.api.delete(f"{path}?revoke=true&reason={reason}")).raise_for_status()
                await expect_new_key()

        with case("revoked by serial number"):
            await post(site.node, f"issuers/{CLIENT_ISSUER}/revocations", serial=f"{clients[-1].leaf.serial_number:x}")
            await expect_new_key()

        with case("Replace key"):
            started = await site.api.post("/api/v1/certificate/replace-key", json={**WORKER, "reason": "superseded"})
            assert (started.status_code, started.json()["key_generated_by"]) == (202, "host")
            await expect_new_key()
            await run(site.agent)
            assert await site.accepts_each(*clients) == [False, False, False, False, True]

        with case("Lock this host out"):
            locked = await post(site.node, "hosts/lock-out", owner="alice", host="worker-1")
            assert [certificate["action"] for certificate in locked["certificates"]] == ["revoke"]
            await wait_for(site.api, path, 404)
            assert (await run_as("worker-1", worker)).exit_code != OK
            assert (await site.api.get(path)).status_code == 404
            await run(site.agent)
            assert not await site.accepts(clients[-1])


@pytest.mark.vault
async def test_keys_are_replaced_at_once_despite_the_rate_limit(tmp_path):
    common = {"rate_limit_enabled": True, "rate_limit_max_requests": 1, "server_managed_keys": True}
    async with mutual_tls(tmp_path, common=common) as site:
        with case("the server replaces a key that it has generated"):
            await check_server_replaces_key(site)
        with case("a running agent does not wait for its next run"):
            await check_running_agent_replaces_key(site, tmp_path)


async def check_server_replaces_key(site):
    request = {**WORKER, "domain": "batch"}
    old = (await site.api.post("/api/v1/certificate", json=request)).raise_for_status().json()
    assert (await site.api.post("/api/v1/certificate/renew", json=request)).status_code == 429
    (await site.api.post("/api/v1/certificate/replace-key", json=request)).raise_for_status()

    async def is_revoked():
        await run(site.agent)
        serial = int(old["serial"], 16)
        return any(crl.get_revoked_certificate_by_serial_number(serial) is not None for crl in site.installed_crls())

    await eventually(is_revoked)
    new = (await site.api.get(f"/api/v1/certificate/{CLIENT_ISSUER}/batch")).json()
    assert new["private_key"] != old["private_key"]


async def check_running_agent_replaces_key(site, tmp_path):
    token = await site.node.new_token("bob")  # an owner without other certificates
    worker = agent_of(tmp_path, site.node.url, token)
    worker.configure(WORKER)
    key_file = worker.certificates / CLIENT_ISSUER / "worker.key"

    async def has_reported():
        return (await api.get("/api/v1/certificate/reports", params=WORKER)).text.count('"current":true')

    async def has_new_key():
        return key_file.read_text() != old_key

    async with site.node.client(token) as api:
        with worker.serving(environ={QUICK_PRESENCE: "1"}):
            await eventually(has_reported)
            old_key = key_file.read_text()
            (await api.post("/api/v1/certificate/replace-key", json=WORKER)).raise_for_status()
            await eventually(has_new_key)
            await closing_check.run_now()


@pytest.mark.parametrize(
    "revocations",
    [EACH_WAY_ONCE, pytest.param(OTHER_REASONS, marks=[pytest.mark.long, pytest.mark.vault])],
    ids=["each way once", "other reasons"],
)
async def test_an_agent_generates_a_new_key_after_every_way_of_revoking_at_an_acme_ca(tmp_path, revocations):
    entry = {"issuer": "pebble", "domain": "www.example.test"}
    path = "/api/v1/certificate/pebble/www.example.test"
    async with open_site(tmp_path) as site, site.node.client() as api:
        agent = agent_of(tmp_path, site.node.url, site.node.token)
        agent.configure(entry)

        async def installed():
            await run(agent)
            return x509.load_pem_x509_certificate((agent.certificates / "pebble/www.example.test.crt").read_bytes())

        async def delete(reason):
            (await api.delete(f"{path}?revoke=true&reason={reason}")).raise_for_status()

        async def bulk(reason):
            await post(site.node, "operations/revoke", names=[entry["domain"]], reason=reason)
            await wait_for_bulk_operations(site.node)
            await wait_for(api, path, 404)

        async def replace_key(reason):
            await post(site.node, "certificate/replace-key", owner="alice", reason=reason, **entry)

        async def earlier_version(reason):
            serial = (await api.get(path)).json()["serial"]
            (await api.post("/api/v1/certificate/renew", json=entry)).raise_for_status()
            await run(agent)
            await post(site.node, "operations/revoke", serials=[serial], reason=reason)
            await wait_for_bulk_operations(site.node)
            await eventually(partial(needs_new_key, api))

        keys = [(await installed()).public_key()]
        ways = {"delete": delete, "bulk": bulk, "replace key": replace_key, "earlier version": earlier_version}
        for way, reason in (*revocations, ("earlier version", "keyCompromise")):
            with case(way, reason):
                await ways[way](reason)
                key = (await installed()).public_key()
                assert key not in keys
                keys.append(key)
                await wait_for_bulk_operations(site.node)
