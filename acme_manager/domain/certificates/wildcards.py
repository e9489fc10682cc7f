"""Matches DNS names against the wildcard names of certificates."""

from __future__ import annotations

from collections.abc import Collection


def get_covering_wildcard(name: str) -> str:
    """Return the wildcard that covers a name: `*.example.com` for `www.example.com`."""
    return f"*.{name.partition('.')[2]}"


def is_name_covered(names: Collection[str], name: str) -> bool:
    """Return True if a certificate with these names is valid for `name`. A wildcard covers one label (RFC 9525)."""
    return name in names or get_covering_wildcard(name) in names
