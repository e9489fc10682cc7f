"""Heads of HTTP/1.1 messages as octets (RFC 9112), for a client that sends one request at a time. Pure.

h11 reads whatever clients send to us. Here it would take more than three times the CPU time, for each record in storage
(docs/internals/decisions.md).
"""

from __future__ import annotations

import re
from collections.abc import Iterable

import msgspec

END = re.compile(rb"\r?\n\r?\n")  # of a head
_LINES = re.compile(rb"(?:[^\x00\r\n]+\r\n)+\r\n")
_STATUS = re.compile(rb"HTTP/1\.([01]) ([1-9][0-9]{2})(?: .*)?")
_NAME = re.compile(rb"[!#$%&'*+\-.^_`|~0-9A-Za-z]+")
_FOLD = re.compile(rb"\r?\n[ \t]+")
_CONTROL = re.compile(rb"[\x00\r]")
_CHUNK = re.compile(rb"([0-9A-Fa-f]{1,15})[ \t]*(?:;.*)?")

Field = tuple[bytes, bytes]


class ResponseHead(msgspec.Struct, frozen=True, kw_only=True):
    """A response without its body, which has `length` octets, or lasts until the connection closes (None).

    `lasting`: the connection can be used again.
    """

    status: int
    fields: list[Field]
    length: int | None
    chunked: bool
    lasting: bool


def write_head(method: str, target: bytes, fields: Iterable[Field]) -> bytes:
    """Return the head of a request. Raises ValueError, without its text, for a header that can't be sent."""
    lines = [b"%s %s HTTP/1.1" % (method.encode("ascii"), target), *(b"%s: %s" % field for field in fields)]
    head = b"\r\n".join([*lines, b"", b""])
    if _LINES.fullmatch(head) is None or head.count(b"\n") != len(lines) + 1:
        raise ValueError("a header has characters that can't be sent")
    return head


def read_head(octets: bytes, method: str) -> ResponseHead:
    """Read the head of the response to a request with that method, without its last empty line. Raises ValueError."""
    first, *lines = _FOLD.sub(b" ", octets).replace(b"\r\n", b"\n").split(b"\n")
    status, parts = _STATUS.fullmatch(first), [line.partition(b":") for line in lines]
    proper = all(colon and _NAME.fullmatch(name) and not _CONTROL.search(value) for name, colon, value in parts)
    if status is None or not proper:
        raise ValueError("the response is not HTTP/1.1")
    fields = [(name, value.strip(b" \t")) for name, _, value in parts]
    code, values = int(status[2]), _values(fields)
    chunked, lengths = values[b"transfer-encoding"] == [b"chunked"], set(values[b"content-length"])
    if (values[b"transfer-encoding"] and not chunked) or len(lengths) > 1 or not all(map(bytes.isdigit, lengths)):
        raise ValueError("the response has invalid Content-Length or Transfer-Encoding headers")
    length = None if chunked or not lengths else int(lengths.pop())
    if method == "HEAD" or code < 200 or code in {204, 304}:
        chunked, length = False, 0
    # With two lengths, the server and what is in between may not agree on where the next response begins.
    clear = (not lengths) if chunked else length is not None
    lasting = status[1] == b"1" and b"close" not in values[b"connection"] and clear
    return ResponseHead(status=code, fields=fields, length=length, chunked=chunked, lasting=lasting)


def _values(fields: Iterable[Field]) -> dict[bytes, list[bytes]]:
    """Return the members of those fields that say where a response ends, and whether another one can follow."""
    values: dict[bytes, list[bytes]] = {b"transfer-encoding": [], b"content-length": [], b"connection": []}
    for name, value in fields:
        if (known := values.get(name.lower())) is not None:
            known += [part.strip().lower() for part in value.split(b",")]
    return values


def chunk_size(line: bytes) -> int:
    """Return the size of the chunk that follows a line; 0: it was the last. Raises ValueError."""
    size = _CHUNK.fullmatch(line)
    if size is None:
        raise ValueError("the response has an invalid chunk")
    return int(size[1], 16)
