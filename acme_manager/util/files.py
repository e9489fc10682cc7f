"""Files that are replaced as a whole: whoever reads one finds its old content or the new, also after a crash."""

from __future__ import annotations

import errno
import grp
import os
import pwd
import re
import shutil
import stat
import tempfile
from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path
from shlex import quote
from typing import Any, BinaryIO, Self, cast

DISK_FULL = frozenset({errno.ENOSPC, errno.EDQUOT})
_LARGEST = 65536  # bytes of a file with a single value
_LONGEST_NAME = 50  # characters of it in that of the file beside it
_OPEN_FILE = re.compile(r"/dev/(stdout|stderr|fd/\d+)|/proc/\w+/(task/\d+/)?fd/\d+")

Rights = Callable[[], AbstractContextManager[None]]
"""Returns a context in which this process may use a file. Nothing must be awaited there."""


@contextmanager
def replacement(path: Path, rights: Rights = nullcontext) -> Iterator[BinaryIO]:
    """Open a file, readable only by its owner, which takes the place of the one at the path if the block succeeds.

    A program that is killed meanwhile leaves `.NAME.….new` beside it. Links are followed. What is no ordinary file, as
    a pipe, stays, and gets the content if the block succeeds. `rights` are those with which the path is used.
    """
    with rights():
        into = _open_special(path)
    if into is not None:
        with _naming(path), into, _naming(Path(tempfile.gettempdir())), tempfile.TemporaryFile() as kept:
            yield cast("BinaryIO", kept)
            kept.seek(0)
            with _naming(path):
                shutil.copyfileobj(kept, into)
        return
    with rights():
        while path.is_symlink():  # not `resolve`: a folder may be in another mount namespace (/proc/PID/root)
            path = path.parent / path.readlink()
        name = f".{path.name[:_LONGEST_NAME]}."
        try:
            opened = tempfile.NamedTemporaryFile(dir=path.parent, prefix=name, suffix=".new", delete=False)  # noqa: SIM115
        except OSError as error:
            error.filename = str(path)  # the temporary name means nothing to the user
            raise
    with _naming(path), opened as file:
        new = Path(file.name)
        try:
            yield cast("BinaryIO", file)
            file.flush()
            os.fsync(file.fileno())
            with rights():
                new.replace(path)
        finally:
            with rights():
                new.unlink(missing_ok=True)


@contextmanager
def _naming(path: Path) -> Iterator[None]:
    """Have the error say where space is lacking, which that of a write does not."""
    try:
        yield
    except OSError as error:
        if error.errno in DISK_FULL and error.filename is None:
            error.filename = str(path)
        raise


def _open_special(path: Path) -> BinaryIO | None:
    """Open what can't be replaced: a pipe, a device, or an open file like /dev/stdout. None if it is something else.

    Raises OSError, also for a link that somebody else has put into a folder for everybody, such as /tmp (proc(5)).
    """
    try:
        mode = path.stat().st_mode
    except FileNotFoundError:
        return None
    if stat.S_ISDIR(mode) or (stat.S_ISREG(mode) and not _OPEN_FILE.fullmatch(str(path))):
        return None
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK)
    except OSError as error:
        if error.errno == errno.ENXIO and stat.S_ISFIFO(mode):
            raise OSError(error.errno, "no process is reading from this pipe", str(path)) from None
        raise
    os.set_blocking(descriptor, True)
    return os.fdopen(descriptor, "wb")


