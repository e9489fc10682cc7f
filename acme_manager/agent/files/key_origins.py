"""Records which private keys the agent has generated or fetched itself.

Only such a key may ever be deleted automatically. Any other key was provided by an administrator, and may exist
nowhere else. A missing or damaged record therefore makes the agent keep more keys, never fewer.

Everything here blocks and may raise OSError: call it in a thread.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Mapping
from pathlib import Path

import msgspec
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from acme_manager.agent.files.folders import write_text_durably
from acme_manager.agent.files.layout import CertificatePaths
from acme_manager.domain.certificates.keys import encode_public_key_info

_PRIVATE_KEY_BLOCK = re.compile(rb"-----BEGIN ([A-Z ]*PRIVATE KEY)-----[ -~\s]+?-----END \1-----")
_KEY_ID_CHARS = 16


class AgentKey(msgspec.Struct, frozen=True):
    """A key that the agent has generated or fetched. Nothing can depend on a key that `rotates` routinely."""

    rotates: bool = False


def compute_key_id(key: str) -> str:
    """Return an ID that is the same in all formats of a key (PEM). An encrypted key is identified by its text."""
    try:
        # Validation is slow, and only the public key is used.
        private_key = load_pem_private_key(key.encode(), password=None, unsafe_skip_rsa_key_validation=True)
        content = encode_public_key_info(private_key)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        content = key.encode()
    return hashlib.sha256(content).hexdigest()[:_KEY_ID_CHARS]


def read_keys_by_id(files: Iterable[Path]) -> dict[str, str]:
    """Return the private keys (PEM) in these files. Paths that are not files are skipped."""
    keys = {
        f"{match[0].decode()}\n"
        for file in files
        if file.is_file()
        for match in _PRIVATE_KEY_BLOCK.finditer(file.read_bytes())
    }
    return {compute_key_id(key): key for key in sorted(keys)}


def read_agent_keys(paths: CertificatePaths) -> dict[str, AgentKey]:
    """Return the keys of a certificate that the agent has generated or fetched, by ID."""
    try:
        return msgspec.json.decode(paths.key_origins.read_bytes(), type=dict[str, AgentKey])
    except (OSError, ValueError, msgspec.DecodeError):
        return {}


def write_agent_keys(paths: CertificatePaths, agent_keys: Mapping[str, AgentKey]) -> None:
    """Replace the record, if it has changed. The caller holds the lock on the certificate's folder."""
    if agent_keys != read_agent_keys(paths):
        write_text_durably(paths.key_origins, msgspec.json.encode(agent_keys).decode())
