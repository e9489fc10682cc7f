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

STDERR_KEPT = 8192  # only the end of standard error is kept
_PIPE_PATIENCE = 1.0  # starts once every process that could hold the pipes is dead
_TIDY_SECONDS = 10.0
# No program may be started while a copy is open for writing: it would briefly inherit the descriptor, and the kernel
# refuses to execute a file that anyone has open for writing (ETXTBSY).
_starting = trio.Lock()
_files = trio.CapacityLimiter(4)


class OutputTooLarge(AcmeManagerError):
    """The program exceeded the limit for its standard output, and was killed."""


@attrs.frozen
class Completed:
    """A program's exit status and output. A negative `returncode` is the killing signal; `stderr` has only the end."""

    returncode: int
    stdout: bytes = attrs.field(repr=False)
    stderr: bytes = attrs.field(repr=False)


def trouble() -> str:
    """Return why this host can't run sandboxed programs, or "" if it can."""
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

    To limit the time, use a cancel scope around the call; stopping the program may take `grace_seconds` more.

    `env` is the program's whole environment, apart from `PATH` and `LANG`. Raises ProgramRefused, and
    ProgramOutputTooLarge if stdout exceeds `output_limit` bytes. Only the last MAX_STDERR_BYTES of stderr are kept.
    """
    markers = _marks()
    marker = markers[next(_RUNS) % len(markers)]  # unique among the current runs
    async with _own_folder() as folder, _nothing_left(marker, program), background() as nursery:
        async with _starting:
            copy, work_dir = await trio.to_thread.run_sync(checked_copy, program, folder, limiter=_files)
            # A core file would contain the secrets in the environment.
            limits = {"core": 0, **program.limits, "msgqueue": marker}
            options = [f"--{name}={value}:{value}" for name, value in limits.items()]
            command = [_prlimit(), *options, "--", *program.interpreter, str(copy), *arguments]
            process = await _start(nursery, program, command, stdin, env, work_dir, grace)
        output = _Output(process, program, output_limit)
        nursery.start_soon(output.drain)
        returncode = await process.wait()
        _signal_group(process, signal.SIGKILL)
        await _end_strays(marker)
        with trio.move_on_after(_PIPE_PATIENCE):
            await output.drained.wait()
    return Completed(returncode, bytes(output.stdout), bytes(output.stderr))


async def refusal(program: Program) -> str:
    """Return why a program would be refused, without starting it; "" if it would start."""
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
            surviving_pids = await _end_strays(mark)
            if surviving_pids:
                _log.error(
                    "can't kill the leftover processes of an external program; kill them manually",
                    program=str(program.path),
                    pids=surviving_pids,
                )


@asynccontextmanager
async def _own_folder() -> AsyncIterator[Path]:
    """Yield a private temporary folder for the program's copy and working folder. Raises ProgramRefused."""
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
    for parent, names, _ in os.walk(folder):  # the program may have removed its own access to folders
        for name in names:
            with suppress(OSError):
                Path(parent, name).chmod(0o700, follow_symlinks=False)
    shutil.rmtree(folder, ignore_errors=True)
    if folder.exists():
        _log.error(
            "can't remove the temporary directory of an external program; delete it manually", folder=str(folder)
        )


def _prlimit() -> str:
    path = shutil.which("prlimit")
    if path is None:
        raise ProgramRefused(trouble())
    return path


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

    async def terminate_then_kill(process: trio.Process) -> None:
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
                deliver_cancel=terminate_then_kill,
                **_identity(program),
            )
        )
    except (OSError, ValueError) as error:
        as_user = f" as user '{program.user}', which requires the server to run as root" if program.user else ""
        raise ProgramRefused(f"{program.path} can't be run{as_user}: {error}") from error
    return process


def _identity(program: Program) -> dict[str, object]:
    """Return the subprocess options for the program's user, with all of that user's groups and none of the caller's."""
    account = program.account()
    if account is None:
        return {}
    groups = os.getgrouplist(account.pw_name, account.pw_gid)
    return {"user": account.pw_uid, "group": account.pw_gid, "extra_groups": groups}


class _Output:
    """Reads a program's output until every process has closed its end of the pipes."""

    def __init__(self, process: trio.Process, program: Program, most: int) -> None:
        self.stdout = bytearray()
        self.stderr = bytearray()
        self.drained = trio.Event()
        self._process = process
        self._program = program
        self._most = most

    async def drain(self) -> None:
        """Read both pipes until they are closed. Raises ProgramOutputTooLarge."""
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
# a marker: the value of one resource limit is unique to the run. Because this process is their subreaper, they become
# its children when their own parents die.
_PR_SET_CHILD_SUBREAPER = 36  # linux/prctl.h
_LIMIT = "Max msgqueue size"  # in /proc/<pid>/limits; nothing here uses POSIX message queues
_USUAL = 819_200  # the kernel's default; markers are below it
_FEWEST = 256
_RUNS = itertools.count()
_PATIENCE = 2.0
_ROUNDS_AT_ONCE = 20
_PAUSE = 0.001


def _marks() -> range:
    """Return limit values that no process has by default. Without root, they can't exceed the current hard limit."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_MSGQUEUE)
    upper_bound = _USUAL if hard_limit == resource.RLIM_INFINITY else min(hard_limit, _USUAL)
    return range(upper_bound // 2, upper_bound)


def become_subreaper() -> None:
    """Adopt all orphaned descendants of this process from now on (prctl(2))."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


async def _end_strays(mark: int) -> list[int]:
    """Kill all processes with the marker. Return the IDs of any that survive for _KILL_TIMEOUT_SECONDS.

    This takes several rounds, because the children of a killed process become children of this process.
    """
    deadline = trio.current_time() + _PATIENCE
    rounds = 0
    while pids := [pid for pid in _children() if _has_mark(pid, mark)]:
        for pid in pids:
            _end(pid)
        rounds += 1
        if rounds % _ROUNDS_AT_ONCE == 0:
            if trio.current_time() > deadline:
                return pids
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
