"""Runs external commands during setup, such as systemctl and the web server's tools."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path
from shutil import which

from acme_manager.errors import AcmeManagerError
from acme_manager.util.files import search_path

SYSTEMD = Path("/run/systemd/system")
"""Exists only while systemd is running."""
_PATIENCE = 120.0


class CommandFailed(AcmeManagerError):
    """An external command failed. The message includes the end of its output."""


def found(program: str) -> str | None:
    """Return the path of a program, also searching the directories that are usually only in root's PATH."""
    return which(program, path=search_path(os.environ))


def run(command: Sequence[str]) -> str:
    """Run a command and return its standard output. Raises HostCommandFailed with the end of its output."""
    program, *arguments = command
    try:
        result = subprocess.run(
            [found(program) or program, *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_PATIENCE,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise CommandFailed(f"`{' '.join(command)}` timed out after {_PATIENCE:g} s") from None
    except OSError as error:
        raise CommandFailed(f"`{' '.join(command)}` could not be started: {error}") from None
    if result.returncode:
        output_tail = (result.stderr.strip() or result.stdout.strip())[-500:]
        raise CommandFailed(f"`{' '.join(command)}` failed: {output_tail or f'exit code {result.returncode}'}")
    return result.stdout
