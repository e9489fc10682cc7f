"""The cursor in the link to a list's next page. A cursor needs no state on the server, so any node can continue."""

from __future__ import annotations

import base64
import zlib
from contextlib import suppress

import msgspec

from acme_manager.common.util.paging import build_invalid_cursor_error

_CHECKSUM_BYTES = 4


class PageCursor(msgspec.Struct, frozen=True, array_like=True):
    """The sort key of a page's last row. Later releases may append fields. Times are in Unix milliseconds.

    `started_at` is when the first page was built. `newest` is the latest change of a row at that time, for lists that
    leave out rows that have moved since.
    """

    key: tuple[str | bool | int | float, ...]
    started_at: int = 0
    newest: int = 0


def encode_cursor(cursor: PageCursor, list_name: str, sort: str) -> str:
    """Return a cursor as text that is safe in a URL, and valid only for this list and sort order."""
    payload = msgspec.msgpack.encode(cursor)
    return base64.urlsafe_b64encode(_compute_checksum(payload, list_name, sort) + payload).decode().rstrip("=")


def decode_cursor(text: str, list_name: str, sort: str) -> PageCursor:
    """Parse the result of `encode_cursor`. Raises InvalidRequest."""
    with suppress(ValueError, RecursionError, msgspec.DecodeError):
        content = base64.urlsafe_b64decode(f"{text}==")
        payload = content[_CHECKSUM_BYTES:]
        if content.startswith(_compute_checksum(payload, list_name, sort)):
            return msgspec.msgpack.decode(payload, type=PageCursor)
    raise build_invalid_cursor_error()


def _compute_checksum(payload: bytes, list_name: str, sort: str) -> bytes:
    """Return a checksum that detects mistakes. A forged cursor only selects another page of the caller's own list."""
    return zlib.crc32(f"{list_name}?{sort}".encode() + payload).to_bytes(_CHECKSUM_BYTES)
