"""Grants each kind of access on a real server, ends it in each way, and tests it with a request or a handshake."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import attrs
import httpx

from acme_manager.domain.access.token import decode_bearer_token
from acme_manager.domain.certificates.keys import KeyType, generate_private_key
from acme_manager.server.issuance.jws import AccountKey
from tests.integration.issuance.recovery import run_agent
from tests.integration.site import csr_for, eventually
from tests.support.mutual_tls import CLIENT_ISSUER, SERVER_ISSUER, ClientCertificate, MutualTls
from tests.support.node import AS_ADMINISTRATOR
from tests.unit.server.acme_server.harness import Client, key_change
from tests.unit.server.api.hosts.migrating_host import MigratingHost, propose

WORKLOAD_ISSUER = "workloads"
_AGENT_HEADERS = {"User-Agent": "acme-manager-client/0.7.0"}
_REFUSALS = {httpx.codes.BAD_REQUEST, httpx.codes.UNAUTHORIZED, httpx.codes.FORBIDDEN, httpx.codes.CONFLICT}


@attrs.frozen(kw_only=True)
class Access:
    """What a holder has. `works` sends the holder's request, and the other fields identify the credential."""

    name: str
    works: Callable[[], Awaitable[bool]]
    owner: str = "alice"
    id: str = ""
    acme_client: Client | None = None
    certificate: ClientCertificate | None = None


@attrs.frozen
class _QuartLikeClient:
    """Lets the clients of the unit tests talk to a real server."""

    http: httpx.AsyncClient

    async def head(self, path):
        return await self.http.head(path)

    async def post(self, path, data=None, **options):
        response = await self.http.post(path, content=data, **options)

        async def get_data(**_options):
            return response.text

        async def get_json():
            return response.json()

        response.get_data = get_data
        response.get_json = get_json
        return response


def _is_accepted(response) -> bool:
    assert response.is_success or response.status_code in _REFUSALS, response.text
    return response.is_success


