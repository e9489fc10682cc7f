"""Stores http-01 responses as files below a web server's document root, on this host or on shared storage."""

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
# These modes override the umask, because the web server runs as another user.
_FILE_MODE = 0o644
_FOLDER_MODE = 0o755


@attrs.frozen(eq=False, repr=False)
class Webroot(Store):
    """A store that writes each response below all of these document roots."""

    roots: tuple[Path, ...]

    @classmethod
    def at(cls, place: Mapping[str, str]) -> Webroot:
        """Recreate the store from the result of `describe_location`. Raises ChallengeFailed."""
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
        """Write the response below every root, as the CA may ask any server. A root that times out is tolerated."""
        await self._each(lambda root: _write(root, token, answer.encode()))

    @override
    async def remove(self, token: str) -> None:
        """Remove the response files. The directories stay, as an administrator may have created them."""
        await self._each(lambda root: _remove(root, token))

    async def _each(self, do: Callable[[Path], None]) -> None:
        failures = list[str]()
        timeouts = list[str]()
        for root in self.roots:
            try:
                await in_folder(root, do, root)
            except OSError as error:
                reason = why_not_written(error, root / WELL_KNOWN, optional=True)
                if isinstance(error, TimeoutError):
                    timeouts.append(f"{root}: {reason}")
                else:
                    failures.append(f"{root}: {reason}")
        if failures:
            raise ChallengeFailed(f"webroot {'; '.join(failures)}: {_NEEDED}")
        missing(timeouts, len(self.roots))


def _write(root: Path, token: str, answer: bytes) -> None:
    with _challenges(root, make=True) as directory_fd:
        temporary_name = f".{token}.{os.urandom(4).hex()}"
        file_fd = os.open(temporary_name, _NEW_FILE, _FILE_MODE, dir_fd=directory_fd)
        try:
            with os.fdopen(file_fd, "wb") as stream:
                os.fchmod(file_fd, _FILE_MODE)
                stream.write(answer)
            os.rename(temporary_name, token, src_dir_fd=directory_fd, dst_dir_fd=directory_fd)
        except BaseException:
            os.unlink(temporary_name, dir_fd=directory_fd)
            raise


def _remove(root: Path, token: str) -> None:
    with suppress(FileNotFoundError), _challenges(root, make=False) as directory_fd:
        os.unlink(token, dir_fd=directory_fd)


@contextmanager
def _challenges(root: Path, *, make: bool) -> Iterator[int]:
    """Open the directory for responses, and yield its file descriptor.

    Symbolic links below the root are not followed: anyone who can write there could point one at this server's own
    directories.
    """
    directory_fd = os.open(root, _FOLDER)
    try:
        for part in WELL_KNOWN.split("/"):
            if make:
                with suppress(FileExistsError):
                    os.mkdir(part, _FOLDER_MODE, dir_fd=directory_fd)
                    os.chmod(part, _FOLDER_MODE, dir_fd=directory_fd)
            child_fd = os.open(part, _FOLDER | os.O_NOFOLLOW, dir_fd=directory_fd)
            os.close(directory_fd)
            directory_fd = child_fd
        yield directory_fd
    finally:
        os.close(directory_fd)
