"""`acme-manager endpoint`: addresses whose certificates are checked with a TLS handshake every hour."""

from __future__ import annotations

import re
from functools import partial
from typing import Any

import click

from acme_manager.admin_cli.api.client import ApiClient, JsonObject, build_path
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.api.waiting import poll
from acme_manager.admin_cli.commands.certificates.lookup import certificate_argument, find_certificate
from acme_manager.admin_cli.local_io.files import read_csv_file
from acme_manager.admin_cli.local_io.output import (
    Columns,
    print_fields,
    print_note,
    print_section,
    show_progress,
)
from acme_manager.admin_cli.messages.advice import format_remedy
from acme_manager.admin_cli.messages.errors import CliError, ExitCode, InvalidInput
from acme_manager.admin_cli.messages.text import format_count, format_relative_time, format_time_with_distance
from acme_manager.admin_cli.parsing.command import Group
from acme_manager.admin_cli.parsing.object_names import (
    format_id,
    format_owner,
    format_with_owner,
    split_owner,
    split_owner_of_address,
)
from acme_manager.admin_cli.parsing.options import (
    combine_options,
    limit_option,
    no_wait_option,
    omit_unset,
    search_argument,
)
from acme_manager.admin_cli.prompts.address_confirmation import (
    confirm_address_option,
    send_with_address_confirmation,
)
from acme_manager.admin_cli.prompts.confirmation import confirm_action, confirmation_options
from acme_manager.admin_cli.prompts.lan_names import (
    describe_lan_names,
    list_unconfirmed_addresses,
    preview_lan_names,
    send_confirmation,
)
from acme_manager.admin_cli.resources.status import format_health, merge_status_columns, merge_status_fields

_ID_PATTERN = re.compile("[0-9a-f]{20}")
_CHECK_TIMEOUT_SECONDS = 90.0
_FIRST_CHECK_TIMEOUT_SECONDS = 60.0
_HOST_ONLY_NOTE = "none before a valid handshake; the name is checked only on the host"
_COLUMNS: Columns = {
    "ID": "id",
    "Endpoint": "title",
    "Owner": "owner",
    "Expires": lambda endpoint: format_relative_time(endpoint["expires_at"]),
    "Health": format_health,
}
_ADDRESS_COLUMNS: Columns = {
    "Address": "address",
    "Names": lambda result: result["certificate"]["names"] if result["certificate"] else None,
    "Issuer": lambda result: result["certificate"]["issuer"] if result["certificate"] else None,
    "Expires": lambda result: (
        format_relative_time(result["certificate"]["not_after"]) if result["certificate"] else None
    ),
    "Error": "error",
}

group = Group(
    "endpoint",
    help="""Monitor the certificates that sites and services present to their clients.

    ENDPOINT is an ID, or HOST:PORT if only one endpoint has that address.
    """,
    examples="""
    acme-manager endpoint add shop.example.com:443
    acme-manager endpoint list --health outage
    """,
)
_endpoint_argument = combine_options(
    click.argument("name", metavar="ENDPOINT"),
    click.option("--owner", metavar="OWNER", help="The owner, if several endpoints match."),
)
_allow_untrusted_option = click.option(
    "--allow-untrusted",
    is_flag=True,
    help="Accept a certificate that is self-signed, from an unknown CA, or for other names.",
)
_check_options = combine_options(
    click.option(
        "--starttls",
        metavar="PROTOCOL",
        help="Use STARTTLS: smtp, imap, pop3, ldap, postgres, mysql, ftp, xmpp or rdp.",
    ),
    click.option("--agent", metavar="HOST", help="Let the agent on this host connect, not the server."),
    _allow_untrusted_option,
    confirm_address_option,
)


@group.command(
    "add",
    examples="""
    acme-manager endpoint add shop.example.com:443
    acme-manager endpoint add mail.example.com:25 --starttls smtp

    # One backend in an internal network
    acme-manager endpoint add 10.0.4.7:8443 --server-name shop.example.com --agent gateway
    """,
)
@click.argument("address", metavar="HOST:PORT")
@click.option("--owner", metavar="OWNER", help="Needed only if the server has several owners.")
@click.option("--server-name", metavar="NAME", help="The name to request (SNI) and to validate. The default is HOST.")
@click.option("--certificate", metavar="CERTIFICATE", help="The managed certificate that the endpoint must serve.")
@_check_options
@no_wait_option
@click.pass_obj
def add_endpoint(session: Session, /, no_wait: bool, **settings: Any) -> None:
    """Monitor an endpoint, or replace its settings.

    The command prints the first check, unless an agent checks the endpoint. The exit code is 0 whatever the check
    finds.
    """
    if settings["owner"] == "" and session.client.is_admin:
        raise InvalidInput("--owner is empty", "Give a value, or omit the option.")
    settings["owner"], settings["address"] = split_owner_of_address(settings["address"], settings["owner"])
    if settings["certificate"]:
        settings["certificate"] = _find_certificate_id(session.client, settings["certificate"], settings["owner"])
    endpoint = send_with_address_confirmation(partial(session.client.post, "/endpoints"), omit_unset(settings))
    if not no_wait:
        (endpoint,) = _wait_for_checks(session.client, [endpoint])
    if _has_current_result(endpoint):
        session.print_result(endpoint, f"Monitoring {endpoint['title']}.")
        if not session.json:
            _print_endpoint(endpoint)
        return
    session.print_result(
        endpoint, f"Monitoring {endpoint['title']}. For the result: acme-manager endpoint show {endpoint['id']}"
    )
    _print_agent_requirements(endpoint)


