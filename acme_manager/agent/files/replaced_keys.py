"""Saves the last copy of a private key before the file that holds the key is deleted.

A TLSA record or a pin may depend on a key long after the key was replaced, especially if it was replaced by mistake.

Everything here blocks and may raise OSError: call it in a thread.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import structlog

from acme_manager.agent.files.folders import write_text_durably
from acme_manager.agent.files.key_origins import read_agent_keys, read_keys_by_id
from acme_manager.agent.files.layout import CertificatePaths

_log = structlog.get_logger(__name__)


def list_replaced_key_files(paths: CertificatePaths) -> list[Path]:
    """Return the files in which a certificate's replaced keys are saved."""
    return sorted(paths.versions.glob("replaced-*.key"))


def save_last_key_copies(
    paths: CertificatePaths, files_to_delete: Iterable[Path], remaining: Iterable[Path], *, skip_rotating: bool = False
) -> None:
    """Save each private key that is in `files_to_delete`, but in none of the `remaining` files.

    With `skip_rotating`, the keys that the agent has generated or fetched for routine rotation are not saved.
    """
    skipped_ids = set(read_keys_by_id(remaining))
    if skip_rotating:
        skipped_ids |= {key_id for key_id, agent_key in read_agent_keys(paths).items() if agent_key.rotates}
    for key_id, key in read_keys_by_id(files_to_delete).items():
        if key_id in skipped_ids:
            continue
        file = paths.versions / f"replaced-{key_id}.key"
        write_text_durably(file, key)
        _log.info("saved the last copy of a replaced private key; delete the file if nothing needs it", path=str(file))
