"""A program that decrypts and checks uploaded private keys. It reads JSON from stdin, and writes JSON to stdout.

The author of a file chooses how much time and memory its decryption takes, and the library holds the interpreter lock
meanwhile. The server therefore runs this module as a process with resource limits.
"""

from __future__ import annotations

import resource
import sys
from contextlib import suppress

import msgspec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from acme_manager.common.util.pki_files import PkiFile, to_pem

_MAX_MEMORY_BYTES = 1024**3


class KeyReaderRequest(msgspec.Struct, frozen=True):
    """The program's input: the names and contents of files, and their password."""

    files: list[tuple[str, bytes]]
    password: str
    max_cpu_seconds: int


class FileContents(msgspec.Struct, frozen=True, kw_only=True):
    """The objects in one file. `problem` continues a sentence that starts with the file's name."""

    name: str
    certificates: str  # PEM
    private_keys: dict[bytes, str]  # unencrypted PEM, by the SubjectPublicKeyInfo in DER
    problem: str
    needs_password: bool


def read_file_contents(name: str, file: PkiFile) -> FileContents:
    """Return the certificates and private keys in a file."""
    certificates = to_pem(file.certificates)
    private_keys = {
        entry.key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo): entry.pem
        for entry in file.private_keys
    }
    return FileContents(
        name=name,
        certificates=certificates,
        private_keys=private_keys,
        problem=next(iter(file.problems), ""),
        needs_password=file.needs_password,
    )


def main() -> None:
    """Answer one request."""
    request = msgspec.json.decode(sys.stdin.buffer.read(), type=KeyReaderRequest)
    limits = {
        resource.RLIMIT_CPU: request.max_cpu_seconds,
        resource.RLIMIT_AS: _MAX_MEMORY_BYTES,
        resource.RLIMIT_CORE: 0,
    }
    for kind, limit in limits.items():
        with suppress(ValueError, OSError):  # a lower limit is in effect
            resource.setrlimit(kind, (limit, limit))
    contents = [
        read_file_contents(name, PkiFile(content, name=name, password=request.password))
        for name, content in request.files
    ]
    sys.stdout.buffer.write(msgspec.json.encode(contents))


if __name__ == "__main__":
    main()
