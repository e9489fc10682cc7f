"""The commands of `acme-manager host` for an install command without a certificate."""

from __future__ import annotations

import re
import sys
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

import click

from acme_manager.admin_cli.api.client import ApiClient, JsonObject, build_path
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.api.waiting import poll
from acme_manager.admin_cli.local_io.files import read_text_file
from acme_manager.admin_cli.local_io.output import (
    Columns,
    ask_yes_or_no,
    can_prompt,
    is_terminal,
    print_line,
    print_note,
)
from acme_manager.admin_cli.messages.errors import CliError, ExitCode, InvalidInput
from acme_manager.admin_cli.messages.text import format_command, format_count, format_relative_time, format_time
from acme_manager.admin_cli.parsing.command import Command
from acme_manager.admin_cli.parsing.object_names import format_id, format_with_owner
from acme_manager.admin_cli.parsing.options import limit_option, list_option
from acme_manager.admin_cli.prompts.confirmation import (
    confirm_action,
    confirmation_options,
    dry_run_option,
    end_if_dry_run,
)
from acme_manager.admin_cli.prompts.lan_names import offer_lan_checks

_WAIT_TIMEOUT_SECONDS = 3600
_MIGRATION_ID = re.compile(r"[0-9a-f]{32}")

_migration_argument = click.argument("reference", metavar="ID|HOST")


class _Choices(NamedTuple):
    """How a decision differs from the proposal's defaults."""

    select: Sequence[str] = ()
    skip: Sequence[str] = ()
    drop: Sequence[str] = ()
    drop_missing: bool = False
    issuer: str = ""
    always_allow: bool = False


def read_given_names(names: Sequence[str], file_name: str | None) -> list[str]:
    """Return one text for each certificate. Raises InvalidInput."""
    if file_name is None:
        return list(names)
    lines = [line.partition("#")[0].strip() for line in read_text_file(file_name).splitlines()]
    if not any(lines):
        raise InvalidInput(f"{file_name} has no names", "Write the names of each certificate on one line.")
    return [*names, *filter(None, lines)]


def start_migration(session: Session, body: JsonObject, *, unattended: bool, wait: bool | None) -> None:
    """Print a new install command, and on a terminal follow the migration to its end."""
    if wait is None:
        wait = can_prompt() and is_terminal(sys.stdout) and not (unattended or session.json)
    if wait and (session.json or not (body["names"] or can_prompt())):
        raise InvalidInput(
            "--wait needs a terminal or --domain, and can't be combined with --json",
            "Omit --wait, and then run 'acme-manager host confirm ID --yes'.",
        )
    migration = session.admin_client.post("/migrations", body)
    for warning in migration["warnings"]:
        print_note(warning, "yellow")
    for names in migration["given_names"]:
        print_note(f"Confirmed in advance: {', '.join(names)}")
    print_note(f"The certificates will come from the issuer '{migration['issuer']}'. {migration['key_note']}")
    if migration["allow_sync"]:
        print_note("The host may then get certificates for the names that it answers for.")
    print_note(f"Run this command on the host. It works once, until {format_time(migration['expires_at'])}:")
    session.print_result(migration, migration["unattended_command" if unattended else "install_command"])
    if wait:
        _decide_and_follow(session, migration, _Choices(), yes=False, wait=True)
    elif not body["names"]:
        print_note(f"Then review the host's proposal: {format_command('host', 'confirm', migration['id'])}")


@click.command(
    "confirm",
    cls=Command,
    examples="""
    acme-manager host confirm web-3
    acme-manager host confirm web-3 --always-allow
    acme-manager host confirm 0f3c9a7be2d84c1596a0b7d4e8f21c35 --skip blog.example.com --drop-missing --yes
    """,
)
@_migration_argument
@list_option("--select", "select", metavar="NAME", help="Also select the certificate with this name.")
@list_option("--skip", "skip", metavar="NAME", help="Leave the certificate with this name unchanged.")
@list_option("--drop", "drop", metavar="NAME", help="Leave out this name, which is retired or has moved.")
@click.option("--drop-missing", is_flag=True, help="Leave out all names that are missing from DNS.")
@click.option("--issuer", metavar="ISSUER", help="Order the new certificates of a sync from this issuer.")
@click.option("--always-allow", is_flag=True, help="Also grant the names, so that they need no further confirmation.")
@click.option("--no-wait", is_flag=True, help="Don't wait for the host's results.")
@confirmation_options
@click.pass_obj
def confirm_migration(session: Session, /, reference: str, yes: bool, no_wait: bool, **choices: Any) -> None:
    """Review and confirm the certificates that a host proposes.

    With an ID, the command first waits for the proposal. The exit code is 1 unless the host has deployed every
    confirmed certificate.
    """
    migration = _find_migration(session.admin_client, reference)
    given_choices = _Choices(**{name: value for name, value in choices.items() if value})
    _decide_and_follow(session, migration, given_choices, yes=yes, wait=not no_wait)


