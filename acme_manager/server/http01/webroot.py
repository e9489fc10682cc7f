"""Stores http-01 responses as files below a web server's document root, on this host or on shared storage."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

import attrs
from typing_extensions import override

from acme_manager.common.errors import ChallengeFailed
from acme_manager.common.util.concurrency import run_folder_io_in_thread
from acme_manager.common.util.files import describe_write_error
from acme_manager.server.http01.external_store import WELL_KNOWN, Http01ResponseStore, raise_if_all_servers_failed

_OPEN_DIRECTORY_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
_CREATE_FILE_FLAGS = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
_PERMISSIONS_ADVICE = (
    f"ACME Manager's user needs write access to {WELL_KNOWN} in the webroot, and these directories must not be "
    "symbolic links"
)
# These modes override the umask, because the web server runs as another user.
_FILE_MODE = 0o644
_DIRECTORY_MODE = 0o755


@attrs.frozen(eq=False, repr=False)
class WebrootChallengeStore(Http01ResponseStore):
    """A store that writes each response below all of these document roots."""

    roots: tuple[Path, ...]

    @classmethod
    def from_location(cls, location: Mapping[str, str]) -> WebrootChallengeStore:
        """Recreate the store from the result of `describe_location`. Raises ChallengeFailed."""
        roots = tuple(map(Path, location.get("roots", "").split("\n")))
        if not all(root.is_absolute() for root in roots):
            raise ChallengeFailed(
                "can't clean up an http-01 response: the stored webroot path is not absolute. The leftover file is "
                "harmless"
            )
        return cls(roots)

    @override
    def describe_location(self) -> Mapping[str, str]:
        return {"roots": "\n".join(map(str, self.roots))}

    @override
    async def put_response(self, token: str, key_authorization: str) -> None:
        """Write the response below every root, as the CA may ask any server. A root that times out is tolerated."""
        await self._run_in_each_root(lambda root: _write_response_file(root, token, key_authorization.encode()))

    @override
    async def remove_response(self, token: str) -> None:
        """Remove the response files. The directories stay, as an administrator may have created them."""
        await self._run_in_each_root(lambda root: _remove_response_file(root, token))

    async def _run_in_each_root(self, action: Callable[[Path], None]) -> None:
        failures = list[str]()
        timeouts = list[str]()
        for root in self.roots:
            try:
                await run_folder_io_in_thread(root, action, root)
            except OSError as error:
                reason = describe_write_error(error, root / WELL_KNOWN, optional=True)
                if isinstance(error, TimeoutError):
                    timeouts.append(f"{root}: {reason}")
                else:
                    failures.append(f"{root}: {reason}")
        if failures:
            raise ChallengeFailed(f"webroot {'; '.join(failures)}: {_PERMISSIONS_ADVICE}")
        raise_if_all_servers_failed(timeouts, len(self.roots))


def _write_response_file(root: Path, token: str, content: bytes) -> None:
    with _open_challenge_directory(root, create=True) as directory_fd:
        temporary_name = f".{token}.{os.urandom(4).hex()}"
        file_fd = os.open(temporary_name, _CREATE_FILE_FLAGS, _FILE_MODE, dir_fd=directory_fd)
        try:
            with os.fdopen(file_fd, "wb") as stream:
                os.fchmod(file_fd, _FILE_MODE)
                stream.write(content)
            os.rename(temporary_name, token, src_dir_fd=directory_fd, dst_dir_fd=directory_fd)
        except BaseException:
            os.unlink(temporary_name, dir_fd=directory_fd)
            raise


def _remove_response_file(root: Path, token: str) -> None:
    with suppress(FileNotFoundError), _open_challenge_directory(root, create=False) as directory_fd:
        os.unlink(token, dir_fd=directory_fd)


@contextmanager
def _open_challenge_directory(root: Path, *, create: bool) -> Iterator[int]:
    """Open the directory for responses, and yield its file descriptor.

    Symbolic links below the root are not followed: anyone who can write there could point one at this server's own
    directories.
    """
    directory_fd = os.open(root, _OPEN_DIRECTORY_FLAGS)
    try:
        for part in WELL_KNOWN.split("/"):
            if create:
                with suppress(FileExistsError):
                    os.mkdir(part, _DIRECTORY_MODE, dir_fd=directory_fd)
                    os.chmod(part, _DIRECTORY_MODE, dir_fd=directory_fd)
            child_fd = os.open(part, _OPEN_DIRECTORY_FLAGS | os.O_NOFOLLOW, dir_fd=directory_fd)
            os.close(directory_fd)
            directory_fd = child_fd
        yield directory_fd
    finally:
        os.close(directory_fd)
