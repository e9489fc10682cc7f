"""One certificate on a simulated node, and the requests that operations send about that certificate."""

from __future__ import annotations

import re
from urllib.parse import urlencode

import httpx

from tests.simulation.full_stack.cluster import ACME_SERVER_URL, API_KEY, ISSUER
from tests.simulation.full_stack.tokens import ADMIN
from tests.unit.server.acme_server.harness import Client, csr_for, der
from tests.unit.server.web.browser import Page

OTHER_ISSUER = "other"


class AcmeClient(Client):
    """Sends its requests with httpx."""

    async def send(self, url, body):
        headers = {"Content-Type": "application/jose+json"}
        response = await self.http.post(url.removeprefix(self.url), content=body, headers=headers)
        return response, response.json() if "json" in response.headers.get("Content-Type", "") else response.text


class Subject:
    """Each subject has its own owner, so that operations can run side by side. Requests return True for "done"."""

    def __init__(self, name: str, client: httpx.AsyncClient) -> None:
        self.owner = name
        self.domain = f"{name}.example.com"
        self.identity = {"issuer": ISSUER, "domain": self.domain}
        self.settings = {**self.identity, "key_type": "ec256"}
        self.client = client
        self.serials_before: list[str] = []
        self.deletion_id = ""
        self._acme = AcmeClient(http=client, url=ACME_SERVER_URL)
        self._chain = ""

    def is_named_in(self, text):
        return any(word == self.domain or word.startswith(f"{self.owner}/") for word in re.findall(r"[\w./-]+", text))

    async def read(self, path, **query):
        response = await self.client.get(f"/api/v1/{path}", params={"owner": self.owner, **query}, headers=ADMIN)
        return response.raise_for_status().json()

    async def call(self, method, path, query=None, **body):
        parameters = {"owner": self.owner, **(query or {})}
        response = await self.client.request(
            method, f"/api/v1/{path}", params=parameters, json=body or None, headers=ADMIN
        )
        return _claims_success(response)

    async def act(self, action, **body):
        return await self.call("POST", f"certificate/{action}", **self.identity, **body)

    async def edit(self, **changes):
        return await self.call("PUT", "certificate", **self.settings | changes)

    async def change_primary_name(self, **options):
        old_id = f"{self.owner}/{ISSUER}/{self.domain}"
        return await self.edit(domain=f"new.{self.domain}", san=self.domain, moved_from=old_id, **options)

    async def revoke(self, reason):
        return await self.call("DELETE", f"certificate/{ISSUER}/{self.domain}", {"revoke": "true", "reason": reason})

    async def start_bulk(self, kind, **options):
        body = {"names": [self.domain], **options}
        return _claims_success(await self.client.post(f"/api/v1/operations/{kind}", json=body, headers=ADMIN))

    async def lock_out(self):
        body = {"owner": self.owner, "host": "web"}
        return _claims_success(await self.client.post("/api/v1/hosts/lock-out", json=body, headers=ADMIN))

    async def submit(self, action, page="", **fields):
        """Log in, and submit a form of the certificate."""
        self.client.cookies.clear()
        await self._submit_form("login", "login", secret=API_KEY)
        query = urlencode({"owner": self.owner, **self.identity})
        response = await self._submit_form(f"{page or action}?{query}", action, **fields)
        assert response.status_code != httpx.codes.BAD_REQUEST, f"{action} is refused"
        return response.headers.get("Location", "").endswith("revoked")

    async def _submit_form(self, address, action, **fields):
        response = await self.client.get(f"/ui/{address}")
        form = Page(status=response.status_code, headers=response.headers, body=response.text).form(action)
        return await self.client.post(f"/ui/{form.action}", data=form.with_(fields))

    async def order_with_acme(self):
        _, order = await self._acme.order(self.domain, issuer=ISSUER)
        _, order = await self._acme.post(order["finalize"], {"csr": csr_for(self.domain)})
        return order["status"] == "valid"

    async def revoke_with_acme(self):
        response, _ = await self._acme.post("revoke-cert", {"certificate": der(self._chain)})
        return response.is_success

    async def skip(self):
        """Prepare nothing."""

    async def issue_two_versions(self):
        assert await self.call("POST", "certificate", **self.settings)
        assert await self.act("renew")

    async def issue_and_delete(self):
        await self.issue_two_versions()
        await self.call("DELETE", f"certificate/{ISSUER}/{self.domain}")
        (deleted,) = await self.read("certificates/deleted")
        self.deletion_id = deleted["deletion_id"]

    async def install_on_host(self):
        await self.issue_two_versions()
        (certificate,) = await self.read("certificate/metadata")
        installed = {field: certificate[field] for field in ("issuer", "domain", "fingerprint", "serial")}
        headers = {"Authorization": f"Bearer {(await self._create_token('report'))['token']}"}
        report = {"host": "web", "certificates": [installed]}
        (await self.client.post("/api/v1/certificate/report", json=report, headers=headers)).raise_for_status()

    async def register_account(self):
        token = await self._create_token()
        response = await self.client.post(f"/api/v1/token/{token['id']}/acme-key", headers=ADMIN)
        response, _ = await self._acme.register(response.raise_for_status().json())
        response.raise_for_status()

    async def issue_with_acme(self):
        await self.register_account()
        _, self._chain = await self._acme.certificate(self.domain, issuer=ISSUER)

    async def _create_token(self, *scopes):
        body = {"username": self.owner, "scope": ["create", "read", "update", *scopes], "domains": [self.domain]}
        return (await self.client.post("/api/v1/token", json=body, headers=ADMIN)).raise_for_status().json()


def _claims_success(response):
    assert response.status_code not in {400, 401, 403, 404, 405}, response.text
    is_finished = response.is_success and response.status_code != httpx.codes.ACCEPTED
    has_warnings = response.content and response.json().get("warnings")
    return is_finished and not has_warnings and "Still-Valid" not in response.headers
