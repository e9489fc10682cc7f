"""A node's copy of the generated gossip key, with which the node rejoins its cluster while storage is unavailable."""

from __future__ import annotations

import json
from pathlib import Path

import structlog
import trio

from acme_manager.common.observability.deduplication import DeduplicatingErrorLogger
from acme_manager.common.util.files import write_text_atomically
from acme_manager.server.ring.encryption.keys import GeneratedKey, generated_key_from_json, generated_key_to_json

_log = structlog.get_logger(__name__)

_FILE_NAME = "gossip-key.json"


class LocalKeyCopy:
    """The file with the key in a node's data folder. A node without such a folder keeps no copy."""

    def __init__(self, folder: Path | None) -> None:
        self._file = folder / _FILE_NAME if folder is not None else None
        self._failure_log = DeduplicatingErrorLogger(
            _log,
            "can't update this node's copy of the gossip key. The node works, but needs storage to rejoin the cluster "
            "after a restart. Make the file's directory writable",
        )

    def read(self) -> GeneratedKey | None:
        """Return the key, or None if the file is missing or unreadable."""
        if self._file is None:
            return None
        try:
            return generated_key_from_json(json.loads(self._file.read_bytes()))
        except (OSError, ValueError):
            return None

    async def update(self, generated: GeneratedKey | None) -> None:
        """Save a key unless the file already has that key, or delete the file for None. A failure is only logged."""
        if self._file is None or self.read() == generated:
            return
        try:
            await trio.to_thread.run_sync(_write_or_delete, self._file, generated)
        except OSError as error:
            self._failure_log.log_failure(OSError(error.errno, error.strerror, str(self._file)))
        else:
            self._failure_log.log_recovery()


def _write_or_delete(file: Path, generated: GeneratedKey | None) -> None:
    if generated is None:
        file.unlink(missing_ok=True)
        return
    file.parent.mkdir(mode=0o750, parents=True, exist_ok=True)
    write_text_atomically(file, json.dumps(generated_key_to_json(generated)))
