"""Compresses a response that consists of parts, without compressing the unchanged parts again."""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable, Sequence
from functools import cached_property
from itertools import groupby

_GZIP_HEADER = b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x00\xff"  # RFC 1952: deflate, without a file name or time
_FINAL_DEFLATE_BLOCK = b"\x03\x00"  # RFC 1951: an empty block that is marked as the last


class ReusedPart(bytes):
    """A part that many responses contain. It keeps its compressed form."""

    @cached_property
    def deflated(self) -> bytes:
        """The part as deflate blocks."""
        return _deflate((self,))


def compress_with_gzip(parts: Sequence[bytes]) -> bytes:
    """Return the concatenated parts as one gzip member, because some clients read only the first of several."""
    output = [_GZIP_HEADER]
    for is_reused, adjacent_parts in groupby(parts, key=lambda part: isinstance(part, ReusedPart)):
        if is_reused:
            output += [part.deflated for part in adjacent_parts if isinstance(part, ReusedPart)]
        else:
            output.append(_deflate(adjacent_parts))
    checksum = 0
    for part in parts:
        checksum = zlib.crc32(part, checksum)
    trailer = struct.pack("<II", checksum, sum(map(len, parts)) % 2**32)
    return b"".join((*output, _FINAL_DEFLATE_BLOCK, trailer))


def _deflate(parts: Iterable[bytes]) -> bytes:
    """Return deflate blocks that refer to no earlier data and end at a byte boundary, so that others can follow."""
    compressor = zlib.compressobj(level=1, wbits=-zlib.MAX_WBITS)
    return b"".join((*map(compressor.compress, parts), compressor.flush(zlib.Z_SYNC_FLUSH)))
