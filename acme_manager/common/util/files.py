"""Reads files and replaces them atomically: a reader finds the old or the new content, even after a crash."""

from __future__ import annotations

import ctypes
import errno
import grp
import os
import pwd
import re
import shutil
import stat
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path
from shlex import quote
from typing import Any, BinaryIO, Self, cast

from acme_manager.common.portable.atomic_files import AtomicWriter
from acme_manager.common.portable.text_files import decode_text
from acme_manager.common.util.service_manager import is_in_container

DISK_FULL_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT})
_MAX_VALUE_FILE_BYTES = 65536  # for a file that holds a single value
_MFD_CLOEXEC = 1
_FILE_DESCRIPTOR_PATH = re.compile(r"/dev/(stdout|stderr|fd/\d+)|/proc/\w+/(task/\d+/)?fd/\d+")

PrivilegeContextFactory = Callable[[], AbstractContextManager[None]]
"""Returns a context in which this process has the privileges to access a file. Never await inside the context."""


@contextmanager
def open_for_atomic_replace(path: Path, privileges: PrivilegeContextFactory = nullcontext) -> Iterator[BinaryIO]:
    """Open a file, readable only by its owner, that atomically replaces `path` if the block succeeds.

    This function is for paths that a user has chosen, so symbolic links are followed. A special file, such as a pipe,
    is not replaced, and receives the content if the block succeeds. The path is accessed inside the `privileges`
    context.
    """
    with privileges():
        special_file = _open_special_file(path)
    if special_file is not None:
        with (
            _add_path_to_disk_full_error(path),
            special_file,
            _add_path_to_disk_full_error(Path(tempfile.gettempdir())),
            tempfile.TemporaryFile() as buffer_file,
        ):
            yield cast("BinaryIO", buffer_file)
            buffer_file.seek(0)
            with _add_path_to_disk_full_error(path):
                shutil.copyfileobj(buffer_file, special_file)
        return
    with privileges():
        while path.is_symlink():  # not `resolve`: a folder may be in another mount namespace (/proc/PID/root)
            path = path.parent / path.readlink()
        writer = AtomicWriter(path)
    try:
        with _add_path_to_disk_full_error(path):
            yield writer.file
            with privileges():
                writer.commit()
    finally:
        with privileges():
            writer.close()


@contextmanager
def _add_path_to_disk_full_error(path: Path) -> Iterator[None]:
    """Add the path to a disk-full error, because the error of a failed write has no file name."""
    try:
        yield
    except OSError as error:
        if error.errno in DISK_FULL_ERRNOS and error.filename is None:
            error.filename = str(path)
        raise


def is_replaced_when_written(path: Path) -> bool:
    """Return True if `open_for_atomic_replace` would replace an existing file, unlike a pipe or a descriptor."""
    return path.is_file() and not _FILE_DESCRIPTOR_PATH.fullmatch(str(path))


def _open_special_file(path: Path) -> BinaryIO | None:
    """Open a file that can't be replaced: a pipe, a device, or a descriptor like /dev/stdout. Return None otherwise.

    Raises OSError, also for a link that another user has put into a world-writable folder such as /tmp (proc(5)).
    """
    try:
        mode = path.stat().st_mode
    except FileNotFoundError:
        return None
    if stat.S_ISDIR(mode) or is_replaced_when_written(path):
        return None
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK)
    except OSError as error:
        if error.errno == errno.ENXIO and stat.S_ISFIFO(mode):
            raise OSError(error.errno, "no process is reading from this pipe", str(path)) from None
        raise
    os.set_blocking(descriptor, True)
    return os.fdopen(descriptor, "wb")


