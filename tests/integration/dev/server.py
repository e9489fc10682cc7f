"""Runs `acme-manager-server --dev` as a process, and reads its output."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from tests.integration.dev.processes import children
from tests.support.fork_server import current
from tests.support.program import Process

SERVER = Path(sys.executable).with_name("acme-manager-server")
TIMEOUT_SECONDS = 120.0  # seconds, on a busy machine
READY = "Press Ctrl-C to stop the server."


class DevServer:
    """A running development server, with its output so far."""

    def __init__(self, process: Process, output: trio.lowlevel.FdStream) -> None:
        self.process, self.output_text, self._output = process, "", output

    async def listen(self, *, until: str = "") -> None:
        """Read output until it contains `until`, or until the process exits."""
        with trio.fail_after(TIMEOUT_SECONDS):
            while not until or until not in self.output_text:
                chunk = await self._output.receive_some()
                if not chunk:
                    assert not until, self.output_text
                    return
                self.output_text += chunk.decode()

    @property
    def openbao(self) -> int:
        """The process id of its OpenBao."""
        [pid] = children(self.process.pid)
        return pid

    @property
    def printed_commands(self) -> str:
        """The commands that the server has printed for a second terminal."""
        (commands,) = re.findall(r"^In a second terminal.*\n\n((?:  .+\n)+)", self.output_text, re.MULTILINE)
        return commands

    @property
    def variables(self) -> dict[str, str]:
        """The shell variables that the examples in the manual use."""
        (url,) = re.findall(r"^  Web UI +(\S+)/ui/", self.output_text, re.MULTILINE)
        token, api_key = re.findall(r"^  (?:API token|Admin API key) +(\S+)$", self.output_text, re.MULTILINE)
        return {"URL": url, "TOKEN": token, "API_KEY": api_key}

    async def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Send a signal and wait for the end."""
        os.kill(self.process.pid, number)
        return await self.ended()

    async def ended(self) -> int:
        """Wait for the end and return its status."""
        await self.listen()
        return self.process.wait(TIMEOUT_SECONDS)


@asynccontextmanager
async def dev_server(tmp: Path, *options: str, command: bool = False) -> AsyncIterator[DevServer]:
    """Start a server with temporary files in `tmp`, and with proxy and Vault variables that it must ignore.

    The server is forked (tests/support/fork_server.py) unless `command` is True.
    """
    await trio.Path(tmp).mkdir(exist_ok=True)
    astray = {"HTTP_PROXY": "http://127.0.0.1:9", "https_proxy": "http://127.0.0.1:9", "VAULT_NAMESPACE": "elsewhere"}
    environ = {"PATH": os.environ["PATH"], "HOME": str(tmp), "TMPDIR": str(tmp)} | astray
    reading, writing = os.pipe()
    async with trio.lowlevel.FdStream(reading) as output:
        try:
            process = start((("--dev", *options)), environ, tmp, writing, command=command)
        finally:
            os.close(writing)
        try:
            yield DevServer(process, output)
        finally:
            if process.poll() is None:
                os.kill(process.pid, signal.SIGKILL)
                process.wait(TIMEOUT_SECONDS)


def start(arguments: Sequence[str], environ: Mapping[str, str], folder: Path, output: int, *, command: bool) -> Process:
    zygote = current()
    if command or zygote is None:
        return subprocess.Popen([SERVER, *arguments], stdout=output, stderr=output, env=environ, cwd=folder)
    return zygote.fork(arguments, folder=folder, env=environ, log=output)
