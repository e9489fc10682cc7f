"""Lists the entries that hold decisions of people, to tell which decisions a restore has undone."""

from __future__ import annotations

import hashlib
import json
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

import msgspec
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.access.token import Token, token_from_json, token_to_json
from acme_manager.domain.certificates.certificate import (
    CERTIFICATE_FIELDS,
    Certificate,
    FieldChangeEffect,
    certificate_from_json,
)
from acme_manager.domain.certificates.issued import list_current_and_previous_serials
from acme_manager.server.services.collections.declaration import Declaration
from acme_manager.server.services.collections.stored import StoredCollection
from acme_manager.server.services.collections.synchronizer import Difference
from acme_manager.server.storage_upgrade.records.storage import ConvertingStorage

CERTIFICATES_TITLE = "Certificates"
_VERSIONS_TITLE = "Certificate versions"
_MAX_CONCURRENT_READS = 8
_MAX_NAME_BYTES = 10_000  # of all groups, which have to fit into one entry of the shared map
_MAX_UNKNOWN_NAME_BYTES_PER_GROUP = 800  # the ordinary lists show these entries too
_CERTIFICATE_SETTINGS = (
    *(
        field.name
        for field in CERTIFICATE_FIELDS
        if field.change is not FieldChangeEffect.READ_ONLY and field.name != "csr"
    ),
    "moved_to",
    "imported",
)
_FIELDS_OF_TOKEN_SECRET = {"tokenHash", "expires", "updated_at", "renewal", "created_by", "provenance"}


class InventoryEntry(msgspec.Struct, frozen=True):
    """An entry's name for people, and a digest of its content. A detail is compared only while its `parent` exists."""

    label: str
    digest: bytes = b""
    parent: tuple[str, str] | None = None
    hold_keys: tuple[str, ...] = ()  # of a certificate version that its record shows as valid
    serials: tuple[str, ...] = ()  # of a certificate's current and earlier versions


Inventory = Mapping[tuple[str, str], InventoryEntry]
"""Entries by the title of their kind, and their key."""


class RestoredEntries(msgspec.Struct, frozen=True, kw_only=True):
    """Entries of one `kind` that a restore has affected in the same way. `omitted` counts those beyond `names`.

    `change` is `back` (deleted after the backup), `reverted` (changed after the backup), `lost` (created after the
    backup), or `unknown` (nothing shows whether the entries were changed).
    """

    kind: str
    change: str
    names: tuple[str, ...]
    omitted: int = 0

    @classmethod
    def from_names(
        cls, kind: str, change: str, names: Collection[str], max_bytes: int = _MAX_NAME_BYTES
    ) -> RestoredEntries:
        """Return a group with as many of the names as fit."""
        if change == "unknown":
            max_bytes = min(max_bytes, _MAX_UNKNOWN_NAME_BYTES_PER_GROUP)
        listed = []
        size = 0
        for name in sorted(names):
            size += len(json.dumps(name))
            if size > max_bytes:
                break
            listed.append(name)
        return cls(kind=kind, change=change, names=tuple(listed), omitted=len(names) - len(listed))


async def read_inventory(storage: Storage, prefix: str, declarations: Iterable[Declaration[Any]]) -> Inventory:
    """Read the entries of those collections that hold decisions. Raises the errors of storage."""
    inventory = dict[tuple[str, str], InventoryEntry]()
    for declaration in declarations:
        if declaration.kind.on_restore not in {keys.OnRestore.KEEP, keys.OnRestore.REVIEW}:
            continue
        contents = await StoredCollection(declaration, storage, prefix).read_all()
        for path in contents.unreadable_paths:
            inventory |= _describe_unreadable(path)
        for key, entry in contents.entries.items():
            if declaration.list_parts is None:
                digest = hashlib.sha256(declaration.encode(key, entry)).digest()
                inventory[declaration.title, key] = InventoryEntry(declaration.label(key, entry), digest)
                continue
            for title, name, content in declaration.list_parts(entry):
                inventory[title, name] = InventoryEntry(name, _compute_digest(content))
    return inventory


async def read_certificates_and_tokens(storage: Storage, certificate_prefix: str, token_prefix: str) -> Inventory:
    """Read the entries of all certificates and tokens. Raises the errors of storage."""
    inventory = dict[tuple[str, str], InventoryEntry]()
    storage = ConvertingStorage(storage, certificate_prefix, token_prefix)

    async def add_record(path: str) -> None:
        certificate_id = keys.parse_certificate_path(certificate_prefix, path)
        token_path = keys.parse_token_path(token_prefix, path)
        if certificate_id is None and token_path is None:
            return
        record = (await storage.get(path)).value or {}
        try:
            if certificate_id and record.get("cert"):
                inventory.update(describe_certificate(certificate_id.key, certificate_from_json(record)))
            elif token_path and record:
                inventory.update(describe_token(token_from_json(token_path[1], record)))
        except (ValueError, TypeError):  # a restore is the remedy for such damage
            inventory.update(_describe_unreadable(path))

    paths = {
        *await storage.list(certificate_prefix, skip=keys.build_internal_records_prefix(certificate_prefix)),
        *await storage.list(token_prefix),
    }
    await map_concurrently(add_record, sorted(paths), max_concurrency=_MAX_CONCURRENT_READS)
    return inventory


