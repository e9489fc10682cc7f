"""Validates the names and zones that a person grants to a host, and matches names against them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.access.sync_permission import SyncPermission
from acme_manager.domain.certificates.names import (
    Identifier,
    IdentifierType,
    clean_pasted_name,
    is_public_suffix,
    parse_identifier,
)
from acme_manager.domain.limits.sizes import MAX_GRANT_BYTES_PER_HOST, MAX_GRANTS_PER_HOST


def parse_granted_names(texts: Iterable[str], field: str) -> tuple[str, ...]:
    """Return DNS names and wildcards as they are stored. Raises InvalidRequest."""
    return tuple(sorted({_parse_dns_name(text, field).value for text in texts}))


def parse_granted_zones(texts: Iterable[str], field: str) -> tuple[str, ...]:
    """Return zones as they are stored. Raises InvalidRequest."""
    zones = parse_granted_names(texts, field)
    for zone in zones:
        if zone.startswith("*."):
            raise InvalidRequest(f"{zone} is no zone: use the zone {zone[2:]}, or the exact name {zone}", field)
    return zones


def _parse_dns_name(text: str, field: str) -> Identifier:
    identifier = parse_identifier(clean_pasted_name(text), field)
    if identifier.type is not IdentifierType.DNS:
        raise InvalidRequest(f"only DNS names can be granted, and {identifier} is no DNS name", field)
    return identifier


def reject_public_suffixes(names: Iterable[str], field: str) -> None:
    """Raise InvalidRequest for a name or zone under which anybody can register a domain."""
    for name in names:
        suffix = name.removeprefix("*.")
        if is_public_suffix(suffix):
            raise InvalidRequest(f"{suffix} is a public suffix: grant your own domain, such as example.{suffix}", field)


def explain_excess(permission: SyncPermission) -> str:
    """Return why a permission has too many grants, with the fix; empty if they fit."""
    grants = permission.grants
    if len(grants) <= MAX_GRANTS_PER_HOST and sum(map(len, grants)) <= MAX_GRANT_BYTES_PER_HOST:
        return ""
    return (
        f"a host can have at most {MAX_GRANTS_PER_HOST} granted names and zones, with {MAX_GRANT_BYTES_PER_HOST} "
        "bytes in total. Withdraw unused names, or grant a zone instead"
    )


def find_granted_zone(permission: SyncPermission, name: str) -> str:
    """Return the granted zone that contains a DNS name; empty if there is none. A zone contains its apex."""
    zone = next((domain for domain in _iter_domains(name) if domain in permission.zones), "")
    return zone if zone and _is_dns_name(name) else ""


def matches_grant(permission: SyncPermission, name: str) -> bool:
    """Return True if a name is granted, or is in a granted zone. A zone may still not cover the name."""
    return name in permission.names or bool(find_granted_zone(permission, name))


def _is_dns_name(name: str) -> bool:
    """Return False for an e-mail address or a SPIFFE ID, which also end with a domain."""
    try:
        return parse_identifier(name).type is IdentifierType.DNS
    except InvalidRequest:
        return False


def _iter_domains(name: str) -> Iterator[str]:
    while name:
        yield name
        name = name.partition(".")[2]
