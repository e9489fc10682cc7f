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

from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.sandbox.program import (
    CHANGE_TMPDIR_ADVICE,
    ExternalProgram,
    ProgramRefused,
    copy_and_verify_program,
)
from acme_manager.common.util.concurrency import run_in_background

_log = structlog.get_logger(__name__)

MAX_STDERR_BYTES = 8192  # only the end of standard error is kept
_PIPE_CLOSE_TIMEOUT_SECONDS = 1.0  # starts once every process that could hold the pipes is dead
_CLEANUP_TIMEOUT_SECONDS = 10.0
# No program may be started while a copy is open for writing: it would briefly inherit the descriptor, and the kernel
# refuses to execute a file that anyone has open for writing (ETXTBSY).
_start_lock = trio.Lock()
_file_thread_limiter = trio.CapacityLimiter(4)


class ProgramOutputTooLarge(AcmeManagerError):
    """The program exceeded the limit for its standard output, and was killed."""


@attrs.frozen
class CompletedProgram:
    """A program's exit status and output. A negative `returncode` is the killing signal; `stderr` has only the end."""

    returncode: int
    stdout: bytes = attrs.field(repr=False)
    stderr: bytes = attrs.field(repr=False)


def describe_missing_sandbox_requirement() -> str:
    """Return why this host can't run sandboxed programs, or "" if it can."""
    if shutil.which("prlimit") is None:
        return "plugins need the program prlimit, which is missing; install the package util-linux"
    if len(_get_available_rlimit_markers()) < _MIN_MARKERS:
        return (
            f"to run plugins, the limit RLIMIT_MSGQUEUE of this process must be at least {2 * _MIN_MARKERS} bytes; "
            "raise LimitMSGQUEUE= in the systemd unit"
        )
    if not Path(f"/proc/self/task/{os.getpid()}/children").exists():
        return "to run plugins, /proc must be mounted and list child processes (kernel option CONFIG_PROC_CHILDREN)"
    return ""


async def run_sandboxed_program(
    program: ExternalProgram,
    arguments: Sequence[str],
    *,
    env: Mapping[str, str],
    stdin: bytes = b"",
    output_limit: int = 1 << 20,
    grace_seconds: float = 2.0,
) -> CompletedProgram:
    """Run a program to completion.

    To limit the time, use a cancel scope around the call; stopping the program may take `grace_seconds` more.

    `env` is the program's whole environment, apart from `PATH` and `LANG`. Raises ProgramRefused, and
    ProgramOutputTooLarge if stdout exceeds `output_limit` bytes. Only the last MAX_STDERR_BYTES of stderr are kept.
    """
    markers = _get_available_rlimit_markers()
    marker = markers[next(_RUN_COUNTER) % len(markers)]  # unique among the current runs
    async with (
        _create_private_temp_folder() as folder,
        _kill_leftover_processes_on_exit(marker, program),
        run_in_background() as nursery,
    ):
        async with _start_lock:
            copy, work_dir = await trio.to_thread.run_sync(
                copy_and_verify_program, program, folder, limiter=_file_thread_limiter
            )
            # A core file would contain the secrets in the environment.
            limits = {"core": 0, **program.limits, "msgqueue": marker}
            options = [f"--{name}={value}:{value}" for name, value in limits.items()]
            command = [_find_prlimit_executable(), *options, "--", *program.interpreter, str(copy), *arguments]
            process = await _start_sandboxed_process(nursery, program, command, stdin, env, work_dir, grace_seconds)
        output = _ProcessOutputCollector(process, program, output_limit)
        nursery.start_soon(output.drain_pipes)
        returncode = await process.wait()
        _signal_process_group(process, signal.SIGKILL)
        await _kill_marked_processes(marker)
        with trio.move_on_after(_PIPE_CLOSE_TIMEOUT_SECONDS):
            await output.drained.wait()
    return CompletedProgram(returncode, bytes(output.stdout), bytes(output.stderr))


