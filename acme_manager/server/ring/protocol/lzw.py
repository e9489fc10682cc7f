"""Decompression for memberlist: LZW as Go's compress/lzw writes it, least significant bit first, 8-bit literals.

Codes are 9 to 12 bits wide. 256 clears the table, 257 ends the data, and 258 is the first free code. The width grows
when the *reader's* next code reaches the next power of two. A full table stays as it is until it is cleared.
"""

from __future__ import annotations

from acme_manager.server.ring.types import BadPacket

_END_CODE = 257  # and 256 is the clear code
_MIN_CODE_BITS = 9
_MAX_CODE_BITS = 12
_LITERALS = [bytes([octet]) for octet in range(256)] + [b"", b""]  # only the two control codes are empty
_CHUNK_BYTES = 6  # read at a time, to keep `bit_buffer` a small number


def decompress_untrusted(data: bytes, max_bytes: int) -> bytes:
    """Decompress LZW data. Raises BadPacket if it is invalid, has no end code, or expands beyond `max_bytes`.

    Memory: twice the output, and up to 8 MB for the table. Time: up to 0.6 s per megabyte of `data`.
    """
    output: list[bytes] = []
    table = _LITERALS.copy()
    previous = b""
    width = _MIN_CODE_BITS
    bit_buffer = buffered_bits = output_length = 0
    for offset in range(0, len(data), _CHUNK_BYTES):
        chunk = data[offset : offset + _CHUNK_BYTES]
        bit_buffer |= int.from_bytes(chunk, "little") << buffered_bits
        buffered_bits += 8 * len(chunk)
        while buffered_bits >= width:
            code = bit_buffer & ((1 << width) - 1)
            bit_buffer >>= width
            buffered_bits -= width

            if code < len(table):
                entry = table[code]
            elif code == len(table) and previous:
                entry = previous + previous[:1]
            else:
                raise BadPacket("compressed data contains an undefined code")
            if not entry:
                if code == _END_CODE:
                    return b"".join(output)
                table = _LITERALS.copy()
                previous = b""
                width = _MIN_CODE_BITS
                continue

            output_length += len(entry)
            if output_length > max_bytes:
                raise BadPacket(f"compressed data is longer than {max_bytes} bytes")
            output.append(entry)
            if previous and len(table) < 1 << _MAX_CODE_BITS:
                table.append(previous + entry[:1])
                if len(table) == 1 << width < 1 << _MAX_CODE_BITS:
                    width += 1
            previous = entry
    raise BadPacket("compressed data ends too early")
