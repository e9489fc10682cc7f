"""The spellings of key types: `rsa2048` in requests, `RSA-2048` in records, and `RSA 2048` for people."""

from __future__ import annotations

import re

KEY_TYPE_PATTERN = r"rsa[ -]?\d{3,5}|(?:ec(?:dsa)?[ -]?(?:p-?)?|p-?)(?:192|224|256|384|521)"
"""Matches the lower-case spellings of an RSA or ECDSA key type."""
_KEY_TYPE = re.compile(KEY_TYPE_PATTERN)
_SEPARATORS = re.compile("[ _-]")
_NON_DIGITS = re.compile(r"\D")


def recognize_key_type(text: str) -> str:
    """Return a key type in any spelling as in requests, such as `ec256`; empty if the text is no key type."""
    spelling = _SEPARATORS.sub("", text.lower())
    if not _KEY_TYPE.fullmatch(spelling):
        return ""
    algorithm = "rsa" if spelling.startswith("rsa") else "ec"
    return algorithm + _NON_DIGITS.sub("", spelling)


def normalize_key_type(text: str) -> str:
    """Like `recognize_key_type`, but return any other text in lower case: certificates can have other algorithms."""
    return recognize_key_type(text) or text.lower()
