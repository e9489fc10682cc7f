"""The secret in storage from which all nodes derive EAB credentials, ACME nonces and the opaque IDs in metrics."""

from __future__ import annotations

import base64
import secrets

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage.records import read_or_create_shared_key
from acme_manager.domain.text.encoding import decode_base64_or_empty

_MASTER_SECRET_BYTES = 32


async def read_or_create_master_secret(storage: Storage, path: str, clock: Clock) -> bytes:
    """Return the master secret, and create it on first use. Raises StorageUnavailable, StorageDenied."""
    return await read_or_create_shared_key(
        storage, path, clock, parse_key=_decode_master_secret, generate_key=_generate_master_secret
    )


def derive_key(master_secret: bytes, purpose: str) -> bytes:
    """Derive the key for a purpose from the master secret, with HKDF."""
    return HKDF(algorithm=hashes.SHA256(), length=32, salt=None, info=purpose.encode()).derive(master_secret)


def _generate_master_secret() -> bytes:
    return base64.b64encode(secrets.token_bytes(_MASTER_SECRET_BYTES))


def _decode_master_secret(text: str) -> bytes:
    key = decode_base64_or_empty(text)
    return key if len(key) == _MASTER_SECRET_BYTES else b""
