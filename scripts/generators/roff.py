"""Formats text for man pages."""

from __future__ import annotations

from collections.abc import Mapping


def escape_roff(text: str) -> str:
    """Escape text, which may not look like a request at the start of a line."""
    text = text.replace("\\", r"\e").replace("-", r"\-")
    return rf"\&{text}" if text.startswith((".", "'")) else text


def format_roff_definitions(texts: Mapping[str, str]) -> list[str]:
    """Return the lines of a list of terms with their descriptions."""
    return [line for term, text in texts.items() for line in (".TP", rf"\fB{escape_roff(term)}\fR", escape_roff(text))]
