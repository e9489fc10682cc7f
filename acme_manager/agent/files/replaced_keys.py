"""Saves the last copy of a private key before the file that holds the key is deleted.

A TLSA record or a pin may depend on a key long after the key was replaced, especially if it was replaced by mistake.

Everything here blocks and may raise OSError: call it in a thread.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from pathlib import Path

import structlog

from acme_manager.agent.files.folders import write_text_atomically
from acme_manager.agent.files.layout import CertificatePaths

_PRIVATE_KEY_BLOCK = re.compile(rb"-----BEGIN ([A-Z ]*PRIVATE KEY)-----[ -~\s]+?-----END \1-----")
_NAME_DIGEST_CHARS = 16

_log = structlog.get_logger(__name__)


def list_replaced_key_files(paths: CertificatePaths) -> list[Path]:
    """Return the files in which a certificate's replaced keys are saved."""
    return sorted(paths.versions.glob("replaced-*.key"))


def save_last_key_copies(paths: CertificatePaths, files_to_delete: Iterable[Path], remaining: Iterable[Path]) -> None:
    """Save each private key that is in `files_to_delete`, but in none of the `remaining` files."""
    for key in _read_key_blocks(files_to_delete) - _read_key_blocks(remaining):
        file = paths.versions / f"replaced-{hashlib.sha256(key).hexdigest()[:_NAME_DIGEST_CHARS]}.key"
        write_text_atomically(file, f"{key.decode()}\n")
        _log.info("saved the last copy of a replaced private key; delete the file if nothing needs it", path=str(file))


def _read_key_blocks(files: Iterable[Path]) -> set[bytes]:
    return {match[0] for file in files if file.is_file() for match in _PRIVATE_KEY_BLOCK.finditer(file.read_bytes())}
