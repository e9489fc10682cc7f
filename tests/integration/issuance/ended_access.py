"""Grants each kind of access on a real server, ends it in each way, and tests it with a request or a handshake."""

from __future__ import annotations

import re
import secrets
import signal
from collections.abc import Awaitable, Callable
from functools import partial

import attrs
import httpx
import trio
import yaml

from acme_manager.domain.access.token import decode_bearer_token
from acme_manager.domain.certificates.keys import KeyType, generate_private_key, key_to_pem
from acme_manager.server.issuance.jws import AccountKey
from tests.integration.issuance.recovery import run_agent
from tests.integration.site import csr_for, eventually
from tests.support.fork_server import completed
from tests.support.mutual_tls import CLIENT_ISSUER, SERVER_ISSUER, ClientCertificate, MutualTls
from tests.support.node import API_KEY, AS_ADMINISTRATOR
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.unit.server.acme_server.harness import Client, der, key_change
from tests.unit.server.acme_server.harness import csr_for as acme_csr_for
from tests.unit.server.api.hosts.migrating_host import MigratingHost, propose

WORKLOAD_ISSUER = "workloads"
_AGENT_HEADERS = {"User-Agent": "acme-manager-client/0.7.0"}
_FORM_TOKEN = re.compile(r'name="form_token" value="([^"]+)"')
_REFUSALS = {
    httpx.codes.SEE_OTHER,  # to the login page
    httpx.codes.BAD_REQUEST,
    httpx.codes.UNAUTHORIZED,
    httpx.codes.FORBIDDEN,
    httpx.codes.NOT_FOUND,
    httpx.codes.CONFLICT,
}


@attrs.frozen(kw_only=True)
class Access:
    """What a holder has. `works` sends the holder's request, and the other fields identify the credential."""

    name: str
    works: Callable[[], Awaitable[bool]]
    owner: str = "alice"
    id: str = ""
    secret: str = ""
    cookies: httpx.Cookies | None = None
    host: MigratingHost | None = None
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
    is_refused = response.status_code in _REFUSALS or "too many wrong API keys" in response.text
    assert response.is_success or is_refused, response.text
    return response.is_success


