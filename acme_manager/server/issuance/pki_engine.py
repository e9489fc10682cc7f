"""The interface to a PKI engine of Vault or OpenBao, shared by signing, revocation and the trust bundle."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, Protocol

import msgspec
from cryptography import x509

from acme_manager.common.ports.issuance import TrustBundle
from acme_manager.domain.certificates.client_validation import TrustStore


class PkiEngineApi(Protocol):
    """A mounted PKI engine. storage/pki.py implements it."""

    async def send_request(self, method: str, path: str, body: Mapping[str, Any] | None = None) -> Mapping[str, Any]:
        """Send a request to the engine, and return the response's data, with its `lease_id` if there is one.

        Raises StorageUnavailable, and IssuanceFailed with the engine's reason: AccountRefused for a missing permission,
        PrivateCaFault for a persistent error with status 500, PkiRequestTooLarge.
        """

    async def read_if_allowed(self, path: str) -> Mapping[str, Any]:
        """Return the data at a path, or an empty mapping if the policy denies access. Raises like `send_request`."""


class SigningCaStatus(msgspec.Struct, frozen=True, kw_only=True):
    """Why clients reject the certificates that a CA signs now, if they do, and until when the CA can sign."""

    defect: str
    expires_at: datetime
    expires_soon: bool


class PrivateCaApi(Protocol):
    """Revokes an engine's certificates and provides its trust bundle. See services/features/private_ca/engine_ca.py."""

    async def revoke_certificate(self, certificate: x509.Certificate) -> bool:
        """Revoke a certificate, and wait until the published CRL lists it. Return False if it was no longer valid."""

    async def fetch_trust_bundle(self) -> TrustBundle:
        """Return the roots and CRLs."""

    async def read_trust_store(self, chain: Sequence[x509.Certificate]) -> TrustStore:
        """Return the roots and revocations against which to validate the chain of a signing CA. Raises no errors."""

    async def check_signing_ca(self, chain: Sequence[x509.Certificate]) -> SigningCaStatus:
        """Validate the chain that the engine sends with new certificates."""


def format_serial_number(number: int) -> str:
    """Return a serial number as the engine writes it, such as `1f:a0:03`."""
    return number.to_bytes((number.bit_length() + 7) // 8).hex(":")
