"""Writes configuration files."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from pathlib import Path

from acme_manager.common.util.files import open_for_atomic_replace
from acme_manager.common.util.service_manager import is_in_container


def write_config_file_atomically(path: Path, content: bytes) -> None:
    """Replace a file atomically, keeping its owner and mode. A new file gets the group of its directory.

    If a package or an administrator prepared the directory for a non-root server, that group is the server's, so a file
    that root creates is readable by the group. So is any new file in a container, which may run as any user of the
    group.
    """
    path = path.resolve()
    with open_for_atomic_replace(path) as file:
        if path.exists():
            old_stat = path.stat()
            owner = old_stat.st_uid
            group = old_stat.st_gid
            mode = stat.S_IMODE(old_stat.st_mode)
        else:
            owner = os.geteuid()
            group = path.parent.stat().st_gid
            is_for_group = (owner == 0 and group != 0) or is_in_container()
            mode = 0o640 if is_for_group else 0o600
        with suppress(PermissionError):  # only root may change a file's owner
            os.fchown(file.fileno(), owner, group)
        os.fchmod(file.fileno(), mode)
        file.write(content)
