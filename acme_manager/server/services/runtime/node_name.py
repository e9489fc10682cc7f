"""Keeps a node's name when its container is replaced.

A container's default host name is its ID. Under a new name, a node is not among the voters of its own cluster, and
after a crash it would have to wait a minute for the voter that it used to be.
"""

from __future__ import annotations

import fcntl
import re
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TextIO

import attrs
import structlog

from acme_manager.common.config.model import Config, Flags

_log = structlog.get_logger(__name__)

_CONTAINER_ID = re.compile(r"[0-9a-f]{12}")
_FILE_NAME = "node-name"


@contextmanager
def use_persistent_node_name(config: Config, flags: Flags) -> Iterator[Flags]:
    """Yield the flags with the name that the node had in its first container, unless the user has chosen a name.

    The file with the name stays locked while the block runs, so containers that share a volume keep different names.
    """
    host_name = socket.gethostname()
    folder = get_data_folder(config)
    has_chosen_name = flags.ring_instance_id or flags.ring_memberlist["nodename"]
    with ExitStack() as stack:
        if folder is not None and not has_chosen_name and _CONTAINER_ID.fullmatch(host_name):
            try:
                folder.mkdir(mode=0o750, parents=True, exist_ok=True)
                file = stack.enter_context((folder / _FILE_NAME).open("a+", errors="replace"))
                flags = attrs.evolve(flags, ring_instance_id=_lock_and_read_name(file, host_name))
            except OSError as error:
                _log.warning(
                    "can't keep this node's name in its data directory, so the name changes with the container. Set "
                    "the container's host name, or --ring.instance-id",
                    path=str(folder / _FILE_NAME),
                    error=error.strerror,
                )
        yield flags


def get_data_folder(config: Config) -> Path | None:
    """Return a folder on the node's volume. The folder of new embedded storage must be empty, so use its parent."""
    if config.common.rootpath_certificate is not None:
        return config.common.rootpath_certificate
    return config.embedded.path.parent if config.embedded else None


def _lock_and_read_name(file: TextIO, default_name: str) -> str:
    """Return the name in the file, and write the default if the file has no valid name. Raises OSError."""
    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    file.seek(0)
    stored_name = file.readline().strip()
    if _CONTAINER_ID.fullmatch(stored_name):
        return stored_name
    file.truncate(0)
    file.write(f"{default_name}\n")
    file.flush()
    return default_name