class ChildPathDescriptor:
    """A class attribute that evaluates to the path `name` inside the folder `path` of the instance."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, folder: Any, _: type) -> Path:
        return Path(folder.path, self._name)


def write_text_atomically(path: Path, text: str) -> None:
    """Replace a file with a text, readable only by its owner."""
    with open_for_atomic_replace(path) as file:
        file.write(text.encode())


def create_memory_file(name: str) -> int:
    """Create a file in memory, and return its descriptor, which child processes don't inherit. Raises OSError.

    This calls the C library, because portable builds of Python, such as conda-forge's, lack `os.memfd_create`.
    """
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _MFD_CLOEXEC)
    if descriptor < 0:
        error_number = ctypes.get_errno()
        raise OSError(error_number, os.strerror(error_number))
    return descriptor


class MemoryFiles:
    """Files in memory, for libraries and programs that accept secrets only from files.

    The files have no name on any disk, so no copy of a disk contains them. A program that inherits the `descriptors`
    finds the files at the same paths.
    """

    def __init__(self) -> None:
        self.descriptors: list[int] = []

    def create_file(self, content: bytes) -> str:
        """Create a file that exists until the block ends, and return its path."""
        descriptor = create_memory_file("acme-manager")
        self.descriptors.append(descriptor)
        with os.fdopen(descriptor, "wb", closefd=False) as file:
            file.write(content)
        return f"/proc/self/fd/{descriptor}"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        while self.descriptors:
            os.close(self.descriptors.pop())


def read_text_file(path: Path) -> str:
    """Return the text of a file in UTF-8, or in UTF-16 with a byte order mark. Raises OSError, TextEncodingError."""
    return decode_text(path.read_bytes())


def read_single_value_file(path: str | Path) -> str:
    """Return the text of a file that holds a single value, without a byte order mark or surrounding whitespace.

    Raises ValueError with the reason if the file can't be read.
    """
    try:
        with Path(path).open("rb") as file:
            content = file.read(_MAX_VALUE_FILE_BYTES + 1)
        if len(content) <= _MAX_VALUE_FILE_BYTES:
            return decode_text(content).replace("\r\n", "\n").strip()
    except OSError as error:
        raise ValueError(error.strerror) from None
    except ValueError:
        raise ValueError("it is not a text file in UTF-8") from None
    raise ValueError(f"it is larger than {_MAX_VALUE_FILE_BYTES >> 10} KiB")


def describe_error_without_errno(error: BaseException) -> str:
    """Return an error's message. An OS error becomes `FILE: reason`, without Python's `[Errno 2]` prefix."""
    if not isinstance(error, OSError) or not error.strerror:
        return str(error)
    return f"{error.filename}: {error.strerror}" if error.filename else error.strerror


def describe_read_error(error: OSError) -> str:
    """Describe why a file can't be read.

    If the file exists but access is denied, add the commands that grant access: root may have copied the file.
    """
    if not isinstance(error, PermissionError) or not os.path.exists(error.filename):  # noqa: PTH110 Path would raise
        user_suffix = f" by {get_user_name(os.geteuid())}" if isinstance(error, PermissionError) else ""
        return f"can't be read{user_suffix}: {error.strerror}"
    file = quote(str(error.filename))
    group = str(os.getegid())
    with suppress(KeyError):  # in a container, there may only be the number
        group = grp.getgrgid(os.getegid()).gr_name
    advice = f"as root, unless others need its group: chgrp {group} {file} && chmod g+r {file}"
    return f"can't be read: {error.strerror}; {advice}"


def describe_write_error(error: OSError, folder: Path, *, optional: bool = False) -> str:
    """Describe why a folder can't be written, with advice if the cause may be the sandbox of the systemd unit."""
    if error.errno != errno.EROFS:
        return str(error.strerror)
    if is_in_container():
        return f"{error.strerror} (mount a writable volume at {folder})"
    # An existing folder may belong to root. `chown` preserves the permissions of other users.
    name = quote(str(folder))
    ownership_command = "chown" if os.access(folder, os.F_OK) else "install -d -o"
    prefix = "-" if optional else ""  # with "-", the service also starts while the folder is missing
    edit_instruction = (
        f"systemctl edit acme-manager, write [Service] and in the next line ReadWritePaths={prefix}{name}"
    )
    advice = f"{ownership_command} {get_user_name(os.geteuid())} {name}; {edit_instruction}, and restart it"
    return f"{error.strerror} (if that is so for the service only, as root: {advice})"


def get_user_name(uid: int) -> str:
    """Return the name of a user, or the number if there is none, as in containers."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def build_program_search_path(environ: Mapping[str, str]) -> str:
    """Return PATH extended by the folders that cron omits: locally installed programs, and programs for root."""
    folders = environ.get("PATH", os.defpath).split(":")
    return ":".join(dict.fromkeys([*folders, "/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/sbin"]))


def get_file_fingerprints(*paths: str | Path | None) -> tuple[object, ...]:
    """Return a value that changes when any of the files changes. Skips empty paths, and follows symbolic links."""
    return tuple(_get_file_fingerprint(path) for path in paths if path)


def _get_file_fingerprint(path: str | Path) -> object:
    try:
        status = os.stat(path)  # noqa: PTH116 creating a Path takes longer than the system call
    except OSError:  # the file is being replaced
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
