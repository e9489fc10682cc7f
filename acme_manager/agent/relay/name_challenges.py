"""The challenges with which the server verifies that a name reaches this host, in files that the relay reads.

Each challenge has its own file, so several commands can verify names at once.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.net.http01 import NAME_CHALLENGE_PREFIX
from acme_manager.common.util.clock import SystemClock

_MAX_AGE_SECONDS = 300.0  # an older file is from a command that was killed
_TOKEN = re.compile(rf"{NAME_CHALLENGE_PREFIX}[A-Za-z0-9_-]{{1,128}}")


@contextmanager
def publish_name_challenge(folder: Path, token: str, value: str) -> Iterator[None]:
    """Have the relay answer a token with a value during the block. Raises OSError and InvalidRequest."""
    if not _TOKEN.fullmatch(token):
        raise InvalidRequest("the server's name challenge has an invalid token: upgrade the agent")
    for leftover in folder.glob(f"{NAME_CHALLENGE_PREFIX}*"):
        with suppress(FileNotFoundError):
            if _is_expired(leftover):
                leftover.unlink()
    file = folder / token
    try:
        with file.open("wb") as stream:
            os.fchmod(stream.fileno(), 0o644)  # the relay's user changes with each start
            stream.write(value.encode())
        yield
    finally:
        file.unlink(missing_ok=True)


def read_name_challenge(folder: Path, token: str) -> bytes | None:
    """Return the value of a current challenge of this host; None for any other token."""
    with suppress(OSError):
        if _TOKEN.fullmatch(token) and not _is_expired(folder / token):
            return (folder / token).read_bytes()
    return None


def _is_expired(file: Path) -> bool:
    return SystemClock().now().timestamp() - file.stat().st_mtime > _MAX_AGE_SECONDS
