"""Says in a plan when a deleted certificate could be restored, instead of ordering a new certificate."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from acme_manager.admin_cli.api.client import ApiClient
from acme_manager.admin_cli.declarative.changes import Change
from acme_manager.admin_cli.declarative.model import CERTIFICATE
from acme_manager.admin_cli.local_io.output import print_note
from acme_manager.admin_cli.messages.errors import ApiError
from acme_manager.admin_cli.messages.text import format_command
from acme_manager.admin_cli.resources.deleted_certificates import find_restorable_ids


def add_restore_notes(client: ApiClient, changes: Sequence[Change]) -> list[Change]:
    """Return the changes, with a note on each certificate that could be restored instead of created."""
    new_ids_by_owner = defaultdict[str, set[str]](set)
    for change in filter(_creates_certificate, changes):
        new_ids_by_owner[change.settings["owner"]].add(change.name)
    restorable_ids: set[str] = set()
    try:
        for owner, new_ids in new_ids_by_owner.items():
            restorable_ids |= find_restorable_ids(client, owner, new_ids)
    except ApiError as error:
        print_note(f"Warning: can't check for deleted certificates to restore: {error.message}", "yellow")
    return [
        _add_note(change) if _creates_certificate(change) and change.name in restorable_ids else change
        for change in changes
    ]


def _creates_certificate(change: Change) -> bool:
    return change.kind is CERTIFICATE and change.action == "create"


def _add_note(change: Change) -> Change:
    command = format_command("certificate", "restore", change.name)
    note = f"gets a new key. To restore the deleted certificate with this ID instead, run: {command}"
    return change._replace(note="; ".join(filter(None, [change.note, note])))
