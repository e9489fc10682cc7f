"""The commands `export`, `validate`, `diff`, `apply` and `schema`."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.local_io.files import STANDARD_STREAM, write_file
from acme_manager.admin_cli.local_io.output import confirm, print_json, print_line, print_note, show_progress
from acme_manager.admin_cli.local_io.overwriting import OverwriteRule
from acme_manager.admin_cli.messages.errors import CliError, ExitCode
from acme_manager.admin_cli.messages.text import escape_control_characters, format_count
from acme_manager.admin_cli.parsing.command import command, yes_option
from acme_manager.admin_cli.parsing.object_names import format_id
from acme_manager.admin_cli.parsing.options import Function, combine_options
from acme_manager.common.portable.text_files import decode_text

if TYPE_CHECKING:
    from acme_manager.admin_cli.declarative.changes import Plan

_DIFFERENT_EXIT_CODE = 1  # as diff(1)
_MISSING_FILE_MESSAGE = "Missing option '-f' / '--file'."
_COMPARING_MESSAGE = "Comparing the resources with the server"


def _owner_option(help_text: str) -> Callable[[Function], Function]:
    """Return the option `--owner`. Its values are not split at commas, which the name of an owner may contain."""
    return click.option("--owner", "owners", multiple=True, metavar="OWNER", help=f"{help_text} Can be repeated.")


class _PlanOptions(NamedTuple):
    """The values of `_plan_options`."""

    file_names: Sequence[str]
    prune: bool
    owners: Sequence[str]
    out: str | None


_file_option = click.option(
    "-f",
    "--file",
    "file_names",
    multiple=True,
    metavar="PATH",
    help="A YAML or JSON file, or a directory with such files. - is standard input. Can be repeated.",
)
_plan_options = combine_options(
    _file_option,
    click.option(
        "--prune",
        is_flag=True,
        help="Also delete the issuers, DNS credentials, teams, named tokens, endpoints and certificates with "
        "server-generated keys that no file has. Certificates with host keys, and a section that all files omit, are "
        "not pruned. Deleting a team revokes all its tokens.",
    ),
    _owner_option("Change and prune only this owner's resources, and refuse declarations for other owners."),
    click.option("--out", metavar="PLAN", help="Save the plan in this file, for 'apply --plan'."),
)


@command(
    "export",
    examples="""
    acme-manager export > acme.yml

    # Keep the old file if the export fails
    acme-manager export --output acme.yml

    # One file per team
    acme-manager export --owner web --output teams/web.yml
    """,
)
@click.option("-o", "--output", metavar="FILE", help="Write this file instead of standard output.")
@_owner_option("Export only this owner's resources.")
@click.pass_obj
def export(session: Session, output: str | None, owners: Sequence[str]) -> None:
    """Print the server's certificates and other resources as a file for 'apply'.

    Resources are issuers, DNS credentials, teams, named tokens, certificates and endpoints.

    The file has no secrets. It leaves out tokens without a name, imported certificates, and the certificates that an
    agent's configuration, an ACME client or anyone else requests with a CSR. A read-only API key is enough. An API
    token exports the certificates and endpoints of its owner. Issuers and DNS credentials in config.yml are not
    exported.

    The certificates that an install command or 'sync' has ordered are exported, but not the location of their keys.
    If such a certificate is missing, 'apply' creates it with a key on the server.
    """
    import json

    from acme_manager.admin_cli.declarative.model import CERTIFICATE, TOKEN
    from acme_manager.admin_cli.declarative.parser import MAX_FILE_CHARACTERS
    from acme_manager.admin_cli.declarative.server_state import (
        build_export_document,
        check_owners_exist,
        fetch_resources,
    )
    from acme_manager.admin_cli.declarative.token_access import list_accessible_kinds
    from acme_manager.admin_cli.declarative.yaml_syntax import format_yaml

    existing = {
        kind.section: fetch_resources(session.client, kind) for kind in list_accessible_kinds(session.client, owners)
    }
    check_owners_exist(owners, existing)
    existing = {section: resources.select_owners(owners) for section, resources in existing.items()}
    document = build_export_document({section: resources.described for section, resources in existing.items()})
    text = (
        json.dumps(document, indent=2) + "\n" if session.json else _format_export_header(owners) + format_yaml(document)
    )
    if output and output != STANDARD_STREAM:
        exported_owners = owners if session.client.is_admin else [session.client.get("/whoami")["owner"]]
        rule = OverwriteRule(describe_loss=lambda content: _describe_omitted(content, exported_owners, list(existing)))
        write_file(Path(output), text.encode(), private=False, rule=rule)
    else:
        print_line(text.removesuffix("\n"))
    if len(text) > MAX_FILE_CHARACTERS:
        print_note(
            f"Warning: 'apply' reads up to {MAX_FILE_CHARACTERS // 2**20} MiB per file, and this export is larger. "
            "Export several files with --owner.",
            "yellow",
        )
    if TOKEN.section in existing and existing[TOKEN.section].others:
        print_note(
            f"Not exported: {format_count(len(existing[TOKEN.section].others), 'token')} without a name or of a host. "
            "To name a token: acme-manager token update ID --name NAME"
        )
    if existing[CERTIFICATE.section].others:
        print_note(
            f"Not exported: {format_count(len(existing[CERTIFICATE.section].others), 'certificate')} of agents, ACME "
            "clients, other key holders or the server itself, or from imports."
        )
    for certificate in existing[CERTIFICATE.section].described:
        if certificate.record.get("moved_to"):
            print_note(
                f"Warning: {format_id(certificate.name)} was moved, and is renewed by "
                f"'{certificate.record['moved_to']}'. "
                f"The export has the original issuer '{certificate.settings['issuer']}'.",
                "yellow",
            )


def _describe_omitted(content: bytes, owners: Sequence[str], exported_sections: Sequence[str]) -> str:
    """Name the sections or owners in an existing resource file that an export of `owners` leaves out."""
    from acme_manager.admin_cli.declarative.mistakes import InvalidFile
    from acme_manager.admin_cli.declarative.parser import parse_resource_file

    if not owners:
        return ""
    try:
        sections = parse_resource_file(decode_text(content, errors="replace"), "")
    except InvalidFile:
        return "resources whose owners can't be read" if b"owner" in content else ""
    other_sections = [name for name, declarations in sections.items() if declarations and name not in exported_sections]
    if other_sections:
        return f"sections that this export lacks ({', '.join(other_sections)})"
    declared_owners = {declaration.settings["owner"] for section in sections.values() for declaration in section}
    other_owners = sorted(declared_owners - set(owners))
    return f"resources of other owners ({', '.join(other_owners)})" if other_owners else ""


def _format_export_header(owners: Sequence[str]) -> str:
    arguments = ["acme-manager", "apply", "-f", "FILE"]
    for owner in owners:
        arguments += ["--owner", owner]
    apply_command = escape_control_characters(shlex.join(arguments))
    return f"# Resources of ACME Manager. Apply changes with: {apply_command}\n"


@command("validate", examples="acme-manager validate -f resources")
@_file_option
@click.pass_obj
def validate(session: Session, file_names: Sequence[str]) -> None:
    """Check resource files without a server or credentials.

    The command checks the syntax, keys, types and required fields, and finds resources that are declared twice. The
    exit code is 2 if a file has a mistake. Only 'diff' also checks domains, issuers, key types and the limits of teams.
    """
    from acme_manager.admin_cli.declarative.mistakes import InvalidFile
    from acme_manager.admin_cli.declarative.offline_check import find_offline_mistakes
    from acme_manager.admin_cli.declarative.sources import read_declarations

    if not file_names:
        raise click.UsageError(_MISSING_FILE_MESSAGE)
    with _print_mistakes_as_json(session):
        sections = read_declarations(file_names, prune=False)
        declarations = [declaration for section in sections.values() for declaration in section]
        mistakes = list(find_offline_mistakes(declarations))
        if mistakes:
            raise InvalidFile(mistakes)
    session.print_result(
        {"mistakes": [], "resources": len(declarations)},
        f"Found no mistakes in the format of {format_count(len(declarations), 'resource')}.",
    )


@command(
    "diff",
    examples="""
    acme-manager diff -f acme.yml

    # Also count resources that exist only on the server as a difference
    acme-manager diff -f resources --prune

    # Save the plan for one team's file
    acme-manager diff -f teams/web.yml --owner web --prune --out plan.json
    """,
)
@_plan_options
@click.pass_obj
def diff(session: Session, /, **plan_options: Any) -> int:
    """Check resource files, and show what 'apply' would change.

    The exit code is 0 without changes, 1 with changes, and 2 or more after an error. Nothing is changed, so a read-only
    API key or API token is enough.
    """
    try:
        plan = _plan_files(session, _PlanOptions(**plan_options))
    except CliError as error:
        if error.exit_code == _DIFFERENT_EXIT_CODE:
            raise CliError(error.message, error.advice, exit_code=ExitCode.USAGE) from None
        raise
    _show_plan(session, plan)
    return _DIFFERENT_EXIT_CODE if plan.changes else ExitCode.SUCCESS


@command(
    "apply",
    examples="""
    acme-manager apply -f acme.yml

    # In a team's CI job: don't ask, delete what the team's file no longer has, and keep secrets out of the log
    acme-manager apply -f teams/web.yml --owner web --yes --prune --token-dir new-tokens

    # Apply exactly the plan that 'diff --out' has saved
    acme-manager apply --plan plan.json
    """,
)
@_plan_options
@click.option(
    "--plan",
    "plan_file",
    metavar="PLAN",
    help="Apply this saved plan instead of resource files. Fails if the server has changed since the plan was saved.",
)
@click.option(
    "--token-dir",
    metavar="DIRECTORY",
    help="Write the secret of each new token to DIRECTORY/OWNER/NAME, readable only by you, instead of printing it.",
)
@click.option(
    "--secret-dir",
    metavar="DIRECTORY",
    help="Read the secrets of new and changed issuers and DNS credentials from DIRECTORY/SECTION/NAME/FIELD. To "
    "replace only a secret, use 'issuer update' or 'dns update'.",
)
@click.option(
    "--allow-in-use",
    is_flag=True,
    help="With --yes: also delete or rename what hosts or clients use, and confirm harmful edits and issuers.",
)
@click.option("--dry-run", is_flag=True, help="Only show the plan. Unlike 'diff', exit with 0 if there are changes.")
@yes_option
@click.pass_obj
def apply(
    session: Session,
    /,
    *,
    plan_file: str | None,
    token_dir: str | None,
    secret_dir: str | None,
    allow_in_use: bool,
    dry_run: bool,
    yes: bool,
    **plan_options: Any,
) -> int:
    """Make the server match resource files.

    Resources are issuers, DNS credentials, teams, named tokens, certificates and endpoints.

    The command shows its plan and asks for confirmation. If a file has a mistake, nothing is changed. The secret of a
    new token is shown only once. 'acme-manager export' prints a file to start from, and 'acme-manager schema' describes
    all fields. An API token can apply the certificates and endpoints of its owner.
    """
    from acme_manager.admin_cli.declarative.execution import PlanExecutor
    from acme_manager.admin_cli.declarative.impacts import list_disruptive_changes, reject_disruptive_changes
    from acme_manager.admin_cli.declarative.report import OutcomeReport, print_plan
    from acme_manager.admin_cli.declarative.server_settings import read_secrets
    from acme_manager.admin_cli.declarative.token_access import require_scopes
    from acme_manager.admin_cli.declarative.token_secrets import TokenDirectory

    options = _PlanOptions(**plan_options)
    if options.out is not None and not dry_run:
        raise click.UsageError("--out saves a plan for later, so it needs --dry-run")
    if plan_file is None:
        plan = _plan_files(session, options)
    elif any(options):
        raise click.UsageError("a saved plan can't be changed: use --plan without --file, --prune, --owner and --out")
    else:
        plan = _verify_saved_plan(session, plan_file)
    if dry_run:
        _show_plan(session, plan)
        return ExitCode.SUCCESS
    print_plan(plan, print_note if session.json else print_line)
    require_scopes(session.client, plan.changes)
    secrets = read_secrets(secret_dir, plan.changes)
    if yes and not allow_in_use:
        try:
            reject_disruptive_changes(plan.changes)
        except CliError:
            if session.json:
                _show_plan(session, plan)
            raise
    if plan.changes:
        disruptive_count = len(list_disruptive_changes(plan.changes))
        warning = f", including {disruptive_count} to resources in use" if disruptive_count else ""
        confirm(f"Apply {format_count(len(plan.changes), 'change')} to {session.context.urls[0]}{warning}?", yes=yes)
    report = OutcomeReport(plan, as_json=session.json)
    token_directory = TokenDirectory(Path(token_dir) if token_dir else None)
    token_directory.check_writable(change for change in plan.changes if change.creates_secret)
    executor = PlanExecutor(session, token_directory, secrets, report.add_outcome)
    try:
        executor.apply_changes(plan.changes)
    finally:
        if session.json:
            report.print_json_result()
    return report.summarize()


@command(
    "schema",
    examples="""
    # For editors. Begin acme.yml with the comment: yaml-language-server: $schema=acme.schema.json
    acme-manager schema > acme.schema.json
    """,
)
def schema() -> None:
    """Print the JSON Schema of the file for 'apply'."""
    from acme_manager.admin_cli.declarative.editor_schema import build_json_schema

    print_json(build_json_schema())


def _show_plan(session: Session, plan: Plan) -> None:
    from acme_manager.admin_cli.declarative.report import plan_to_json, print_plan

    if session.json:
        print_json(plan_to_json(plan))
    else:
        print_plan(plan)


@contextmanager
def _print_mistakes_as_json(session: Session) -> Iterator[None]:
    from acme_manager.admin_cli.declarative.mistakes import InvalidFile

    try:
        yield
    except InvalidFile as error:
        if session.json:
            print_json({"mistakes": [mistake._asdict() for mistake in error.mistakes]})
        raise


def _plan_files(session: Session, options: _PlanOptions) -> Plan:
    """Read resource files, compute their plan, and save it for `--out`. With `--json`, print mistakes as JSON too."""
    from acme_manager.admin_cli.declarative.changes import PlanRequest
    from acme_manager.admin_cli.declarative.plan import compute_plan
    from acme_manager.admin_cli.declarative.saved_plan import save_plan
    from acme_manager.admin_cli.declarative.sources import read_declarations

    file_names, prune, owners, out = options
    if not file_names:
        raise click.UsageError(_MISSING_FILE_MESSAGE)
    if out in {"", STANDARD_STREAM}:
        raise click.UsageError("--out needs the name of a file")
    with _print_mistakes_as_json(session):
        request = PlanRequest(read_declarations(file_names, prune=prune), prune, owners)
        with show_progress(_COMPARING_MESSAGE):
            plan = compute_plan(session.client, request)
    if out:
        if plan.changes and not session.client.is_admin:  # an administrator may apply the plan
            request = request._replace(owners=[session.client.get("/whoami")["owner"]])
        save_plan(Path(out), session.context, request, plan)
        print_note(f"Saved the plan. To apply it: acme-manager apply --plan {shlex.quote(out)}")
    return plan


def _verify_saved_plan(session: Session, file_name: str) -> Plan:
    """Return the plan in a file. Raises CliError if the plan is for another server, or the server has changed."""
    from acme_manager.admin_cli.declarative.mistakes import InvalidFile
    from acme_manager.admin_cli.declarative.plan import compute_plan
    from acme_manager.admin_cli.declarative.saved_plan import read_saved_plan
    from acme_manager.admin_cli.declarative.server_check import check_declarations

    saved = read_saved_plan(file_name)
    with show_progress(_COMPARING_MESSAGE):
        saved.check_server(session.context, check_declarations(session.client, ()).cluster_id)
        try:
            plan = compute_plan(session.client, saved.request)
        except InvalidFile as error:
            raise saved.describe_outdated(
                [f"{mistake.path}: {mistake.message}" for mistake in error.mistakes]
            ) from None
    saved.check_changes(plan)
    return plan
