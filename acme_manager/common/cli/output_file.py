"""Keeps a command from overwriting an unrelated file, such as a key, that was named as its output by mistake."""

from __future__ import annotations

import re
import zlib
from collections.abc import Callable
from pathlib import Path

import attrs

from acme_manager.common.cli.server_user import STANDARD_STREAM, use_invoker_privileges
from acme_manager.common.errors import Conflict
from acme_manager.common.util.files import is_replaced_when_written

_INSPECTED_BYTES = 65536
_AGE_RECIPIENT_STANZA = re.compile(rb"^-> (X25519|ssh-ed25519|ssh-rsa) ", re.MULTILINE)
_GZIP_WBITS = 31  # selects the gzip container in zlib
_FIRST_SNAPSHOT_MEMBER = b"meta.json\0"


@attrs.frozen
class OutputKind:
    """A kind of file that a command writes. `matches` recognizes such a file by its first bytes."""

    name: str
    matches: Callable[[bytes], bool]


def _is_backup(start: bytes) -> bool:
    """Return True for an age file with several recipients: every backup is also encrypted for its verification key.

    A backup key that is protected by a passphrase is an age file too, but has no such recipients.
    """
    header, _, _ = start.partition(b"\n--- ")
    return header.startswith(b"age-encryption.org/v1\n") and len(_AGE_RECIPIENT_STANZA.findall(header)) > 1


def _is_snapshot(start: bytes) -> bool:
    """Return True for a compressed tar archive that begins with Raft's metadata."""
    try:
        first_member = zlib.decompressobj(wbits=_GZIP_WBITS).decompress(start, len(_FIRST_SNAPSHOT_MEMBER))
    except zlib.error:
        return False
    return first_member == _FIRST_SNAPSHOT_MEMBER


def _is_csr(start: bytes) -> bool:
    return start.startswith(b"-----BEGIN CERTIFICATE REQUEST-----") and start.count(b"-----BEGIN") == 1


def _is_api_key(start: bytes) -> bool:
    return len(start.split()) <= 1 and start.isascii() and not start.startswith(b"AGE-SECRET-KEY-")


API_KEY = OutputKind("saved API key", _is_api_key)
BACKUP = OutputKind("backup", _is_backup)
SNAPSHOT = OutputKind("storage snapshot", _is_snapshot)
CSR = OutputKind("CSR", _is_csr)


def parse_output_path(text: str) -> Path:
    """Return the path that a user typed. Raises Conflict if it is written as a directory, but is not a directory.

    `Path` drops a final slash, so the output would become a file with the directory's name.
    """
    path = Path(text)
    with use_invoker_privileges():
        if text.endswith(("/", "/.")) and not path.is_dir():
            raise Conflict(f"there is no directory {text}, so nothing was written. Create or mount the directory first")
    return path


def require_replaceable_output(file: Path, kind: OutputKind) -> None:
    """Raise Conflict if writing `file` would replace a file that is neither empty nor of this kind. Raises OSError."""
    with use_invoker_privileges():
        if file == STANDARD_STREAM or not is_replaced_when_written(file):
            return
        with file.open("rb") as existing_file:
            start = existing_file.read(_INSPECTED_BYTES)
    if start and not kind.matches(start):
        raise Conflict(f"{file} exists and is not a {kind.name}, so it was not overwritten. Specify another path")
