"""The agent as a process, against a real node with a real CA and real storage."""

from __future__ import annotations

import json
import signal
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from acme_manager.agent.files.install import validate_key_and_chain
from acme_manager.agent.run.runner import COMMAND_FAILED, INCOMPLETE, OK, UNREACHABLE
from tests.integration.site import Site, case, eventually, open_site
from tests.support import closing_check
from tests.support.agent import Agent, agent_of
from tests.support.program import free_port

# These tests cover the default of the agent's configuration: the chain in a separate file.
WWW: dict[str, Any] = {"domain": "www.example.test", "issuer": "pebble", "san": "api.example.test", "bundle": False}


def serial(agent: Agent, name: str = "pebble/www.example.test") -> int:
    """Return the serial number of the installed certificate, and assert that it matches the key."""
    text = [(agent.certificates / f"{name}{ending}").read_text() for ending in (".crt", ".ca.crt", ".key")]
    validate_key_and_chain(*text)
    return x509.load_pem_x509_certificate(text[0].encode()).serial_number


async def test_host_creates_keeps_updates_and_deletes_certificates(tmp_path: Path) -> None:  # noqa: PLR0915 one life
    async with open_site(tmp_path) as site, site.node.client() as client:
        agent = agent_of(tmp_path, site.node.url, site.node.token)
        hook_log = agent.folder / "told"
        command = f"sh -c 'echo \"$ACME_MANAGER_CHANGED\" >> {hook_log}'"
        agent.configure(WWW, cmd_enabled=True, post_cmd_run=command)
        dry = await agent.run("--dry-run", "--json")
        assert [(step["certificate"], step["action"]) for step in json.loads(dry.stdout)] == [
            ("pebble/www.example.test", "create")
        ]
        assert not agent.certificates.exists()

        assert (await agent.once()).problems == []
        first = serial(agent)
        assert hook_log.read_text() == "pebble/www.example.test\n"
        key = (agent.certificates / "pebble/www.example.test.key").read_text()
        assert key.startswith("-----BEGIN PRIVATE KEY-----")
        assert await agent.plan() == {"pebble/www.example.test": "keep"}
        assert (await agent.once()).problems == []
        assert hook_log.read_text() == "pebble/www.example.test\n"

        # A renewal by the server keeps the key, facts keep the certificate.
        body = {"issuer": "pebble", "domain": "www.example.test"}
        assert (await client.post("/api/v1/certificate/renew", json=body)).is_success
        assert await agent.plan() == {"pebble/www.example.test": "fetch"}
        assert (await agent.once()).problems == []
        second = serial(agent)
        assert second != first
        assert (agent.certificates / "pebble/www.example.test.key").read_text() == key
        labelled = {**WWW, "labels": "env=prod", "renewal_days": "10-20"}
        agent.configure(labelled)
        assert await agent.plan() == {"pebble/www.example.test": "change"}
        assert (await agent.once()).problems == []
        assert serial(agent) == second
        assert await agent.plan() == {"pebble/www.example.test": "keep"}

        # A changed key type: the existing files stay until the replacement is installed.
        stronger = {**labelled, "key_type": "rsa2048", "formats": ["combined", "pkcs12"]}
        agent.configure(stronger)
        assert (await agent.once()).problems == []
        third = serial(agent)
        assert third != second
        key = (agent.certificates / "pebble/www.example.test.key").read_text()
        assert key.startswith("-----BEGIN PRIVATE KEY-----")
        assert isinstance(load_pem_private_key(key.encode(), None), rsa.RSAPrivateKey)
        assert (agent.certificates / "pebble/www.example.test.combined.pem").read_text().startswith(key)

        # A command fails with a new version: the agent rolls back and reports the rollback.
        installed, accepted = agent.certificates / "pebble/www.example.test.crt", tmp_path / "accepted"
        accepted.write_bytes(installed.read_bytes())
        agent.configure({**stronger, "san": "", "rollback": True}, post_cmd_run=f"cmp -s {accepted} {installed}")
        ran = await agent.run("--client.once")
        assert ran.returncode == COMMAND_FAILED
        assert b"rolled back to the previous version: pebble/www.example.test" in ran.stdout
        assert serial(agent) == third
        assert await agent.plan() == {"pebble/www.example.test": "keep"}

        # The replaced certificate is revoked after the command succeeds. Until then, a rollback is possible.
        rolling = {**stronger, "rollback": True}
        agent.configure(rolling, revoke_on_update=True)
        assert (await agent.run("--client.once")).returncode == COMMAND_FAILED
        assert (serial(agent), await site.ca.status(third)) == (third, "Valid")
        agent.configure(rolling, post_cmd_run="true")
        assert (await agent.once(forced=True)).problems == []
        assert await site.ca.status(third) == "Revoked"

        # No rollback is possible after the previous version is revoked.
        assert (await client.post("/api/v1/certificate/renew", json=body)).is_success
        (present,) = (await client.get("/api/v1/certificate/metadata")).json()
        same = ("domain", "issuer", "san", "csr", "key_type", "labels", "renewal_days")
        revoking = {name: present[name] for name in same} | {"revoke": True}
        assert (await client.put("/api/v1/certificate", json=revoking)).is_success
        agent.configure(rolling, post_cmd_run="false")
        ran = await agent.run("--client.once")
        assert b"not rolled back, because the previous version is revoked" in ran.stdout
        third = serial(agent)
        assert f"{third:x}" == present["serial"].lstrip("0")

        # People without an agent.
        listing = await agent.run("list", "--json")
        assert [certificate["certificate"] for certificate in json.loads(listing.stdout)] == ["pebble/www.example.test"]
        renewed = await agent.run("renew", "www.example.test")
        assert (renewed.returncode, b"renewed" in renewed.stdout) == (0, True), renewed.stderr
        got = await agent.run("get", "pebble/www.example.test")
        assert x509.load_pem_x509_certificates(got.stdout)
        unconfirmed = await agent.run("revoke", "pebble/www.example.test")
        assert (unconfirmed.returncode, b"--yes" in unconfirmed.stderr) == (1, True)
        status = await agent.run("status")
        assert b"outdated" in status.stdout

        # While the server is down, nothing changes and the run reports the outage.
        away = agent_of(tmp_path, f"http://127.0.0.1:{free_port()}", site.node.token)
        away.content = agent.content
        agent.configure(post_cmd_run="true", http_client_retry_max=1, http_client_retry_wait_min=0.01)
        away.configure()
        assert (await away.once()).exit_code == UNREACHABLE
        assert serial(agent) == third

        # An empty configuration keeps the certificate until it is deleted manually.
        assert (await agent.once("--client.max-deletions=0")).exit_code == OK
        assert (await agent.once()).exit_code == INCOMPLETE
        assert serial(agent) == third
        unconfirmed = await agent.run("delete", "www.example.test")
        assert (unconfirmed.returncode, b"--yes" in unconfirmed.stderr) == (1, True)
        deleted = await agent.run("delete", "www.example.test", "--yes")
        assert (deleted.returncode, deleted.stdout) == (OK, b"pebble/www.example.test deleted\n"), deleted.stderr
        assert (await agent.once()).problems == []
        files = [path for path in agent.certificates.rglob("*.*") if path.is_file() and ".retained" not in path.parts]
        assert [path.name for path in files] == [".acme-manager-client.json"]
        assert (await client.get("/api/v1/certificate/metadata")).json() == []