@attrs.define(kw_only=True)
class Installation:
    """A server with its ACME server, and nginx, which verifies clients. `http` sends no credentials."""

    site: MutualTls
    http: httpx.AsyncClient
    _clients: list[ClientCertificate] = attrs.field(factory=list)
    _admitted: dict[ClientCertificate, bool] = attrs.field(factory=dict)

    async def administer(self, method, path, body=None):
        response = await self.http.request(method, f"/api/v1{path}", json=body, headers=AS_ADMINISTRATOR)
        assert response.is_success, response.text
        return response.json() if response.content else None

    async def make_handshakes(self) -> None:
        """Let the agent update nginx's CRLs, and connect with each client certificate."""
        await run_agent(self.site)
        self._admitted = dict(zip(self._clients, await self.site.accepts_each(*self._clients), strict=True))

    async def _can_list_certificates(self, headers) -> bool:
        return _is_accepted(await self.http.get("/api/v1/certificates", headers=headers))

    def _wrap_bearer(self, name, bearer, owner="alice") -> Access:
        works = partial(self._can_list_certificates, {"Authorization": f"Bearer {bearer}", **_AGENT_HEADERS})
        return Access(name=name, owner=owner, id=decode_bearer_token(bearer)[0], works=works)

    async def _report(self, host, bearer) -> None:
        headers = {"Authorization": f"Bearer {bearer}", **_AGENT_HEADERS}
        (await self.http.post("/api/v1/certificate/report", json={"host": host}, headers=headers)).raise_for_status()

    # --- ways to get access

    async def create_token(self, name) -> Access:
        return self._wrap_bearer(name, await self.site.node.new_token())

    async def create_team_token(self, name) -> Access:
        await self.administer("PUT", f"/team/{name}", {})
        return self._wrap_bearer(name, await self.site.node.new_token(name), owner=name)

    async def create_agent_token(self, name) -> Access:
        bearer = await self.site.node.new_token(machine="agent", domains=[f"{name}.example.com"])
        await self._report(name, bearer)
        return self._wrap_bearer(name, bearer)

    async def enroll_host(self, name) -> Access:
        """Send what an install command sends for a site with a host key."""
        domain = f"{name}.example.com"
        host = await MigratingHost.create(
            _QuartLikeClient(self.http), AS_ADMINISTRATOR, issuer=SERVER_ISSUER, names=[domain]
        )
        host.name = name
        await host.submit(propose(domain))
        await host.order(domain)
        await host.fetch_token()
        await host.report("migrated", domain)
        await self._report(name, host.bearer)
        return self._wrap_bearer(name, host.bearer)

    async def certify_host_key(self, name) -> Access:
        async def is_renewed() -> bool:
            body = {"issuer": SERVER_ISSUER, "domain": f"{name}.example.com"}
            path = "/api/v1/certificate/renew?owner=alice"
            return _is_accepted(await self.http.post(path, json=body, headers=AS_ADMINISTRATOR))

        return attrs.evolve(await self.enroll_host(name), works=is_renewed)

    async def invite_user(self, name) -> Access:
        invitation = await self.administer("POST", "/users", {"name": name, "role": "administrator"})
        accepted = await self.http.post("/api/v1/users/accept", json={"code": invitation["link"].partition("code=")[2]})
        works = partial(self._can_list_certificates, {"X-API-Key": accepted.json()["api_key"]})
        return Access(name=name, id=invitation["user"]["id"], works=works)

    async def register_acme_account(self, name) -> Access:
        token_id, _ = decode_bearer_token(await self.site.node.new_token(domains=[f"{name}.example.com"]))
        client = Client(http=_QuartLikeClient(self.http))
        await client.register(await self.administer("POST", f"/token/{token_id}/acme-key"))
        return Access(name=name, id=token_id, acme_client=client, works=partial(self._can_order, client, name))

    async def _can_order(self, client, name) -> bool:
        response, _ = await client.order(f"{name}.example.com")
        return _is_accepted(response)

    async def issue_client_certificate(self, name, issuer=CLIENT_ISSUER) -> Access:
        certificate = await self.site.issue(name, issuer=issuer)
        self._clients.append(certificate)

        async def is_admitted() -> bool:
            return self._admitted[certificate]

        return Access(name=name, id=f"{issuer}/{name}", certificate=certificate, works=is_admitted)

    async def issue_workload_certificate(self, name) -> Access:
        return await self.issue_client_certificate(name, WORKLOAD_ISSUER)

    # --- ways to end access, which return the new credential that has to keep working, if there is one

    async def revoke_token(self, access) -> None:
        await self.administer("DELETE", f"/token/{access.id}")

    async def rotate_token(self, access) -> Access:
        rotated = await self.administer("POST", f"/token/{access.id}/rotate?end_acme_accounts=true")
        return self._wrap_bearer(access.name, rotated["token"])

    async def replace_token(self, access) -> Access:
        replaced = await self.administer("PUT", "/token", {"id": access.id, "username": "alice", "scope": ["read"]})
        return self._wrap_bearer(access.name, replaced["token"])

    async def rotate_and_revoke_token(self, access) -> None:
        await self.revoke_token(await self.rotate_token(access))

    async def delete_team(self, access) -> None:
        await self.administer("DELETE", f"/team/{access.owner}?revoke_tokens=true")

    async def remove_host(self, access) -> None:
        await self.administer("DELETE", f"/hosts/alice/{access.name}")

    async def remove_host_keeping_tokens(self, access) -> None:
        await self.administer("DELETE", f"/hosts/alice/{access.name}?revoke_tokens=false")

    async def lock_out_host(self, access) -> None:
        await self.administer("POST", "/hosts/lock-out", {"owner": "alice", "host": access.name})

    async def offboard_user(self, access) -> None:
        await self.administer("POST", "/users/offboard", {"api_key": access.name})

    async def reinvite_user(self, access) -> None:
        await self.administer("POST", f"/users/{access.id}/reinvite")

    async def deactivate_account(self, access) -> None:
        response, _ = await access.acme_client.post(access.acme_client.account, {"status": "deactivated"})
        response.raise_for_status()

    async def change_account_key(self, access) -> None:
        new_key = AccountKey.from_private_key(generate_private_key(KeyType.EC256))
        response, _ = await access.acme_client.post("key-change", key_change(access.acme_client, new_key))
        response.raise_for_status()

    async def delete_certificate(self, access) -> None:
        await self.administer("DELETE", f"/certificate/{access.id}?owner=alice")

    async def revoke_serial(self, access) -> None:
        body = {"serial": f"{access.certificate.leaf.serial_number:x}", "force": True}
        await self.administer("POST", f"/issuers/{CLIENT_ISSUER}/revocations", body)

    async def revoke_earlier_version(self, access) -> None:
        body = {"issuer": CLIENT_ISSUER, "domain": access.name}
        await self.administer("POST", "/certificate/renew?owner=alice", body)
        await self.administer("POST", "/certificate/revoke-earlier?owner=alice", body)

    async def revoke_deleted_certificate(self, access) -> None:
        await self.administer("DELETE", f"/certificate/{access.id}?owner=alice&revoke=false")
        (deleted,) = await self.administer("GET", f"/certificates/deleted?q={access.name}")
        body = {"issuer": WORKLOAD_ISSUER, "domain": access.name, "deletion_id": deleted["deletion_id"]}
        await self.administer("POST", "/certificate/revoke-deleted?owner=alice", body)

    async def replace_leaked_key(self, access) -> None:
        body = {"issuer": CLIENT_ISSUER, "domain": access.name}
        started = await self.administer("POST", "/certificate/replace-key?owner=alice", body)
        await self.administer("PUT", "/certificate?owner=alice", {**body, "csr": csr_for(access.name)})

        async def is_done() -> bool:
            return (await self.administer("GET", f"/operations/{started['operation']}"))["state"] == "done"

        await eventually(is_done)
