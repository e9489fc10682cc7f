"""Converts the setup's journal as it is read, so that a dry run, which holds no lock, sees the same records.

Releases 0.4.0 and 0.5.0 kept their requests in files beside the numbered records. Such a file is deleted when its
request is saved again or forgotten.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from acme_manager.common.errors import Conflict

Document = dict[str, Any]

_INSTALL_FILE = "unfinished.json"
_MIGRATIONS_FOLDER = "migrations"
_PUBLIC_RELAY = "relay"


def upgrade_changes(folder: Path, changes: Mapping[Path, Document]) -> None:
    """Complete the descriptions of changes, which are ordered from the newest to the oldest. Raises Conflict."""
    oldest_by_migration = {}
    for change in changes.values():
        change.setdefault("kind", _derive_command_kind(change))
        if not change.get("version"):  # those releases stopped each renewal that they could
            change["stopped_renewal_files"] = change.get("renewal_files", [])
            oldest_by_migration[change.get("migration")] = change
    for migration_id, change in oldest_by_migration.items():
        file = folder / _MIGRATIONS_FOLDER / f"{migration_id}.json"
        if migration_id and file.exists():
            change["bindings"] = list(map(_build_binding, _read_migration(file)["certificates"].values()))


def upgrade_request(request: Document) -> None:
    """Turn the identities that 0.6.0 has yet to release into a pending change."""
    identities = request.pop("released_identities", None)
    if identities:
        request["pending"] = {"id": "release", "released_uids": dict.fromkeys(identities, "")}


def read_request_files(folder: Path) -> dict[Path, Document]:
    """Return the requests that have files of their own, the most recently continued first. Raises Conflict."""
    files = [*folder.glob(_INSTALL_FILE), *folder.glob(f"{_MIGRATIONS_FOLDER}/*.json")]
    requests = {}
    for file in sorted(files, key=os.path.getmtime, reverse=True):
        if file.name != _INSTALL_FILE:
            requests[file] = {"version": 0, "migration": _build_host_request(_read_migration(file))}
            continue
        with suppress(ValueError):  # the next install command replaces the file
            requests[file] = {"version": 0, "install": json.loads(file.read_bytes())}
    return requests


def delete_request_file(file: Path) -> None:
    """Delete one of the files of `read_request_files`."""
    file.unlink()
    if file.parent.name == _MIGRATIONS_FOLDER:
        with suppress(OSError):  # other migrations remain
            file.parent.rmdir()


def _derive_command_kind(change: Document) -> str:
    """Return the kind of a change from release 0.6.0 or earlier, in which only an enrollment had no description."""
    description = change.get("description", "")
    if change.get("group"):
        return "sync"
    if not description:
        return "migration" if change.get("migration") else "install"
    if description.startswith("the removal of "):
        return "service_removal"
    if description.startswith("the stop of "):
        return "old_client_stop"
    return "service_update"


def _read_migration(file: Path) -> Document:
    try:
        return {"certificates": {}, **json.loads(file.read_bytes())}
    except (ValueError, TypeError) as error:
        raise Conflict(f"{file} is damaged ({error}): restore or delete the file") from None


def _build_host_request(migration: Document) -> Document:
    selections = {}
    results = {}
    for key, certificate in migration["certificates"].items():
        selections[key] = certificate["selection"] | {"route_names": certificate.get("route_names", [])}
        if certificate.get("outcome"):
            results[key] = {"key": key, "outcome": certificate["outcome"], "detail": certificate.get("detail", "")}
    are_all_migrated = all(results.get(key, {}).get("outcome") == "migrated" for key in selections)
    if are_all_migrated and not migration.get("is_finished"):  # the run has ended before its report to the server
        results = {}
    return migration | {"selections": selections, "results": results}


def _build_binding(certificate: Document) -> Document:
    """Return a migrated certificate's binding. Whether a name without a route needs the relay was not stored."""
    listener = _PUBLIC_RELAY if certificate.get("uses_port_80") else certificate.get("route_server", "")
    return {
        "names": certificate["selection"]["names"],
        "identity": certificate.get("identity", ""),
        "migration_key": certificate["selection"]["key"],
        "adds_entry": certificate.get("adds_entry", False),
        "needs_route": True if listener else None,
        "route_listener": listener,
        "routed_names": certificate.get("route_names", []) if listener else [],
    }
