"""`acme-manager operation`: the group, and the commands that follow and control bulk operations."""

from __future__ import annotations

import click

from acme_manager.admin_cli.api.client import build_path
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.bulk_operations import start as operation_start
from acme_manager.admin_cli.commands.bulk_operations.progress import print_operation, wait_for_operation
from acme_manager.admin_cli.local_io.output import Colored, Columns
from acme_manager.admin_cli.messages.text import format_count, format_relative_time
from acme_manager.admin_cli.parsing.command import Group
from acme_manager.admin_cli.parsing.options import limit_option
from acme_manager.admin_cli.prompts.confirmation import (
    confirm_action,
    confirmation_options,
)

_COLUMNS: Columns = {
    "ID": "id",
    "Kind": "kind",
    "State": "state",
    "Done": lambda operation: f"{operation['done']}/{operation['total']}",
    "Failed": lambda operation: Colored(operation["failed"], "red" if operation["failed"] else None),
    "Started": lambda operation: format_relative_time(operation.get("started_at")),
}

group = Group(
    "operation",
    help="""Renew, replace, revoke or move many certificates at once (bulk operations).

    Each command shows a preview, asks for confirmation, and then shows the progress. The server continues if you
    interrupt the command. Bulk operations need an admin API key.
    """,
    examples="""
    acme-manager operation renew --name '*.shop.example.com'
    acme-manager operation replace --key-type rsa2048 --new-key-type ec256 --dry-run
    acme-manager operation list
    """,
)
for _command in operation_start.COMMANDS:
    group.add_command(_command)
_id_argument = click.argument("operation_id", metavar="ID")


@group.command("list", examples="acme-manager operation list")
@limit_option
@click.pass_obj
def list_operations(session: Session, limit: int | None) -> None:
    """List running and recent bulk operations, newest first."""
    session.print_list(session.admin_client.get_all("/operations", limit=limit), _COLUMNS, empty="No bulk operations.")


@group.command("show", examples="acme-manager operation show 7")
@_id_argument
@click.pass_obj
def show_operation(session: Session, operation_id: str) -> None:
    """Show the progress and the failures of a bulk operation."""
    print_operation(session, session.admin_client.get(build_path("operations", operation_id)))


@group.command("wait", examples="acme-manager operation wait 7 --timeout 3600")
@_id_argument
@click.pass_obj
def wait(session: Session, operation_id: str) -> int:
    """Show the progress of a bulk operation until its certificates are done.

    The exit code is 4 if certificates have failed or wait for their hosts, or after --timeout (900 seconds).
    """
    return wait_for_operation(session, operation_id)


@group.command("pause", examples="acme-manager operation pause 7")
@_id_argument
@click.pass_obj
def pause_operation(session: Session, operation_id: str) -> None:
    """Pause a bulk operation."""
    _change_state(session, operation_id, "pause")


@group.command("resume", examples="acme-manager operation resume 7")
@_id_argument
@click.pass_obj
def resume_operation(session: Session, operation_id: str) -> None:
    """Resume a paused bulk operation."""
    _change_state(session, operation_id, "resume")


@group.command("abort", examples="acme-manager operation abort 7")
@_id_argument
@confirmation_options
@click.pass_obj
def abort_operation(session: Session, operation_id: str, yes: bool) -> None:
    """Abort a bulk operation. The remaining certificates are skipped."""
    operation = session.admin_client.get(build_path("operations", operation_id))
    action = f"Abort the bulk operation {operation_id}, and skip {format_count(operation['left'], 'certificate')}"
    confirm_action(session, action, yes=yes, warning="It can't be resumed.")
    _change_state(session, operation_id, "abort")


def _change_state(session: Session, operation_id: str, action: str) -> None:
    operation = session.admin_client.post(build_path("operations", operation_id, action))
    session.print_result(operation, f"The bulk operation {operation_id} is {operation['state']}.")
