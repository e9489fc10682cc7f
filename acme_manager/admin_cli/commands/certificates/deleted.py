"""`acme-manager certificate list-deleted`."""

from __future__ import annotations

import click

from acme_manager.admin_cli.api.client import JsonObject
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.local_io.output import Columns, print_note
from acme_manager.admin_cli.messages.text import format_command, format_time
from acme_manager.admin_cli.parsing.command import command
from acme_manager.admin_cli.parsing.object_names import format_id
from acme_manager.admin_cli.parsing.options import limit_option, search_argument


def _describe_restorability(entry: JsonObject) -> str:
    if not entry["restorable"]:
        return f"No. {entry['not_restorable_reason']}"
    limit = f"Until {format_time(entry['restorable_until'])}" if entry["restorable_until"] else "No time limit"
    return f"{limit}, with --new-name" if entry.get("id_taken") else limit


def _describe_key_holder(entry: JsonObject) -> str:
    if not entry["restorable"]:
        return ""
    descriptions = {"server": "On the server", "requester": "Only with the requester (CSR)"}
    return descriptions.get(entry.get("key_holder", ""), "Unknown")


_COLUMNS: Columns = {
    "ID": lambda entry: format_id(entry["certificate"]["id"]),
    "Deletion ID": lambda entry: entry.get("deletion_id", ""),
    "Names": "names",
    "Deleted": lambda entry: format_time(entry["deleted_at"]),
    "Deleted by": "deleted_by",
    "Revoked": "revoked",
    "Restorable": _describe_restorability,
    "Private key": _describe_key_holder,
}


@command(
    "list-deleted",
    examples="""
    acme-manager certificate list-deleted
    acme-manager certificate list-deleted www.example.com
    """,
)
@search_argument
@click.option("--owner", metavar="OWNER", help="Only certificates of this owner.")
@limit_option
@click.pass_obj
def list_deleted_certificates(session: Session, words: tuple[str, ...], owner: str | None, limit: int | None) -> None:
    """List deleted certificates, and whether they can be restored. Recent deletions come first."""
    entries = session.client.get_all("/certificates/deleted", {"q": " ".join(words), "owner": owner}, limit=limit)
    session.print_list(entries, _COLUMNS, empty="No deleted certificates.")
    if not session.json and any(entry["restorable"] for entry in entries):
        restore_command = format_command("certificate", "restore", "ID", "--deletion-id", "DELETION_ID")
        print_note(f"To restore a certificate, run: {restore_command}")
