"""A user of the API who buys the certificate `alice/shop`."""

from __future__ import annotations

import base64
from contextlib import asynccontextmanager

import attrs

from acme_manager.domain.certificates.keys import create_csr, csr_to_pem, key_to_pem
from acme_manager.domain.certificates.names import parse_san
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from tests.fakes.hierarchy import LEAF_KEY
from tests.fakes.offline_ca import CA_BUNDLE, sign_csr
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.services.harness import MovableClock

NAMES = {"domain": "shop.example.com", "san": "www.example.com"}
OWN_KEY = key_to_pem(LEAF_KEY).encode()
OWN_CSR = csr_to_pem(create_csr(LEAF_KEY, parse_san("shop.example.com,www.example.com")))


@attrs.frozen
class Buyer:
    api: Api
    headers: dict[str, str]

    @property
    def admin(self) -> Buyer:
        return Buyer(self.api, ADMIN)

    async def send(self, method, path, status=200, **body):
        options = {"json": body} if body else {}
        response = await self.api.client.open(f"/api/v1/{path}", method=method, headers=self.headers, **options)
        assert response.status_code == status, await response.get_data()
        return await response.get_json()

    async def get_csr(self, **fields) -> str:
        return (await self.send("POST", "csrs", **{"name": "shop", **fields}))["csr"]

    async def upload(self, *contents: bytes, status=200, **fields):
        files = [{"base64": base64.b64encode(content).decode()} for content in contents]
        return await self.send("POST", "certificate/import", status, **{"name": "shop", "files": files, **fields})

    async def buy(self, **fields):
        return await self.upload(sign_csr(await self.get_csr(**NAMES)), CA_BUNDLE, **fields)

    def install_on_host(self, host: str) -> None:
        installed = InstalledCertificate(name="shop", issuer="imported", domain=NAMES["domain"], fingerprint="f")
        report = AgentHostReport(host=host, certificates=(installed,))
        self.api.services.hosts.reports.accept_report("alice", report, sender="")

    async def fetch(self):
        return await self.send("GET", "certificate/shop")


@asynccontextmanager
async def open_buyer(**options):
    async with open_api(clock=MovableClock(), **options) as api:
        yield Buyer(api, api.token())
