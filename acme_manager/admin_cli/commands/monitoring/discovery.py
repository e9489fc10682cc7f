"""`acme-manager discovery`: certificates from any issuer that were found on hosts or imported."""

from __future__ import annotations

import base64
from typing import Any

import click

from acme_manager.admin_cli.api.client import JsonObject, build_path
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.local_io.files import STANDARD_STREAM, read_input_file
from acme_manager.admin_cli.local_io.output import (
    Columns,
    color_by_severity,
    print_fields,
    print_json,
    print_or_save,
    print_section,
)
from acme_manager.admin_cli.messages.errors import InvalidInput
from acme_manager.admin_cli.messages.text import (
    format_count,
    format_relative_time,
    format_time,
    format_time_with_distance,
)
from acme_manager.admin_cli.parsing.command import Base64IdArgument, Group
from acme_manager.admin_cli.parsing.object_names import format_id, format_owner
from acme_manager.admin_cli.parsing.options import (
    csv_option,
    expires_within_option,
    limit_option,
    parse_future_time_option,
    search_argument,
)
from acme_manager.admin_cli.prompts.confirmation import confirm_action, confirmation_options
from acme_manager.common.portable.der_lengths import get_der_sequence_content
from acme_manager.common.portable.key_types import normalize_key_type
from acme_manager.common.portable.text_files import decode_text


def _format_status(entry: JsonObject) -> object:
    status = f"{entry['status']}, revoked" if entry.get("revoked") else entry["status"]
    return color_by_severity(status, entry["severity"])


_COLUMNS: Columns = {
    "ID": "id",
    "Names": "names",
    "Key": "key_type",
    "Expires": lambda entry: format_relative_time(entry["not_after"]),
    "Status": _format_status,
    "Owner": "owner",
}
_LOCATION_COLUMNS: Columns = {
    "Location": lambda location: location["endpoint"] or location["file"],
    "Program": "program",
    "Source": "source",
    "Owner": "owner",
    "Last seen": lambda location: format_relative_time(location["last_seen_at"]),
}

group = Group(
    "discovery",
    help="""List and import discovered certificates, which this server may not manage.

    To take over a discovered certificate, request a certificate with its names. If an ID starts with '-', put '--'
    before the ID.
    """,
    examples="""
    acme-manager discovery list --status unmanaged
    acme-manager discovery import scan.xml
    """,
)
_id_argument = click.argument("entry_id", cls=Base64IdArgument, length=12, metavar="ID")


@group.command(
    "list",
    examples="""
    acme-manager discovery list --key-type rsa2048
    acme-manager discovery list --csv > discovered.csv
    """,
)
@search_argument
@click.option(
    "--status",
    type=click.Choice(["unmanaged", "ignored", "managed", "replaced", "outdated"]),
    help="Only certificates with this status.",
)
@click.option("--key-type", type=normalize_key_type, metavar="TYPE", help="Only this key type, such as rsa2048.")
@click.option("--weakness", type=click.Choice(["short_rsa", "long_life"]), help="Only weak keys, or long lifetimes.")
@expires_within_option
@click.option("--owner", metavar="OWNER", help="Only certificates with this owner.")
@limit_option
@csv_option
@click.pass_obj
def list_entries(session: Session, /, words: tuple[str, ...], limit: int | None, as_csv: bool, **filters: Any) -> None:
    """List discovered certificates."""
    query = {**filters, "q": " ".join(words)}
    if as_csv:
        print_or_save(session.client.stream("/discovery", {**query, "limit": limit, "format": "csv"}), STANDARD_STREAM)
        return
    query["nested_limit"] = None if session.json else 1
    entries = session.client.get_all("/discovery", query, limit=limit)
    session.print_list(entries, _COLUMNS, empty="No discovered certificates.")


@group.command("show", examples="acme-manager discovery show kX3v9QpL2mZa")
@_id_argument
@click.pass_obj
def show_entry(session: Session, entry_id: str) -> None:
    """Show a discovered certificate, and where it was found."""
    entry = session.client.get(build_path("discovery", entry_id))
    if session.json:
        print_json(entry)
        return
    ignored = entry["ignored"]
    print_fields(
        [
            ("Names", entry["names"]),
            ("Owner", format_owner(entry.get("owner"))),
            ("Status", color_by_severity(entry["status"], entry["severity"])),
            ("Managed as", format_id(entry["managed_certificate"]["id"]) if entry["managed_certificate"] else None),
            (
                "Ignored",
                f"by {ignored['by']} until {format_time(ignored['until'])}: {ignored['reason']}" if ignored else None,
            ),
            ("Issuer", entry["issuer"]),
            ("Serial", entry["serial"]),
            ("Key", entry["key_type"]),
            ("Weaknesses", entry["weaknesses"]),
            ("Issued", format_time_with_distance(entry["not_before"])),
            ("Expires", format_time_with_distance(entry["not_after"])),
            ("Revocation", "revoked" if entry.get("revoked") else "not checked"),
        ]
    )
    print_section("Locations", entry["locations"], _LOCATION_COLUMNS)


