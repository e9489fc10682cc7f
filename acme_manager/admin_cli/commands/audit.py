"""`acme-manager audit`: the audit log."""

from __future__ import annotations

from datetime import datetime
from http import HTTPStatus
from typing import Any

import click

from acme_manager.admin_cli.api.client import ApiClient, JsonObject
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.certificates.lookup import (
    CertificateNotFound,
    find_certificate,
    find_deleted_certificate,
)
from acme_manager.admin_cli.local_io.output import (
    Colored,
    Columns,
    print_fields,
    print_heading,
    print_note,
    print_or_save,
    show_progress,
)
from acme_manager.admin_cli.messages.errors import ExitCode
from acme_manager.admin_cli.messages.text import format_count, format_time
from acme_manager.admin_cli.parsing.command import Group
from acme_manager.admin_cli.parsing.object_names import format_id, format_owner
from acme_manager.admin_cli.parsing.options import (
    combine_options,
    output_option,
    parse_date_option,
    parse_time_option,
    search_argument,
)

_ALERT_ACTION_NAMES = {"problem.begin": "alert.open", "problem.end": "alert.close"}  # --action takes both forms
_MAX_PAGE_ENTRIES = 1000

group = Group(
    "audit",
    help="Find out who did what, and export or verify the audit log.",
    examples="""
    # Who deleted staging.example.com?
    acme-manager audit list staging --action certificate
    acme-manager audit export --since 2026-10-01 --through 2026-12-31 --format csv -o audit.csv
    """,
)
_filter_options = combine_options(
    search_argument,
    click.option("--action", metavar="ACTION", help="Only an action, command or group: token.revoke, dns."),
    click.option("--actor", metavar="TEXT", help="Only entries of a user, token or API key with this name or ID."),
    click.option("--object", metavar="TEXT", help="Only entries whose certificate or other object contains this text."),
    click.option("--owner", metavar="OWNER", help="Only entries of this owner."),
    click.option("--history", metavar="CERTIFICATE", help="Only this certificate, also under earlier IDs."),
    click.option(
        "--since", metavar="TIME", callback=parse_time_option, help="From this date, time or age: today, yesterday, 7d."
    ),
    click.option(
        "--until", metavar="TIME", callback=parse_time_option, help="Up to this time. A date means 00:00 UTC."
    ),
    click.option("--through", metavar="DATE", callback=parse_date_option, help="Up to the end of this day, in UTC."),
)


def _find_history_id(client: ApiClient, certificate: str) -> str:
    try:
        return find_certificate(client, certificate, None, None).id
    except CertificateNotFound:
        return find_deleted_certificate(client, certificate, None, None).id


def _build_query(
    session: Session, words: tuple[str, ...], through: datetime | None, **filters: str | None
) -> dict[str, str | None]:
    if through is not None:
        if filters["until"]:
            raise click.UsageError("--until and --through both end the period: use only one of these options")
        filters["until"] = f"{through.date()}T23:59:59.999Z"
    if filters["history"]:
        filters["history"] = _find_history_id(session.client, filters["history"])
    return {**filters, "q": " ".join(words)}


def _describe_actor(entry: JsonObject) -> str:
    """Return the actor as the web UI shows it."""
    return format_id(entry["actor_name"])


def _describe_object(entry: JsonObject) -> str:
    if entry["action"] in _ALERT_ACTION_NAMES and entry.get("detail"):
        return str(entry["detail"])  # the alert's title
    return format_id(entry.get("object_token_name") or entry.get("alert_title") or entry.get("object", ""))


def _describe_result(entry: JsonObject) -> Colored:
    has_failed = entry.get("status", 0) >= HTTPStatus.BAD_REQUEST
    result = entry.get("result") or ("Failed" if has_failed else "Success")
    if entry.get("count", 1) > 1:
        result = f"{result} ({entry['count']} times)"
    return Colored(result, "red" if has_failed else None)


def _print_entry_details(entry: JsonObject) -> None:
    print_heading(f"{format_time(entry['at'])}  {entry.get('event', entry['action'])}")
    fields = {name: value for name, value in entry.items() if name not in {"at", "event", "actor_name"}}
    for name in ("actor", "purpose", "actor_token_name"):
        if fields.get(name, "") in entry.get("actor_name", ""):
            fields.pop(name, None)
    fields["actor_id"] = fields.pop("actor", "")
    fields["owner"] = format_owner(entry.get("owner"))
    for name in ("object", "object_token_name"):
        fields[name] = format_id(entry.get(name, ""))
    fields = {"actor": _describe_actor(entry), **fields}
    labels = {name: name.replace("_id", "_ID").replace("_", " ") for name in fields}
    print_fields((label[0].upper() + label[1:], fields[name]) for name, label in labels.items())


