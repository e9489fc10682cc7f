"""Sends the requests of a host that runs an install command without a certificate."""

from __future__ import annotations

from typing import Any

import attrs

from acme_manager.agent.files.formats import generate_private_key_pem
from acme_manager.agent.run.csr_answers import build_csr
from acme_manager.domain.access.invitation_code import InvitationCode
from tests.fakes.dns import MemoryLookup
from tests.unit.server.api.harness import ADMIN

SHOP = "shop.example.com"
BLOG = "blog.example.com"
UNFORWARDED = "elsewhere.example.com"
DEAD = "dead.example.com"


def make_lookup(*other_names: str) -> MemoryLookup:
    return MemoryLookup({f"{name} A": ["192.0.2.1"] for name in (SHOP, BLOG, UNFORWARDED, *other_names)})


def propose(*names: str, **fields: Any) -> dict[str, Any]:
    return {"key": names[0], "names": names, **fields}


def build_proposal(certificates, *, holds_keys: bool = True) -> dict[str, Any]:
    return {"certificates": certificates} | ({"holds_keys": True} if holds_keys else {})


@attrs.define
class MigratingHost:
    """Without `holds_keys`, the host gets its keys from the server."""

    client: Any
    code: str
    admin_headers: dict[str, str] = ADMIN
    name: str = "web-7"
    secret: str = "s" * 32
    machine_id: str = ""
    bearer: str = ""
    holds_keys: bool = True
    first_keys: dict[str, str] = attrs.field(factory=dict)  # the private keys of first orders, by request ID

    @classmethod
    async def create(cls, client, headers=ADMIN, **fields) -> MigratingHost:
        body = {"owner": "alice", "issuer": "test", **fields}
        response = await client.post("/api/v1/migrations", json=body, headers=headers)
        return cls(client, (await read_json(response, 201))["enrollment_token"], headers)

    @property
    def id(self) -> str:
        return InvitationCode.parse(self.code).host_id

    @property
    def headers(self) -> dict[str, str]:
        return {"Authorization": f"Bearer {self.bearer}"} if self.bearer else {}

    async def submit(self, *certificates, expect=200, **proposal):
        body = {"code": self.code, "secret": self.secret, "host": self.name, "machine_id": self.machine_id}
        body["proposal"] = build_proposal(certificates, holds_keys=self.holds_keys) | proposal
        return await read_json(
            await self.client.post("/api/v1/invitation/migration", json=body, headers=self.headers), expect
        )

    async def examine(self, *certificates):
        body = {"code": self.code, "draft": build_proposal(certificates, holds_keys=self.holds_keys)}
        return await read_json(await self.client.post("/api/v1/invitation/migration", json=body), 200)

    async def send(self, step, expect=200, **fields):
        body = {"id": self.id, "secret": self.secret, **fields}
        response = await self.client.post(f"/api/v1/invitation/migration/{step}", json=body, headers=self.headers)
        return await read_json(response, expect)

    async def order(self, *keys):
        """Order certificates, wait for the results, and return the selected certificates by key."""
        status = await self.wait_for_orders(await self.start_orders(*keys))
        return {certificate["key"]: certificate for certificate in status["certificates"]}

    async def start_orders(self, *keys):
        """Send the CSRs that the server wants with the orders, and return the status."""
        csrs = {}
        for selected in (await self.send("status"))["certificates"]:
            request = selected["csr_request"]
            if selected["key"] in keys and request and not request.get("is_awaited"):
                key = self.first_keys.setdefault(request["id"], generate_private_key_pem(request["key_type"]))
                csrs[selected["key"]] = build_csr(key, request["names"])
        return await self.send("orders", keys=keys, **({"csrs": csrs} if csrs else {}))

    async def wait_for_orders(self, status):
        """Send the CSRs that running orders wait for, and return the status once all orders have ended."""
        while any(certificate["order"] == "ordering" for certificate in status["certificates"]):
            if any((certificate["csr_request"] or {}).get("is_awaited") for certificate in status["certificates"]):
                await self.send_awaited_csrs()
            status = await self.send("status", wait=20)
        return status

    async def send_awaited_csrs(self) -> None:
        for listed in await self._list_certificates():
            request = listed.get("csr_request", {})
            if request.get("is_awaited"):
                body = {
                    "uid": listed["uid"],
                    "serial": listed["serial"],
                    "request_id": request["id"],
                    "csr": build_csr(generate_private_key_pem(request["key_type"]), request["names"]),
                    "has_current_key": True,
                    "host": self.name,
                }
                response = await self.client.post("/api/v1/host-csr", json=body, headers=self.headers)
                assert response.status_code in {200, 204}, await response.get_data()

    async def fetch_token(self) -> None:
        self.bearer = (await self.send("token"))["token"] or self.bearer

    async def report(self, outcome, *keys):
        return await self.send("results", results=[{"key": key, "outcome": outcome} for key in keys])

    async def release(self, uid: str) -> None:
        """Give up a certificate, as `service remove` does."""
        body = {"uids": [uid], "host": self.name}
        await read_json(await self.client.post("/api/v1/token/self/release", json=body, headers=self.headers), 204)

    async def list_readable(self) -> list[str]:
        return sorted(listed.get("name") or listed["domain"] for listed in await self._list_certificates())

    async def _list_certificates(self):
        return await read_json(await self.client.get("/api/v1/certificate/metadata", headers=self.headers), 200)

    async def review(self):
        return await read_json(await self.client.get(f"/api/v1/migrations/{self.id}", headers=self.admin_headers), 200)

    async def decide(self, decision, expect=200, **body):
        path = f"/api/v1/migrations/{self.id}/{decision}"
        return await read_json(await self.client.post(path, json=body, headers=self.admin_headers), expect)


async def start_confirmed(api, *names, bearer="", **options):
    host = await MigratingHost.create(api.client, names=names, **options)
    host.bearer = bearer
    await host.submit(*map(propose, names))
    return host


async def install(api, *names, bearer="", **options):
    host = await start_confirmed(api, *names, bearer=bearer, **options)
    await host.order(*names)
    await host.fetch_token()
    return host


def configure_issuers(api, issuers):
    api.services.settings.apply_config(attrs.evolve(api.services.settings.config, issuers=issuers))


def list_domains(api):
    return sorted(certificate.domain for certificate in api.harness.state.certificates.records())


async def rename(api, old_id, new_id):
    body = {"id": old_id, "new_id": new_id}
    await read_json(await api.client.post("/api/v1/certificate/rename", json=body, headers=ADMIN), 200)


async def read_json(response, status):
    assert response.status_code == status, await response.get_data()
    return await response.get_json()
