"""Runs an external program with its own session, working folder, environment, descriptors and resource limits.

Linux only, like the rest of the server: it needs /proc, and `prlimit` from util-linux.
"""

from __future__ import annotations

import ctypes
import itertools
import os
import resource
import shutil
import signal
import subprocess
import tempfile
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import attrs
import structlog
import trio

from acme_manager.errors import AcmeManagerError
from acme_manager.sandbox.program import ANOTHER_FOLDER, Program, ProgramRefused, checked_copy
from acme_manager.util.concurrency import background

_log = structlog.get_logger(__name__)

STDERR_KEPT = 8192  # the last bytes of standard error
_PIPE_PATIENCE = 1.0  # seconds for the pipes to close once every process that could hold them is dead
_TIDY_SECONDS = 10.0
# No program may be started while a copy is open for writing: it would briefly inherit the descriptor, and the kernel
# refuses to execute a file that anyone has open for writing (ETXTBSY).
_starting = trio.Lock()
_files = trio.CapacityLimiter(4)


class OutputTooLarge(AcmeManagerError):
    """The program wrote more than we are willing to hold, and was killed."""


@attrs.frozen
class Completed:
    """How the program ended. A negative `returncode` is the signal that killed it; `stderr` has only the end."""

    returncode: int
    stdout: bytes = attrs.field(repr=False)
    stderr: bytes = attrs.field(repr=False)


def trouble() -> str:
    """Return why this host can't run programs in this way; empty if it can."""
    if shutil.which("prlimit") is None:
        return "plugins need the program prlimit, which is missing; install the package util-linux"
    if len(_marks()) < _FEWEST:
        return (
            f"to run plugins, the limit RLIMIT_MSGQUEUE of this process must be at least {2 * _FEWEST} bytes; raise "
            "LimitMSGQUEUE= in the systemd unit"
        )
    if not Path(f"/proc/self/task/{os.getpid()}/children").exists():
        return "to run plugins, /proc must be mounted and list child processes (kernel option CONFIG_PROC_CHILDREN)"
    return ""


async def run_confined(
    program: Program,
    arguments: Sequence[str],
    *,
    env: Mapping[str, str],
    stdin: bytes = b"",
    output_limit: int = 1 << 20,
    grace: float = 2.0,
) -> Completed:
    """Run a program to completion.

    To limit the time, use a cancel scope around the call; ending the program may take `grace` seconds more.

    `env` is its whole environment, apart from `PATH` and `LANG`. Raises ProgramRefused, and OutputTooLarge if stdout
    exceeds `output_limit` bytes. Only the last STDERR_KEPT bytes of stderr are kept.
    """
    marks = _marks()
    mark = marks[next(_RUNS) % len(marks)]  # no other current run has it
    async with _own_folder() as folder, _nothing_left(mark, program), background() as nursery:
        async with _starting:
            copy, work = await trio.to_thread.run_sync(checked_copy, program, folder, limiter=_files)
            # A core file would contain the secrets in the environment.
            limits = {"core": 0, **program.limits, "msgqueue": mark}
            options = [f"--{name}={value}:{value}" for name, value in limits.items()]
            command = [_prlimit(), *options, "--", *program.interpreter, str(copy), *arguments]
            process = await _start(nursery, program, command, stdin, env, work, grace)
        output = _Output(process, program, output_limit)
        nursery.start_soon(output.drain)
        returncode = await process.wait()
        _signal_group(process, signal.SIGKILL)
        await _end_strays(mark)
        with trio.move_on_after(_PIPE_PATIENCE):
            await output.drained.wait()
    return Completed(returncode, bytes(output.stdout), bytes(output.stderr))


async def refusal(program: Program) -> str:
    """Return why a program would not be started, without starting it; empty if it would."""
    try:
        _prlimit()
        async with _own_folder() as folder, _starting:
            await trio.to_thread.run_sync(checked_copy, program, folder, limiter=_files)
    except ProgramRefused as error:
        return str(error)
    return ""


@asynccontextmanager
async def _nothing_left(mark: int, program: Program) -> AsyncIterator[None]:
    try:
        yield
    finally:
        with trio.move_on_after(_TIDY_SECONDS, shield=True):
            left = await _end_strays(mark)
            if left:
                _log.error(
                    "can't kill the leftover processes of an external program; kill them manually",
                    program=str(program.path),
                    pids=left,
                )


@asynccontextmanager
async def _own_folder() -> AsyncIterator[Path]:
    """Create a folder that only we can change, for the copy and the program's working folder. Raises ProgramRefused."""
    create = partial(tempfile.mkdtemp, prefix="acme-manager-run-")
    try:
        folder = Path(await trio.to_thread.run_sync(create, limiter=_files))
    except OSError as error:
        raise ProgramRefused(
            f"can't create a temporary directory to run the program in: {error}; {ANOTHER_FOLDER}"
        ) from error
    try:
        yield folder
    finally:
        with trio.CancelScope(shield=True):  # takes limited time: no process is left that could keep writing
            await trio.to_thread.run_sync(_remove, folder, limiter=_files)


def _remove(folder: Path) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    if not folder.exists():
        return
    for inner, names, _ in os.walk(folder):  # folders to which the program denied itself, and so us, access
        for name in names:
            with suppress(OSError):
                Path(inner, name).chmod(0o700, follow_symlinks=False)
    shutil.rmtree(folder, ignore_errors=True)
    if folder.exists():
        _log.error(
            "can't remove the temporary directory of an external program; delete it manually", folder=str(folder)
        )