async def describe_why_program_cannot_start(program: ExternalProgram) -> str:
    """Return why a program would be refused, without starting it; "" if it would start."""
    try:
        _find_prlimit_executable()
        async with _create_private_temp_folder() as folder, _start_lock:
            await trio.to_thread.run_sync(copy_and_verify_program, program, folder, limiter=_file_thread_limiter)
    except ProgramRefused as error:
        return str(error)
    return ""


@asynccontextmanager
async def _kill_leftover_processes_on_exit(marker: int, program: ExternalProgram) -> AsyncIterator[None]:
    try:
        yield
    finally:
        with trio.move_on_after(_CLEANUP_TIMEOUT_SECONDS, shield=True):
            surviving_pids = await _kill_marked_processes(marker)
            if surviving_pids:
                _log.error(
                    "can't kill the leftover processes of an external program; kill them manually",
                    program=str(program.path),
                    pids=surviving_pids,
                )


@asynccontextmanager
async def _create_private_temp_folder() -> AsyncIterator[Path]:
    """Yield a private temporary folder for the program's copy and working folder. Raises ProgramRefused."""
    create = partial(tempfile.mkdtemp, prefix="acme-manager-run-")
    try:
        folder = Path(await trio.to_thread.run_sync(create, limiter=_file_thread_limiter))
    except OSError as error:
        raise ProgramRefused(
            f"can't create a temporary directory to run the program in: {error}; {CHANGE_TMPDIR_ADVICE}"
        ) from error
    try:
        yield folder
    finally:
        with trio.CancelScope(shield=True):  # takes limited time: no process is left that could keep writing
            await trio.to_thread.run_sync(_force_remove_folder, folder, limiter=_file_thread_limiter)


def _force_remove_folder(folder: Path) -> None:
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


def _find_prlimit_executable() -> str:
    path = shutil.which("prlimit")
    if path is None:
        raise ProgramRefused(describe_missing_sandbox_requirement())
    return path


async def _start_sandboxed_process(
    nursery: trio.Nursery,
    program: ExternalProgram,
    command: Sequence[str],
    stdin: bytes,
    env: Mapping[str, str],
    work_dir: Path,
    grace_seconds: float,
) -> trio.Process:
    become_subreaper()

    async def terminate_then_kill(process: trio.Process) -> None:
        _signal_process_group(process, signal.SIGTERM)
        await trio.sleep(grace_seconds)
        _signal_process_group(process, signal.SIGKILL)

    try:
        process: trio.Process = await nursery.start(
            partial(
                trio.run_process,
                list(command),
                stdin=stdin,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                check=False,
                cwd=work_dir,
                env={"PATH": os.environ.get("PATH", os.defpath), "LANG": os.environ.get("LANG", "C.UTF-8"), **env},
                start_new_session=True,
                umask=0o077,
                deliver_cancel=terminate_then_kill,
                **_build_run_as_user_options(program),
            )
        )
    except (OSError, ValueError) as error:
        as_user = f" as user '{program.user}', which requires the server to run as root" if program.user else ""
        raise ProgramRefused(f"{program.path} can't be run{as_user}: {error}") from error
    return process


def _build_run_as_user_options(program: ExternalProgram) -> dict[str, object]:
    """Return the subprocess options for the program's user, with all of that user's groups and none of the caller's."""
    account = program.look_up_run_as_user()
    if account is None:
        return {}
    groups = os.getgrouplist(account.pw_name, account.pw_gid)
    return {"user": account.pw_uid, "group": account.pw_gid, "extra_groups": groups}


