"""Starts our programs by forking a process that has imported them, as imports take most of the CPU time of a start.

Such a program differs from one that was started by its command only in what /proc shows as its command line and
environment. All of them have the same hash seed, and exit without freeing their objects. Agents search neither the
machine's /etc nor other networks, and a server's embedded OpenBao gets the Go settings of the other test servers. A
scheduled snapshot that is due starts within seconds. `python -m tests.support.fork_server` is the process that forks.
"""

from __future__ import annotations

import atexit
import fcntl
import gc
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import IO, Any, NoReturn

import attrs
import trio

from acme_manager.common.errors import ConfigInvalid
from acme_manager.common.sandbox.run import become_subreaper
from tests.support.key_exchange import OPENSSL_VARIABLES
from tests.support.network_location import call_libc
from tests.support.program import GO_VARIABLES, Process, Program, find_program
from tests.support.template_cache import use_template_cache

_ROOT = Path(__file__).parents[2]
A_DAY_LATER = "TESTS_A_DAY_LATER"
"""In the environment of a forked server: it trusts its clock as one does that has run for a day."""
QUICK_PRESENCE = "TESTS_QUICK_PRESENCE"
"""In the environment of a forked program: agents reconnect, and hosts become disconnected, within seconds."""
HOSTS_FILE = "TESTS_HOSTS_FILE"
"""In the environment of a forked program: a file that replaces /etc/hosts for that program, which must run as root."""
NO_SERVICE_CONFIGS = Path("/none")
"""Replaces /etc in the agent's search for references to its files, which is slow and can time out on a busy machine."""

_SET_DEATH_SIGNAL = 1  # PR_SET_PDEATHSIG of prctl(2)
_NEW_NETWORK = 0x40000000  # CLONE_NEWNET of setns(2)
_NEW_MOUNTS = 0x20000  # CLONE_NEWNS of unshare(2)
_MAX_REQUEST_BYTES = 1 << 16
_TIMEOUT_SECONDS = 300.0  # on a busy machine, the first request waits long for the imports
COMMAND_TIMEOUT_SECONDS = _TIMEOUT_SECONDS
_POLL_INTERVAL_SECONDS = 0.001
# The programs and their libraries import these modules only when they need them.
_LAZILY_IMPORTED_MODULES = (
    "httpcore",
    "cryptography.hazmat.backends.openssl",
    "acme_manager.server.app",
    "acme_manager.agent.run.runner",
    "acme_manager.agent.cli.subcommands",
    "acme_manager.server.cli.data.backup",
    "acme_manager.server.cli.data.restore",
    "acme_manager.server.cli.data.storage",
    "acme_manager.server.dev.run",
    "acme_manager.server.services.runtime.node_name",
    "acme_manager.server.services.runtime.storage_node",
)


@attrs.define(eq=False)
class Fork:
    """A child process that `subprocess` doesn't know, with what Program needs of a Popen."""

    pid: int
    returncode: int | None = None

    def poll(self) -> int | None:
        """Return the exit status, or None while the process runs."""
        if self.returncode is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def wait(self, timeout: float) -> int:
        """Wait until the process has exited. Raises TimeoutError."""
        until = time.monotonic() + timeout
        while (ended := self.poll()) is None:
            if time.monotonic() > until:
                raise TimeoutError(f"process {self.pid} still runs after {timeout:g} s")
            time.sleep(_POLL_INTERVAL_SECONDS)
        return ended


@attrs.define(eq=False)
class Zygote:
    """The process that has imported our programs. It starts on the first request."""

    template_cache: str = ""  # a folder in which the servers share the compiled templates of the web UI
    _process: subprocess.Popen[bytes] | None = None
    _control: socket.socket | None = None

    def fork(
        self,
        arguments: Sequence[str],
        *,
        folder: Path,
        env: Mapping[str, str],
        log: int,
        errors: int | None = None,
        stdin: bytes = b"",
        network: int | None = None,
        program: str = "server",
    ) -> Fork:
        """Run the server, or the `client`, in its own session, with `log` as its output.

        Unless `env` names other CAs, the program trusts the same CAs as this process: loading the system's takes a
        third of a start. `errors` is a separate destination for standard error. The program is killed when this process
        dies.
        """
        control = self._control or self._start()
        request = {"program": program, "arguments": arguments, "folder": str(folder), "env": {**_roots(), **env}}
        with _open_input(stdin) as input_file:
            streams = [input_file.fileno(), log, log if errors is None else errors]
            socket.send_fds(control, [json.dumps(request).encode()], streams + ([] if network is None else [network]))
        return Fork(int(control.recv(16)))

    def end(self) -> None:
        """Stop the zygote. Programs that it has forked keep running."""
        if self._control is not None and self._process is not None:
            self._control.close()
            self._process.wait(timeout=_TIMEOUT_SECONDS)

    def _start(self) -> socket.socket:
        become_subreaper()  # so the servers, whose parents end at once, are our children
        self._control, its = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._control.settimeout(_TIMEOUT_SECONDS)
        with its:
            command = [sys.executable, "-m", __name__, str(its.fileno()), self.template_cache]
            self._process = subprocess.Popen(command, cwd=_ROOT, env=OPENSSL_VARIABLES, pass_fds=[its.fileno()])
        return self._control


