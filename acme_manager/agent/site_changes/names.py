"""Selects the names of a site that a certificate can have."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.names import IdentifierType, parse_identifier
from acme_manager.domain.certificates.wildcards import get_covering_wildcard

_LOCAL_SUFFIXES = (".localhost", ".localdomain")


def select_valid_names(names: Iterable[str], *types: IdentifierType) -> Sequence[str]:
    """Return the names that a certificate can have, without patterns and `localhost`."""
    identifiers = []
    for name in names:
        with suppress(InvalidRequest):
            identifiers.append(parse_identifier(name))
    return [name.value for name in identifiers if name.type in types and name.value != "localhost"]


def select_site_names(names: Iterable[str]) -> Sequence[str]:
    """Return the DNS names for which `sync` gets certificates, in their order and without duplicates.

    A web server never matches a name in Unicode.
    """
    valid_names = dict.fromkeys(select_valid_names(filter(str.isascii, names), IdentifierType.DNS))
    return [name for name in valid_names if "." in name.removeprefix("*.") and not name.endswith(_LOCAL_SUFFIXES)]


def remove_redundant_names(names: Sequence[str]) -> Sequence[str]:
    """Return the names without duplicates, and without those that a wildcard among them covers, which CAs refuse."""
    unique = dict.fromkeys(names)
    return [name for name in unique if name.startswith("*") or get_covering_wildcard(name) not in unique]


def toggle_www(name: str) -> str:
    """Return `www.example.com` for `example.com`, and the reverse."""
    return name.removeprefix("www.") if name.startswith("www.") else f"www.{name}"