def _prlimit() -> str:
    found = shutil.which("prlimit")
    if found is None:
        raise ProgramRefused(trouble())
    return found


async def _start(
    nursery: trio.Nursery,
    program: Program,
    command: Sequence[str],
    stdin: bytes,
    env: Mapping[str, str],
    work: Path,
    grace: float,
) -> trio.Process:
    become_subreaper()

    async def stop(process: trio.Process) -> None:
        _signal_group(process, signal.SIGTERM)
        await trio.sleep(grace)
        _signal_group(process, signal.SIGKILL)

    try:
        process: trio.Process = await nursery.start(
            partial(
                trio.run_process,
                list(command),
                stdin=stdin,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                check=False,
                cwd=work,
                env={"PATH": os.environ.get("PATH", os.defpath), "LANG": os.environ.get("LANG", "C.UTF-8"), **env},
                start_new_session=True,
                umask=0o077,
                deliver_cancel=stop,
                **_identity(program),
            )
        )
    except (OSError, ValueError) as error:
        as_user = f" as user '{program.user}', which requires the server to run as root" if program.user else ""
        raise ProgramRefused(f"{program.path} can't be run{as_user}: {error}") from error
    return process


def _identity(program: Program) -> dict[str, object]:
    """Return the user to run the program as, with all of that user's groups and none of ours."""
    account = program.account()
    if account is None:
        return {}
    groups = os.getgrouplist(account.pw_name, account.pw_gid)
    return {"user": account.pw_uid, "group": account.pw_gid, "extra_groups": groups}


class _Output:
    """Reads a program's output until every process has closed its end of the pipes."""

    def __init__(self, process: trio.Process, program: Program, most: int) -> None:
        self.stdout, self.stderr, self.drained = bytearray(), bytearray(), trio.Event()
        self._process, self._program, self._most = process, program, most

    async def drain(self) -> None:
        """Read both pipes until they are closed. Raises OutputTooLarge."""
        assert self._process.stdout is not None
        assert self._process.stderr is not None
        async with self._process.stdout, self._process.stderr, trio.open_nursery() as nursery:
            nursery.start_soon(self._read_all, self._process.stdout)
            nursery.start_soon(self._read_end, self._process.stderr)
        self.drained.set()

    async def _read_all(self, pipe: trio.abc.ReceiveStream) -> None:
        async for chunk in pipe:
            self.stdout.extend(chunk)
            if len(self.stdout) > self._most:
                raise OutputTooLarge(f"{self._program.path} wrote more than {self._most} bytes to its standard output")

    async def _read_end(self, pipe: trio.abc.ReceiveStream) -> None:
        async for chunk in pipe:
            self.stderr.extend(chunk)
            del self.stderr[:-STDERR_KEPT]


def _signal_group(process: trio.Process, number: int) -> None:
    with suppress(ProcessLookupError, PermissionError):  # PermissionError: only a zombie is left
        os.killpg(process.pid, number)


# A program may leave processes behind, even in another session and without a parent. Every descendant of a run inherits
# a mark: the value of one resource limit is unique to the run. And because this process is their subreaper, they become
# its children when their own parents die.
_PR_SET_CHILD_SUBREAPER = 36  # linux/prctl.h
_LIMIT = "Max msgqueue size"  # in /proc/<pid>/limits; for POSIX message queues, which nothing here uses
_USUAL = 819_200  # bytes, the kernel's default; marks are below it
_FEWEST = 256  # marks
_RUNS = itertools.count()
_PATIENCE = 2.0  # seconds
_ROUNDS_AT_ONCE = 20
_PAUSE = 0.001


def _marks() -> range:
    """Return values that no process has by default. Without root, they can't exceed the current limit."""
    _, most = resource.getrlimit(resource.RLIMIT_MSGQUEUE)
    top = _USUAL if most == resource.RLIM_INFINITY else min(most, _USUAL)
    return range(top // 2, top)


def become_subreaper() -> None:
    """Adopt all orphans among our descendants from now on (prctl(2))."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


async def _end_strays(mark: int) -> list[int]:
    """Kill all processes with the mark. Returns the process IDs of any that are still alive after some seconds.

    This takes several rounds, because a process that dies hands its children to us.
    """
    give_up, rounds = trio.current_time() + _PATIENCE, 0
    while found := [pid for pid in _children() if _has_mark(pid, mark)]:
        for pid in found:
            _end(pid)
        rounds += 1
        if rounds % _ROUNDS_AT_ONCE == 0:
            if trio.current_time() > give_up:
                return found
            await trio.sleep(_PAUSE)
    return []


def _end(pid: int) -> None:
    # Kill the whole group at once: a process that keeps forking and exiting would be gone before the signal arrives.
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(os.getpgid(pid), signal.SIGKILL)
    with suppress(ProcessLookupError, PermissionError):
        os.kill(pid, signal.SIGKILL)
    with suppress(ChildProcessError):
        os.waitpid(pid, os.WNOHANG)


def _children() -> Iterator[int]:
    for task in Path("/proc/self/task").iterdir():
        with suppress(OSError):
            yield from map(int, (task / "children").read_text().split())


def _has_mark(pid: int, mark: int) -> bool:
    with suppress(OSError):
        for line in Path(f"/proc/{pid}/limits").read_text().splitlines():
            if line.startswith(_LIMIT):
                return line.split()[3] == str(mark)
    return False