@group.command("ignore", examples="acme-manager discovery ignore kX3v9QpL2mZa --reason 'Renewed by the vendor'")
@_id_argument
@click.option("--reason", required=True, metavar="TEXT", help="Why the certificate needs no attention.")
@click.option(
    "--until",
    metavar="TIME",
    callback=parse_future_time_option,
    help="When alerts resume, such as 2027-12-31 or 90d. The default is in one year.",
)
@click.pass_obj
def ignore_entry(session: Session, entry_id: str, reason: str, until: str | None) -> None:
    """Stop alerts about a discovered certificate."""
    entry = session.client.post(build_path("discovery", entry_id, "ignore"), {"reason": reason, "until": until or ""})
    session.print_result(entry, f"Ignoring {', '.join(entry['names'])} until {format_time(entry['ignored']['until'])}.")


@group.command("assign", examples="acme-manager discovery assign kX3v9QpL2mZa --owner web")
@_id_argument
@click.option("--owner", metavar="OWNER", help="The owner, who then sees the certificate and gets its alerts.")
@click.option("--no-owner", is_flag=True, help="Remove the assignment.")
@click.pass_obj
def assign_entry(session: Session, entry_id: str, owner: str | None, no_owner: bool) -> None:
    """Assign a discovered certificate to an owner."""
    if bool(owner) == no_owner:
        raise click.UsageError("give either --owner or --no-owner")
    entry = session.admin_client.put(build_path("discovery", entry_id, "owner"), {"owner": owner or ""})
    names = ", ".join(entry["names"])
    session.print_result(entry, f"Assigned {names} to '{owner}'." if owner else f"Removed the assignment of {names}.")


@group.command("delete", examples="acme-manager discovery delete kX3v9QpL2mZa")
@_id_argument
@confirmation_options
@click.pass_obj
def delete_entry(session: Session, entry_id: str, yes: bool) -> None:
    """Delete a discovered certificate from the list.

    The certificate is not revoked, and returns if it is found again. An API token deletes only its owner's reports.
    """
    path = build_path("discovery", entry_id)
    entry = session.client.get(path)
    description = f"the discovered certificate for {', '.join(entry['names'])} (serial {entry['serial']})"
    confirm_action(session, f"Delete {description}", yes=yes)
    session.client.delete(path)
    session.print_result(entry, f"Deleted {description}.")


@group.command(
    "import",
    examples="""
    acme-manager discovery import printer.pem
    nmap -p 443 --script ssl-cert -oX - 192.0.2.0/24 | acme-manager discovery import -
    """,
)
@click.argument("file_name", type=click.Path(readable=False), metavar="FILE")
@click.pass_obj
def import_file(session: Session, file_name: str) -> None:
    """Import certificates from a PEM, DER or PKCS#7 file, or from an nmap scan (XML).

    For folders, PKCS#12 files and files with private keys, use 'acme-manager-client report'.
    """
    content = read_input_file(file_name)
    has_pem_key = "PRIVATE KEY" in decode_text(content, errors="replace")
    if has_pem_key or (content.startswith(b"\x30") and not _is_der_certificate_file(content)):
        raise InvalidInput(
            f"{file_name} may contain a private key", "Nothing was sent. Give a file that has only certificates."
        )
    result = session.client.post("/discovery/import", {"base64": base64.b64encode(content).decode()})
    message = f"Imported {format_count(result['certificates'], 'certificate')}."
    if result.get("expired"):
        message += f" Skipped {format_count(result['expired'], 'expired certificate')}."
    session.print_result(result, message)


def _is_der_certificate_file(content: bytes) -> bool:
    """Return whether a DER sequence is a certificate or PKCS#7. Keys and PKCS#12 start with a version number."""
    return get_der_sequence_content(content).startswith((b"\x30", b"\x06"))  # a sequence, or an object identifier
