"""The interface to a PKI engine of Vault or OpenBao, shared by signing, revocation and the trust bundle."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol


class Engine(Protocol):
    """A mounted PKI engine. storage/pki.py implements it."""

    async def ask(self, method: str, path: str, body: Mapping[str, Any] | None = None) -> Mapping[str, Any]:
        """Return the data of an answer. Raises StorageUnavailable, and IssuanceFailed with the reason of a refusal."""


def format_serial(number: int) -> str:
    """Return a serial number as the engine writes it, such as `1f:a0:03`."""
    return number.to_bytes((number.bit_length() + 7) // 8).hex(":")
