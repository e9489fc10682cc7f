"""Runs a script in forks of a preloaded Python, because imports take most of a short script's CPU time."""

from __future__ import annotations

import atexit
import gc
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import traceback
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path

from tests.support.pidfd import open_pidfd
from tests.support.program import new_folder

_MAX_REQUEST_BYTES = 1 << 17  # arguments and environment
_EXIT_TIMEOUT_SECONDS = 60.0
# Started in place of the script. It passes its standard streams, environment and working directory to a fork.
_STAND_IN = """#!{python} -S
import json, os, socket, sys
with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as fork:
    fork.connect({path!r})
    socket.send_fds(fork, [json.dumps([sys.argv[1:], dict(os.environ), os.getcwd()]).encode()], [0, 1, 2])
    sys.exit(fork.recv(1)[0])
"""


@contextmanager
def preloaded(folder: Path, script: Path, imports: str, *, via: Sequence[str] = ()) -> Iterator[Path]:
    """Yield the path of a stand-in for the script. `imports` is code that runs once, before any fork.

    `via` is a command that starts the preloaded Python, such as `nsenter` with its options.
    """
    own = new_folder(folder, "preloaded")
    path, stand_in = str(own / "forks"), own / script.name
    stand_in.write_text(_STAND_IN.format(python=sys.executable, path=path))
    stand_in.chmod(0o755)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(path)
        listener.listen()
        command = [*via, sys.executable, "-m", __name__, str(listener.fileno()), str(script), imports]
        # Without a terminal, so that the script can't wait for input.
        process = subprocess.Popen(
            command, cwd=Path(__file__).parents[2], pass_fds=[listener.fileno()], start_new_session=True
        )
    try:
        yield stand_in
    finally:
        process.kill()
        process.wait(_EXIT_TIMEOUT_SECONDS)


def preloaded_admin_cli(folder: Path) -> AbstractContextManager[Path]:
    """Preload `acme-manager` with all its commands."""
    imports = "from acme_manager.admin_cli.main import root; list(root.commands.values())"
    return preloaded(folder, Path(sys.executable).with_name("acme-manager"), imports)


def main(number: str, script: str, imports: str) -> None:
    """Run the script in a fork for each connection, and answer with the fork's exit code.

    The fork can't send that code itself, because the script may replace itself with another program.
    """
    exec(imports, {})
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # an ignored signal is inherited, and would discard the exit codes
    listener = socket.socket(fileno=int(number))
    forks_by_pidfd: dict[int, tuple[int, socket.socket]] = {}  # the process ID and the connection
    while True:
        readable, _, _ = select.select([listener.fileno(), *forks_by_pidfd], [], [])
        for descriptor in readable:
            if descriptor in forks_by_pidfd:
                os.close(descriptor)
                _send_exit_code(*forks_by_pidfd.pop(descriptor))
                continue
            connection, _ = listener.accept()
            pid = os.fork()
            if pid == 0:
                os._exit(_run(connection, script))
            forks_by_pidfd[open_pidfd(pid)] = (pid, connection)


def _send_exit_code(pid: int, connection: socket.socket) -> None:
    """Reap a fork that has exited, and send its exit code as a shell would report it."""
    result = os.waitid(os.P_PID, pid, os.WEXITED)
    exit_code = result.si_status if result.si_code == os.CLD_EXITED else 128 + result.si_status
    with connection, suppress(ConnectionError):  # a test may have killed the stand-in
        connection.send(bytes([exit_code]))


def _run(connection: socket.socket, script: str) -> int:
    """Run the script with the caller's arguments, environment and streams, and return its exit code."""
    request, files, _, _ = socket.recv_fds(connection, _MAX_REQUEST_BYTES, 3)
    arguments, environ, folder = json.loads(request)
    for number, file in enumerate(files):
        os.dup2(file, number)
        os.close(file)
    # The inherited object remembers whether the preloaded Python's own output was seekable.
    sys.stdout = open(1, "w", encoding=sys.stdout.encoding, closefd=False)  # noqa: SIM115
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environ)
    sys.argv = [script, *arguments]
    try:
        runpy.run_path(script, run_name="__main__")
    except SystemExit as error:
        return int(error.code or 0)
    except BaseException:  # noqa: BLE001 as Python does
        traceback.print_exc()
        return 1
    finally:
        atexit._run_exitfuncs()
        sys.stdout.flush()
    return 0


if __name__ == "__main__":
    main(*sys.argv[1:])
