"""The interface to a PKI engine of Vault or OpenBao, shared by signing, revocation and the trust bundle."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol

from cryptography import x509

from acme_manager.ports.issuance import Trust


class Engine(Protocol):
    """A mounted PKI engine. storage/pki.py implements it."""

    async def ask(self, method: str, path: str, body: Mapping[str, Any] | None = None) -> Mapping[str, Any]:
        """Return the data of a response, with its `lease_id` if it has one.

        Raises StorageUnavailable, and IssuanceFailed with the engine's reason: AccountRefused for a missing permission,
        PrivateCaFault for a lasting error with status 500.
        """

    async def read_if_allowed(self, path: str) -> Mapping[str, Any]:
        """Return the data at a path, or nothing if the policy does not allow reading it. Raises as `ask` does."""


class PrivateCa(Protocol):
    """The revocations and the trust bundle of an engine. services/private_ca/engine_ca.py implements it."""

    async def revoke(self, certificate: x509.Certificate) -> bool:
        """Revoke a certificate, and return once the published CRL lists it. False: it was not valid any more."""

    async def trust(self) -> Trust:
        """Return the roots and CRLs."""


def format_serial(number: int) -> str:
    """Return a serial number as the engine writes it, such as `1f:a0:03`."""
    return number.to_bytes((number.bit_length() + 7) // 8).hex(":")