_COLUMNS: Columns = {
    "Time": lambda entry: format_time(entry["at"]),
    "Action": lambda entry: _ALERT_ACTION_NAMES.get(entry["action"], entry["action"]),
    "Object": _describe_object,
    "Actor": _describe_actor,
    "Result": _describe_result,
}


@group.command(
    "list",
    examples="""
    acme-manager audit list staging --action certificate.delete
    acme-manager audit list --actor anna --since 7d --json
    """,
)
@_filter_options
@click.option("--limit", type=click.IntRange(min=1), default=50, show_default=True, metavar="N", help="At most N.")
@click.option("--details", is_flag=True, help="Show all fields of each entry, such as its changes, error and source.")
@click.pass_obj
def list_entries(session: Session, /, words: tuple[str, ...], limit: int, details: bool, **filters: Any) -> int:
    """Search the audit log, newest entry first.

    Only an admin API key sees all entries.
    """
    query = _build_query(session, words, **filters)
    entries: list[JsonObject] = []
    page: JsonObject = {"complete": False}
    with show_progress("Searching the audit log"):
        while not page["complete"] and not page.get("trouble") and len(entries) < limit:
            page_size = min(limit - len(entries), _MAX_PAGE_ENTRIES)
            page = session.client.get("/audit", {**query, "limit": page_size, "cursor": page.get("cursor")})
            entries += page["entries"]
    if details and entries and not session.json:
        for entry in entries:
            _print_entry_details(entry)
    else:
        session.print_list(entries, _COLUMNS, empty="No entries.")
    if page.get("notice"):
        print_note(page["notice"], "yellow")
    if page.get("trouble"):
        print_note(f"Warning: older entries could not be read: {page['trouble']}", "yellow")
        return ExitCode.NEEDS_ATTENTION
    if not page["complete"]:
        print_note("There may be older entries. To see them, raise --limit.")
    return ExitCode.SUCCESS


@group.command("export", examples="acme-manager audit export --since 2026-10-01 --through 2026-12-31 -o audit.jsonl")
@_filter_options
@click.option("--format", type=click.Choice(["jsonl", "csv"]), default="jsonl", show_default=True, help="File format.")
@output_option
@click.pass_obj
def export_entries(session: Session, /, words: tuple[str, ...], output: str, format: str, **filters: Any) -> None:
    """Export all matching entries. A file is written only if the export is complete."""
    query = _build_query(session, words, **filters)
    notice = session.client.get("/audit", {**query, "limit": 1}).get("notice") if any(query.values()) else ""
    print_or_save(session.client.stream("/audit/export", {**query, "format": format}), output)
    if notice:  # the file has no place for a warning about a mistyped filter
        print_note(notice, "yellow")


@group.command("verify", examples="acme-manager audit verify")
@click.pass_obj
def verify_log(session: Session) -> int:
    """Verify the audit log's hash chain, and list its gaps. The exit code is 4 if the log was altered."""
    with show_progress("Verifying the audit log") as update:
        result = session.admin_client.get("/audit/verify")
        while result["next"]:
            update("Verifying the audit log", result["next"], result["last"])
            part = session.admin_client.get("/audit/verify", {"begin": result["next"]})
            totals = {field: result[field] + part[field] for field in ("segments", "entries", "breaks")}
            totals["gaps"] = result["gaps"] + part["gaps"]
            result = {**part, **totals, "ok": result["ok"] and part["ok"]}
    lines = [f"Altered at segment {change['segment']}: {change['words']}" for change in result["breaks"]]
    gaps = result["gaps"]
    if result["ok"]:
        state = f"unaltered, but has {format_count(len(gaps), 'gap')}" if gaps else "intact"
        lines.append(f"The audit log is {state}: checked {format_count(result['segments'], 'segment')}.")
    lines += [f"Entries may be missing from {gap['since']} to {gap['until']}: {gap['cause']}." for gap in gaps]
    for serial in result.get("unconfirmed_revocations", []):
        lines.append(f"The revocation of {serial} has no entry yet, because the CA has not confirmed the revocation.")
    if result["digest"]:
        lines.append(f"Digest of the newest segment: {result['digest']}")
    session.print_result(result, "\n".join(lines))
    return ExitCode.SUCCESS if result["ok"] else ExitCode.NEEDS_ATTENTION
