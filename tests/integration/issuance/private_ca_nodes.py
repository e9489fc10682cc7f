"""Nodes in this process, with their real services and API, on a real OpenBao or Vault and its PKI engine."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import datetime, timedelta
from typing import Any

import attrs
import httpx
from cryptography import x509
from prometheus_client import CollectorRegistry

from acme_manager.common.config.embedded import EmbeddedConfig
from acme_manager.common.config.model import VaultConfig
from acme_manager.common.storage.vault import VaultStorage, open_vault
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.private_ca.crl_bundle import parse_crl_bundle
from acme_manager.server.services.features.private_ca.builtin_ca import BuiltinCaMaintainer
from acme_manager.server.services.features.private_ca.engine_ca import EnginePrivateCa
from tests.fakes.pki_engine import add_private_ca
from tests.support.mutual_tls import CLIENT_ISSUER
from tests.unit.server.api.harness import ADMIN, Api
from tests.unit.server.api.socket_server import open_server

ISSUER_URL = f"/api/v1/issuers/{CLIENT_ISSUER}"


@attrs.define
class ShiftedClock:
    """The real time plus `offset`. `error` makes the clock wrong for a moment; `certainly_passed_time` ignores it."""

    offset: timedelta = timedelta()
    error: timedelta = timedelta()

    def now(self) -> datetime:
        return SystemClock().now() + self.offset + self.error

    def certainly_passed_time(self) -> datetime:
        return SystemClock().now() + self.offset - timedelta(days=1)


@attrs.frozen(kw_only=True)
class CaNode:
    """A node with the issuer `private-client`. It runs no workers: tests call their work when they want it done."""

    api: Api
    url: str
    client: httpx.AsyncClient
    vault: VaultStorage
    ca: EnginePrivateCa

    async def set_up_engine(self) -> None:
        await BuiltinCaMaintainer(self.api.harness.base, self.vault.get_pki_engine).run_once()

    async def issue(self, name: str, **fields: Any) -> list[x509.Certificate]:
        """Issue a certificate, and return its chain."""
        request = {"issuer": CLIENT_ISSUER, "domain": name, "key_type": "ec256", **fields}
        answer = await self.client.post("/api/v1/certificate", json=request, headers=self.api.token())
        assert answer.is_success, answer.text
        return x509.load_pem_x509_certificates((answer.json()["cert"] + answer.json()["ca_issuer"]).encode())

    async def revoke_and_delete(self, name: str) -> httpx.Response:
        path = f"/api/v1/certificate/{CLIENT_ISSUER}/{name}?revoke=true"
        return await self.client.delete(path, headers=self.api.token())

    async def as_admin(self, path: str, **body: Any) -> httpx.Response:
        """Send a POST request to a path below the issuer's."""
        return await self.client.post(f"{ISSUER_URL}/{path}", json=body, headers=ADMIN)

    async def roots(self) -> list[dict[str, Any]]:
        return list((await self.client.get(f"{ISSUER_URL}/roots", headers=ADMIN)).raise_for_status().json())

    async def trust(self) -> httpx.Response:
        return await self.client.get(f"{ISSUER_URL}/trust")

    async def listed_serials(self) -> set[int]:
        """Return the serial numbers in the CRLs that this node serves."""
        answer = await self.trust()
        assert answer.is_success, answer.text
        return {serial for crl in parse_crl_bundle(answer.json()["revoked"]) for serial in crl.read_revoked_serials()}


@asynccontextmanager
async def open_ca_node(storage: VaultConfig, clock: ShiftedClock, *, built_in: bool = False) -> AsyncIterator[CaNode]:
    async with (
        open_vault(storage, CollectorRegistry()) as vault,
        open_server(storage=vault, clock=clock) as server,
        server.client() as client,
    ):
        base = server.api.harness.base
        if built_in:
            settings = base.context.settings
            settings.apply_config(attrs.evolve(settings.config, embedded=EmbeddedConfig()))
        ca = add_private_ca(base, CLIENT_ISSUER, vault.get_pki_engine("pki"), built_in=built_in)
        server.api.services.features.private_cas.register_background_tasks(vault.get_pki_engine)
        yield CaNode(api=server.api, url=server.url, client=client, vault=vault, ca=ca)
