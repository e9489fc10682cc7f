"""Decodes the text that users supply."""

from __future__ import annotations

import codecs
from typing import Literal

_ENCODING_BY_BYTE_ORDER_MARK = {
    codecs.BOM_UTF32_LE: "utf-32",  # begins with the mark of UTF-16
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}


class TextEncodingError(ValueError):
    """Bytes are not text in the expected encoding. The message continues a sentence like "the file is"."""

    def __init__(self, encoding: str, line: int) -> None:
        super().__init__(f"not valid {encoding} (line {line}): save the file as UTF-8")
        self.encoding = encoding
        self.line = line


def decode_text(content: bytes, *, errors: Literal["strict", "replace"] = "strict") -> str:
    """Decode UTF-8, or the encoding that a byte order mark states, as in files from PowerShell. Drop the mark.

    Raises TextEncodingError, also for NUL characters: UTF-16 without a byte order mark would otherwise pass as UTF-8.
    Use `errors="replace"`, which never raises, only to search content that need not be text.
    """
    marked_encodings = (name for mark, name in _ENCODING_BY_BYTE_ORDER_MARK.items() if content.startswith(mark))
    encoding = next(marked_encodings, "utf-8")
    try:
        text = content.decode(encoding, errors).removeprefix("\ufeff")
    except UnicodeDecodeError as error:
        valid_text = content[: error.start].decode(encoding, "replace")
    else:
        if errors == "replace" or "\0" not in text:
            return text
        valid_text = text.partition("\0")[0]
    raise TextEncodingError(encoding.upper(), valid_text.count("\n") + 1)
