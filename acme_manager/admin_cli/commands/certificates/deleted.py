"""`acme-manager certificate list-deleted`."""

from __future__ import annotations

import click

from acme_manager.admin_cli.api.client import ORDER_TIMEOUT_SECONDS, JsonObject
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.certificates.lookup import CertificateRef
from acme_manager.admin_cli.local_io.output import Columns, print_note
from acme_manager.admin_cli.messages.errors import ApiError, ExitCode
from acme_manager.admin_cli.messages.text import format_command, format_count, format_time
from acme_manager.admin_cli.parsing.command import command
from acme_manager.admin_cli.parsing.object_names import format_id
from acme_manager.admin_cli.parsing.options import limit_option, search_argument
from acme_manager.admin_cli.prompts.confirmation import IRREVERSIBLE, confirm_action, confirmation_options


def _describe_restorability(entry: JsonObject) -> str:
    if not entry["restorable"]:
        return f"No. {entry['not_restorable_reason']}"
    limit = f"Until {format_time(entry['restorable_until'])}" if entry["restorable_until"] else "No time limit"
    if entry["revoked"]:
        limit = f"{limit}, as a new version"
    return f"{limit}, with --new-name" if entry.get("id_taken") else limit


def _describe_key_holder(entry: JsonObject) -> str:
    if not entry["restorable"]:
        return ""
    if entry["revoked"] and entry.get("key_holder") == "server":
        return "A new key is generated"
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
    if not session.json and any(entry.get("grants_access") for entry in entries):
        revoke_command = format_command("certificate", "revoke-deleted-clients")
        print_note(f"Some client certificates still grant access. To revoke them, run: {revoke_command}")
    if not session.json and any(entry["restorable"] for entry in entries):
        restore_command = format_command("certificate", "restore", "ID", "--deletion-id", "DELETION_ID")
        print_note(f"To restore a certificate, run: {restore_command}")


@command("revoke-deleted-clients", examples="acme-manager certificate revoke-deleted-clients")
@click.option("--owner", metavar="OWNER", help="Only certificates of this owner.")
@confirmation_options
@click.pass_obj
def revoke_deleted_clients(session: Session, /, owner: str | None, yes: bool) -> int:
    """Revoke the deleted client certificates of private CAs that still grant access.

    The command lists the certificates, and asks for confirmation. If a certificate stays valid, the exit code is 4.
    """
    entries = _list_working_clients(session, owner)
    if entries:
        confirm_action(
            session,
            f"Revoke {format_count(len(entries), 'deleted client certificate')}",
            yes=yes,
            warning=IRREVERSIBLE,
            objects=list(map(_describe_deletion, entries)),
        )
    revoked = []
    failed = []
    for entry in entries:
        result = {"id": entry["certificate"]["id"], "deletion_id": entry["deletion_id"]}
        reference = CertificateRef.from_json(entry["certificate"])
        try:
            session.client.request(
                "POST",
                "/certificate/revoke-deleted",
                query={"owner": reference.owner},
                body={**reference.body, "deletion_id": entry["deletion_id"]},
                timeout_seconds=ORDER_TIMEOUT_SECONDS,
            )
        except ApiError as error:
            failed.append({**result, "error": error.message})
            print_note(f"Warning: {_describe_deletion(entry)} was not revoked: {error.message}", "yellow")
        else:
            revoked.append(result)
    message = f"Revoked {format_count(len(revoked), 'deleted client certificate')}."
    if not entries:
        message = "No deleted client certificate grants access."
    session.print_result({"revoked": revoked, "failed": failed}, message)
    return ExitCode.NEEDS_ATTENTION if failed else ExitCode.SUCCESS


def _list_working_clients(session: Session, owner: str | None) -> list[JsonObject]:
    entries = session.client.get_all("/certificates/deleted", {"owner": owner})
    return [entry for entry in entries if entry["grants_access"]]


def _describe_deletion(entry: JsonObject) -> str:
    return f"{format_id(entry['certificate']['id'])} (deletion ID {entry['deletion_id']})"
