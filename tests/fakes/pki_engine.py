"""A private CA for a node in memory, on a real PKI engine or on a stand-in that has only a root and a CRL."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import attrs
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import VAULT_PKI, IssuerConfig
from acme_manager.common.errors import AccountRefused
from acme_manager.common.util.clock import SystemClock
from acme_manager.server.issuance.metrics import IssuanceMetrics
from acme_manager.server.issuance.pki_engine import PkiEngineApi
from acme_manager.server.issuance.vault_pki import PkiIssuer
from acme_manager.server.services.features.private_ca.engine_ca import EnginePrivateCa
from acme_manager.server.services.features.private_ca.records import PrivateCaRecords
from acme_manager.server.services.issuers.issuers import ConfiguredIssuer
from acme_manager.server.services.runtime.dependencies import NodeDeps
from tests.fakes.crl_ca import CrlCa

_CA = CrlCa()
ROOT_FINGERPRINT = x509.load_pem_x509_certificate(_CA.root.encode()).fingerprint(SHA256()).hex()


class RootOnlyEngine:
    """A PKI engine that serves its root and its CRL, and denies all other requests."""

    async def send_request(self, method: str, path: str, body: Mapping[str, Any] | None = None) -> Mapping[str, Any]:
        match method, path:
            case "LIST", "issuers":
                return {"key_info": {"root": {"is_default": True, "key_id": "key"}}}
            case "GET", "issuer/root/json":
                return {"certificate": _CA.root}
            case "GET", "issuer/root/crl":
                return {"crl": _CA.crl(SystemClock().now(), [0xABC])}
        raise AccountRefused(f"storage denies {method} on pki/{path}")

    async def read_if_allowed(self, path: str) -> Mapping[str, Any]:
        return {}


def add_private_ca(base: NodeDeps, name: str, engine: PkiEngineApi, *, built_in: bool = False) -> EnginePrivateCa:
    """Configure an issuer for the role `clients` of the engine `pki`, as the composition root does."""
    records = PrivateCaRecords(base.collections)
    ca = EnginePrivateCa(
        "pki",
        engine,
        records,
        base.clock,
        built_in=built_in,
    )
    config = IssuerConfig(name=name, type=VAULT_PKI, role="clients", restricted=False)
    issuer = PkiIssuer(
        config, engine, IssuanceMetrics.for_registry(CollectorRegistry()), base.clock, ca, built_in=built_in
    )
    settings = base.context.settings
    others = {other: ConfiguredIssuer(settings.issuers[other], base.issuers.get(other)) for other in settings.issuers}
    settings.apply_config(attrs.evolve(settings.config, issuers={**settings.issuers, name: config}))
    base.issuers.replace_all({**others, name: ConfiguredIssuer(config, issuer)})
    return ca
