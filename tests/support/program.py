"""Starts a test server on loopback, waits until it is ready, and reliably stops it.

Processes are plain `subprocess.Popen`: starting and killing one takes milliseconds and needs no event loop, so a test
that fails anywhere can still stop them. Only waiting is asynchronous.
"""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import tempfile
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path
from typing import IO, Protocol, TypeVar

import attrs
import dns.exception
import httpx
import trio

from tests.support.key_exchange import OPENSSL_VARIABLES
from tests.support.network_location import THIS_MACHINE, Place, here, trusting
from tests.support.priority import set_session_niceness

Address = tuple[str, int]
T = TypeVar("T")

LOOPBACK = "127.0.0.1"
EVERYWHERE = "0.0.0.0"  # all addresses of this machine
PACKAGES = dict(line.split(maxsplit=1) for line in Path(__file__).with_name("programs.txt").read_text().splitlines())
"""The programs that tests run, with the Debian packages that have them."""
PATH = os.pathsep.join([os.environ.get("PATH", ""), "/usr/local/sbin", "/usr/sbin", "/sbin", "/usr/bin", "/bin"])
GO_VARIABLES = {"GOGC": "400", "GOMAXPROCS": "1"}
"""Save CPU time in Go programs: they collect garbage less often, and no second thread spins while it looks for work."""
_MIN_POLL_INTERVAL_SECONDS = 0.02  # the interval grows while a program is awaited
_MAX_POLL_INTERVAL_SECONDS = 0.2
_NOT_YET = (OSError, httpx.TransportError, dns.exception.DNSException, trio.TooSlowError)
_ATTEMPTS = 3
WAIT_TIMEOUT_SECONDS = 60.0  # seconds that a program may take for one answer on a busy machine
# Below Linux's ephemeral range, so that the port of a stopped program is not given to another socket.
_PORTS = range(20_000, 32_000)
_PORTS_PER_RUN = 400


class ProgramFailed(Exception):
    """A program did not start or stop. The message has the end of its log."""


class NotInstalled(ProgramFailed):
    """A program is missing. A test that needs it is skipped (tests/conftest.py)."""

    def __init__(self, program: str) -> None:
        how = f"apt install {PACKAGES[program]}" if program in PACKAGES else "no package of Debian has it"
        super().__init__(f"{program} is not installed: {how}")


class PortTaken(ProgramFailed):
    """Another process bound a port after it was found to be free."""


class Process(Protocol):
    """The part of `subprocess.Popen` that Program uses."""

    pid: int

    def poll(self) -> int | None:
        """Return the exit status, or None while the process runs."""

    def wait(self, timeout: float) -> int:
        """Wait until the process has exited."""


