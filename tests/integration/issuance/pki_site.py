"""A node in this process, with API, web UI and ACME server, whose issuers are roles of a real PKI engine."""

from __future__ import annotations

from contextlib import asynccontextmanager

import attrs
from cryptography import x509
from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import VAULT_PKI, IssuerConfig
from acme_manager.common.storage.vault import open_vault
from acme_manager.common.util.clock import SystemClock
from acme_manager.server.issuance.metrics import IssuanceMetrics
from acme_manager.server.issuance.vault_pki import PkiIssuer
from acme_manager.server.services.features.private_ca.declarations import BUILTIN_CA
from acme_manager.server.services.features.private_ca.engine_ca import EnginePrivateCa
from acme_manager.server.services.features.private_ca.records import PrivateCaRecords
from acme_manager.server.services.issuers.issuers import ConfiguredIssuer
from tests.fakes.storage import MemoryStorage
from tests.integration.storage.roles import make_role, set_policy
from tests.support.servers.openbao import OpenBao, openbao
from tests.unit.server.acme_server.harness import AcmeTestServer, open_acme_test_server
from tests.unit.server.api.harness import Api
from tests.unit.server.services.collections.harness import Node

POLICY = """
path "+/sign/*" { capabilities = ["update"] }
path "+/revoke" { capabilities = ["update"] }
path "+/crl/rotate" { capabilities = ["read"] }
"""
READ_ROLES = 'path "+/roles/*" { capabilities = ["read"] }'
# As open as a role can be: whatever the engine can take from a CSR, it takes.
OPEN_ROLE = {
    "allow_any_name": True,
    "enforce_hostnames": False,
    "allowed_uri_sans": "*",
    "allowed_other_sans": "*",
    "allowed_serial_numbers": "*",
    "allowed_user_ids": "*",
    "require_cn": False,
    "key_type": "any",
    "max_ttl": "2160h",
}
ROOT = {"common_name": "Test Root", "key_type": "ec", "ttl": "87600h"}


async def create_engine(bao, path="pki"):
    """Mount an engine with a root and the role `open`."""
    await bao.api("POST", f"sys/mounts/{path}", {"type": "pki", "config": {"max_lease_ttl": "87600h"}})
    await bao.api("POST", f"{path}/root/generate/internal", ROOT)
    await bao.api("POST", f"{path}/roles/open", OPEN_ROLE)


@asynccontextmanager
async def open_engines(bao):
    """Yield a function that makes the issuer for an IssuerConfig. Its token may not read roles."""
    await set_policy(bao, "pki", POLICY)
    login = await make_role(bao, token_policies=["shipped", "pki"])
    clock, metrics = SystemClock(), IssuanceMetrics.for_registry(CollectorRegistry())
    records = PrivateCaRecords((await Node(BUILTIN_CA, MemoryStorage(clock)).lead()).registry)
    async with open_vault(login, CollectorRegistry()) as vault:

        def make_issuer(config, *, built_in=False):
            engine = vault.get_pki_engine(config.engine)
            ca = EnginePrivateCa(config.engine, engine, records, clock, built_in=False)
            return PkiIssuer(config, engine, metrics, clock, ca, built_in=built_in)

        yield make_issuer


@attrs.frozen(kw_only=True)
class PkiSite:
    bao: OpenBao
    acme_server: AcmeTestServer
    api: Api
    make_issuer: object

    def configure(self, name, **settings):
        """Add or replace an issuer. By default it uses the role `open` of the engine `pki`."""
        config = IssuerConfig(name=name, type=VAULT_PKI, **{"role": "open", "restricted": False, **settings})
        services = self.api.services
        configs = {**services.settings.issuers, name: config}
        services.settings.apply_config(attrs.evolve(services.settings.config, issuers=configs))
        issuers = {other: services.issuers.get(other) for other in services.issuers.names()}
        issuers[name] = self.make_issuer(config)
        services.issuers.replace_all({key: ConfiguredIssuer(configs[key], issuer) for key, issuer in issuers.items()})

    async def call(self, method, path, headers, **body):
        """Send a request to /api/v1/certificate, and return status and JSON."""
        response = await self.acme_server.http.open(
            f"/api/v1/certificate{path}", method=method, json=body, headers=headers
        )
        return response.status_code, await response.get_json()

    async def signed_leaves(self, engine="pki"):
        """Return everything that an engine has signed, except CAs, with whether it is revoked."""
        leaves = []
        for serial in (await self.bao.api("LIST", f"{engine}/certs"))["data"]["keys"]:
            entry = (await self.bao.api("GET", f"{engine}/cert/{serial}"))["data"]
            certificate = x509.load_pem_x509_certificate(entry["certificate"].encode())
            if certificate.subject != certificate.issuer:
                leaves.append((certificate, bool(entry["revocation_time"])))
        return leaves


@asynccontextmanager
async def open_pki_site(folder):
    """Yield a site with the issuer `private`."""
    async with (
        openbao(folder) as bao,
        open_engines(bao) as make_issuer,
        open_acme_test_server(clock=SystemClock()) as acme_server,
    ):
        await create_engine(bao)
        api = Api(harness=acme_server.harness, services=acme_server.harness.services, app=acme_server.http.app)
        site = PkiSite(bao=bao, acme_server=acme_server, api=api, make_issuer=make_issuer)
        site.configure("private")
        yield site
