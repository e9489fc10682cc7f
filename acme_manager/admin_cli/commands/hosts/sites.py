"""Prints the sites and the proposals of a host, for `acme-manager host show`."""

from __future__ import annotations

from acme_manager.admin_cli.api.client import JsonObject
from acme_manager.admin_cli.local_io.output import Columns, color_by_severity, print_note, print_section
from acme_manager.admin_cli.messages.text import format_command, format_count, format_relative_time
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
    for site in sites:
        names = ", ".join(site["names"])
        if site.get("order_error"):
            print_note(f"{names}: Last order: {site['order_error']}")
        if site.get("sync_advice"):
            print_note(f"{names}: {site['sync_advice']}")
    omitted_count = host["site_count"] - len(sites)
    if omitted_count:
        print_note(f"The agent's report has no room for {format_count(omitted_count, 'more site')}.")
    print_note(f"{host['sync_hint']}\n  {host['sync_command']}")
    if host.get("automatic_sync_hint"):
        print_note(host["automatic_sync_hint"])


def describe_proposal(proposal: JsonObject) -> str:
    """Return the names of a proposal that waits for a person, and the command that confirms the proposal."""
    names = ", ".join(proposal["names"])
    unlisted_count = proposal["name_count"] - len(proposal["names"])
    if unlisted_count:
        names += f" and {unlisted_count} more"
    return (
        f"{names}: waits for confirmation, and expires {format_relative_time(proposal['expires_at'])}. "
        f"Review the proposal: `{format_command('host', 'confirm', proposal['id'])}`."
    )
