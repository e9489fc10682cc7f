"""Runs external commands during setup, such as systemctl and the web server's tools."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path
from shutil import which

from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.util.files import build_program_search_path

SYSTEMD_RUNTIME_DIR = Path("/run/systemd/system")
"""Exists only while systemd is running."""
_COMMAND_TIMEOUT_SECONDS = 120.0


class HostCommandFailed(AcmeManagerError):
    """An external command failed. The message includes the end of its output."""


def find_executable(program: str) -> str | None:
    """Return the path of a program, also searching the directories that are usually only in root's PATH."""
    return which(program, path=build_program_search_path(os.environ))


def run_host_command(command: Sequence[str], *, with_stderr: bool = False) -> str:
    """Run a command and return its standard output. Raises HostCommandFailed with the end of its output."""
    program, *arguments = command
    try:
        result = subprocess.run(
            [find_executable(program) or program, *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_COMMAND_TIMEOUT_SECONDS,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise HostCommandFailed(f"`{' '.join(command)}` timed out after {_COMMAND_TIMEOUT_SECONDS:g} s") from None
    except OSError as error:
        raise HostCommandFailed(f"`{' '.join(command)}` could not be started: {error}") from None
    if result.returncode:
        output_tail = (result.stderr.strip() or result.stdout.strip())[-500:]
        raise HostCommandFailed(f"`{' '.join(command)}` failed: {output_tail or f'exit code {result.returncode}'}")
    return result.stdout + result.stderr if with_stderr else result.stdout
