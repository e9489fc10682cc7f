"""Lists the entries in storage that hold decisions of people, to tell which decisions a restore has undone.

The records are read as plain JSON, because they may be damaged or come from another release.
"""

from __future__ import annotations

import hashlib
import json
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from acme_manager.ports.storage import Storage
from acme_manager.services.collections.synchronizer import Difference
from acme_manager.storage import keys
from acme_manager.storage.records import list_record_paths
from acme_manager.util.concurrency import map_concurrently

_MAX_CONCURRENT_READS = 8
_CERTIFICATE_DECISIONS = ("domain", "san", "issuer", "moved_to", "imported")
_MAX_NAME_BYTES_PER_GROUP = 800  # all groups have to fit into one entry of the shared map

Inventory = Mapping[tuple[str, str], bytes]
"""The digest of each entry's content, by the entry's kind and name."""

_Entries = Iterator[tuple[str, str, object]]  # the kind, name and content of each entry in a record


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
    def from_names(cls, kind: str, change: str, names: Collection[str]) -> RestoredEntries:
        """Return a group with as many of the names as fit."""
        listed = []
        size = 0
        for name in sorted(names):
            size += len(json.dumps(name))
            if size > _MAX_NAME_BYTES_PER_GROUP:
                break
            listed.append(name)
        return cls(kind=kind, change=change, names=tuple(listed), omitted=len(names) - len(listed))


def _read_whole_record(kind: str, name: str, record: Mapping[str, Any]) -> _Entries:
    yield kind, name, record


def _read_issuer_settings(_name: str, record: Mapping[str, Any]) -> _Entries:
    settings = json.loads(record["record"])
    for kind, field in (("Stored issuers", "issuers"), ("DNS credentials", "dns_credentials")):
        for name, entry in settings[field].items():
            yield kind, name, entry
    if settings.get("default_issuer"):
        yield "Default issuer", settings["default_issuer"], None


def _read_silences(_name: str, record: Mapping[str, Any]) -> _Entries:
    for silence in json.loads(record["record"])["silences"].values():
        yield "Silences", f"{silence['id']} ({silence['title']})", silence


def _read_offboarding(_name: str, record: Mapping[str, Any]) -> _Entries:
    user = json.loads(record["record"])
    if user["is_offboarded"]:
        yield "Offboardings", user["name"], None


ENTRY_READERS: Mapping[keys.RecordKind, Callable[[str, Mapping[str, Any]], _Entries]] = {
    keys.ACME_ACCOUNT: partial(_read_whole_record, "ACME accounts"),
    keys.APPROVAL: partial(_read_whole_record, "Approvals"),
    keys.ENDPOINTS: partial(_read_whole_record, "Endpoint lists of owners"),
    keys.ISSUER_SETTINGS: _read_issuer_settings,
    keys.OFFBOARDED_USER: _read_offboarding,
    keys.PENDING_CSR: partial(_read_whole_record, "Pending CSRs"),
    keys.QUEUED_REQUEST: partial(_read_whole_record, "Requests that wait for approval"),
    keys.RECEIVER: partial(_read_whole_record, "Notification receivers"),
    keys.REPLACED_API_KEYS: partial(_read_whole_record, "Rotations of admin API keys"),
    keys.SILENCES: _read_silences,
    keys.TEAM: partial(_read_whole_record, "Teams"),
}


async def read_inventory(storage: Storage, prefix: str, *behaviors: keys.OnRestore) -> Inventory:
    """Read the entries of all kinds with these restore behaviors. Raises the errors of storage."""
    inventory = {}
    for record_kind in keys.list_record_kinds(*behaviors):
        if record_kind not in ENTRY_READERS:
            continue
        read_entries = ENTRY_READERS[record_kind]
        folder = record_kind.build_path(prefix) + "/"
        paths = await list_record_paths(storage, prefix, record_kind)
        records = await map_concurrently(storage.get, paths, max_concurrency=_MAX_CONCURRENT_READS)
        for path, record in zip(paths, records, strict=True):
            if not record.value:
                continue
            record_name = path.removeprefix(folder) if record_kind.is_folder else "all"
            try:
                entries = list(read_entries(record_name, record.value))
            except (ValueError, LookupError, TypeError, AttributeError):  # a restore is the remedy for such damage
                entries = [("Unreadable records", path, record.value)]
            for kind, name, content in entries:
                inventory[kind, name] = _compute_digest(content)
    return inventory


async def read_certificate_inventory(storage: Storage, prefix: str) -> Inventory:
    """Read each certificate's names, issuer and imported version. Automatic renewals change no entry."""
    inventory = {}

    async def add_certificate(path: str) -> None:
        certificate_id = keys.parse_certificate_path(prefix, path)
        if certificate_id is None:
            return
        record = (await storage.get(path)).value
        if not record:
            return
        content = {field: record[field] for field in _CERTIFICATE_DECISIONS if record.get(field)}
        if record.get("imported"):
            content["serial"] = record.get("serial")
        inventory["Certificates", certificate_id.key] = _compute_digest(content)

    paths = await storage.list(prefix, skip=keys.build_internal_records_prefix(prefix))
    await map_concurrently(add_certificate, paths, max_concurrency=_MAX_CONCURRENT_READS)
    return inventory


def _compute_digest(content: object) -> bytes:
    return hashlib.sha256(json.dumps(content, sort_keys=True).encode()).digest()


def compare_inventories(newer: Inventory | None, restored: Inventory) -> list[RestoredEntries]:
    """Return the entries that a restore has changed, or all restored entries if the newer state is unknown."""
    groups = defaultdict[tuple[str, str], list[str]](list)
    for kind, name in {*restored, *(newer or ())}:
        if newer is None:
            groups[kind, "unknown"].append(name)
        elif (kind, name) not in newer:
            groups[kind, "back"].append(name)
        elif (kind, name) not in restored:
            groups[kind, "lost"].append(name)
        elif newer[kind, name] != restored[kind, name]:
            groups[kind, "reverted"].append(name)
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


def merge_entries(groups: Iterable[RestoredEntries]) -> tuple[RestoredEntries, ...]:
    """Combine the groups of several restores into one sorted group for each kind and change."""
    merged = dict[tuple[str, str], RestoredEntries]()
    for group in groups:
        earlier = merged.get((group.kind, group.change), group)
        union = RestoredEntries.from_names(group.kind, group.change, {*earlier.names, *group.names})
        merged[group.kind, group.change] = replace(union, omitted=union.omitted + max(earlier.omitted, group.omitted))
    return tuple(merged[key] for key in sorted(merged))
