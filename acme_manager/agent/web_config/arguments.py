"""Reads the command line of a web server's process."""

from __future__ import annotations

import os
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path


def read_process_strings(file: Path) -> list[str]:
    """Return the entries of a process's file `cmdline` or `environ`. Raises OSError."""
    return os.fsdecode(file.read_bytes()).rstrip("\0").split("\0")


def list_option_values(arguments: Sequence[str], option: str) -> list[str]:
    """Return the values of an option, written as `-f value` or `-fvalue`."""
    return [
        argument.removeprefix(option) or following
        for argument, following in pairwise([*arguments, ""])
        if argument.startswith(option)
    ]


def get_option(arguments: Sequence[str], option: str, default: str) -> str:
    """Return the last value of an option."""
    return [default, *list_option_values(arguments, option)][-1]
