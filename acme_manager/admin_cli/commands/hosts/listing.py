"""`acme-manager host list` and `host show`."""

from __future__ import annotations

from collections.abc import Iterable

import click

from acme_manager.admin_cli.api.client import JsonObject, build_path
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.certificates.certificate import print_deployments
from acme_manager.admin_cli.commands.hosts.automatic_sync import describe_automatic_sync, print_automatic_sync
from acme_manager.admin_cli.commands.hosts.lookup import find_host, host_argument
from acme_manager.admin_cli.commands.hosts.sites import describe_proposal, print_sites
from acme_manager.admin_cli.local_io.output import (
    Colored,
    Columns,
    color_by_severity,
    print_fields,
    print_json,
    print_note,
    print_section,
)
from acme_manager.admin_cli.messages.advice import format_remedy
from acme_manager.admin_cli.messages.errors import InvalidInput
from acme_manager.admin_cli.messages.text import (
    format_relative_time,
    format_time,
    format_time_with_distance,
)
from acme_manager.admin_cli.parsing.command import Command
from acme_manager.admin_cli.parsing.object_names import format_id, format_owner
from acme_manager.admin_cli.parsing.options import (
    limit_option,
    search_argument,
)
from acme_manager.admin_cli.prompts.sync_permission import (
    describe_host_permission,
    list_grant_fields,
)
from acme_manager.admin_cli.resources.status import merge_status_columns, merge_status_fields

_NOT_VERIFIED_LABEL = "Not verified"


def _format_state(host: JsonObject) -> Colored:
    if host["refused"]:
        return color_by_severity("refused", host["severity"])
    if host["status"] == "ok" and host.get("display_status", {}).get("label") == _NOT_VERIFIED_LABEL:
        return color_by_severity("not verified", host["display_status"]["severity"])
    is_disconnected = host["disconnected_at"] and host["status"] != "offline"
    return color_by_severity("disconnected" if is_disconnected else host["status"], host["severity"])


_COLUMNS: Columns = {
    "Host": "name",
    "Owner": "owner",
    "Status": _format_state,
    "Certificates": "deployment_count",
    "Agent": lambda host: f"{host['agent_version']} (outdated)" if host["agent_outdated"] else host["agent_version"],
    "Reported": lambda host: format_relative_time(host["reported_at"]),
}


@click.command(
    "list",
    cls=Command,
    examples="""
    acme-manager host list
    acme-manager host list offline
    acme-manager host list --tokens-without-host
    """,
)
@search_argument
@click.option("--owner", metavar="OWNER", help="Only hosts of this owner.")
@click.option("--unreported", is_flag=True, help="List enrolled hosts without a report. For administrators.")
@click.option(
    "--tokens-without-host",
    is_flag=True,
    help="List the agent tokens, and the tokens that never expire, that no listed host uses. For administrators.",
)
@limit_option
@click.pass_obj
def list_hosts(
    session: Session,
    *,
    words: tuple[str, ...],
    owner: str | None,
    unreported: bool,
    tokens_without_host: bool,
    limit: int | None,
) -> None:
    """List hosts, most urgent first."""
    if unreported and tokens_without_host:
        raise InvalidInput("--tokens-without-host already includes the hosts of --unreported", "Omit --unreported.")
    if tokens_without_host:
        _print_tokens_without_host(session, words, owner, limit)
        return
    if unreported:
        hosts = [
            host
            for host in session.admin_client.get_all("/hosts/unreported")
            if owner in {None, host["owner"]} and all(word in host["name"] for word in words)
        ]
        columns = {"Host": "name", "Owner": "owner", "Token": "token_id"}
        session.print_list(hosts[:limit], columns, empty="No enrolled host is missing.")
        return
    query = {"q": " ".join(words), "owner": owner, "nested_limit": None if session.json else 1}
    hosts = session.client.get_all("/hosts", query, limit=limit)
    session.print_list(
        hosts, merge_status_columns(_COLUMNS), empty="No hosts. To add one, run 'acme-manager host add'."
    )


def _print_tokens_without_host(session: Session, words: Iterable[str], owner: str | None, limit: int | None) -> None:
    tokens = [
        token
        for token in session.admin_client.get_all("/hosts/tokens-without-host")
        if owner in {None, token["owner"]}
        and all(word in f"{token['id']} {token['token_name']} {token['purpose']}" for word in words)
    ]
    tokens.sort(key=lambda token: token["last_used_at"] or "")
    columns: Columns = {
        "ID": "id",
        "Name": lambda token: token["token_name"] or token["purpose"],
        "Owner": "owner",
        "Kind": lambda token: token["machine"] or "api",
        "Expires": lambda token: token["expires"].partition(" ")[0],
        "Last used": lambda token: (token["last_used_at"] or "no use recorded").partition("T")[0],
    }
    session.print_list(tokens[:limit], columns, empty="No tokens without a listed host.")
    if tokens and not session.json:
        print_note("To end a token's access, run 'acme-manager token revoke ID'.")


@click.command("show", cls=Command, examples="acme-manager host show web-3")
@host_argument
@click.pass_obj
def show_host(session: Session, name: str, owner: str | None) -> None:
    """Show a host, its sites, the certificates that it serves, and how to fix its problems."""
    listed_host = find_host(session.client, name, owner)
    host = session.client.get(build_path("hosts", listed_host["owner"], listed_host["name"]))
    if session.json:
        print_json(host)
        return
    print_fields(
        [
            ("Host", host["name"]),
            ("Owner", format_owner(host["owner"])),
            *merge_status_fields(host, ("Status", _format_state(host))),
            ("Fix", format_remedy(host)),
            *(("Proposal", describe_proposal(proposal)) for proposal in host.get("proposals", ())),
            ("Agent", host["agent_version"]),
            ("Reported", format_time_with_distance(host["reported_at"])),
            ("Tokens", host["token_ids"]),
            ("Sync", describe_host_permission(host)),
            *list_grant_fields(host.get("grants")),
            ("Automatic sync", describe_automatic_sync(host)),
            ("New keys", "generated on the server" if host.get("server_keys") else ""),
            *(("Manual step", step) for step in host["manual_steps"]),
            ("Old client", host["old_client_hint"]),
        ]
    )
    print_deployments("Certificate", host["deployments"], lambda deployment: format_id(deployment["certificate"]["id"]))
    print_sites(host)
    print_automatic_sync(host)
    print_section(
        "Unmanaged certificates",
        host["unmanaged_certificates"],
        {"Names": "names", "Service": "service", "Expires": lambda found: format_relative_time(found["not_after"])},
    )
    print_section(
        "Installed CRLs", host["crls"], {"Issuer": "issuer", "Expires": lambda crl: format_time(crl["expires_at"])}
    )
    print_note(
        "\nTo see services and destinations, run `sudo acme-manager-client service list` on the agent's host.\n"
        "Change them there with `service update NAME` or `service remove NAME`."
    )