class Inside:
    """The path of what has this name in the folder of an object, its `path`: an attribute of a class."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, folder: Any, _: type) -> Path:
        return Path(folder.path, self._name)


def replace_text(path: Path, text: str) -> None:
    """Replace a file with a text, readable only by its owner."""
    with replacement(path) as file:
        file.write(text.encode())


class MemoryFiles:
    """Files in memory, for libraries and programs that take secrets only from files.

    They have no name on any disk, so no copy of one has them. A program that inherits the `descriptors` finds the files
    at the same paths.
    """

    def __init__(self) -> None:
        self.descriptors: list[int] = []

    def add(self, content: bytes) -> str:
        """Keep another one until the block ends, and return its path."""
        descriptor = os.memfd_create("acme-manager")
        self.descriptors.append(descriptor)
        with os.fdopen(descriptor, "wb", closefd=False) as file:
            file.write(content)
        return f"/proc/self/fd/{descriptor}"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        while self.descriptors:
            os.close(self.descriptors.pop())


def in_utf8(content: bytes) -> bytes:
    """Return a text file's content in UTF-8: PowerShell and some editors save UTF-16, and mark it. Else as it is.

    Raises UnicodeDecodeError.
    """
    return content.decode("utf-16").encode() if content[:2] in {BOM_UTF16_LE, BOM_UTF16_BE} else content


def read_text(path: Path) -> str:
    """Return the text of a file in UTF-8 or marked UTF-16. Raises OSError and UnicodeDecodeError."""
    return in_utf8(path.read_bytes()).decode("utf-8-sig")


def read_value(path: str | Path) -> str:
    """Return the text of a file that has a single value, without what editors put around it.

    Raises ValueError, which says why it can't be read.
    """
    try:
        with Path(path).open("rb") as file:
            content = file.read(_LARGEST + 1)
        if len(content) <= _LARGEST:
            return in_utf8(content).decode("utf-8-sig").replace("\r\n", "\n").strip()
    except OSError as error:
        raise ValueError(error.strerror) from None
    except ValueError:
        raise ValueError("it is not a text file in UTF-8") from None
    raise ValueError(f"it is larger than {_LARGEST >> 10} KiB")


def unreadable(error: OSError) -> str:
    """Return what to say of a file that can't be read, with the remedy if it is there: root may have copied it."""
    if not isinstance(error, PermissionError) or not os.path.exists(error.filename):  # noqa: PTH110 Path would raise
        who = f" by {user_name(os.geteuid())}" if isinstance(error, PermissionError) else ""
        return f"can't be read{who}: {error.strerror}"
    file, group = quote(str(error.filename)), str(os.getegid())
    with suppress(KeyError):  # in a container, there may only be the number
        group = grp.getgrgid(os.getegid()).gr_name
    how = f"as root, unless others need its group: chgrp {group} {file} && chmod g+r {file}"
    return f"can't be read: {error.strerror}; {how}"


def why_not_written(error: OSError, folder: Path, *, optional: bool = False) -> str:
    """Return why nothing can be written to a folder, with the remedy if that may be due to the limits of a service."""
    if error.errno != errno.EROFS:
        return str(error.strerror)
    # One that exists may be root's, and keeps the rights of others. With "-", the service also starts while it is away.
    name, make = quote(str(folder)), "chown" if os.access(folder, os.F_OK) else "install -d -o"
    edit = f"systemctl edit acme-manager, write [Service] and in the next line ReadWritePaths={'-' * optional}{name}"
    how = f"{make} {user_name(os.geteuid())} {name}; {edit}, and restart it"
    return f"{error.strerror} (if that is so for the service only, as root: {how})"


def user_name(uid: int) -> str:
    """Return the name of a user, or the number if there is none, as in containers."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def search_path(environ: Mapping[str, str]) -> str:
    """Return a PATH that also has what cron leaves out: programs that people have added, and those for root."""
    given = environ.get("PATH", os.defpath).split(":")
    return ":".join(dict.fromkeys([*given, "/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/sbin"]))


def state_of_files(*names: str | Path | None) -> tuple[object, ...]:
    """Return what changes with files, of those that are given; links are followed."""
    return tuple(_state(Path(name)) for name in names if name)


def _state(path: Path) -> object:
    try:
        state = path.stat()
    except OSError:  # it is being replaced
        return None
    return state.st_ino, state.st_size, state.st_mtime_ns, state.st_ctime_ns
