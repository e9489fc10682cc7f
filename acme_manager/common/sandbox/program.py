"""Validates an external program, and creates the private copy that is executed.

The file is hashed while it is being copied, so swapping it after the check has no effect.
"""

from __future__ import annotations

import hashlib
import io
import os
import pwd
import stat
from collections.abc import Mapping
from pathlib import Path

import msgspec
import trio

from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.util.files import DISK_FULL_ERRNOS

RESOURCE_LIMIT_NAMES = ("as", "core", "cpu", "data", "fsize", "memlock", "nofile", "nproc", "stack")
"""The resource limits that can be set, named as in `prlimit` (setrlimit(2))."""

_MAX_PROGRAM_BYTES = 512 << 20
_COPY_CHUNK_BYTES = 1 << 20
CHANGE_TMPDIR_ADVICE = (
    "set TMPDIR to a writable directory that allows execution (for the service, in its file in /etc/default), then "
    "restart the service"
)
_MAX_SHEBANG_BYTES = 256  # Linux reads no more of the first line
# elf(5)
_ELF_MAGIC = b"\x7fELF"
_ELF_MACHINE_FIELD = slice(18, 20)
_COMPATIBLE_MACHINES = {b"\x3e\x00": b"\x03\x00", b"\xb7\x00": b"\x28\x00"}  # 32-bit programs on x86-64 and AArch64


class ProgramRefused(AcmeManagerError):
    """The program was not started, because its checksum does not match or it can't be executed."""


class ExternalProgram(msgspec.Struct, frozen=True, kw_only=True):
    """An external program to run, with its checksum, user and resource limits."""

    path: Path
    checksum: str | None = None  # SHA-256 in hex; None: not checked
    user: str = ""  # to run as; empty: the server's own user
    limits: Mapping[str, int] = {}  # by RESOURCE_LIMIT_NAMES, in the units of setrlimit(2)
    interpreter: tuple[str, ...] = ()  # command to start it with; empty: it is executed directly

    def look_up_run_as_user(self) -> pwd.struct_passwd | None:
        """Return the user to switch to; None if that is the current one. Raises ProgramRefused."""
        try:
            account = pwd.getpwnam(self.user) if self.user else None
        except KeyError:
            raise ProgramRefused(
                f"{self.path} can't be run as user '{self.user}': there is no such user; create the user, or "
                "configure an existing one"
            ) from None
        return account if account and account.pw_uid != os.geteuid() else None


def open_executable_file(path: Path) -> io.BufferedReader:
    """Open a regular file without blocking. Raises OSError and ProgramRefused."""
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)  # a FIFO would block until it has a writer
    try:
        file_stat = os.fstat(descriptor)
        if not stat.S_ISREG(file_stat.st_mode):
            raise ProgramRefused(f"{path} is not a regular file; configure the path of an executable file")
        if not file_stat.st_mode & 0o111:
            raise ProgramRefused(f"{path} is not executable (chmod +x)")
        if file_stat.st_size > _MAX_PROGRAM_BYTES:
            raise ProgramRefused(
                f"{path} is larger than {_MAX_PROGRAM_BYTES >> 20} MiB, the limit for external programs"
            )
        return os.fdopen(descriptor, "rb")
    except BaseException:
        os.close(descriptor)
        raise


def describe_why_not_executable(path: Path) -> str:
    """Return why the kernel can't execute a file; empty if it can. Raises OSError if the file can't be read."""
    try:
        with open_executable_file(path) as source:
            _validate_executable_header(path, source.read(_MAX_SHEBANG_BYTES))
    except ProgramRefused as error:
        return str(error)
    return ""


def copy_and_verify_program(program: ExternalProgram, folder: Path) -> tuple[Path, Path]:
    """Copy the program into `folder`, next to an empty working folder, and return both paths. Raises ProgramRefused.

    Runs in a Trio worker thread. Only the program's user, or that user's group, can read the copy.
    """
    copy = folder / program.path.name
    work_dir = folder / f"{program.path.name}.work"
    account = program.look_up_run_as_user()
    try:
        if not program.interpreter and os.statvfs(folder).f_flag & os.ST_NOEXEC:
            raise ProgramRefused(
                f"{program.path} can't be run: programs are copied to {folder.parent}, which is mounted noexec; "
                f"{CHANGE_TMPDIR_ADVICE}"
            )
        actual_checksum = _copy_and_hash_program(program, copy)
        copy.chmod(0o500)
        work_dir.mkdir(0o700)
        if account:
            for path, mode in ((folder, 0o710), (copy, 0o550)):
                os.chown(path, -1, account.pw_gid)
                path.chmod(mode)
            os.chown(work_dir, account.pw_uid, account.pw_gid)
    except OSError as error:
        as_user = f" as user '{program.user}'" if account else ""
        reason = str(error.strerror or error)
        if error.errno in DISK_FULL_ERRNOS:
            reason += f": free up space in {folder.parent}, where programs are copied before they run"
        raise ProgramRefused(f"{program.path} can't be run{as_user}: {reason}") from error
    if program.checksum is not None and actual_checksum != program.checksum.lower():
        raise ProgramRefused(
            f"{program.path} does not match its checksum: its SHA-256 is {actual_checksum}, the configuration has "
            f"{program.checksum.lower()}; if you changed the file, update the configured checksum"
        )
    return copy, work_dir


def _copy_and_hash_program(program: ExternalProgram, copy: Path) -> str:
    """Copy the program and return the SHA-256 of the copy. Can be cancelled in the middle of a large file."""
    digest = hashlib.sha256()
    copied = 0
    with open_executable_file(program.path) as source, copy.open("xb") as target:
        while chunk := source.read(_COPY_CHUNK_BYTES):
            trio.from_thread.check_cancelled()
            if not copied and not program.interpreter:
                _validate_executable_header(program.path, chunk)
            digest.update(chunk)
            copied += target.write(chunk)
            if copied > _MAX_PROGRAM_BYTES:  # the file may grow while it is read
                raise ProgramRefused(
                    f"{program.path} is larger than {_MAX_PROGRAM_BYTES >> 20} MiB, the limit for external programs"
                )
    if not copied:
        raise ProgramRefused(f"{program.path} is empty")
    return digest.hexdigest()


def _validate_executable_header(path: Path, head: bytes) -> None:
    """Raise ProgramRefused unless the kernel can execute a file that begins with `head`.

    The kernel's own error would be lost, because `prlimit` passes rejected files to a shell.
    """
    if head.startswith(_ELF_MAGIC):
        with Path("/proc/self/exe").open("rb") as own_executable:
            own_machine = own_executable.read(20)[_ELF_MACHINE_FIELD]
        if head[_ELF_MACHINE_FIELD] not in {own_machine, _COMPATIBLE_MACHINES.get(own_machine)}:
            raise ProgramRefused(
                f"{path} is built for a different CPU architecture; install a build for this machine (see uname -m)"
            )
        return
    line = head[:_MAX_SHEBANG_BYTES].partition(b"\n")[0]
    if not line.startswith(b"#!"):
        raise ProgramRefused(
            f"{path} is neither a Linux executable nor a script: a script needs a first line such as #!/bin/sh"
        )
    if line.endswith(b"\r"):
        raise ProgramRefused(f"{path} has Windows line endings; convert it with dos2unix")
    words = line[2:].split(maxsplit=1)
    if not words or not os.access(words[0], os.X_OK):
        interpreter = words[0].decode(errors="replace") if words else ""
        raise ProgramRefused(
            f"{path} can't be run: its first line names the interpreter '{interpreter}', which is missing"
            "; install the interpreter, or correct that line"
        )
