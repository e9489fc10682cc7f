"""`acme-manager search`: one search for certificates of all kinds, hosts, endpoints, tokens, owners and issuers."""

from __future__ import annotations

import shlex
import sys

import click

from acme_manager.admin_cli.api.client import JsonObject
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.local_io.output import Columns, is_terminal, print_items, print_note
from acme_manager.admin_cli.messages.errors import ExitCode
from acme_manager.admin_cli.messages.text import format_time
from acme_manager.admin_cli.parsing.command import command
from acme_manager.admin_cli.parsing.object_names import format_id
from acme_manager.admin_cli.resources.status import format_status

_MAX_PRINTED_HOSTS = 3
_HISTORY_COMMANDS = {
    "current": "certificate show",
    "wildcard": "certificate show",
    "earlier": "certificate show",
    "deleted": "audit list --history",
    "revoked": "audit list --history",
    "discovered": "discovery show",
    "audit": "audit list --object",
}


def _describe_hosts(result: JsonObject) -> str:
    names = ", ".join(result["hosts"][:_MAX_PRINTED_HOSTS])
    others = result["host_count"] - _MAX_PRINTED_HOSTS
    return f"{names} and {others} more" if others > 0 else names


def _describe_status(result: JsonObject) -> object:
    if result.get("display_status") and is_terminal(sys.stdout):
        return format_status(result)
    return result["detail"] if result["kind"] == "audit" else result["status_label"]


_COLUMNS: Columns = {
    "Kind": "kind",
    "Name": "title",
    "ID": lambda result: format_id(result["id"]),
    "Status": _describe_status,
    "Expires": lambda result: format_time(result["expires_at"]),
    "Hosts": _describe_hosts,
}


@command(
    "search",
    examples="""
    acme-manager search shop.apps.example.com
    acme-manager search serial=04A1F3C29B7E5D60
    """,
)
@click.argument("words", nargs=-1, required=True, metavar="SEARCH...")
@click.option(
    "--limit", type=click.IntRange(1, 100), default=20, show_default=True, metavar="N", help="At most N of each kind."
)
@click.pass_obj
def search(session: Session, /, words: tuple[str, ...], limit: int) -> int:
    """Find a certificate by name, serial number or fingerprint.

    Finds current, earlier, deleted and discovered certificates, wildcards that cover a name, and also hosts, tokens,
    issuers and more. The exit code is 4 if a part could not be searched.
    """
    response = session.client.get("/search", {"q": " ".join(words), "per_kind": limit})
    session.print_details(response, _print_results)
    for gap in response["gaps"]:
        print_note(f"Warning: {gap}", "yellow")
    return ExitCode.SUCCESS if response["complete"] else ExitCode.NEEDS_ATTENTION


def _print_results(response: JsonObject) -> None:
    results = response["results"]
    print_items(results, _COLUMNS, empty="Nothing matches." if response["complete"] else "No matches so far.")
    total = sum(response["totals"].values())
    if total > len(results):
        print_note(f"Showing {len(results)} of {total} results. Add words, or raise --limit.")
    if results and results[0]["kind"] in _HISTORY_COMMANDS:
        name = format_id(results[0]["id"])
        print_note(f"History: acme-manager {_HISTORY_COMMANDS[results[0]['kind']]} {shlex.quote(name)}")
    for note in response["notes"]:
        print_note(note)