class _ProcessOutputCollector:
    """Reads a program's output until every process has closed its end of the pipes."""

    def __init__(self, process: trio.Process, program: ExternalProgram, max_stdout_bytes: int) -> None:
        self.stdout = bytearray()
        self.stderr = bytearray()
        self.drained = trio.Event()
        self._process = process
        self._program = program
        self._max_stdout_bytes = max_stdout_bytes

    async def drain_pipes(self) -> None:
        """Read both pipes until they are closed. Raises ProgramOutputTooLarge."""
        assert self._process.stdout is not None
        assert self._process.stderr is not None
        async with self._process.stdout, self._process.stderr, trio.open_nursery() as nursery:
            nursery.start_soon(self._collect_stdout, self._process.stdout)
            nursery.start_soon(self._collect_stderr_tail, self._process.stderr)
        self.drained.set()

    async def _collect_stdout(self, pipe: trio.abc.ReceiveStream) -> None:
        async for chunk in pipe:
            self.stdout.extend(chunk)
            if len(self.stdout) > self._max_stdout_bytes:
                raise ProgramOutputTooLarge(
                    f"{self._program.path} wrote more than {self._max_stdout_bytes} bytes to its standard output"
                )

    async def _collect_stderr_tail(self, pipe: trio.abc.ReceiveStream) -> None:
        async for chunk in pipe:
            self.stderr.extend(chunk)
            del self.stderr[:-MAX_STDERR_BYTES]


def _signal_process_group(process: trio.Process, signal_number: int) -> None:
    with suppress(ProcessLookupError, PermissionError):  # PermissionError: only a zombie is left
        os.killpg(process.pid, signal_number)


# A program may leave processes behind, even in another session and without a parent. Every descendant of a run inherits
# a marker: the value of one resource limit is unique to the run. Because this process is their subreaper, they become
# its children when their own parents die.
_PR_SET_CHILD_SUBREAPER = 36  # linux/prctl.h
_MARKER_LIMIT_LABEL = "Max msgqueue size"  # in /proc/<pid>/limits; nothing here uses POSIX message queues
_DEFAULT_MSGQUEUE_BYTES = 819_200  # the kernel's default; markers are below it
_MIN_MARKERS = 256
_RUN_COUNTER = itertools.count()
_KILL_TIMEOUT_SECONDS = 2.0
_KILL_ROUNDS_PER_CHECKPOINT = 20
_KILL_RETRY_DELAY_SECONDS = 0.001


def _get_available_rlimit_markers() -> range:
    """Return limit values that no process has by default. Without root, they can't exceed the current hard limit."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_MSGQUEUE)
    upper_bound = (
        _DEFAULT_MSGQUEUE_BYTES if hard_limit == resource.RLIM_INFINITY else min(hard_limit, _DEFAULT_MSGQUEUE_BYTES)
    )
    return range(upper_bound // 2, upper_bound)


def become_subreaper() -> None:
    """Adopt all orphaned descendants of this process from now on (prctl(2))."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


async def _kill_marked_processes(marker: int) -> list[int]:
    """Kill all processes with the marker. Return the IDs of any that survive for _KILL_TIMEOUT_SECONDS.

    This takes several rounds, because the children of a killed process become children of this process.
    """
    deadline = trio.current_time() + _KILL_TIMEOUT_SECONDS
    rounds = 0
    while pids := [pid for pid in _list_child_pids() if _has_rlimit_marker(pid, marker)]:
        for pid in pids:
            _kill_and_reap_process(pid)
        rounds += 1
        if rounds % _KILL_ROUNDS_PER_CHECKPOINT == 0:
            if trio.current_time() > deadline:
                return pids
            await trio.sleep(_KILL_RETRY_DELAY_SECONDS)
    return []


def _kill_and_reap_process(pid: int) -> None:
    # Kill the whole group at once: a process that keeps forking and exiting would be gone before the signal arrives.
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(os.getpgid(pid), signal.SIGKILL)
    with suppress(ProcessLookupError, PermissionError):
        os.kill(pid, signal.SIGKILL)
    with suppress(ChildProcessError):
        os.waitpid(pid, os.WNOHANG)


def _list_child_pids() -> Iterator[int]:
    for task in Path("/proc/self/task").iterdir():
        with suppress(OSError):
            yield from map(int, (task / "children").read_text().split())


def _has_rlimit_marker(pid: int, marker: int) -> bool:
    with suppress(OSError):
        for line in Path(f"/proc/{pid}/limits").read_text().splitlines():
            if line.startswith(_MARKER_LIMIT_LABEL):
                return line.split()[3] == str(marker)
    return False