@attrs.define(kw_only=True, eq=False)
class Program:
    """A restartable program with its own folder, where the file `log` has the output of all runs."""

    argv: tuple[str, ...]
    folder: Path
    env: Mapping[str, str] = attrs.field(factory=dict, repr=False)
    passed: tuple[int, ...] = ()  # file descriptors that it inherits
    place: Place = attrs.field(factory=here)  # defaults to the current place when the Program is created
    niceness: int = 0
    pid: int = attrs.field(default=0, init=False)  # of the present or last run
    disturbed: bool = attrs.field(default=False, init=False)  # whether it was ever sent a signal
    _process: Process | None = attrs.field(default=None, init=False)
    _group: int | None = attrs.field(default=None, init=False)  # until the process is killed

    @property
    def name(self) -> str:
        """Return the name of the binary."""
        return Path(self.argv[0]).name

    @property
    def alive(self) -> bool:
        """Return True if the process exists, even if it is frozen."""
        return self._process is not None and self._process.poll() is None

    @property
    def returncode(self) -> int | None:
        """Return the exit status of the last run, or None while the program runs."""
        return self._process.poll() if self._process else None

    def log(self) -> str:
        """Return all output so far."""
        return (self.folder / "log").read_text(errors="replace")

    def start(self) -> None:
        """Start the program in its own process group. It is killed when this process dies, however that happens."""
        if self.alive:
            raise ProgramFailed(f"{self.name} is running already")
        self.kill()
        binary = find_program(self.argv[0])
        own = {"PATH": PATH, "HOME": str(self.folder), "TMPDIR": str(self.folder), **GO_VARIABLES, **OPENSSL_VARIABLES}
        env = {**own, **self.env}
        with (self.folder / "log").open("ab") as log:
            self._process = self._launch(binary, env, log)
        self.pid = self._group = self._process.pid
        if self.niceness:
            set_session_niceness(self.pid, self.niceness)

    def _launch(self, binary: str, env: Mapping[str, str], log: IO[bytes]) -> Process:
        with self.place.entered():
            return subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", "--", binary, *self.argv[1:]],
                cwd=self.folder,
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                pass_fds=self.passed,
            )

    async def ready(self, answers: Callable[[], Awaitable[object]], within: float = WAIT_TIMEOUT_SECONDS) -> None:
        """Wait until `answers()` no longer raises a network error; on failure the program is killed.

        Raises PortTaken or ProgramFailed.
        """
        pause = _MIN_POLL_INTERVAL_SECONDS
        try:
            with trio.move_on_after(within):
                while self.alive:
                    with suppress(*_NOT_YET):
                        await answers()
                        if self.alive:  # or another process has responded on that port
                            return
                    await trio.sleep(pause)
                    # Each poll takes CPU time that the program needs.
                    pause = min(1.4 * pause, _MAX_POLL_INTERVAL_SECONDS)
            how = "did not answer" if self.alive else f"ended with status {self.returncode}"
            log = self.log()
            error = PortTaken if "in use" in log else ProgramFailed
            raise error(f"{self.name} {how}; its log ends with\n{log[-3000:]}")
        except BaseException:
            self.kill()
            raise

    def send(self, number: signal.Signals) -> None:
        """Send a signal to the program."""
        if not self.alive:
            raise ProgramFailed(f"{self.name} is not running")
        self.disturbed = True
        os.kill(self.pid, number)

    def freeze(self) -> None:
        """Stop the program's threads. The kernel still accepts connections, but the program never responds.

        Returns once all threads have stopped: after the signal alone, they could still send a response or two.
        """
        self.send(signal.SIGSTOP)
        os.waitid(os.P_PID, self.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def thaw(self) -> None:
        """Resume a frozen program."""
        self.send(signal.SIGCONT)

    async def stop(self, number: signal.Signals = signal.SIGTERM, within: float = WAIT_TIMEOUT_SECONDS) -> None:
        """Ask the program to exit, and kill it after `within` seconds."""
        if self.alive:
            self.send(number)
        with trio.move_on_after(within, shield=True):
            while self.alive:  # noqa: ASYNC110 a process that ends sets no event of ours
                await trio.sleep(_MIN_POLL_INTERVAL_SECONDS)
        self.kill()

    def kill(self) -> None:
        """Kill the program and its descendants, which may have outlived it. A second call does nothing."""
        if self._process is None or self._group is None:
            return
        with suppress(ProcessLookupError):
            os.killpg(self._group, signal.SIGKILL)
        self._process.wait(timeout=WAIT_TIMEOUT_SECONDS)
        self._group = None


def find_program(name: str) -> str:
    """Return the path of a program. Raises NotInstalled."""
    path = shutil.which(name, path=PATH)
    if path is None:
        raise NotInstalled(name)
    return path


async def on_free_ports(attempt: Callable[[], Awaitable[T]]) -> T:
    """Call `attempt`, which picks ports and starts a program, and retry if another process takes a port first."""
    for _ in range(_ATTEMPTS - 1):
        with suppress(PortTaken):
            return await attempt()
    return await attempt()


def free_ports(count: int = 1, address: str = "") -> list[int]:
    """Return distinct ports that are free for TCP and UDP, by default on the address of the current place.

    No other caller gets these ports, so they are still free when a program restarts. The same holds for the port after
    each, which embedded storage also binds.
    """
    own, ports = _own_ports(), list[int]()
    taken = {port for reserved in _steady.values() for port in reserved}
    while len(ports) < count:
        port = own[0]
        own.rotate(-1)  # so that this port is reused last
        if port not in taken and _is_free(port, address or here().address):
            ports.append(port)
    return ports


@cache
def _own_ports() -> deque[int]:
    """Return every second port of a range reserved for this test run, which holds one port as a lock until it exits."""
    for first in _PORTS[::_PORTS_PER_RUN]:
        with socket.socket(type=socket.SOCK_DGRAM) as held, suppress(OSError):
            held.bind((LOOPBACK, first))
            held.detach()
            return deque(range(first + 2, first + _PORTS_PER_RUN, 2))
    raise ProgramFailed("too many runs of the tests at once: none of their ports are left")


os.register_at_fork(after_in_child=_own_ports.cache_clear)  # each worker of the test runner needs a range of its own


def free_port(address: str = "") -> int:
    """Return a port that is free for TCP and UDP, by default on the address of the current place."""
    return free_ports(1, address)[0]


def steady_port(purpose: str) -> int:
    """Return a port that is free on all addresses, preferably the one that an earlier test used for this purpose.

    A pooled server that outlives a test can then still reach the other servers (tests/support/server_pool.py).
    """
    if here() is not THIS_MACHINE:
        return free_port()
    reserved = _steady.setdefault(purpose, [])
    for port in reserved:
        if _is_free(port, EVERYWHERE):
            return port
    reserved.append(free_port(EVERYWHERE))
    return reserved[-1]


_steady: dict[str, list[int]] = {}


def _is_free(port: int, address: str) -> bool:
    with suppress(OSError), ExitStack() as held:
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            probe = held.enter_context(here().socket(socket.AF_INET, kind))
            if kind is socket.SOCK_STREAM:  # ignore connections in TIME_WAIT
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((address, port))
        return True
    return False


def new_folder(parent: Path, name: str) -> Path:
    """Create a new folder for one program."""
    return Path(tempfile.mkdtemp(prefix=f"{name}-", dir=parent))


def still_running(pids: Iterable[int]) -> set[int]:
    """Return the processes that still exist. Zombies count, because they were not reaped."""
    return {pid for pid in pids if Path(f"/proc/{pid}").exists()}


def executes(pid: int) -> bool:
    """Return True if the process exists and is no zombie. An orphan stays a zombie until init reaps it."""
    try:
        return "State:\tZ" not in Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return False


async def get(url: str) -> httpx.Response:
    """Send a GET request to a program that may still be starting. Raises httpx.HTTPError."""
    async with httpx.AsyncClient(verify=trusting(), trust_env=False, timeout=WAIT_TIMEOUT_SECONDS) as client:
        return await client.get(url)