@attrs.define(kw_only=True)
class Installation:
    """A server with its ACME server, and nginx, which verifies clients. `http` sends no credentials."""

    site: MutualTls
    http: httpx.AsyncClient
    _used_commands: set[str] = attrs.field(factory=set)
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
        return Access(name=name, owner=owner, id=decode_bearer_token(bearer)[0], secret=bearer, works=works)

    def _wrap_api_key(self, name, key) -> Access:
        return Access(name=name, secret=key, works=partial(self._can_list_certificates, {"X-API-Key": key}))

    async def _can_open_page(self, path, cookies=None) -> bool:
        async with self.site.node.anonymous() as browser:
            browser.cookies = cookies
            return _is_accepted(await browser.get(path))

    async def _is_code_accepted(self, path, body) -> bool:
        """Wait for the limit on wrong enrollment tokens, which refuses valid ones too."""
        with trio.fail_after(WAIT_TIMEOUT_SECONDS):
            while True:
                response = await self.http.post(f"/api/v1/invitation/{path}", json=body)
                if response.status_code != httpx.codes.TOO_MANY_REQUESTS:
                    return _is_accepted(response)
                await trio.sleep(float(response.headers["Retry-After"]))

    async def _run_api_key_command(self, name, option) -> Access:
        folder = self.site.node.folder
        key_file = folder / f"{name}{option}"
        arguments = ["api-key", name, option, f"--api-key-file={key_file}"]
        result = await completed(arguments, folder=folder, env={"HOME": str(folder)})
        assert result.returncode == 0, result
        self.site.node.program.send(signal.SIGHUP)
        access = self._wrap_api_key(name, key_file.read_text().strip())
        await eventually(access.works)
        return access

    async def _wait_for_operation(self, operation_id) -> None:
        async def is_done() -> bool:
            return (await self.administer("GET", f"/operations/{operation_id}"))["state"] == "done"

        await eventually(is_done)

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

    async def create_user_token(self, name) -> Access:
        user = await self.invite_user(name)
        body = {"username": "alice", "scope": ["read"]}
        created = await self.http.post("/api/v1/token", json=body, headers={"X-API-Key": user.secret})
        return attrs.evolve(self._wrap_bearer(name, created.raise_for_status().json()["token"]), id=user.id)

    async def create_api_key(self, name) -> Access:
        return await self._run_api_key_command(name, "--new")

    async def log_in(self, name, secret=API_KEY) -> Access:
        """Keep a copy of the session's cookie, which a logout can't delete."""
        async with self.site.node.anonymous() as browser:
            form_token = _FORM_TOKEN.search((await browser.get("/ui/login")).text)[1]
            await browser.post("/ui/login", data={"form_token": form_token, "secret": secret})
            cookies = httpx.Cookies(browser.cookies)
        return Access(name=name, cookies=cookies, works=partial(self._can_open_page, "/ui/certificates", cookies))

    async def _log_in_with(self, credential) -> Access:
        session = await self.log_in(credential.name, credential.secret)
        return attrs.evolve(credential, works=session.works)

    async def log_in_as_user(self, name) -> Access:
        return await self._log_in_with(await self.invite_user(name))

    async def log_in_with_token(self, name) -> Access:
        return await self._log_in_with(await self.create_token(name))

    async def log_in_with_api_key(self, name) -> Access:
        return await self._log_in_with(await self.create_api_key(name))

    async def create_install_command(
        self, name, headers=AS_ADMINISTRATOR, owner="alice", issuer=SERVER_ISSUER
    ) -> Access:
        host = await MigratingHost.create(
            _QuartLikeClient(self.http), headers, owner=owner, issuer=issuer, names=[f"{name}.example.com"]
        )
        host.name = name

        async def admits_new_host() -> bool:
            body = {"code": host.code, "host": f"other-{name}", "secret": "o" * len(host.secret)}
            step = "proposal" if host.id in self._used_commands else "draft"  # a proposal would use the command up
            return await self._is_code_accepted("migration", {**body, step: {"certificates": []}})

        return Access(name=name, owner=owner, host=host, works=admits_new_host)

    async def create_user_install_command(self, name) -> Access:
        user = await self.invite_user(name)
        return attrs.evolve(await self.create_install_command(name, {"X-API-Key": user.secret}), id=user.id)

    async def create_team_install_command(self, name) -> Access:
        await self.administer("PUT", f"/team/{name}", {})
        return await self.create_install_command(name, owner=name)

    async def start_migration(self, name) -> Access:
        """Use an install command. The host can then order the confirmed certificates with its own secret."""
        command = await self.create_install_command(name)
        await self.use_install_command(command)

        async def may_order() -> bool:
            body = {"id": command.host.id, "secret": command.host.secret, "keys": [f"{name}.example.com"]}
            return await self._is_code_accepted("migration/orders", body)

        await command.host.order(f"{name}.example.com")
        return attrs.evolve(command, works=may_order)

    async def enroll_host(self, name, issuer=SERVER_ISSUER) -> Access:
        """Send what an install command sends for a site with a host key."""
        domain = f"{name}.example.com"
        host = (await self.create_install_command(name, issuer=issuer)).host
        await host.submit(propose(domain))
        await host.order(domain)
        await host.fetch_token()
        await host.report("migrated", domain)
        await self._report(name, host.bearer)
        return attrs.evolve(self._wrap_bearer(name, host.bearer), host=host)

    async def certify_host_key(self, name) -> Access:
        async def is_renewed() -> bool:
            body = {"issuer": SERVER_ISSUER, "domain": f"{name}.example.com"}
            path = "/api/v1/certificate/renew?owner=alice"
            return _is_accepted(await self.http.post(path, json=body, headers=AS_ADMINISTRATOR))

        return attrs.evolve(await self.enroll_host(name), works=is_renewed)

    async def create_invitation_link(self, name) -> Access:
        invitation = await self.administer("POST", "/users", {"name": name, "role": "administrator"})
        code = invitation["link"].partition("code=")[2]
        works = partial(self._can_open_page, f"/ui/invitation?code={code}")
        return Access(name=name, id=invitation["user"]["id"], secret=code, works=works)

    async def invite_user(self, name) -> Access:
        link = await self.create_invitation_link(name)
        accepted = await self.http.post("/api/v1/users/accept", json={"code": link.secret})
        return attrs.evolve(self._wrap_api_key(name, accepted.json()["api_key"]), id=link.id)

    async def _create_token_with_eab(self, name) -> tuple[str, dict[str, str]]:
        token_id, _ = decode_bearer_token(await self.site.node.new_token(domains=[f"{name}.example.com"]))
        return token_id, await self.administer("POST", f"/token/{token_id}/acme-key")

    async def get_eab_credentials(self, name) -> Access:
        token_id, eab = await self._create_token_with_eab(name)

        async def can_register() -> bool:
            response, _ = await Client(http=_QuartLikeClient(self.http)).register(eab)
            return _is_accepted(response)

        return Access(name=name, id=token_id, works=can_register)

    async def register_acme_account(self, name) -> Access:
        token_id, eab = await self._create_token_with_eab(name)
        client = Client(http=_QuartLikeClient(self.http))
        await client.register(eab)
        return Access(name=name, id=token_id, acme_client=client, works=partial(self._can_order, client, name))

    async def _can_order(self, client, name) -> bool:
        response, _ = await client.order(f"{name}.example.com")
        return _is_accepted(response)

    async def issue_client_certificate(self, name, issuer=CLIENT_ISSUER) -> Access:
        return self._wrap_certificate(await self.site.issue(name, issuer=issuer), issuer)

    def _wrap_certificate(self, certificate, issuer) -> Access:
        name = certificate.name
        self._clients.append(certificate)

        async def is_admitted() -> bool:
            return self._admitted[certificate]

        return Access(name=name, id=f"{issuer}/{name}", certificate=certificate, works=is_admitted)

    async def issue_workload_certificate(self, name) -> Access:
        return await self.issue_client_certificate(name, WORKLOAD_ISSUER)

    async def order_acme_certificate(self, name) -> Access:
        account = await self.register_acme_account(name)
        domain = f"{name}.example.com"
        key = generate_private_key(KeyType.EC256)
        _, chain = await account.acme_client.certificate(
            domain, csr=acme_csr_for(domain, key=key), issuer=WORKLOAD_ISSUER
        )
        certificate = self.site.save(domain, chain, key_to_pem(key))
        return attrs.evolve(self._wrap_certificate(certificate, WORKLOAD_ISSUER), acme_client=account.acme_client)

    async def install_workload_certificate(self, name) -> Access:
        domain = f"{name}.example.com"
        host = (await self.enroll_host(name, WORKLOAD_ISSUER)).host
        issued = await self.http.get(f"/api/v1/certificate/{WORKLOAD_ISSUER}/{domain}", headers=host.headers)
        files = issued.raise_for_status().json()
        chain = f"{files['cert']}\n{files['ca_issuer']}"
        (key,) = host.first_keys.values()
        certificate = self.site.save(domain, chain, key)
        return attrs.evolve(self._wrap_certificate(certificate, WORKLOAD_ISSUER), name=name, host=host)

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

    async def revoke_token_in_bulk_replacement(self, access) -> None:
        request = {"issuer": CLIENT_ISSUER, "domain": access.name}
        await self.administer("POST", "/certificate?owner=alice", request)
        body = {"names": [access.name], "revoke": True, "reason": "keyCompromise", "end_tokens": [access.id]}
        await self._wait_for_operation((await self.administer("POST", "/operations/replace", body))["id"])

    async def rotate_api_key(self, access) -> Access:
        return await self._run_api_key_command(access.name, "--overlap=0s")

    async def remove_api_key(self, access) -> None:
        config_file = self.site.node.folder / "config.yml"
        config = yaml.safe_load(config_file.read_text())
        config["common"]["api_keys"] = [
            key for key in config["common"]["api_keys"] if key.get("purpose") != access.name
        ]
        config_file.write_text(yaml.safe_dump(config))
        self.site.node.program.send(signal.SIGHUP)

        async def is_refused() -> bool:
            return not await access.works()

        await eventually(is_refused)

    async def log_out(self, access) -> None:
        async with self.site.node.anonymous() as browser:
            browser.cookies = access.cookies
            form_token = _FORM_TOKEN.search((await browser.get("/ui/certificates")).text)[1]
            await browser.post("/ui/logout", data={"form_token": form_token})

    async def use_install_command(self, access) -> None:
        await access.host.submit(propose(f"{access.name}.example.com"))
        self._used_commands.add(access.host.id)

    async def cancel_install_command(self, access) -> None:
        await self.administer("DELETE", f"/enrollments/{access.host.id}")

    async def decline_migration(self, access) -> None:
        await access.host.decide("decline")

    async def undo_migration(self, access) -> None:
        await access.host.report("undone", f"{access.name}.example.com")

    async def remove_site(self, access) -> None:
        """Send what `sync --prune` sends."""
        permission = {"grant_names": [f"{access.name}.example.com"], "issuer": WORKLOAD_ISSUER}
        await self.administer("PUT", f"/hosts/alice/{access.name}/sync-permission", permission)
        (listed,) = (await self.http.get("/api/v1/certificate/metadata", headers=access.host.headers)).json()
        body = {"id": secrets.token_hex(16), "secret": access.host.secret, "host": access.name}
        body |= {"removed_uids": [listed["uid"]], "uses_permission": True}
        (await self.http.post("/api/v1/sync", json=body, headers=access.host.headers)).raise_for_status()

    async def delete_team(self, access) -> None:
        await self.administer("DELETE", f"/team/{access.owner}?revoke_tokens=true")

    async def remove_host(self, access) -> None:
        await self.administer("DELETE", f"/hosts/alice/{access.name}")

    async def remove_host_keeping_tokens(self, access) -> None:
        await self.administer("DELETE", f"/hosts/alice/{access.name}?revoke_tokens=false")

    async def lock_out_host(self, access) -> None:
        await self.administer("POST", "/hosts/lock-out", {"owner": "alice", "host": access.name})

    async def offboard_user(self, access) -> None:
        await self.administer("POST", "/users/offboard", {"api_key": access.name, "in_use": "end"})

    async def demote_user(self, access) -> None:
        await self.administer("POST", f"/users/{access.id}/demote", {"in_use": "end"})

    async def change_role(self, access) -> None:
        await self.administer("PUT", f"/users/{access.id}/role", {"role": "viewer"})

    async def offboard_user_handing_over(self, access) -> Access:
        token_id, _ = decode_bearer_token(access.secret)
        result = await self.administer("POST", "/users/offboard", {"api_key": access.name, "hand_over": [token_id]})
        (new_secret,) = result["new_secrets"]
        return self._wrap_bearer(access.name, new_secret["token"])

    async def accept_invitation(self, access) -> None:
        (await self.http.post("/api/v1/users/accept", json={"code": access.secret})).raise_for_status()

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

    async def revoke_pem(self, access) -> None:
        body = {"certificate": access.certificate.chain.read_text()}
        await self.administer("POST", f"/issuers/{CLIENT_ISSUER}/revocations", body)

    async def revoke_with_acme(self, access) -> None:
        payload = {"certificate": der(access.certificate.chain.read_text())}
        response, _ = await access.acme_client.post("revoke-cert", payload)
        response.raise_for_status()

    async def revoke_in_bulk(self, access) -> None:
        started = await self.administer("POST", "/operations/revoke", {"names": [access.name]})
        await self._wait_for_operation(started["id"])

    async def replace_in_bulk(self, access) -> None:
        started = await self.administer("POST", "/operations/replace", {"names": [access.name], "revoke": True})
        await self._wait_for_operation(started["id"])

    async def update_and_revoke(self, access) -> None:
        body = {"issuer": CLIENT_ISSUER, "domain": access.name, "csr": csr_for(access.name), "revoke": True}
        await self.administer("PUT", "/certificate?owner=alice", body)

    async def retire_root(self) -> None:
        """Retire the oldest root, which ends all of its certificates."""
        oldest, *_ = await self.administer("GET", f"/issuers/{CLIENT_ISSUER}/roots")
        body = {"fingerprint": oldest["fingerprint"], "force": True}
        await self.administer("POST", f"/issuers/{CLIENT_ISSUER}/roots/retire", body)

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
        await self._wait_for_operation(started["operation"])
