"""Generates the manual's lists of stored data from the declarations and from own_stores.toml."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import msgspec

from acme_manager.common.storage import keys
from acme_manager.common.storage.keys import OnRestore
from acme_manager.server.services.collections.catalog import list_declarations
from acme_manager.server.services.collections.declaration import ShareRevisions, ShareValues, Writes
from scripts.support.markdown_pages import Rows

_SHARING = {ShareValues: "Values", ShareRevisions: "Revisions", type(None): "Nothing"}
_RESTORE_EFFECTS = {
    OnRestore.REVIEW: "Reviewed",
    OnRestore.KEEP: "Kept by running nodes",
    OnRestore.MERGE: "Merged",
    OnRestore.RECOVER: "Recovered",
    OnRestore.ERASE: "Erased",
    OnRestore.REVERT: "Reverted",
}


class OwnStore(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Kinds of records that are no collection, by their names in storage/keys.py, and the reason for that."""

    kinds: tuple[str, ...]
    retention: str
    reason: str
    references: str  # the relations of the records (domain/relations.py), or why no preview needs the records

    @property
    def record_kinds(self) -> list[keys.RecordKind]:
        """The kinds that `kinds` names."""
        return [getattr(keys, name) for name in self.kinds]


def load_own_stores() -> Mapping[str, OwnStore]:
    """Return the content of own_stores.toml, by title."""
    return msgspec.toml.decode(Path(__file__).with_name("own_stores.toml").read_bytes(), type=dict[str, OwnStore])


def _build_collection_table(_current_rows: Rows) -> Rows:
    rows = [["Path", "Content", "Shared", "Writes"]]
    for declaration in list_declarations():
        sharing = _SHARING[type(declaration.sharing)]
        writes = declaration.writes.name.capitalize()
        rows.append([_format_path(declaration.kind), declaration.title, sharing, writes])
    return rows


def _build_own_store_table(_current_rows: Rows) -> Rows:
    rows = [["Path", "Content", "Retention", "Reason"]]
    for title, store in load_own_stores().items():
        rows.append([", ".join(map(_format_path, store.record_kinds)), title, store.retention, store.reason])
    return rows


def _build_restore_table(_current_rows: Rows) -> Rows:
    kinds = {(title, "Until deleted", OnRestore.REVIEW) for title in ("Certificates", "Tokens")}
    for declaration in list_declarations():
        kinds.add((declaration.title, declaration.retention.description, declaration.kind.on_restore))
    for title, store in load_own_stores().items():
        kinds.update((title, store.retention, kind.on_restore) for kind in store.record_kinds)
    observations = {
        declaration.title
        for declaration in list_declarations()
        if declaration.writes is Writes.PERIODIC and declaration.kind.on_restore is OnRestore.REVERT
    }
    rows = [["Data", "Retention", "Effect of a restore"]]
    for listed_rule, effect in _RESTORE_EFFECTS.items():
        rows += sorted(
            [title, retention[0].upper() + retention[1:], "Reverted, then updated" if title in observations else effect]
            for title, retention, rule in kinds
            if rule is listed_rule
        )
    return rows


def _format_path(kind: keys.RecordKind) -> str:
    return f"`{kind.path.replace('{', '<').replace('}', '>')}`"


TABLES = {
    "docs/internals/storage.md": {
        "Paths of collections": _build_collection_table,
        "Records outside collections": _build_own_store_table,
        "Retention and the effect of a restore": _build_restore_table,
    },
}