async def test_service_and_killed_command(tmp_path: Path) -> None:
    async with open_site(tmp_path) as site:
        with case("a command that was killed with its agent runs again"):
            await check_killed_command(agent_of(tmp_path, site.node.url, await site.node.new_token("bob")))
        with case("the service reacts to configuration changes and signals, and stops cleanly"):
            await check_service(site, agent_of(tmp_path, site.node.url, site.node.token))


async def check_service(site: Site, agent: Agent) -> None:
    async with site.node.client() as client:
        port = free_port()
        agent.configure()
        with agent.serving(f"--server.listen-address=127.0.0.1:{port}", "--client.check-config-interval=1h") as service:

            async def metrics() -> str:
                return (await client.get(f"http://127.0.0.1:{port}/metrics")).text

            async def answers() -> None:
                if "acme_manager_client_role 1.0" not in await metrics():
                    raise ConnectionError("no run yet")

            await service.ready(answers)
            agent.configure(WWW)

            async def installed() -> bool:
                return (agent.certificates / "pebble/www.example.test.ca.crt").exists()

            await eventually(installed)
            first = serial(agent)
            body = {"issuer": "pebble", "domain": "www.example.test"}
            assert (await client.post("/api/v1/certificate/renew", json=body)).is_success
            service.send(signal.SIGUSR1)

            async def another() -> bool:
                return serial(agent) != first

            await eventually(another)
            scraped = await metrics()
            assert "acme_manager_local_certificate_created_total 1.0" in scraped
            assert 'acme_manager_local_certificate_operations_total{issuer="pebble",operation="created"} 1.0' in scraped
            assert "acme_manager_certificate_expiry{" in scraped
            assert "acme_manager_client_build_info{" in scraped
            status = await agent.run("status")
            assert (status.returncode, b"no further run is scheduled" in status.stdout) == (OK, False), status.stdout
            await closing_check.run_now()
            await service.stop()
            assert service.returncode == 0
            assert site.node.token not in service.log()
            status = await agent.run("status")
            assert (status.returncode, b"no further run is scheduled" in status.stdout) == (INCOMPLETE, True), (
                status.stdout
            )


async def check_killed_command(agent: Agent) -> None:
    entry = {**WWW, "domain": "killed.example.test", "san": ""}
    name = "pebble/killed.example.test"
    hook_log = agent.folder / "told"
    agent.configure(entry, cmd_enabled=True, post_cmd_run="sh -c 'kill -9 $PPID'")
    assert (await agent.run("--client.once")).returncode == -signal.SIGKILL
    first = serial(agent, name)
    agent.configure(entry, post_cmd_run=f"sh -c 'echo \"$ACME_MANAGER_CHANGED\" >> {hook_log}'")
    assert (await agent.run("--client.once")).returncode == OK
    assert not hook_log.exists()  # the command may still run, as another agent's
    for _ in range(2):
        assert (await agent.once(forced=True)).exit_code == OK
    assert hook_log.read_text() == f"{name}\n"
    assert serial(agent, name) == first