@click.command("decline", cls=Command, examples="acme-manager host decline web-3")
@_migration_argument
@dry_run_option
@click.pass_obj
def decline_migration(session: Session, reference: str) -> None:
    """Decline a host's proposal, or withdraw a confirmation. The host keeps the certificates that it already has."""
    migration = _find_migration(session.admin_client, reference)
    end_if_dry_run(session, f"Decline the proposal {migration['id']}")
    declined = session.admin_client.post(build_path("migrations", migration["id"], "decline"))
    session.print_result(declined, "Declined the proposal.")


@click.command(
    "list-migrations",
    cls=Command,
    examples="acme-manager host list-migrations\nacme-manager host list-migrations web-3",
)
@click.argument("reference", metavar="[ID|HOST]", required=False)
@limit_option
@click.pass_obj
def list_migrations(session: Session, reference: str | None, limit: int | None) -> None:
    """List the hosts that have proposed certificates, or show one proposal or its results."""
    if reference is not None:
        if limit is not None:
            raise InvalidInput("--limit applies only to the list", "Omit --limit.")
        session.print_details(_find_migration(session.admin_client, reference), _print_migration)
        return
    columns: Columns = {
        "ID": "id",
        "Host": "host",
        "Owner": "owner",
        "State": "state",
        "Expires": lambda migration: format_relative_time(migration["expires_at"]),
    }
    migrations = session.admin_client.get_all("/migrations", limit=limit)
    session.print_list(migrations, columns, empty="No proposals. To add a host, run 'acme-manager host add'.")


COMMANDS = (confirm_migration, decline_migration, list_migrations)


def _find_migration(client: ApiClient, reference: str) -> JsonObject:
    """Return the migration with an ID, or a host's only migration, preferring an open proposal. Raises CliError."""
    migration_id = reference
    if not _MIGRATION_ID.fullmatch(reference):
        of_host = [migration for migration in client.get_all("/migrations") if migration["host"] == reference]
        proposed = [migration for migration in of_host if migration["state"] == "proposed"]
        confirmed = [migration for migration in of_host if migration["state"] == "confirmed"]
        candidates = proposed or confirmed or of_host
        if len(candidates) != 1:
            raise CliError(
                f"the host '{reference}' has {format_count(len(candidates), 'proposal')}",
                "Use the ID that the install command prints on the host. 'acme-manager host list-migrations' "
                "lists the IDs.",
            )
        migration_id = candidates[0]["id"]
    migration: JsonObject = client.get(build_path("migrations", migration_id))
    return migration


def _decide_and_follow(session: Session, migration: JsonObject, choices: _Choices, *, yes: bool, wait: bool) -> None:
    client = session.admin_client
    retry_command = migration["retry_command"]
    restart_advice = f"run '{retry_command}' on the host" if migration["is_sync"] else "run 'acme-manager host add'"
    migration = _wait_while(client, migration, "waiting_for_host", "the host's proposal")
    if migration["state"] == "proposed":
        body = _ask_for_decision(session, migration, choices, yes=yes)
        migration = client.post(build_path("migrations", migration["id"], "confirm"), body)
    elif any(choices) or session.is_dry_run:
        raise CliError(
            f"the selection can't be changed, because the proposal is already {migration['state']}",
            f"For other certificates, {restart_advice}.",
        )
    if wait:
        migration = _wait_while(client, migration, "confirmed", "the host's results")
    if migration["state"] == "declined":
        raise CliError("the proposal is closed", migration.get("decline_message", f"To start again, {restart_advice}."))
    if migration["state"] == "ended":
        raise CliError(migration["end_reason"], f"To start again, {restart_advice}.")
    session.print_details(migration, _print_migration)
    issued_ids = [entry["certificate_id"] for entry in migration["certificates"] if entry["certificate_id"]]
    offer_lan_checks(client, issued_ids, may_ask=not (yes or session.json))
    outcomes = {certificate["outcome"] for certificate in migration["certificates"] if certificate["selected"]}
    if wait and outcomes - {"migrated"}:
        print_note(f"Fix the causes, and then run on the host: {retry_command}")
        raise click.exceptions.Exit(ExitCode.FAILED)


