"""The commands of `acme-manager host` that create, list and cancel install commands."""

from __future__ import annotations

import sys
from typing import Any

import click

from acme_manager.admin_cli.api.client import JsonObject, build_path
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.certificates.lookup import find_certificate
from acme_manager.admin_cli.commands.hosts import migration
from acme_manager.admin_cli.local_io.output import (
    Columns,
    can_prompt,
    is_terminal,
    print_note,
)
from acme_manager.admin_cli.messages.errors import CliError, InvalidInput
from acme_manager.admin_cli.messages.text import (
    format_relative_time,
    format_time,
)
from acme_manager.admin_cli.parsing.command import Command
from acme_manager.admin_cli.parsing.object_names import format_id
from acme_manager.admin_cli.parsing.options import (
    limit_option,
    search_argument,
)
from acme_manager.admin_cli.prompts.address_confirmation import confirm_address_option
from acme_manager.admin_cli.prompts.confirmation import (
    dry_run_option,
    end_if_dry_run,
    require_listed,
)
from acme_manager.admin_cli.prompts.lan_names import confirm_given_addresses, offer_lan_checks
from acme_manager.admin_cli.prompts.sync_permission import (
    allow_sync_option,
    decide_sync_permission,
)
from acme_manager.admin_cli.prompts.targets import TARGET_COLUMNS, ask_for_target, print_guides, print_target_notes

_WEB_SERVER_TARGET = "web-server"


@click.command(
    "add",
    cls=Command,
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
        request |= {"automatic_sync": automatic_sync, "server_keys": server_keys}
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
    body = {"issuer": issuers[0], "other_issuers": issuers[1:], "target": target_id}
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


@click.command(
    "list-targets", cls=Command, examples="acme-manager host list-targets\nacme-manager host list-targets synology"
)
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


@click.command("list-install-commands", cls=Command, examples="acme-manager host list-install-commands")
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


@click.command(
    "cancel-install", cls=Command, examples="acme-manager host cancel-install 0f3c9a7be2d84c1596a0b7d4e8f21c35"
)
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
