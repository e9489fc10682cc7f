"""Prints the sites of a host, for `acme-manager host show`."""

from __future__ import annotations

from acme_manager.admin_cli.api.client import JsonObject
from acme_manager.admin_cli.local_io.output import Columns, color_by_severity, print_note, print_section
from acme_manager.admin_cli.messages.text import format_count
from acme_manager.admin_cli.parsing.object_names import format_id

_SITE_COLUMNS: Columns = {
    "Site": lambda site: ", ".join(site["names"]),
    "Status": lambda site: color_by_severity(site["display_status"]["label"], site["display_status"]["severity"]),
    "Web server": "web_server",
    "Certificate": lambda site: format_id(site["certificate"]["id"]) if site["certificate"] else "",
}


def print_sites(host: JsonObject) -> None:
    """Print the sites, what `sync` would do, and the command. Prints nothing if the sites are unknown."""
    sites = host["sites"]
    if not sites:
        return
    action_column = {"What sync would do": "sync_action"} if any(site["sync_action"] for site in sites) else {}
    print_section("Sites", sites, {**_SITE_COLUMNS, **action_column})
    omitted_count = host["site_count"] - len(sites)
    if omitted_count:
        print_note(f"The agent's report has no room for {format_count(omitted_count, 'more site')}.")
    print_note(f"{host['sync_hint']}\n  {host['sync_command']}")
