"""`acme-manager host`: hosts that run the agent."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import click

from acme_manager.admin_cli.api.client import ORDER_TIMEOUT_SECONDS, ApiClient, JsonObject, build_path, encode_choice
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.certificates.certificate import print_deployments
from acme_manager.admin_cli.commands.certificates.lookup import find_certificate
from acme_manager.admin_cli.commands.certificates.move_key import OLD_KEYS_NOTE
from acme_manager.admin_cli.commands.hosts import migration
from acme_manager.admin_cli.commands.hosts.automatic_sync import describe_automatic_sync, print_automatic_sync
from acme_manager.admin_cli.commands.hosts.removal import RemovalOutcome
from acme_manager.admin_cli.commands.hosts.sites import describe_proposal, print_sites
from acme_manager.admin_cli.local_io.output import (
    Colored,
    Columns,
    can_prompt,
    color_by_severity,
    confirm,
    is_terminal,
    print_fields,
    print_json,
    print_note,
    print_section,
)
from acme_manager.admin_cli.messages.advice import format_remedy
from acme_manager.admin_cli.messages.errors import ApiError, CliError, InvalidInput
from acme_manager.admin_cli.messages.text import (
    format_command,
    format_count,
    format_relative_time,
    format_time,
    format_time_with_distance,
)
from acme_manager.admin_cli.parsing.command import Group
from acme_manager.admin_cli.parsing.object_names import format_id, format_owner, format_with_owner, split_owner
from acme_manager.admin_cli.parsing.options import (
    combine_options,
    limit_option,
    list_option,
    reason_option,
    search_argument,
)
from acme_manager.admin_cli.prompts.address_confirmation import confirm_address_option
from acme_manager.admin_cli.prompts.confirmation import (
    confirm_action,
    confirmation_options,
    dry_run_option,
    end_if_dry_run,
    request_impacts,
    require_listed,
)
from acme_manager.admin_cli.prompts.lan_names import confirm_given_addresses, offer_lan_checks
from acme_manager.admin_cli.prompts.sync_permission import (
    allow_sync_option,
    decide_sync_permission,
    describe_host_permission,
    list_grant_fields,
)
from acme_manager.admin_cli.prompts.targets import TARGET_COLUMNS, ask_for_target, print_guides, print_target_notes
from acme_manager.admin_cli.resources.impact import describe_impact, is_noteworthy
from acme_manager.admin_cli.resources.status import merge_status_columns, merge_status_fields

_WEB_SERVER_TARGET = "web-server"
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

group = Group(
    "host",
    help="Add hosts, and see which certificates they serve.",
    examples="""
    acme-manager host list
    acme-manager host show web-3
    acme-manager host add www.example.com
    """,
)
_host_argument = combine_options(
    click.argument("name", metavar="HOST"),
    click.option("--owner", metavar="OWNER", help="The owner, if several owners have a host with this name."),
)


def _list_hosts_with_name(client: ApiClient, owner: str | None, name: str) -> list[JsonObject]:
    return [host for host in client.get_all("/hosts", {"q": name, "owner": owner}) if host["name"] == name]


def _find_host(client: ApiClient, name: str, owner: str | None) -> JsonObject:
    """Return the only host with this name. Raises CliError."""
    hosts = _list_hosts_with_name(client, owner, name)  # an agent chooses its name, which may contain a slash
    named_owner, short_name = split_owner(name)
    if named_owner and owner in {None, named_owner}:
        hosts += _list_hosts_with_name(client, named_owner, short_name)
    if not hosts:
        raise CliError(
            f"there is no host '{name}' that has sent a report",
            "Run 'acme-manager host list' to see the hosts. With --unreported, it lists the hosts that have never "
            "reported: revoke the token of such a host with 'acme-manager token revoke ID'.",
        )
    if len(hosts) > 1:
        owners = ", ".join(host["owner"] for host in hosts)
        raise InvalidInput(f"several owners have a host '{name}'", f"Add --owner with one of: {owners}.")
    return hosts[0]


@group.command(
    "list",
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


@group.command("show", examples="acme-manager host show web-3")
@_host_argument
@click.pass_obj
def show_host(session: Session, name: str, owner: str | None) -> None:
    """Show a host, its sites, the certificates that it serves, and how to fix its problems."""
    listed_host = _find_host(session.client, name, owner)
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


@group.command(
    "add",
    examples="""
    acme-manager host add
    acme-manager host add --domain example.com,www.example.com --domain shop.example.com
    acme-manager host add --allow-sync --unattended
    acme-manager host add --automatic-sync --unattended
    acme-manager host add www.example.com
    acme-manager host add www.example.com --target container
    acme-manager host add --target openvpn --issuer private-client
    acme-manager host add www.example.com --unattended | ssh root@web-3 sh
    """,
)
@click.argument("certificate", required=False)
@click.option("--owner", metavar="OWNER", help="The owner of the certificates, if there are several owners.")
@click.option(
    "--issuer",
    "issuers",
    metavar="ISSUER",
    multiple=True,
    help="The issuer of the certificates, if there are several issuers. Repeat for a service that admits the clients "
    "of several issuers.",
)
@click.option(
    "--domain",
    "names",
    metavar="NAMES",
    multiple=True,
    help="Confirm a certificate in advance, by its comma-separated names. Repeat for more certificates.",
)
@click.option("--domain-file", "names_file", metavar="FILE", help="Like --domain, with one certificate on each line.")
@click.option("--wait/--no-wait", default=None, help="Wait for the proposal and the results. Default: on a terminal.")
@click.option(
    "--target",
    metavar="ID",
    help="What will use the certificate: see `host list-targets`. Default: a question on a terminal, otherwise "
    "web-server.",
)
@click.option("--unattended", is_flag=True, help="Print a command that asks no questions.")
@allow_sync_option("Default: a question on a terminal, otherwise no.")
@click.option(
    "--automatic-sync",
    is_flag=True,
    help="Print a command that turns on automatic sync without a question. Implies --allow-sync.",
)
@click.option(
    "--server-keys",
    is_flag=True,
    help="Generate the host's keys on the server, also in later syncs. The hosts of a pool then share certificates.",
)
@confirm_address_option
@click.pass_obj
def add_host(
    session: Session, /, target: str | None, unattended: bool, confirmed_addresses: tuple[str, ...], **selection: Any
) -> None:
    """Print the install command that adds a host.

    Without CERTIFICATE, the host proposes a certificate for each of its sites, including those of certbot, acme.sh and
    lego. Confirm the proposal here or with `host confirm`, or give the names in advance.

    The command contains an enrollment token, which works once. The server must have generated the certificate's key.
    A host that already has an agent keeps its other certificates. For a target without an install command, such as a
    laptop or an ACME client, the steps are printed instead.

    A service that checks client certificates, such as OpenVPN, needs --target and --issuer, and no CERTIFICATE. The
    service can't tell issuers with the same root apart, so name each such issuer of client certificates.
    """
    names = migration.read_given_names(selection.pop("names"), selection.pop("names_file"))
    wait = selection.pop("wait")
    automatic_sync = selection.pop("automatic_sync")
    allow_sync = selection.pop("allow_sync")
    if automatic_sync:
        _check_automatic_sync_options(selection["certificate"], target, allow_sync)
        allow_sync = True
    issuers = selection.pop("issuers")
    server_keys = selection.pop("server_keys")
    if server_keys and (selection["certificate"] is not None or target is not None):
        raise InvalidInput(
            "--server-keys applies only to a host that proposes its certificates",
            "Omit --server-keys, or CERTIFICATE and --target.",
        )
    if len(issuers) > 1 and (selection["certificate"] is not None or target is None):
        raise InvalidInput(
            "only a service that checks client certificates can have several issuers", "Give one --issuer."
        )
    selection["issuer"] = issuers[0] if issuers else None
    if selection["certificate"] is None:
        if target is not None:
            if names or wait is not None or confirmed_addresses or allow_sync:
                raise InvalidInput(
                    "--domain, --domain-file, --wait, --allow-sync and --confirm-address don't apply to --target "
                    "without a certificate",
                    "Omit these options, or --target.",
                )
            _add_trust_target(session, target, selection["owner"], issuers, unattended=unattended)
            return
        if confirmed_addresses:
            raise InvalidInput(
                "--confirm-address needs a certificate",
                "Omit the option, and run 'acme-manager endpoint confirm CERTIFICATE' after the host's setup.",
            )
        request = {"owner": selection["owner"], "issuer": selection["issuer"], "names": names}
        if decide_sync_permission(session, allow_sync, unattended=unattended, **request):
            request["allow_sync"] = True
        options = {"automatic_sync": automatic_sync, "server_keys": server_keys}
        request |= {name: True for name, is_set in options.items() if is_set}  # a server of 0.6.0 refuses these fields
        migration.start_migration(session, request, unattended=unattended, wait=wait)
        return
    if names or wait is not None:
        raise InvalidInput(
            "--domain, --domain-file and --wait apply only without a certificate", "Omit these options, or CERTIFICATE."
        )
    _add_host_to_certificate(session, target, unattended, confirmed_addresses, allow_sync, **selection)


def _check_automatic_sync_options(certificate: str | None, target: str | None, allow_sync: bool | None) -> None:
    """Raise InvalidInput for the options that contradict --automatic-sync."""
    if allow_sync is False:
        raise InvalidInput("--automatic-sync implies --allow-sync", "Omit --automatic-sync or --no-allow-sync.")
    if certificate is not None or target is not None:
        raise InvalidInput(
            "--automatic-sync applies only to a host that proposes its certificates",
            "Omit CERTIFICATE and --target. Or use --allow-sync instead, and after the install command, run "
            "'sudo acme-manager-client sync --automatic' on the host.",
        )


def _add_trust_target(
    session: Session, target_id: str, owner: str | None, issuers: tuple[str, ...], *, unattended: bool
) -> None:
    client = session.admin_client
    targets = {target["id"]: target for target in client.get("/targets") if target["group"] == "trust"}
    if target_id not in targets:
        exceptions = f" These targets need no certificate: {', '.join(targets)}." if targets else ""
        raise InvalidInput("--target needs a certificate", f"Add CERTIFICATE, or omit --target.{exceptions}")
    if not issuers:
        raise InvalidInput(
            f"the target '{target_id}' needs the issuer of the client certificates",
            "Add --issuer with a private CA from 'acme-manager issuer list'.",
        )
    body: dict[str, Any] = {"issuer": issuers[0], "target": target_id}
    if len(issuers) > 1:  # a server of 0.6.0 refuses this field
        body["other_issuers"] = issuers[1:]
    enrollment = client.request("POST", "/enrollments", query={"owner": owner}, body=body).json()
    print_target_notes(targets[target_id])
    if not owner:
        print_note(
            "A host can get only the certificates of its owner. "
            "If the host will need another team's certificates, repeat this command with --owner."
        )
    _print_install_command(session, enrollment, "the host", unattended=unattended)


def _add_host_to_certificate(
    session: Session,
    /,
    target: str | None,
    unattended: bool,
    confirmed_addresses: tuple[str, ...],
    allow_sync: bool | None,
    **selection: Any,
) -> None:
    client = session.admin_client
    reference = find_certificate(client, **selection)
    if target is None and can_prompt() and is_terminal(sys.stdout) and not (unattended or session.json):
        target = ask_for_target(client)
    body = reference.body
    place = "the host"
    if target is not None:
        setup = client.get("/targets/setup", {"owner": reference.owner, **body, "target": target})
        if setup["obstacle"]:
            raise CliError(setup["obstacle"])
        has_install_command = setup["target"]["has_install_command"]
        if not has_install_command:
            _reject_command_options(target, unattended, confirmed_addresses, allow_sync)
        print_target_notes(setup["target"])
        if not has_install_command:
            session.print_details(setup, print_guides)
            return
        body = {**body, "target": target}
        if setup["target"]["group"] == "remote":
            place = "a nearby Linux host"
    if confirmed_addresses:
        confirm_given_addresses(client, reference.id, confirmed_addresses)
    else:
        offer_lan_checks(client, [reference.id], may_ask=not (unattended or session.json))
    if target in {None, _WEB_SERVER_TARGET}:
        allow_sync = decide_sync_permission(
            session, allow_sync, unattended=unattended, owner=reference.owner, certificate_id=reference.id
        )
    if allow_sync:
        body = {**body, "allow_sync": True}
    enrollment = client.request("POST", "/enrollments", query={"owner": reference.owner}, body=body).json()
    _print_install_command(session, enrollment, place, unattended=unattended)


def _reject_command_options(
    target: str, unattended: bool, confirmed_addresses: tuple[str, ...], allow_sync: bool | None
) -> None:
    """Raise InvalidInput for the options that need an install command, which the target lacks."""
    message = f"the target '{target}' has no install command"
    if unattended:
        raise InvalidInput(message, "Leave out --unattended to see the steps.")
    if confirmed_addresses:
        raise InvalidInput(message, "Leave out --confirm-address.")
    if allow_sync:
        raise InvalidInput(message, "Leave out --allow-sync.")


def _print_install_command(session: Session, enrollment: JsonObject, place: str, *, unattended: bool) -> None:
    for warning in enrollment["warnings"]:
        print_note(warning, "yellow")
    print_note(f"Run this command on {place}. It works once, until {format_time(enrollment['expires_at'])}:")
    session.print_result(enrollment, enrollment["unattended_command" if unattended else "install_command"])


for migration_command in migration.COMMANDS:
    group.add_command(migration_command)


@group.command("list-targets", examples="acme-manager host list-targets\nacme-manager host list-targets synology")
@search_argument
@click.pass_obj
def list_targets(session: Session, words: tuple[str, ...]) -> None:
    """List what can use a certificate, for `host add --target`."""
    targets = session.admin_client.get("/targets", {"q": " ".join(words)})
    session.print_list(
        targets, TARGET_COLUMNS, empty="No target matches. For other systems, use the target files or ssh."
    )


def _describe_command_content(command: JsonObject) -> str:
    if command["trusted_issuer"]:
        return f"roots and CRLs of {command['trusted_issuer']}"
    return format_id(command["certificate_id"]) or "proposed by the host"


@group.command("list-install-commands", examples="acme-manager host list-install-commands")
@limit_option
@click.pass_obj
def list_install_commands(session: Session, limit: int | None) -> None:
    """List the install commands that can still be used."""
    columns: Columns = {
        "ID": "id",
        "Certificate": _describe_command_content,
        "Created by": lambda command: command["origin"]["creator"],
        "Expires": lambda command: format_relative_time(command["expires_at"]),
    }
    commands = session.admin_client.get_all("/enrollments", limit=limit)
    session.print_list(commands, columns, empty="No open install commands.")


@group.command("cancel-install", examples="acme-manager host cancel-install 0f3c9a7be2d84c1596a0b7d4e8f21c35")
@click.argument("command_id", metavar="ID")
@dry_run_option
@click.pass_obj
def cancel_install_command(session: Session, command_id: str) -> None:
    """Cancel an install command. 'acme-manager host list-install-commands' shows the IDs."""
    if session.is_dry_run:
        commands = session.admin_client.get_all("/enrollments")
        command = require_listed(commands, "id", command_id, f"there is no usable install command {command_id}")
        purpose = format_id(command["certificate_id"]) or "a new host"
        end_if_dry_run(session, f"Cancel the install command {command_id} for {purpose}")
    session.admin_client.delete(build_path("enrollments", command_id))
    session.print_result({"id": command_id}, "Cancelled the install command.")


@group.command(
    "update",
    examples="""
    acme-manager host update web-3 --allow-sync
    acme-manager host update web-3 --allow-sync --issuer letsencrypt
    acme-manager host update web-3 --grant-name '*.example.com' --grant-zone customers.example.com
    acme-manager host update web-3 --no-allow-sync
    """,
)
@_host_argument
@allow_sync_option("")
@list_option("--grant-name", "grant_names", metavar="NAME", help="Grant the host this exact name or wildcard.")
@list_option("--grant-zone", "grant_zones", metavar="ZONE", help="Grant the host this domain and the names below it.")
@list_option("--withdraw-name", "withdraw_names", metavar="NAME", help="Withdraw a granted name.")
@list_option("--withdraw-zone", "withdraw_zones", metavar="ZONE", help="Withdraw a granted zone.")
@click.option(
    "--issuer", metavar="ISSUER", help="The issuer for --allow-sync and grants, if there are several issuers."
)
@dry_run_option
@click.pass_obj
def update_host(
    session: Session, /, name: str, owner: str | None, allow_sync: bool | None, issuer: str | None, **grants: list[str]
) -> None:
    """Change which certificates a host may get for its own sites.

    With --allow-sync, `acme-manager-client sync` on the host needs no confirmation for the names that point to the
    host. The issuer must be an ACME CA with the built-in HTTP-01 responder. --no-allow-sync also ends all grants.

    For granted names and zones, the host needs no proof, and may use DNS-01. A zone covers no name that another host
    has, and at a public CA no name without a public address. The owner's limits and approvals always apply.
    """
    grants = {field: values for field, values in grants.items() if values}  # an older server knows no such field
    if allow_sync is None and not grants:
        raise InvalidInput("no change was given", "Add --allow-sync, --no-allow-sync, --grant-name or --grant-zone.")
    if allow_sync is False and grants:
        raise InvalidInput("--no-allow-sync withdraws all grants", "Omit --no-allow-sync, or the names and zones.")
    if issuer and not (allow_sync or "grant_names" in grants or "grant_zones" in grants):
        raise InvalidInput("--issuer applies only to --allow-sync, --grant-name and --grant-zone", "Omit --issuer.")
    client = session.admin_client
    host = _find_host(client, name, owner)
    path = build_path("hosts", host["owner"], host["name"])
    end_if_dry_run(session, _describe_update(format_with_owner(host["name"], host["owner"]), allow_sync, grants))
    body = {"allow_sync": allow_sync, "issuer": issuer or "", **grants}
    client.request("PUT", f"{path}/sync-permission", body=body)
    updated = client.get(path)
    lines = [f"Updated the host {name}. Sync: {describe_host_permission(updated)}."]
    lines += [f"{label}: {value}" for label, value in list_grant_fields(updated.get("grants")) if value]
    session.print_result(updated, "\n".join(lines))


def _describe_update(host: str, allow_sync: bool | None, grants: Mapping[str, Sequence[str]]) -> str:
    changes = [f"{field.replace('_', ' the ')} {', '.join(values)}" for field, values in sorted(grants.items())]
    if allow_sync is None:
        return f"Update {host}: {'; '.join(changes)}"
    verb = "Allow" if allow_sync else "No longer allow"
    return "; ".join([f"{verb} {host} to get certificates for its sites", *changes])


@group.command("move-keys", examples="acme-manager host move-keys web-3 --dry-run\nacme-manager host move-keys web-3")
@_host_argument
@confirmation_options
@click.pass_obj
def move_host_keys(session: Session, name: str, owner: str | None, yes: bool) -> None:
    """Reissue a host's certificates with keys that the host generates.

    The command skips wildcards, pinned keys, certificates that anything else uses, and orders beyond the rate limits.
    It also ends the effect of --server-keys. Earlier versions and backups keep their keys.

    The orders wait for the next run of the host's agent. To see the progress, repeat the command with --dry-run.
    """
    client = session.admin_client
    host = _find_host(client, name, owner)
    path = build_path("hosts", host["owner"], host["name"], "move-keys")
    plan = client.request("POST", path, body={"preview": True}, timeout_seconds=ORDER_TIMEOUT_SECONDS).json()
    if plan["ordered"] or host["server_keys"] or session.is_dry_run:
        objects = list(map(format_id, plan["ordered"]))
        if session.is_dry_run or not yes:  # otherwise the result has the same lines
            objects += _describe_other_keys(plan)
        if host["server_keys"]:
            objects.append("New certificates no longer get keys from the server.")
        action = f"Move {format_count(len(plan['ordered']), 'key')} to {format_with_owner(host['name'], host['owner'])}"
        confirm_action(session, action, yes=yes, warning=OLD_KEYS_NOTE, objects=objects)
        result = client.request("POST", path, body={}, timeout_seconds=ORDER_TIMEOUT_SECONDS).json()
    else:
        result = plan
    summary = f"Started {format_count(len(result['ordered']), 'order')} for keys on {name}. {OLD_KEYS_NOTE}"
    session.print_result(result, "\n".join([summary, *_describe_other_keys(result)]))


def _describe_other_keys(moves: JsonObject) -> list[str]:
    """Return the lines about the keys for which `host move-keys` starts no order."""
    lines = [f"Skipped {format_id(skipped['id'])}: {skipped['reason']}" for skipped in moves["skipped"]]
    if moves["in_progress"]:
        lines.append(f"In progress: {format_count(len(moves['in_progress']), 'key')}")
    if moves["on_host"]:
        lines.append(f"Already on the host: {format_count(len(moves['on_host']), 'key')}")
    return lines


@group.command("redeploy", examples="acme-manager host redeploy firewall")
@_host_argument
@click.pass_obj
def redeploy_host(session: Session, name: str, owner: str | None) -> None:
    """Deploy the certificates of a destination, such as an appliance, again.

    The command is only for destinations. On its own host, an agent installs new and missing certificates automatically.
    """
    host = _find_host(session.client, name, owner)
    session.client.post(build_path("hosts", host["owner"], host["name"], "redeploy"))
    session.print_result({"owner": host["owner"], "name": host["name"]}, f"Asked the agent to deploy to {name} again.")


@group.command("upgrade", examples="acme-manager host upgrade")
@click.pass_obj
def print_upgrade_command(session: Session) -> None:
    """Print the command that upgrades the agent on a host."""
    upgrade = session.client.get("/hosts/upgrade")
    if not upgrade["command"]:
        raise CliError(
            "the server offers no agent packages", "Install the package acme-manager-client-packages on all nodes."
        )
    print_note(f"Run this command on each host to install version {upgrade['version']}:")
    session.print_result(upgrade, upgrade["command"])


def _describe_checked_endpoints(client: ApiClient, hosts: Iterable[JsonObject]) -> list[str]:
    """Return a line for each monitored endpoint that the agent on one of the hosts checks."""
    agents = {(host["owner"], host["name"]) for host in hosts}
    endpoints = client.get_all("/endpoints")
    return [
        f"The endpoint {endpoint['title']} will not be checked: assign another agent, or remove the endpoint"
        for endpoint in endpoints
        if (endpoint["owner"], endpoint["agent"]) in agents
    ]


@group.command("remove", examples="acme-manager host remove web-3")
@_host_argument
@click.option(
    "--revoke-tokens/--keep-tokens",
    default=None,
    help="Fail unless the token from the host's enrollment can be revoked, or keep that token.",
)
@click.option(
    "--revoke-shared-tokens", is_flag=True, help="Revoke that token even if other hosts still report with it."
)
@confirmation_options
@click.pass_obj
def remove_host(
    session: Session, name: str, owner: str | None, *, revoke_tokens: bool | None, revoke_shared_tokens: bool, yes: bool
) -> None:
    """Remove a host, and revoke the token that it got from an install command. Its certificates stay.

    A token with which another host still reports, as after renaming or cloning a machine, stays valid unless you add
    --revoke-shared-tokens. A token that a person has created stays valid too.

    An administrator can remove a host at any time. With --keep-tokens, a host whose agent still runs reappears within
    an hour. Without an admin API key, you can only remove a host that no longer reports, and its token stays valid.
    """
    if revoke_shared_tokens:
        if revoke_tokens is False:
            raise InvalidInput("--revoke-shared-tokens contradicts --keep-tokens", "Omit one of them.")
        revoke_tokens = True
    client = session.admin_client if revoke_tokens else session.client
    listed_host = _find_host(client, name, owner)
    path = build_path("hosts", listed_host["owner"], listed_host["name"])
    host = client.get(path)
    other_hosts = ", ".join(host.get("shares_token_with", ()))
    if other_hosts and revoke_tokens and not revoke_shared_tokens:
        raise InvalidInput(
            f"{name} shares its token with {other_hosts}, which would get no more renewals",
            f"Nothing was changed. To remove only {name}, omit --revoke-tokens. To revoke the token anyway, add "
            "--revoke-shared-tokens.",
        )
    removal = RemovalOutcome.predict(host, revoke_tokens=revoke_tokens)
    objects = [*_describe_checked_endpoints(client, [host]), *removal.describe()]
    if other_hosts and revoke_tokens:
        objects.append(f"{other_hosts} will get no more renewals")
    elif other_hosts:
        objects.append(f"The shared token stays valid, because it is still in use on {other_hosts}")
    action = f"Remove the host {format_with_owner(host['name'], host['owner'])}"
    impacts = []
    if removal.revoked_token_ids:
        action += ", and revoke its tokens"
        impacts = request_impacts(session, client, "revoke", tokens=removal.revoked_token_ids)
    confirm_action(session, action, yes=yes, objects=objects, impacts=impacts)
    if revoke_tokens is None and not (other_hosts and removal.revoked_token_ids):
        revoke_tokens = bool(removal.revoked_token_ids)  # as confirmed, whatever the leader's release and default
    client.delete(path, {"revoke_tokens": encode_choice(revoke_tokens), "revoke_shared_tokens": revoke_shared_tokens})
    result = {"owner": host["owner"], "name": host["name"], "removal": removal._asdict()}
    revocation = ", and revoked its tokens" if removal.revoked_token_ids else ""
    session.print_result(result, f"Removed the host {name}{revocation}.")
    removal.print_next_steps()


@group.command("prune", examples="acme-manager host prune")
@click.option("--keep-tokens", is_flag=True, help="Keep the hosts' tokens. A host reappears with its next report.")
@confirmation_options
@click.pass_obj
def prune_hosts(session: Session, keep_tokens: bool, yes: bool) -> None:
    """Remove all offline hosts, and revoke their tokens as 'host remove' does. Their certificates stay."""
    offline_hosts = session.client.get_all("/hosts", {"status": "offline"})
    objects = [format_with_owner(host["name"], host["owner"]) for host in offline_hosts]
    objects += _describe_checked_endpoints(session.client, offline_hosts)
    action = f"Remove {format_count(len(offline_hosts), 'offline host')}"
    if session.client.is_admin and not keep_tokens:
        action += ", and revoke their tokens from install commands"
    confirm_action(session, action, yes=yes, objects=objects)
    query = {"revoke_tokens": "false" if keep_tokens else None}
    try:
        result = session.client.request("POST", "/hosts/dismiss-offline", query=query).json()
    except ApiError as error:
        if error.problem_type != "not-found":
            raise
        session.print_result({"hosts": 0}, "There are no offline hosts that you may remove.")
        return
    removal = RemovalOutcome.from_response(result, offline_hosts)
    revoked_count = format_count(len(removal.revoked_token_ids), "token")
    session.print_result(result, f"Removed {format_count(result['hosts'], 'host')}, and revoked {revoked_count}.")
    removal.print_next_steps()


@group.command(
    "lock-out",
    examples="""
    acme-manager host lock-out worker-1 --dry-run
    acme-manager host lock-out worker-1
    """,
)
@_host_argument
@reason_option(default="keyCompromise")
@click.option("--revoke-shared-tokens", is_flag=True, help="Also revoke tokens that other hosts use.")
@confirmation_options
@click.pass_obj
def lock_out_host(session: Session, /, name: str, owner: str | None, yes: bool, **options: Any) -> None:
    """Lock out a compromised host: revoke its tokens and its certificates."""
    client = session.admin_client
    host = _find_host(client, name, owner)
    body = {"owner": host["owner"], "host": host["name"], **options}
    plan = client.post("/hosts/lock-out", {**body, "preview": True})
    if session.is_dry_run:
        session.print_result(plan, f"{_describe_lock_out(plan)}\nNothing was changed.")
        return
    print_note(_describe_lock_out(plan))
    if any(token["shared_with"] for token in plan["tokens"]) and not options["revoke_shared_tokens"]:
        raise InvalidInput(
            f"other hosts share a token with {name}, and would lose access too",
            "Nothing was changed. Add --revoke-shared-tokens, and then give the other hosts a new token.",
        )
    confirm(f"Lock out {name}? This can't be undone.", yes=yes)
    result = client.post("/hosts/lock-out", body)
    lines = [f"Revoked {format_count(len(result['tokens']), 'token')} of {name}."]
    lines += [
        f"To follow the revocation of its certificates, run: {format_command('operation', 'wait', operation_id)}"
        for operation_id in result["operations"]
    ]
    session.print_result(result, "\n".join(lines))


def _describe_lock_out(plan: JsonObject) -> str:
    steps = [(f"Revoke the token {token['id']}", token["shared_with"]) for token in plan["tokens"]]
    for certificate in plan["certificates"]:
        action = "Replace the key of" if certificate["action"] == "replace" else "Revoke and delete"
        if certificate.get("deleted"):
            action = "Revoke the deleted certificate"
        if certificate.get("imported"):
            action = "Not revoked: ask the CA to revoke the imported certificate"
        steps.append((f"{action} {format_id(certificate['key'])}", certificate["shared_with"]))
    lines = [f"{step}, which {', '.join(hosts)} also use" if hosts else step for step, hosts in steps]
    lines += [
        f"Not revoked: {format_id(key)}, which the host's token has requested, but no host reports"
        for key in plan.get("not_revoked", ())
    ]
    lines += [
        f"Cancel the pending CSR of {format_id(key)}. If a CA has received the CSR, cancel that order yourself"
        for key in plan.get("canceled_csrs", ())
    ]
    impact = plan.get("impact")
    if impact and (is_noteworthy(impact) or impact["usage_unknown"]):
        lines += describe_impact(impact)
    return "\n".join(lines)
