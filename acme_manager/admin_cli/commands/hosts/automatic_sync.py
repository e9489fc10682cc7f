"""Prints the automatic sync of a host, for `acme-manager host show`."""

from __future__ import annotations

from acme_manager.admin_cli.api.client import JsonObject
from acme_manager.admin_cli.local_io.output import Columns, color_by_severity, print_note, print_section
from acme_manager.admin_cli.messages.text import format_count, format_relative_time, format_time

_NAME_COLUMNS: Columns = {
    "Name": "name",
    "Status": lambda name: color_by_severity(name["display_status"]["label"], name["display_status"]["severity"]),
    "Since": lambda name: format_relative_time(name["since"]),
}
_CHANGE_COLUMNS: Columns = {
    "Time": lambda change: format_time(change["at"]),
    "Change": "label",
    "Names": lambda change: ", ".join(change["names"]),
}


def describe_automatic_sync(host: JsonObject) -> str:
    """Return whether automatic sync is on, and what stops it; empty for a host that reports no sites."""
    status = host.get("automatic_sync")
    if not status:
        return "off" if host.get("automatic_sync_hint") else ""
    clauses = ["on, edits no site" if status["files_only"] else "on"]
    if status["error"]:
        clauses.append(f"failing since {format_time(status['error_since'])}: {status['error']}")
    clauses += [
        f"waits for a reload of {reload['web_server']} since {format_time(reload['since'])}"
        for reload in status["pending_reloads"]
    ]
    return "; ".join(clauses)


def print_automatic_sync(host: JsonObject) -> None:
    """Print the names with work left, and the recent changes. Prints nothing if automatic sync is off."""
    status = host.get("automatic_sync")
    if not status:
        return
    print_section("Pending names", status["names"], _NAME_COLUMNS)
    for name in status["names"]:
        retry = f" (next attempt: {format_time(name['retry_at'])})" if name["retry_at"] else ""
        if name["detail"] or retry:
            print_note(f"{name['name']}: {name['detail']}{retry}")
    omitted_count = status["name_count"] - len(status["names"])
    if omitted_count:
        print_note(f"The agent's report has no room for {format_count(omitted_count, 'more name')}.")
    print_section("Automatic changes", status["changes"], _CHANGE_COLUMNS)