@group.command("import", examples="acme-manager endpoint import certificates.csv")
@click.argument("file", metavar="FILE")
@click.option("--owner", metavar="OWNER", help="Needed only if the server has several owners.")
@_allow_untrusted_option
@confirmation_options
@click.pass_obj
def import_endpoints(session: Session, /, file: str, yes: bool, **settings: Any) -> None:
    """Monitor the addresses in a list or a CSV file.

    FILE has one address per line, or a column of addresses and an optional column 'Port'. Use - to paste the text. One
    confirmation covers all endpoints and their LAN addresses. The usual mail ports imply STARTTLS.
    """
    body = {"text": read_csv_file(file), **omit_unset(settings)}
    result = session.client.post("/endpoints/import", {**body, "preview": True})
    rows = list(map(_describe_imported_row, result["rows"]))
    if result.get("port_notice"):  # missing from a server of 0.7.0
        rows.insert(0, result["port_notice"])
    if column := result["address_column"]:
        rows.insert(
            0, f"Addresses from the column '{column}'. To import another column, delete this column from the file."
        )
    if not result["added"]:
        session.print_result(result, "\n".join([*rows, "No endpoint was added."]))
        return
    lan_warning = "The server will connect to the listed LAN addresses." if result["lan_addresses"] else ""
    confirm_action(
        session, f"Add {format_count(result['added'], 'endpoint')}", yes=yes, warning=lan_warning, objects=rows
    )
    result = session.client.post("/endpoints/import", {**body, "confirmed_addresses": result["lan_addresses"]})
    session.print_result(
        result, f"Added {format_count(result['added'], 'endpoint')}. For the results: acme-manager endpoint list"
    )


def _describe_imported_row(row: JsonObject) -> str:
    parts = [row["address"]]
    if row["skipped"]:
        parts.append(f"skipped: {row['skipped']}")
    elif row["starttls"]:
        parts.append(f"STARTTLS for {row['starttls']}")
    if row["lan_addresses"]:
        parts.append(f"on the LAN at {' and '.join(row['lan_addresses'])}")
    return f"Line {row['line']}: {', '.join(filter(None, parts))}"


@group.command("add-certificate", examples="acme-manager endpoint add-certificate shop.example.com")
@certificate_argument
@click.option("--port", type=click.IntRange(1, 65535), metavar="PORT", help="The port. The default is 443.")
@_check_options
@no_wait_option
@click.pass_obj
def add_certificate_endpoints(
    session: Session, /, certificate: str, owner: str | None, issuer: str | None, no_wait: bool, **settings: Any
) -> None:
    """Monitor all names of a managed certificate.

    Each name must serve the certificate's current version.
    """
    certificate_id = find_certificate(session.client, certificate, owner, issuer).id
    result = send_with_address_confirmation(
        partial(session.client.post, "/endpoints/from-certificate"),
        {"certificate": certificate_id, **omit_unset(settings)},
    )
    if not no_wait:
        result["endpoints"] = _wait_for_checks(session.client, result["endpoints"])
    lines = [f"Monitoring {format_count(len(result['endpoints']), 'endpoint')} of {format_id(certificate_id)}:"]
    lines += (f"  {_summarize_endpoint(endpoint)}" for endpoint in result["endpoints"])
    session.print_result(result, "\n".join(lines))
    if result["endpoints"]:
        _print_agent_requirements(result["endpoints"][0])
    if result["skipped_names"]:
        print_note(
            f"Skipped {', '.join(result['skipped_names'])}. Add each host that uses such a name with 'endpoint add'.",
            "yellow",
        )


