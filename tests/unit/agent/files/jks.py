"""A JKS parser that is independent of the agent's code."""

from __future__ import annotations

import hashlib
import struct
from datetime import UTC, datetime

from cryptography import x509

NOW = datetime(2026, 11, 24, tzinfo=UTC)


def read_jks(store: bytes, password: str, made_at: datetime = NOW) -> tuple[str, bytes, list[x509.Certificate]]:
    """Parse a JKS file as Java does: check the file digest, read the only entry, then decrypt the key."""
    secret, (body, digest) = password.encode("utf-16-be"), (store[:-20], store[-20:])
    assert hashlib.sha1(secret + b"Mighty Aphrodite" + body).digest() == digest
    assert struct.unpack_from(">IIII", body) == (0xFEEDFEED, 2, 1, 1)
    at = 16
    (size,) = struct.unpack_from(">H", body, at)
    alias, at = body[at + 2 : at + 2 + size].decode(), at + 2 + size
    assert struct.unpack_from(">Q", body, at) == (int(made_at.timestamp() * 1000),)
    (size,) = struct.unpack_from(">I", body, at + 8)
    sealed, at = body[at + 12 : at + 12 + size], at + 12 + size
    (count,) = struct.unpack_from(">I", body, at)
    at, chain = at + 4, []
    for _ in range(count):
        assert body[at : at + 7] == b"\x00\x05X.509"
        (size,) = struct.unpack_from(">I", body, at + 7)
        chain.append(x509.load_der_x509_certificate(body[at + 11 : at + 11 + size]))
        at += 11 + size
    assert at == len(body)
    # The octet string is the last member of the sequence; its header is 2 to 4 bytes long, depending on its size.
    start = sealed.index(bytes.fromhex("2b060104012a021101010500")) + 12
    header = 2 if sealed[start + 1] < 0x80 else 2 + (sealed[start + 1] & 0x7F)
    data = sealed[start + header :]
    salt, masked, check = data[:20], data[20:-20], data[-20:]
    plain, block = b"", salt
    while len(plain) < len(masked):
        block = hashlib.sha1(secret + block).digest()
        part = masked[len(plain) : len(plain) + 20]
        plain += bytes(left ^ right for left, right in zip(part, block, strict=False))
    assert hashlib.sha1(secret + plain).digest() == check
    return alias, plain, chain
