"""A node and real agents, with a certificate whose key is on its host."""

from __future__ import annotations

from contextlib import asynccontextmanager
from pathlib import Path

import attrs
import trio

from acme_manager.agent.files.formats import key_matches_certificate
from acme_manager.agent.files.host_keys import OfferedKeys
from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.agent.run.csr_answers import build_csr
from acme_manager.domain.certificates.keys import extract_leaf_public_key
from tests.support.agent_node import AgentNode, open_agent_node
from tests.unit.agent.harness import Host
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.api.hosts.migrating_host import SHOP, MigratingHost, make_lookup, propose, read_json

IDENTITY = f"test/{SHOP}"


@attrs.frozen
class World:
    node: AgentNode
    folder: Path

    @property
    def certificate(self):
        return self.node.api.harness.state.certificates.get(f"alice/{IDENTITY}")

    async def install(self, folder_name="web", **proposed) -> Host:
        """Send what the install command sends for one site, and run the agent."""
        migrating = await MigratingHost.create(self.node.api.client)
        migrating.name = get_reported_host_name()
        await migrating.submit(propose(SHOP, **proposed))
        await migrating.decide("confirm", keys=[SHOP])
        offered = OfferedKeys(self.folder / folder_name / "certificates")
        csr = build_csr(offered.get_or_create_for_first_order([SHOP], "ec256"), [SHOP])
        await migrating.send("orders", keys=[SHOP], csrs={SHOP: csr})
        (selected,) = (await migrating.send("status", wait=20))["certificates"]
        assert selected["order"] == "issued", selected
        offered.assign_first_key([SHOP], "ec256", selected["uid"])
        await migrating.fetch_token()
        host = self.node.add_host(self.folder / folder_name, migrating.bearer)
        host.configure({"install": selected["entry"].get("name") or IDENTITY})
        await self.run(host)
        return host

    async def run(self, host):
        result = await host.run()
        assert not result.problems

    async def send(self, method, path, expect=200, **body):
        body = {"issuer": "test", "domain": SHOP, **body}
        url = f"/api/v1/certificate{path}?owner=alice"
        return await read_json(await self.node.api.client.open(url, method=method, json=body, headers=ADMIN), expect)

    async def send_while_host_runs(self, host, method, path, expect=200, **body):
        """Send a request whose order waits for the host, and run the host's agent."""
        stated = self.node.api.harness.services.orders.host_csrs.request_stated

        async def run_when_asked():
            with trio.fail_after(60):
                await stated.wait()
            await self.run(host)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_when_asked)
            response = await self.send(method, path, expect, **body)
        return response  # noqa: RET504 flake8-async forbids a return inside the nursery

    def read_served_key(self, host) -> bytes:
        """Return the public key that a host serves, which must be that of the server's current version."""
        pem = host.text(f"{IDENTITY}.crt")
        assert key_matches_certificate(host.text(f"{IDENTITY}.key"), pem)
        assert self.certificate.key_token
        return extract_leaf_public_key(pem)


@asynccontextmanager
async def open_world(folder):
    async with open_agent_node(lookup=make_lookup(f"www.{SHOP}")) as node:
        yield World(node, folder)