@group.command("confirm", examples="acme-manager endpoint confirm intranet.example.com")
@certificate_argument
@confirmation_options
@click.pass_obj
def confirm_lan_addresses(session: Session, /, yes: bool, **selection: Any) -> None:
    """Let automatic endpoints check a certificate's names on the LAN.

    The command shows the names, their addresses and the ports first. Repeat the command when an address changes.
    """
    client = session.admin_client
    certificate_id = find_certificate(client, **selection).id
    preview = preview_lan_names(client, certificate_id)
    if not preview["enabled"]:
        raise CliError(
            "automatic endpoints or LAN confirmations are turned off",
            "Set common.automatic_endpoints and common.admin_lan_endpoints to true in the config.yml of every node.",
        )
    addresses = list_unconfirmed_addresses(preview)
    if not addresses:
        session.print_result(preview, "No name resolves to a LAN address that needs a confirmation.")
        return
    print_note(describe_lan_names(preview))
    confirm_action(session, f"Let the server connect to {', '.join(addresses)} for these names and ports", yes=yes)
    confirmed = send_confirmation(client, certificate_id, preview, addresses)
    session.print_result(confirmed, f"Confirmed the LAN addresses of {format_count(len(confirmed['names']), 'name')}.")


@group.command("list", examples="acme-manager endpoint list --health at_risk")
@search_argument
@click.option("--owner", metavar="OWNER", help="Only this owner's endpoints.")
@click.option("--certificate", metavar="CERTIFICATE", help="Only the endpoints of this managed certificate.")
@click.option(
    "--health",
    type=click.Choice(["outage", "at_risk", "not_verified", "healthy"]),
    help="Only endpoints with this health.",
)
@click.option(
    "--origin",
    type=click.Choice(["manual", "automatic", "all"]),
    default="all",
    help="Only the endpoints that people have added, or that the server has added. The default is all.",
)
@limit_option
@click.pass_obj
def list_endpoints(session: Session, /, words: tuple[str, ...], limit: int | None, **filters: Any) -> None:
    """List the monitored endpoints."""
    if filters["certificate"]:
        filters["certificate"] = _find_certificate_id(session.client, filters["certificate"], filters["owner"])
    endpoints = session.client.get_all("/endpoints", {**filters, "q": " ".join(words)}, limit=limit)
    columns = merge_status_columns(_COLUMNS)
    if any(endpoint.get("automatic") for endpoint in endpoints):
        columns = {**columns, "Origin": lambda endpoint: "automatic" if endpoint["automatic"] else "manual"}
    session.print_list(endpoints, columns, empty="No endpoints.")


@group.command("show", examples="acme-manager endpoint show shop.example.com:443")
@_endpoint_argument
@click.pass_obj
def show_endpoint(session: Session, name: str, owner: str | None) -> None:
    """Show an endpoint, and the result of its last check."""
    session.print_details(_find_endpoint(session.client, name, owner), _print_endpoint)


@group.command("check", examples="acme-manager endpoint check shop.example.com:443")
@_endpoint_argument
@click.pass_obj
def check_endpoint(session: Session, name: str, owner: str | None) -> int:
    """Check an endpoint now.

    The exit code is 4 unless the endpoint is healthy. If an agent checks the endpoint, the command only requests the
    check.
    """
    endpoint = _find_endpoint(session.client, name, owner)
    path = build_path("endpoints", endpoint["id"], "check")
    with show_progress(f"Checking {endpoint['title']}"):
        endpoint = session.client.post(path, timeout_seconds=_CHECK_TIMEOUT_SECONDS)
    if endpoint["agent"]:
        session.print_result(
            endpoint,
            f"Requested a check by the agent on {endpoint['agent']}. For the result, run in a minute: "
            f"acme-manager endpoint show {endpoint['id']}",
        )
        _print_agent_requirements(endpoint)
        return ExitCode.SUCCESS
    session.print_details(endpoint, _print_endpoint)
    return ExitCode.SUCCESS if endpoint["health"]["level"] == "healthy" else ExitCode.NEEDS_ATTENTION


@group.command("remove", examples="acme-manager endpoint remove shop.example.com:443")
@_endpoint_argument
@confirmation_options
@click.pass_obj
def remove_endpoint(session: Session, name: str, owner: str | None, yes: bool) -> None:
    """Stop monitoring an endpoint."""
    endpoint = _find_endpoint(session.client, name, owner)
    confirm_action(session, f"Stop monitoring {format_with_owner(endpoint['title'], endpoint['owner'])}", yes=yes)
    session.client.delete(build_path("endpoints", endpoint["id"]))
    session.print_result(endpoint, f"Removed the endpoint {endpoint['title']}.")


def _find_certificate_id(client: ApiClient, certificate: str, endpoint_owner: str | None) -> str:
    owner, _ = split_owner(certificate)
    return find_certificate(client, certificate, owner or endpoint_owner, None).id