@contextmanager
def _open_input(content: bytes) -> Iterator[IO[bytes]]:
    """Yield a pipe that holds the content, or /dev/null if there is none. The content may have up to 1 MiB."""
    if not content:
        with Path(os.devnull).open("rb") as null_device:
            yield null_device
        return
    read_end, write_end = os.pipe()
    with os.fdopen(read_end, "rb") as reader:
        with os.fdopen(write_end, "wb") as writer:
            fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, len(content))
            writer.write(content)
        yield reader


def _roots() -> dict[str, str]:
    return {name: os.environ[name] for name in ("SSL_CERT_FILE",) if name in os.environ}


_zygote: Zygote | None = None


@contextmanager
def forked_servers(template_cache: str) -> Iterator[None]:
    """Start all our programs by forking for the duration of the block."""
    global _zygote  # noqa: PLW0603 one for a run of the tests, whoever starts a program
    _zygote = Zygote(template_cache)
    try:
        yield
    finally:
        _zygote.end()
        _zygote = None


def current() -> Zygote | None:
    """Return the active zygote, or None if programs are started by their command."""
    return _zygote


async def completed(
    arguments: Sequence[str],
    *,
    folder: Path,
    env: Mapping[str, str],
    program: str = "server",
    stdin: bytes = b"",
    timeout_seconds: float = COMMAND_TIMEOUT_SECONDS,
) -> subprocess.CompletedProcess[bytes]:
    """Run the server, or the `client`, to completion. Raises trio.TooSlowError."""
    assert _zygote is not None
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        process = _zygote.fork(
            arguments, program=program, folder=folder, env=env, log=output.fileno(), errors=errors.fileno(), stdin=stdin
        )
        try:
            with trio.fail_after(timeout_seconds):
                while process.poll() is None:  # noqa: ASYNC110 there is no event to wait for
                    await trio.sleep(0.02)
        finally:
            if process.poll() is None:
                os.kill(process.pid, signal.SIGKILL)
                process.wait(_TIMEOUT_SECONDS)
        output.seek(0)
        errors.seek(0)
        return subprocess.CompletedProcess(arguments, process.returncode or 0, output.read(), errors.read())


@attrs.define(kw_only=True, eq=False)
class OurProgram(Program):
    """The server, or the `client`, forked if a zygote is active. The first three words of `argv` start the program."""

    kind: str = "server"

    def _launch(self, binary: str, env: Mapping[str, str], log: IO[bytes]) -> Process:
        if _zygote is None:
            return super()._launch(binary, env, log)
        return _zygote.fork(
            self.argv[3:],
            folder=self.folder,
            env=env,
            log=log.fileno(),
            network=self.place.namespace,
            program=self.kind,
        )


def hide_machine_from_agent() -> None:
    """Keep the agent in this process from searching the machine's /etc, and the processes of other networks.

    Reading the open files of all processes of a parallel run takes a third of an install command's CPU time.
    """
    # Benchmarks need none of these modules.
    from acme_manager.agent.host import listeners, service_config  # noqa: PLC0415
    from acme_manager.agent.verification import old_clients  # noqa: PLC0415

    list_all_process_ids = listeners._list_process_ids

    def list_process_ids_in_own_network() -> Iterator[int]:
        if listeners._PROC.as_posix() != "/proc":  # a unit test's fake processes
            return list_all_process_ids()
        own_network = _read_network_namespace(os.getpid())
        return (pid for pid in list_all_process_ids() if _read_network_namespace(pid) == own_network)

    listeners._list_process_ids = list_process_ids_in_own_network
    service_config._CONFIG_ROOT = NO_SERVICE_CONFIGS
    old_clients._ROOT = NO_SERVICE_CONFIGS


def _read_network_namespace(pid: int) -> str | None:
    try:
        return os.readlink(f"/proc/{pid}/ns/net")  # noqa: PTH115 a Path for each process is slow
    except OSError:  # the process has exited, or belongs to another user
        return None


