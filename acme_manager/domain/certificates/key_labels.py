"""The spellings of key types: `rsa2048` in requests, `RSA-2048` in records, and `RSA 2048` for people."""

from __future__ import annotations

import re
from functools import lru_cache

KEY_TYPE_PATTERN = r"rsa[ -]?\d{3,5}|(?:ec(?:dsa)?[ -]?(?:p-?)?|p-?)(?:192|224|256|384|521)"
"""Matches the lower-case spellings of an RSA or ECDSA key type."""
_KEY_TYPE = re.compile(KEY_TYPE_PATTERN)
_NON_DIGITS = re.compile(r"\D")


def normalize_key_type(text: str) -> str:
    """Return a key type in any spelling as in requests, such as `ec256`; empty if the text is no key type."""
    spelling = text.lower()
    if not _KEY_TYPE.fullmatch(spelling):
        return ""
    algorithm = "rsa" if spelling.startswith("rsa") else "ec"
    return algorithm + _NON_DIGITS.sub("", spelling)


def format_key_type(text: str) -> str:
    """Return a key type in any spelling as people read it: `RSA 2048`, `ECDSA P-256`, `Ed25519`."""
    key_type = normalize_key_type(text)
    if key_type.startswith("rsa"):
        return f"RSA {key_type.removeprefix('rsa')}"
    if key_type:
        return f"ECDSA P-{key_type.removeprefix('ec')}"
    name = text.removesuffix("-0")  # records have the size 0 for algorithms with only one size
    return name[:1].upper() + name[1:]


@lru_cache(maxsize=64)  # called for every certificate
def build_key_search_text(text: str) -> str:
    """Return the words by which a search finds a key type: `ec256 ECDSA P-256`."""
    return f"{normalize_key_type(text)} {format_key_type(text)}"
