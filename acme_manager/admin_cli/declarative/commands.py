"""The commands `export`, `diff`, `apply` and `schema`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from acme_manager.admin_cli.command import command, yes_option
from acme_manager.admin_cli.errors import CliError, ExitCode
from acme_manager.admin_cli.files import STANDARD_STREAM, read_text_file, write_file
from acme_manager.admin_cli.output import confirm, print_json, print_line, print_note, show_progress
from acme_manager.admin_cli.session import Session
from acme_manager.admin_cli.text import format_count

if TYPE_CHECKING:
    from acme_manager.admin_cli.declarative.plan import Plan

_DIFFERENT_EXIT_CODE = 1  # as diff(1)
_EXPORT_HEADER = "# Teams, tokens and certificates of ACME Manager. Apply changes with: acme-manager apply -f FILE\n"

_file_option = click.option(
    "-f", "--file", "file_name", required=True, metavar="FILE", help="The YAML or JSON file. - is standard input."
)
_prune_option = click.option(
    "--prune",
    is_flag=True,
    help="Also delete the teams, named tokens and certificates with server-generated keys that the file doesn't have. "
    "A section that the file omits is not pruned.",
)


@command(
    "export",
    examples="""
    acme-manager export > acme.yml

    # Keep the old file if the export fails
    acme-manager export --output acme.yml
    """,
)
@click.option("-o", "--output", metavar="FILE", help="Write this file instead of standard output.")
@click.pass_obj
def export(session: Session, output: str | None) -> None:
    """Print the teams, named tokens and certificates as a file for 'apply'.

    The file has no secrets. It leaves out tokens without a name, and the certificates of agents, ACME clients and
    others that hold their own keys. A read-only API key is enough.
    """
    import json

    from acme_manager.admin_cli.declarative.model import CERTIFICATE, KINDS, TOKEN
    from acme_manager.admin_cli.declarative.server_state import build_export_document, fetch_resources
    from acme_manager.admin_cli.declarative.yaml_syntax import format_yaml

    existing = {kind.section: fetch_resources(session.admin_client, kind) for kind in KINDS}
    document = build_export_document({section: resources.described for section, resources in existing.items()})
    text = json.dumps(document, indent=2) + "\n" if session.json else _EXPORT_HEADER + format_yaml(document)
    if output and output != STANDARD_STREAM:
        write_file(Path(output), text.encode(), private=False)
    else:
        print_line(text.removesuffix("\n"))
    if existing[TOKEN.section].others:
        print_note(
            f"Not exported: {format_count(len(existing[TOKEN.section].others), 'token')} without a name or of a host. "
            "To name a token: acme-manager token update ID --name NAME"
        )
    if existing[CERTIFICATE.section].others:
        print_note(
            f"Not exported: {format_count(len(existing[CERTIFICATE.section].others), 'certificate')} of agents, ACME "
            "clients, other key holders or the server itself."
        )


@command(
    "diff",
    examples="""
    acme-manager diff -f acme.yml

    # Also count resources that exist only on the server as a difference
    acme-manager diff -f acme.yml --prune
    """,
)
@_file_option
@_prune_option
@click.pass_obj
def diff(session: Session, file_name: str, prune: bool) -> int:
    """Check a file, and show what 'apply' would change.

    The exit code is 0 without changes, 1 with changes, and 2 or more after an error. Nothing is changed, so a read-only
    API key is enough.
    """
    try:
        plan = _load_plan(session, file_name, prune=prune)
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

    # In a CI job: don't ask, delete what the file no longer has, and keep secrets out of the log
    acme-manager apply -f acme.yml --yes --prune --token-dir new-tokens
    """,
)
@_file_option
@_prune_option
@click.option(
    "--token-dir",
    metavar="DIRECTORY",
    help="Write the secret of each new token to DIRECTORY/OWNER/NAME, readable only by you, instead of printing it.",
)
@click.option("--dry-run", is_flag=True, help="Only show the plan. Unlike 'diff', exit with 0 if there are changes.")
@yes_option
@click.pass_obj
def apply(session: Session, file_name: str, prune: bool, token_dir: str | None, dry_run: bool, yes: bool) -> int:
    """Create and update teams, named tokens and certificates as a file describes them.

    The command shows its plan and asks for confirmation. If the file has a mistake, nothing is changed. The secret of a
    new token is shown only once. 'acme-manager export' prints a file to start from, and 'acme-manager schema' describes
    all fields.
    """
    from acme_manager.admin_cli.declarative.execution import PlanExecutor
    from acme_manager.admin_cli.declarative.report import OutcomeReport, print_plan
    from acme_manager.admin_cli.declarative.token_secrets import TokenDirectory

    plan = _load_plan(session, file_name, prune=prune)
    if dry_run:
        _show_plan(session, plan)
        return ExitCode.SUCCESS
    print_plan(plan, print_note if session.json else print_line)
    if plan.changes:
        confirm(f"Apply {format_count(len(plan.changes), 'change')} to {session.context.urls[0]}?", yes=yes)
    report = OutcomeReport(plan, as_json=session.json)
    token_directory = TokenDirectory(Path(token_dir) if token_dir else None)
    token_directory.check_writable(change.settings for change in plan.changes if change.creates_secret)
    executor = PlanExecutor(session, token_directory, report.add_outcome)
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
    from acme_manager.admin_cli.declarative.schema import build_json_schema

    print_json(build_json_schema())


def _show_plan(session: Session, plan: Plan) -> None:
    from acme_manager.admin_cli.declarative.report import plan_to_json, print_plan

    if session.json:
        print_json(plan_to_json(plan))
    else:
        print_plan(plan)


def _load_plan(session: Session, file_name: str, *, prune: bool) -> Plan:
    """Read a file and compute its plan. With `--json`, the file's mistakes are also printed as JSON."""
    from acme_manager.admin_cli.declarative.mistakes import InvalidFile
    from acme_manager.admin_cli.declarative.parser import parse_resource_file
    from acme_manager.admin_cli.declarative.plan import compute_plan

    try:
        file = parse_resource_file(read_text_file(file_name), "<stdin>" if file_name == STANDARD_STREAM else file_name)
        with show_progress("Comparing the file with the server"):
            return compute_plan(session.admin_client, file, prune=prune)
    except InvalidFile as error:
        if session.json:
            print_json({"mistakes": [{"file": error.file_name, **mistake._asdict()} for mistake in error.mistakes]})
        raise