def _preload_programs(template_cache: str) -> Mapping[str, Callable[[Sequence[str]], int]]:
    """Do the work that every start would repeat, and return the programs' main functions by name."""
    gc.disable()
    for module in _LAZILY_IMPORTED_MODULES:
        import_module(module)
    # The test run itself needs none of these modules.
    from acme_manager.agent.cli import main as agent  # noqa: PLC0415
    from acme_manager.common.config.load import load_config  # noqa: PLC0415
    from acme_manager.domain.certificates.names import load_public_suffixes  # noqa: PLC0415
    from acme_manager.server.cli import main as server  # noqa: PLC0415
    from acme_manager.server.embedded_storage import snapshots  # noqa: PLC0415

    hide_machine_from_agent()
    snapshots._SCHEDULE_CHECK_INTERVAL_SECONDS = 5
    if template_cache:
        use_template_cache(template_cache)
    _tune_embedded_openbao()
    load_public_suffixes()
    with suppress(ConfigInvalid):
        load_config(_ROOT / "config/examples/example.yml", {})  # makes the functions that read each section
    gc.enable()
    return {"server": server.main, "client": agent.main}


def main(control: socket.socket, template_cache: str) -> int:
    """Fork a program for each request until the socket is closed. In a fork, return the program's exit code."""
    from acme_manager.common.util.clock import SystemClock  # noqa: PLC0415 the test run needs none of it

    programs = _preload_programs(template_cache)
    gc.collect()
    gc.freeze()  # otherwise each program's garbage collection would write to all pages, and so copy them
    test_run = os.getppid()
    while True:
        request, files, _, _ = socket.recv_fds(control, _MAX_REQUEST_BYTES, 4)
        if not request:
            return 0
        if os.fork() == 0:
            between = os.getpid()
            if os.fork():
                os._exit(0)
            while os.getppid() == between:  # the test run adopts us once our parent has ended
                time.sleep(_POLL_INTERVAL_SECONDS)
            launch = json.loads(request)
            if launch["env"].pop(A_DAY_LATER, ""):
                SystemClock.certainly_passed_time = SystemClock.now
            if launch["env"].pop(QUICK_PRESENCE, ""):
                _shorten_presence_delays()
            _settle(test_run, *files, folder=launch["folder"], env=launch["env"])
            control.send(str(os.getpid()).encode())
            control.close()
            return programs[launch["program"]](launch["arguments"])
        os.wait()
        for file in files:
            os.close(file)


def _settle(
    test_run: int, stdin: int, log: int, errors: int, network: int | None = None, *, folder: str, env: dict[str, str]
) -> None:
    """Set up the forked process as if a command had started it: session, network, streams and environment."""
    call_libc("prctl", _SET_DEATH_SIGNAL, signal.SIGKILL)
    if os.getppid() != test_run:
        os._exit(1)
    os.setsid()
    if network is not None:
        call_libc("setns", network, _NEW_NETWORK)
        os.close(network)
    if hosts_file := env.pop(HOSTS_FILE, ""):
        _replace_hosts_file(hosts_file)
    for number, file in enumerate((stdin, log, errors)):
        os.dup2(file, number)
        os.close(file)
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(env)
    tempfile.tempdir = None  # the environment says where it is


def _shorten_presence_delays() -> None:
    from acme_manager.agent.run import daemon  # noqa: PLC0415 the test run itself needs none of these modules
    from acme_manager.server.services.hosts.streams import disconnects, presence  # noqa: PLC0415

    daemon.LongPollTimings = partial(daemon.LongPollTimings, min_wake_interval=1, max_retry_delay=2)
    presence._PUBLISH_INTERVAL_SECONDS = 1
    presence._GRACE_SECONDS = 5
    disconnects._CHECK_INTERVAL_SECONDS = 0.5


def _replace_hosts_file(path: str) -> None:
    """Move this process into a mount namespace of its own, in which /etc/hosts is the given file."""
    call_libc("unshare", _NEW_MOUNTS)
    for arguments in (("--make-rprivate", "/"), ("--bind", path, "/etc/hosts")):
        subprocess.run([find_program("mount"), *arguments], check=True, timeout=_TIMEOUT_SECONDS)


def _tune_embedded_openbao() -> None:
    """Add GO_VARIABLES to the environment of embedded OpenBao, which inherits no variable from the server."""
    open_process = trio.lowlevel.open_process

    async def open_tuned_process(command: Sequence[str], **options: Any) -> trio.Process:
        if any(str(word).endswith("parent_watchdog.py") for word in command):
            options["env"] = {**options["env"], **GO_VARIABLES}
        return await open_process(command, **options)

    trio.lowlevel.open_process = open_tuned_process  # type: ignore[assignment]


def _exit_without_freeing_objects(exit_code: int) -> NoReturn:
    """Exit as Python does, but skip the last step. Freeing all modules takes half of a short command's CPU time."""
    for thread in threading.enumerate():
        if not thread.daemon and thread is not threading.main_thread():
            sys.exit(exit_code)  # a test must notice a thread that delays the exit
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(exit_code)


if __name__ == "__main__":
    _exit_without_freeing_objects(main(socket.socket(fileno=int(sys.argv[1])), sys.argv[2]))
