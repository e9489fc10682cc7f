"""Decodes the text files that users supply."""

from __future__ import annotations

from codecs import BOM_UTF16_BE, BOM_UTF16_LE


def convert_utf16_to_utf8(content: bytes) -> bytes:
    """Convert UTF-16 with a byte order mark to UTF-8, and return other content unchanged.

    PowerShell and some editors save UTF-16. Raises UnicodeDecodeError.
    """
    return content.decode("utf-16").encode() if content[:2] in {BOM_UTF16_LE, BOM_UTF16_BE} else content


def decode_text(content: bytes) -> str:
    """Decode UTF-8 or UTF-16, and drop the byte order mark. Raises UnicodeDecodeError."""
    return convert_utf16_to_utf8(content).decode("utf-8-sig")
