"""Commands of this host that a set-up runs: those of its web server, and systemd's."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path
from shutil import which

from acme_manager.errors import AcmeManagerError
from acme_manager.util.files import search_path

SYSTEMD = Path("/run/systemd/system")
"""Is there where systemd runs."""
_PATIENCE = 120.0  # seconds


class CommandFailed(AcmeManagerError):
    """A command has not done what it should; the message has what it says."""


def found(program: str) -> str | None:
    """Return the path of a program, also of one that only root has in its path."""
    return which(program, path=search_path(os.environ))


def run(command: Sequence[str]) -> str:
    """Run a command, and return what it prints. Raises CommandFailed with its last words."""
    program, *arguments = command
    try:
        done = subprocess.run(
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
    if done.returncode:
        said = (done.stderr.strip() or done.stdout.strip())[-500:]
        raise CommandFailed(f"`{' '.join(command)}` failed: {said or f'exit code {done.returncode}'}")
    return done.stdout
