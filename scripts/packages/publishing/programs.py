"""Runs the programs that publishing needs, and defines the error that stops publishing."""

from __future__ import annotations

import subprocess
from pathlib import Path


class PublishError(Exception):
    """The version can't be published. The message says why."""


def run_program(*command: str | Path, stdin: str = "", folder: Path | None = None) -> str:
    """Run a program and return its output. Pass secrets in `stdin`, because other processes can read arguments."""
    try:
        process = subprocess.run(command, input=stdin.encode(), cwd=folder, capture_output=True, check=False)
    except FileNotFoundError:
        raise PublishError(f"{command[0]} is not installed") from None
    if process.returncode != 0:
        reason = (process.stderr or process.stdout).decode(errors="replace").strip()
        raise PublishError(f"`{command[0]} {command[1]}` failed: {reason}")
    return process.stdout.decode()