def _wait_for_checks(client: ApiClient, endpoints: list[JsonObject]) -> list[JsonObject]:
    """Return saved endpoints with the results of the server's checks, as far as these results arrive in time."""
    latest = {endpoint["id"]: endpoint for endpoint in endpoints}
    pending = [endpoint["id"] for endpoint in endpoints if endpoint["check_due"] and not endpoint["agent"]]
    try:
        with show_progress("Waiting for the first check"):
            for _ in poll(_FIRST_CHECK_TIMEOUT_SECONDS):
                while pending:
                    endpoint = client.get(build_path("endpoints", pending[-1]))
                    if not _has_current_result(endpoint):
                        break
                    latest[pending.pop()] = endpoint
                if not pending:
                    break
    except CliError as error:
        print_note(f"The settings are saved, but the first check can't be shown: {error}", "yellow")
    return list(latest.values())


def _has_current_result(endpoint: JsonObject) -> bool:
    """Return True if the last check has used the current settings."""
    return not endpoint["check_due"]


def _summarize_endpoint(endpoint: JsonObject) -> str:
    if not _has_current_result(endpoint):
        return f"{endpoint['title']}"
    health = endpoint["health"]
    explanations = [*(reason["message"] for reason in health["reasons"]), endpoint["error"], *endpoint["skipped_parts"]]
    explanation = next(filter(None, explanations), "")
    return f"{endpoint['title']}  {health['label']}  {explanation}".rstrip()


def _find_endpoint(client: ApiClient, name: str, owner: str | None) -> JsonObject:
    """Return the endpoint with an ID or an address. Raises CliError unless exactly one endpoint matches."""
    owner, name = split_owner(name, owner)
    matches: list[JsonObject]
    if _ID_PATTERN.fullmatch(name):
        endpoint = client.get(build_path("endpoints", name))
        matches = [endpoint] if owner in {None, endpoint["owner"]} else []
    else:
        addresses = {name.lower(), f"{name.lower()}:443"}
        candidates = client.get_all("/endpoints", {"owner": owner, "q": name, "origin": "all"})
        matches = [endpoint for endpoint in candidates if endpoint["address"] in addresses or endpoint["title"] == name]
        # An automatic endpoint must not make the address of a manual endpoint ambiguous.
        matches = [endpoint for endpoint in matches if not endpoint.get("automatic")] or matches
    if not matches:
        raise CliError(f"no endpoint matches '{name}'", "Run 'acme-manager endpoint list'.")
    if len(matches) > 1:
        lines = (f"{endpoint['id']}  {format_with_owner(endpoint['title'], endpoint['owner'])}" for endpoint in matches)
        raise InvalidInput(f"several endpoints match '{name}'", "\n  ".join(["Use one of these IDs:", *lines]))
    return matches[0]


def _print_endpoint(endpoint: JsonObject) -> None:
    health = endpoint["health"]
    print_fields(
        [
            ("Endpoint", endpoint["title"]),
            ("Owner", format_owner(endpoint["owner"])),
            *merge_status_fields(endpoint, ("Health", format_health(endpoint))),
            *(("Problem", f"{reason['message']} {format_remedy(reason)}") for reason in health["reasons"]),
            ("Error", endpoint["error"]),
            *(("Incomplete", part) for part in endpoint.get("skipped_parts", ())),
            ("Origin", "automatic" if endpoint.get("automatic") else ""),
            ("Alerts", _HOST_ONLY_NOTE if endpoint.get("checked_only_on_host") else ""),
            ("STARTTLS", endpoint["starttls"]),
            ("Must serve", format_id(endpoint["certificate"] or "")),
            ("Untrusted", "accepted" if endpoint["allow_untrusted"] else ""),
            ("Confirmed", ", ".join(endpoint.get("confirmed_addresses", ()))),
            ("Revocation", "checked only for managed certificates"),
            ("Last check", format_time_with_distance(endpoint["checked_at"])),
            ("Next check", format_time_with_distance(endpoint["next_check_at"])),
        ]
    )
    print_section("Addresses", endpoint["addresses"], _ADDRESS_COLUMNS)
    _print_agent_requirements(endpoint)


def _print_agent_requirements(endpoint: JsonObject) -> None:
    """Say what an agent needs, until its first check. The server doesn't know an agent's configuration."""
    if endpoint["agent"] and not endpoint["checked_at"]:
        hosts = format_with_owner("the hosts", endpoint["owner"])
        print_note(
            f"The agent on {endpoint['agent']} has sent no result since the endpoint was saved or the cluster was "
            "started. The agent must be running and up to date, with a valid token. Checks start only if that host "
            f"is among {hosts} (see 'acme-manager host list'), and if common.endpoint_networks in its "
            "client-config.yml includes the endpoint's address. A token that is not from an install command must "
            "cover the endpoint's name. If you have replaced the host's token, revoke the earlier token.",
            "yellow",
        )
