"""Replaces files atomically: a reader finds the old or the new content, even after a crash."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Self

_MAX_NAME_PREFIX_CHARS = 50  # of a file's name that are used in the name of its temporary file
_FOLDER_FLAGS = os.O_RDONLY | getattr(os, "O_DIRECTORY", 0)  # Windows lacks the flag


class AtomicWriter:
    """Writes a temporary `file`, which `commit` renames to `path`. A symbolic link at `path` is replaced.

    The temporary file is created at once, and deleted when a `with` block ends without `commit`. A process that is
    killed meanwhile leaves `.NAME.….new` next to the path. A caller that holds a lock can choose a fixed
    `temporary_path` instead, so that the next write removes such a file. All methods raise OSError.
    """

    def __init__(self, path: Path, *, mode: int = 0o600, temporary_path: Path | None = None) -> None:
        self._path = path
        self._is_committed = False
        if temporary_path is None:
            temporary_path = path.parent / f".{path.name[:_MAX_NAME_PREFIX_CHARS]}.{os.urandom(4).hex()}.new"
        else:
            temporary_path.unlink(missing_ok=True)
        self._temporary_path = temporary_path
        try:
            self.file = open(temporary_path, "x+b", opener=lambda name, flags: os.open(name, flags, mode))  # noqa: SIM115
        except OSError as error:
            error.filename = str(path)  # the temporary name means nothing to the user
            raise

    def commit(self) -> None:
        """Flush the content to disk, and replace the file."""
        self.file.flush()
        os.fsync(self.file.fileno())
        self.file.close()
        self._temporary_path.replace(self._path)
        self._is_committed = True
        fsync_folder(self._path.parent)

    def close(self) -> None:
        """Delete the temporary file, unless it has replaced the file."""
        if self._is_committed:
            return
        with suppress(OSError):  # on a full disk, the buffer can't be flushed
            self.file.close()
        self._temporary_path.unlink(missing_ok=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def fsync_folder(folder: Path) -> None:
    """Flush a folder's entries to disk. A failure is ignored: the entries exist, but a crash may lose them.

    A writable folder may be unreadable, and some file systems can't flush folders.
    """
    with suppress(OSError):
        descriptor = os.open(folder, _FOLDER_FLAGS)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