def _wait_while(client: ApiClient, migration: JsonObject, state: str, awaited: str) -> JsonObject:
    if migration["state"] != state:
        return migration
    advice = f"To continue later, run: {format_command('host', 'confirm', migration['id'])}"
    print_note(f"Waiting for {awaited}. {advice}")
    for _ in poll(_WAIT_TIMEOUT_SECONDS):
        current: JsonObject = client.get(build_path("migrations", migration["id"]))
        if current["state"] != state:
            return current
    raise CliError(f"timed out waiting for {awaited}", f"Check the install command's output on the host. {advice}")


def _ask_for_decision(session: Session, migration: JsonObject, choices: _Choices, *, yes: bool) -> JsonObject:
    """Show the proposal, and return the body of its confirmation. Raises CliError unless the person confirms."""
    certificates = migration["certificates"]
    keys = {certificate["key"] for certificate in certificates if certificate["selected"]}
    keys |= _find_keys(certificates, choices.select)
    keys -= _find_keys(certificates, choices.skip)
    missing_names = {name for certificate in certificates for name in certificate["missing_names"]}
    dropped = {*map(str.lower, choices.drop), *(missing_names if choices.drop_missing else ())}
    unknown_names = dropped.difference(name for certificate in certificates for name in certificate["names"])
    if unknown_names:
        raise InvalidInput(f"{min(unknown_names)} can't be dropped", "Drop only proposed names.")
    print_note("\n".join(_describe_proposal(migration, keys)))
    if not certificates:
        confirm_action(session, f"Enroll {migration['host']} without a certificate", yes=yes)
        return {"issuer": choices.issuer, "always_allow": choices.always_allow}
    if choices.issuer not in {"", migration["issuer"]}:
        print_note(f"New certificates will come from '{choices.issuer}' instead, and no certificate is reused.")
    has_choices = any(choices._replace(always_allow=False))
    if can_prompt() and not (yes or has_choices or session.is_dry_run):
        keys, dropped = _ask_about_exceptions(certificates)
    selected = [
        certificate
        for certificate in certificates
        if certificate["key"] in keys and not dropped.issuperset(certificate["names"])
    ]
    if not selected:
        raise CliError(
            "no certificate is selected",
            f"Run '{format_command('host', 'confirm', migration['id'])} --select NAME', or "
            f"'{format_command('host', 'decline', migration['id'])}'.",
        )
    if not yes:
        print_note(f"To leave out a certificate: {format_command('host', 'confirm', migration['id'])} --skip NAME")
        if migration.get("is_sync") and not choices.always_allow:
            print_note("To need no further confirmation for these names, add --always-allow.")
    verb = "Migrate" if migration.get("is_migration") else "Confirm"
    grant = ", and always allow these names for the host" if choices.always_allow else ""
    confirm_action(
        session,
        f"{verb} {format_count(len(selected), 'certificate')} of {migration['host']}{grant}",
        yes=yes,
        objects=[", ".join(name for name in certificate["names"] if name not in dropped) for certificate in selected],
    )
    dropped |= _list_skipped_plain_names(certificates, choices.skip, selected)
    body: JsonObject = {"keys": [certificate["key"] for certificate in selected], "drop_names": sorted(dropped)}
    if choices.issuer:
        body["issuer"] = choices.issuer
    if choices.always_allow:
        body["always_allow"] = True
    return body


def _list_skipped_plain_names(
    certificates: Sequence[JsonObject], skip: Sequence[str], selected: Sequence[JsonObject]
) -> set[str]:
    """Return the names of the skipped plain HTTP sites. Automatic sync leaves such a site alone if they are dropped."""
    keys = _find_keys(certificates, skip)
    skipped = (entry for entry in certificates if entry["key"] in keys and entry.get("is_plain_site"))
    selected_names = {name for certificate in selected for name in certificate["names"]}
    return {name for certificate in skipped for name in certificate["names"]} - selected_names


