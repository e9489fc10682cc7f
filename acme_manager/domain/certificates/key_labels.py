"""Formats key types for display and for searches."""

from __future__ import annotations

from functools import lru_cache

from acme_manager.common.portable.key_types import recognize_key_type


def format_key_type(text: str) -> str:
    """Return a key type in any spelling as people read it: `RSA 2048`, `ECDSA P-256`, `Ed25519`."""
    key_type = recognize_key_type(text)
    if key_type.startswith("rsa"):
        return f"RSA {key_type.removeprefix('rsa')}"
    if key_type:
        return f"ECDSA P-{key_type.removeprefix('ec')}"
    name = text.removesuffix("-0")  # records have the size 0 for algorithms with only one size
    return name[:1].upper() + name[1:]


@lru_cache(maxsize=64)  # called for every certificate
def build_key_search_text(text: str) -> str:
    """Return the words by which a search finds a key type: `ec256 ECDSA P-256`."""
    return f"{recognize_key_type(text)} {format_key_type(text)}"
