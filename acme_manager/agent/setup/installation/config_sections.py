"""Reads an unvalidated configuration of the agent, because an undo must also work with an invalid one."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from acme_manager.agent.files.export_folder import CERTIFICATE_FILE_NAMES, TRUST_FILE_NAMES
from acme_manager.domain.hosts.service_snippets import get_entry_file_stem


def list_export_sections(document: Mapping[str, Any]) -> Sequence[Mapping[str, Any]]:
    """Return the `exports` of all entries."""
    return [export for entry in _list_sections(document, "certificate") for export in _list_sections(entry, "exports")]


def _list_sections(parent: Mapping[str, Any], key: str) -> Sequence[Mapping[str, Any]]:
    return [section for section in parent.get(key) or () if section]


def list_identities(document: Mapping[str, Any]) -> set[str]:
    """Return the identities of all entries."""
    return set(map(get_entry_file_stem, _list_sections(document, "certificate")))


def list_export_paths(document: Mapping[str, Any]) -> Iterator[Path]:
    """Yield the folder and the files of each export."""
    for exports, names in (
        (list_export_sections(document), CERTIFICATE_FILE_NAMES),
        (_list_sections(document, "trust_exports"), TRUST_FILE_NAMES),
    ):
        for export in exports:
            yield Path(export["folder"])
            yield from (Path(export["folder"], name) for name in names)