def _ask_about_exceptions(certificates: Sequence[JsonObject]) -> tuple[set[str], set[str]]:
    """Ask about the unselected certificates and the missing names. Return the selected keys and the dropped names."""
    selectable = [certificate for certificate in certificates if not certificate["obstacle"]]
    unselected_count = sum(not certificate["selected"] for certificate in selectable)
    question = f"Also select all {unselected_count} unselected certificates? Answer no to choose among them."
    selected = selectable
    if not (unselected_count > 1 and ask_yes_or_no(question, default=False)):
        selected = [
            certificate
            for certificate in selectable
            if certificate["selected"] or ask_yes_or_no(f"Also select {certificate['names'][0]}?", default=False)
        ]
    missing_names = sorted({name for certificate in selected for name in certificate["missing_names"]})
    dropped = {name for name in missing_names if ask_yes_or_no(f"Drop {name}, which is not in DNS?", default=True)}
    return {certificate["key"] for certificate in selected}, dropped


def _find_keys(certificates: Sequence[JsonObject], names: Sequence[str]) -> set[str]:
    keys = set()
    for name in names:
        matches = {certificate["key"] for certificate in certificates if name.lower() in certificate["names"]}
        if not matches:
            primary_names = ", ".join(certificate["names"][0] for certificate in certificates)
            raise InvalidInput(f"the host has proposed no certificate for {name}", f"Use one of: {primary_names}.")
        keys |= matches
    return keys


def _describe_proposal(migration: JsonObject, selected_keys: Collection[str]) -> list[str]:
    host = format_with_owner(migration["host"], migration["owner"])
    wish = f"proposes these certificates from '{migration['issuer']}':"
    lines = [f"{host} at {migration['source']} {wish if migration['certificates'] else 'has no sites yet.'}"]
    for certificate in migration["certificates"]:
        mark = "x" if certificate["key"] in selected_keys else " "
        lines.append(f"[{mark}] {', '.join(certificate['names'])}")
        details = [
            ("Changes the certificate", certificate.get("changes") and format_id(certificate["changes"])),
            ("Adds", ", ".join(certificate.get("added_names", ()))),
            ("Drops", ", ".join(certificate.get("dropped_names", ()))),
            ("Key type", certificate["key_type"]),
            ("Private key", certificate.get("key_location") and f"on the {certificate['key_location']}"),
            ("Challenge", certificate["challenge"]),
            ("Used by", ", ".join(certificate["used_by"])),
            ("Renewed by", certificate["old_client"]),
            ("Missing from DNS", ", ".join(certificate["missing_names"])),
            ("Receives the existing key", certificate["reuses"] and format_id(certificate["reuses"])),
            ("Reissues for a new key", certificate.get("takes_over") and format_id(certificate["takes_over"])),
            ("Gets its own certificate beside", certificate.get("sibling") and format_id(certificate["sibling"])),
            ("New TLSA record", certificate.get("tlsa_record")),
            ("Not selected by default", certificate["unselected_reason"]),
            ("Can't be selected", certificate["obstacle"]),
            *(("If selected", stop) for stop in certificate["stops"]),
        ]
        lines += [f"      {label}: {value}" for label, value in details if value]
    lines.append(f"{'Sent with' if migration.get('is_sync') else 'Command created by'}: {migration['created_by']}")
    if migration["searched"]:
        lines.append(f"Searched for other users of the files: {', '.join(migration['searched'])}")
    lines += [f"Note from the host: {note}" for note in migration["notes"]]
    lines += migration["warnings"]
    return [*lines, migration["key_note"]] if migration["certificates"] else lines


def _print_migration(migration: JsonObject) -> None:
    certificates = migration["certificates"]
    if migration["state"] == "proposed":
        default_keys = {certificate["key"] for certificate in certificates if certificate["selected"]}
        print_line("\n".join(_describe_proposal(migration, default_keys)))
        return
    subject = "migration" if migration.get("is_migration") else "proposal"
    print_line(migration.get("decline_message") or f"The {subject} is {migration['state'].replace('_', ' ')}.")
    if migration["state"] == "finished" and not certificates:
        print_line(f"{migration['host']} is enrolled, and has no certificate yet.")
    if migration["end_reason"]:
        print_line(f"Reason: {migration['end_reason']}")
    for certificate in certificates:
        print_line(f"{', '.join(certificate['names'])}: {certificate['status']}")
        for line in certificate["detail"].splitlines():
            print_line(f"    {line}")
    if migration["stop_command"]:
        print_line("The migration has left the old ACME client running.")
        print_line(f"Once nothing needs the old files, run on the host: {migration['stop_command']}")
    for warning in migration["warnings"]:
        print_note(warning, "yellow")
