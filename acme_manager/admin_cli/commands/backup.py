"""`acme-manager backup`: the server's backups."""

from __future__ import annotations

from pathlib import Path

import click

from acme_manager.admin_cli.api.client import JsonObject
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.local_io.files import STANDARD_STREAM, prepare_file
from acme_manager.admin_cli.local_io.output import Columns, print_fields, print_json, print_section
from acme_manager.admin_cli.messages.errors import CliError, InvalidInput
from acme_manager.admin_cli.messages.text import format_time_with_distance
from acme_manager.admin_cli.parsing.command import Group
from acme_manager.admin_cli.prompts.confirmation import dry_run_option, end_if_dry_run

_DOWNLOAD_TIMEOUT_SECONDS = 120.0
_COLUMNS: Columns = {"Node": "node", "Folder": "folder", "Newest file": "file", "Error": "error"}

group = Group("backup", help="Show and download the server's backups.", examples="acme-manager backup show")


@group.command("show", examples="acme-manager backup show")
@click.pass_obj
def show_backups(session: Session) -> None:
    """Show the last scheduled backup in each folder.

    To turn backups on or add a folder, run 'acme-manager-server backup-schedule' on each node. If you back up another
    way, end the reminders with 'acme-manager get-started --dismiss backup'.
    """
    backups = session.admin_client.get("/backups")
    if session.json:
        print_json(backups)
        return
    print_fields(
        [
            ("Backups", backups["description"]),
            ("Last scheduled backup", format_time_with_distance(backups["last_backup_at"]) or "never"),
            ("Backup job", _describe_job(backups["job"])),
            ("Recipients", backups["recipients"]),
        ]
    )
    print_section("Folders", backups["locations"], _COLUMNS)


def _describe_job(job: JsonObject | None) -> str | None:
    if job is None:
        return None
    status = "overdue" if job["overdue"] else "ok"
    return f"{status}, last backup: {format_time_with_distance(job['last_backup_at']) or 'never'}"


@group.command("remove-job", examples="acme-manager backup remove-job")
@dry_run_option
@click.pass_obj
def remove_job(session: Session) -> None:
    """Stop monitoring a backup job, such as the systemd timer, that you have turned off.

    The job's alert ends. The job's next backup starts the monitoring again.
    """
    job = session.admin_client.get("/backups")["job"]
    if job is None:
        raise CliError("the server lists no backup job: check the backups with `acme-manager backup show`")
    end_if_dry_run(session, f"Stop monitoring the backup job ({_describe_job(job)})")
    session.admin_client.delete("/backups/job")
    session.print_result(job, "The server no longer expects backups from a backup job.")


@group.command("download", examples="acme-manager backup download -o acme-manager.age")
@click.option(
    "--output", "-o", default="acme-manager.age", show_default=True, metavar="FILE", help="The new file for the backup."
)
@click.pass_obj
def download_backup(session: Session, output: str) -> None:
    """Download an encrypted backup. The server needs the setting backup.admin_downloads."""
    if output == STANDARD_STREAM or Path(output).exists():
        raise InvalidInput(f"{output} is not a new file", "Set --output to a file that does not exist yet.")
    with prepare_file(Path(output), private=True) as save:
        response = session.admin_client.request("POST", "/backups/download", timeout_seconds=_DOWNLOAD_TIMEOUT_SECONDS)
        save(response.content)
    session.print_result({"files": [output]}, f"Wrote {output}. Keep the file apart from the storage secret.")
