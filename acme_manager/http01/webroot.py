"""Responses as files below the document root of a web server, on this host or on storage that it shares with us."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

import attrs
from typing_extensions import override

from acme_manager.errors import ChallengeFailed
from acme_manager.http01.store import WELL_KNOWN, Store, missing
from acme_manager.util.concurrency import in_folder
from acme_manager.util.files import why_not_written

_FOLDER = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
_NEW_FILE = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
_NEEDED = (
    f"ACME Manager's user needs write access to {WELL_KNOWN} in the webroot, and these directories must not be "
    "symbolic links"
)
# regardless of our umask: the web server runs as another user
_FILE_MODE = 0o644
_FOLDER_MODE = 0o755


@attrs.frozen(eq=False, repr=False)
class Webroot(Store):
    """A store that writes each response below all of these document roots."""

    roots: tuple[Path, ...]

    @classmethod
    def at(cls, place: Mapping[str, str]) -> Webroot:
        """Return the store that `place` describes. Raises ChallengeFailed."""
        roots = tuple(map(Path, place.get("roots", "").split("\n")))
        if not all(root.is_absolute() for root in roots):
            raise ChallengeFailed(
                "can't clean up an http-01 response: the stored webroot path is not absolute. The leftover file is "
                "harmless"
            )
        return cls(roots)

    @override
    def place(self) -> Mapping[str, str]:
        return {"roots": "\n".join(map(str, self.roots))}

    @override
    async def put(self, token: str, answer: str) -> None:
        """All roots must accept it, as the CA may ask the server of any of them, but for those whose host is off."""
        await self._each(lambda root: _write(root, token, answer.encode()))

    @override
    async def remove(self, token: str) -> None:
        """The folders stay, as an administrator may have created them."""
        await self._each(lambda root: _remove(root, token))

    async def _each(self, do: Callable[[Path], None]) -> None:
        failures = list[str]()
        off = list[str]()
        for root in self.roots:
            try:
                await in_folder(root, do, root)
            except OSError as error:
                why = why_not_written(error, root / WELL_KNOWN, optional=True)
                (off if isinstance(error, TimeoutError) else failures).append(f"{root}: {why}")
        if failures:
            raise ChallengeFailed(f"webroot {'; '.join(failures)}: {_NEEDED}")
        missing(off, len(self.roots))


def _write(root: Path, token: str, answer: bytes) -> None:
    with _challenges(root, make=True) as folder:
        new = f".{token}.{os.urandom(4).hex()}"
        file = os.open(new, _NEW_FILE, _FILE_MODE, dir_fd=folder)
        try:
            with os.fdopen(file, "wb") as stream:
                os.fchmod(file, _FILE_MODE)
                stream.write(answer)
            os.rename(new, token, src_dir_fd=folder, dst_dir_fd=folder)
        except BaseException:
            os.unlink(new, dir_fd=folder)
            raise


def _remove(root: Path, token: str) -> None:
    with suppress(FileNotFoundError), _challenges(root, make=False) as folder:
        os.unlink(token, dir_fd=folder)


@contextmanager
def _challenges(root: Path, *, make: bool) -> Iterator[int]:
    """Open the folder for responses, and yield its file descriptor.

    Below the root no symbolic link is followed: anyone who can write there could point it at any of our folders.
    """
    folder = os.open(root, _FOLDER)
    try:
        for part in WELL_KNOWN.split("/"):
            if make:
                with suppress(FileExistsError):
                    os.mkdir(part, _FOLDER_MODE, dir_fd=folder)
                    os.chmod(part, _FOLDER_MODE, dir_fd=folder)
            inner = os.open(part, _FOLDER | os.O_NOFOLLOW, dir_fd=folder)
            os.close(folder)
            folder = inner
        yield folder
    finally:
        os.close(folder)