def describe_certificate(key: str, certificate: Certificate) -> Inventory:
    """Return entries for a certificate's settings, its version and each of its names."""
    parent = (CERTIFICATES_TITLE, key)
    settings = [getattr(certificate, field) for field in _CERTIFICATE_SETTINGS]
    inventory = {}
    if certificate.imported:  # an import is a decision, unlike a renewal
        settings.append(certificate.serial)
    else:
        serial = certificate.serial_number
        hold_keys: tuple[str, ...] = ()
        if not certificate.revoked_at:
            with suppress(InvalidRequest):  # a record with an invalid name can't be renewed either
                hold_keys = tuple(iter_hold_keys(certificate))
        inventory[_VERSIONS_TITLE, key] = InventoryEntry(key, serial.encode(), parent, hold_keys)
    serials = tuple(list_current_and_previous_serials(certificate))
    inventory[parent] = InventoryEntry(key, _compute_digest(settings), serials=serials)
    for name in filter(None, map(str.strip, (certificate.domain, *certificate.san.split(",")))):
        label = f"{name} in {key}"
        inventory["Certificate names", label] = InventoryEntry(label, parent=parent)
    return inventory


def iter_hold_keys(certificate: Certificate) -> Iterator[str]:
    """Yield the keys with which a review puts a certificate's names on hold."""
    for identifier in certificate.identifiers:
        yield f"{certificate.owner}/{identifier.value}"


def find_holds(inventory: Inventory, revoked_serials: Collection[str]) -> Mapping[str, set[str]]:
    """Return, by hold key, the keys of the certificates that look valid although they are revoked."""
    holds = defaultdict[str, set[str]](set)
    for (title, key), entry in inventory.items():
        if title == _VERSIONS_TITLE and entry.digest.decode() in revoked_serials:
            for hold_key in entry.hold_keys:
                holds[hold_key].add(key)
    return holds


def list_serials(inventory: Inventory) -> set[str]:
    """Return the serial numbers of the certificates, including their earlier versions."""
    return {serial for entry in inventory.values() for serial in entry.serials}


def describe_token(token: Token) -> Inventory:
    """Return entries for a token's settings and its secret. A token that renews itself changes neither."""
    parent = ("Tokens", token.id)
    name = token.token_name or token.enrolled_host or token.purpose
    label = f"{token.id} ({token.username}/{name})" if name else f"{token.id} ({token.username})"
    settings = {field: value for field, value in token_to_json(token).items() if field not in _FIELDS_OF_TOKEN_SECRET}
    settings.pop("bindings", None)  # changes without a person, when a certificate is replaced
    renewable_until = token.renewal.until if token.renewal else ""
    return {
        parent: InventoryEntry(label, _compute_digest([settings, renewable_until, token.provenance.granted_issuers])),
        ("Rotated tokens", token.id): InventoryEntry(label, _compute_digest(token.token_hash), parent),
    }


def _describe_unreadable(path: str) -> Inventory:
    return {("Unreadable records", path): InventoryEntry(path)}


def _compute_digest(content: object) -> bytes:
    return hashlib.sha256(msgspec.json.encode(content, order="deterministic")).digest()


def compare_inventories(newer: Inventory | None, restored: Inventory) -> list[RestoredEntries]:
    """Return the entries that a restore has changed, or all restored entries if the newer state is unknown."""
    groups = defaultdict[tuple[str, str], list[str]](list)
    for key, entry in {**(newer or {}), **restored}.items():
        kind, _ = key
        if entry.parent and not (newer and entry.parent in newer and entry.parent in restored):
            continue
        if newer is None:
            groups[kind, "unknown"].append(entry.label)
        elif key not in newer:
            groups[kind, "back"].append(entry.label)
        elif key not in restored:
            groups[kind, "lost"].append(entry.label)
        elif newer[key].digest != entry.digest:
            groups[kind, "reverted"].append(entry.label)
    return [RestoredEntries.from_names(kind, change, names) for (kind, change), names in groups.items()]


def group_differences(differences: Iterable[Difference]) -> list[RestoredEntries]:
    """Return the entries of collections that a rollback has changed, grouped for the review."""
    groups = defaultdict[tuple[str, str], list[str]](list)
    for difference in differences:
        groups[difference.title, difference.change].append(difference.label)
    return [RestoredEntries.from_names(kind, change, names) for (kind, change), names in groups.items()]


def combine_consecutive_restores(
    first: Collection[RestoredEntries], second: Collection[RestoredEntries]
) -> Iterator[RestoredEntries]:
    """Yield the entries that either restore has changed. A change is unknown if both may have contributed."""
    for groups, other_groups in ((first, second), (second, first)):
        for group in groups:
            same_kind = [other for other in other_groups if other.kind == group.kind]
            if same_kind and (group.omitted or any(other.omitted for other in same_kind)):
                yield replace(group, change="unknown")
                continue
            changed_twice = {name for other in same_kind for name in other.names if name in group.names}
            if changed_twice:
                yield RestoredEntries.from_names(group.kind, "unknown", changed_twice)
            changed_once = tuple(name for name in group.names if name not in changed_twice)
            if changed_once or group.omitted:
                yield replace(group, names=changed_once)


def merge_entries(groups: Collection[RestoredEntries]) -> tuple[RestoredEntries, ...]:
    """Combine the groups of several restores into one sorted group for each kind and change."""
    merged = dict[tuple[str, str], RestoredEntries]()
    group_count = len({(group.kind, group.change) for group in groups})
    for group in groups:
        earlier = merged.get((group.kind, group.change), group)
        union = RestoredEntries.from_names(
            group.kind, group.change, {*earlier.names, *group.names}, _MAX_NAME_BYTES // group_count
        )
        merged[group.kind, group.change] = replace(union, omitted=union.omitted + max(earlier.omitted, group.omitted))
    return tuple(merged[key] for key in sorted(merged))
