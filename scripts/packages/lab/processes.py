"""Runs commands and daemons in the lab, and waits for conditions."""

from __future__ import annotations

import os
import shlex
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from scripts.packages.system import Failed

T = TypeVar("T")

HOST_ADDRESS = "10.99.0.1"  # the lab's own address, at which containers reach its daemons
_COMMAND_TIMEOUT_SECONDS = 900.0
_POLL_INTERVAL_SECONDS = 1.0


def get_lab_folder() -> Path:
    """Return the folder with the files of the lab in which this process runs. Raises Failed outside a lab."""
    if "LAB_FOLDER" not in os.environ:
        raise Failed("this must run in a lab, because it changes the network: use scripts/release --check")
    return Path(os.environ["LAB_FOLDER"])


def make_lab_subfolder(name: str) -> Path:
    """Return a folder in the lab's folder, and create it if it is missing."""
    folder = get_lab_folder() / name
    folder.mkdir(parents=True, exist_ok=True)
    return folder


def run(*command: str | Path, stdin: str = "") -> str:
    """Run a command and return its standard output. Raises Failed."""
    text = shlex.join(map(str, command))
    try:
        process = subprocess.run(
            command, input=stdin, capture_output=True, text=True, timeout=_COMMAND_TIMEOUT_SECONDS, check=False
        )
    except subprocess.TimeoutExpired:
        raise Failed(f"no result within {_COMMAND_TIMEOUT_SECONDS:g} s: {text}") from None
    if process.returncode != 0:
        raise Failed(f"exit code {process.returncode}: {text}\n{process.stdout}{process.stderr}")
    return process.stdout


def expect_failure(expected_text: str, *command: str | Path, stdin: str = "") -> None:
    """Run a command, and raise Failed unless the command fails and its output contains a text."""
    process = subprocess.run(
        command, input=stdin, capture_output=True, text=True, timeout=_COMMAND_TIMEOUT_SECONDS, check=False
    )
    output = process.stdout + process.stderr
    if process.returncode == 0 or expected_text not in output:
        raise Failed(f"expected an error with '{expected_text}' from: {shlex.join(map(str, command))}\n{output}")


def start_daemon(name: str, *command: str | Path) -> None:
    """Start a program that runs until the lab ends, and writes to `logs/NAME.log`."""
    with (get_lab_folder() / "logs" / f"{name}.log").open("ab") as log:
        subprocess.run(["setsid", "--fork", *command], stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=True)


def wait_until(description: str, condition: Callable[[], T], timeout_seconds: float = 180.0) -> T:
    """Return the first true result of `condition`, which may raise Failed or OSError until then. Raises Failed."""
    deadline = time.monotonic() + timeout_seconds
    while True:
        last_error = ""
        try:
            result = condition()
        except (Failed, OSError) as error:
            last_error = f": {error}"
        else:
            if result:
                return result
        if time.monotonic() > deadline:
            raise Failed(f"waited {timeout_seconds:g} s until {description}{last_error}")
        time.sleep(_POLL_INTERVAL_SECONDS)


def require(condition: object, message: str) -> None:
    """Raise Failed unless a condition is true."""
    if not condition:
        raise Failed(message)
