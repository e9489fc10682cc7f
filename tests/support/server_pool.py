"""A pool of servers that tests reuse, because starting a server takes more CPU time than most tests."""

from __future__ import annotations

import os
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from typing import Protocol, TypeVar

import attrs

from tests.support.network_location import THIS_MACHINE, here
from tests.support.preloaded_script import preloaded
from tests.support.program import WAIT_TIMEOUT_SECONDS, Program, new_folder, on_free_ports

_MAX_IDLE_SERVERS = 12  # an idle Pebble takes no CPU time, but a new one takes a second for its RSA keys


class Server(Protocol):
    """A server that can be pooled."""

    @property
    def program(self) -> Program:
        """The server's process, which runs while the server is in the pool."""


T = TypeVar("T", bound=Server)


@attrs.frozen
class _ServerPool:
    folder: Path
    servers: list[tuple[Hashable, Server]] = attrs.field(factory=list)
    stand_ins: dict[tuple[Path, str], Path] = attrs.field(factory=dict)  # by script and imports
    preloaded_processes: ExitStack = attrs.field(factory=ExitStack)


_shelf: _ServerPool | None = None


@contextmanager
def pooled_servers(folder: Path) -> Iterator[None]:
    """Keep servers running between tests until the block ends. Their files are in `folder`."""
    global _shelf  # noqa: PLW0603 one pool for the whole test run
    _shelf = shelf = _ServerPool(folder)
    try:
        yield
    finally:
        _shelf = None
        for _, server in shelf.servers:
            server.program.kill()
        shelf.preloaded_processes.close()


def pooled_script(script: Path, imports: str) -> Path:
    """Return the path of a `preloaded` stand-in that all tests share. Each run is a new fork without earlier state."""
    assert _shelf is not None, "pooled_script needs a `pooled_servers` block"
    if (script, imports) not in _shelf.stand_ins:
        stand_in = _shelf.preloaded_processes.enter_context(preloaded(_shelf.folder, script, imports))
        _shelf.stand_ins[script, imports] = stand_in
    return _shelf.stand_ins[script, imports]


def pooled_python(folder: Path, imports: str) -> Path:
    """Return the path of a `python3` that has completed the imports, and takes only a script and its arguments.

    A script escapes the limits of a plugin's sandbox this way, so let one test start each plugin with the real Python.
    Don't use this for lego: its Go library does not see the script's environment, and so would ignore the mocks.
    """
    python = new_folder(folder, "python") / "python3"
    python.symlink_to(pooled_script(Path(__file__).with_name("run_script.py"), imports))
    # Wait for the imports, which must not count against a plugin's timeout.
    subprocess.run([python, os.devnull], check=True, timeout=WAIT_TIMEOUT_SECONDS)
    return python


@asynccontextmanager
async def lent(
    kind: Hashable, folder: Path, start: Callable[[Path], Awaitable[T]], works: Callable[[T], Awaitable[bool]]
) -> AsyncIterator[T]:
    """Yield a pooled server of this kind that still `works`, or start one.

    The server returns to the pool unless the test failed, or sent the server any signal.
    """
    shelf = _shelf if here() is THIS_MACHINE else None
    server = await _take(shelf, kind, works) if shelf else None
    if server is None:
        server = await on_free_ports(lambda: start(shelf.folder if shelf else folder))
    succeeded = False
    try:
        yield server
        succeeded = True
    finally:
        if shelf is None or not succeeded or server.program.disturbed or not server.program.alive:
            server.program.kill()
        else:
            shelf.servers.append((kind, server))
            for _, oldest in shelf.servers[:-_MAX_IDLE_SERVERS]:
                oldest.program.kill()
            del shelf.servers[:-_MAX_IDLE_SERVERS]


async def _take(shelf: _ServerPool, kind: Hashable, works: Callable[[T], Awaitable[bool]]) -> T | None:
    for entry in [candidate for candidate in shelf.servers if candidate[0] == kind]:
        shelf.servers.remove(entry)
        server: T = entry[1]  # type: ignore[assignment]  # of the same kind
        if server.program.alive and await works(server):
            return server
        server.program.kill()
    return None
