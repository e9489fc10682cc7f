"""Revocation of certificates in a PKI engine."""

from __future__ import annotations

from contextlib import suppress

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.errors import IssuanceFailed
from acme_manager.issuance.pki_engine import Engine, format_serial
from acme_manager.issuance.pki_trust import TrustBundle
from acme_manager.ports import Clock


class PkiRevoker:
    """Revokes certificates in an engine, and has the engine publish its CRLs."""

    def __init__(self, engine: Engine, clock: Clock, bundle: TrustBundle) -> None:
        self._engine = engine
        self._clock = clock
        self._bundle = bundle

    async def revoke(self, leaf: x509.Certificate) -> bool:
        """Revoke a certificate. Returns False if it has expired or was already revoked."""
        if leaf.not_valid_after_utc <= self._clock.passed():
            return False
        with suppress(IssuanceFailed):  # a role with `no_store` stores nothing, yet the engine revokes by PEM
            if (await self._engine.ask("GET", f"cert/{format_serial(leaf.serial_number)}")).get("revocation_time"):
                return False
        await self._engine.ask("POST", "revoke", {"certificate": leaf.public_bytes(Encoding.PEM).decode()})
        with suppress(IssuanceFailed):  # without this permission, the engine keeps to its own schedule
            await self._engine.ask("GET", "crl/rotate")
        self._bundle.invalidate()
        return True
