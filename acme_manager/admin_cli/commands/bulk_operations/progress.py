"""Shows the progress of a bulk operation."""

from __future__ import annotations

from acme_manager.admin_cli.api.client import ORDER_TIMEOUT_SECONDS, JsonObject, build_path
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.api.waiting import poll
from acme_manager.admin_cli.local_io.output import (
    Colored,
    print_fields,
    print_json,
    print_note,
    print_section,
    show_progress,
)
from acme_manager.admin_cli.messages.errors import ExitCode
from acme_manager.admin_cli.messages.text import format_command, format_duration, format_time_with_distance
from acme_manager.common.portable.object_ids import DEFAULT_OWNER

FAILURE_COLUMNS = {"Certificate": "key", "Cause": "cause", "Error": "error"}


def print_operation(session: Session, operation: JsonObject) -> None:
    """Print a bulk operation with its failures."""
    if session.json:
        print_json(operation)
        return
    drill = operation.get("outcome")
    selector = operation["selector"]
    print_fields(
        [
            ("ID", operation["id"]),
            ("Kind", operation["kind"]),
            ("Selection", None if selector == {"owners": [DEFAULT_OWNER]} else selector),
            ("State", operation["state"]),
            ("Done", f"{operation['done']} of {operation['total']}"),
            ("Failed", Colored(operation["failed"] or None, "red")),
            ("Waiting for a host", operation["waiting_for_host"] or None),
            ("Not yet deployed", operation.get("unserved")),
            ("Not revoked", operation.get("spared")),
            ("Drill", _describe_drill(drill) if drill else None),
            ("Started", format_time_with_distance(operation.get("started_at"))),
            ("Started by", operation.get("created_by")),
            ("Estimated end", format_time_with_distance(operation.get("estimated_end"))),
            ("Ended", format_time_with_distance(operation.get("ended_at"))),
        ]
    )
    print_section("Failures", operation.get("failures", []), FAILURE_COLUMNS)


def _describe_drill(drill: JsonObject) -> str:
    if not drill["reached"]:
        return "no certificate is deployed yet"
    median = format_duration(drill["median"])
    return f"{drill['reached']} deployed, after {median} (median) and at most {format_duration(drill['last'])}"


def wait_for_operation(session: Session, operation_id: str) -> int:
    """Show a progress bar while the server works on a bulk operation, print the result, and return the exit code."""
    operation: JsonObject = {}
    with show_progress(f"Bulk operation {operation_id}") as update:
        for _ in poll(session.timeout_seconds or ORDER_TIMEOUT_SECONDS):
            operation = session.admin_client.get(build_path("operations", operation_id))
            done = operation["done"]
            update(f"{operation['kind']}: {done} of {operation['total']} done", done, operation["total"])
            if not _is_server_working(operation):
                break
    print_operation(session, operation)
    if operation["state"] == "running":
        print_note(f"The server continues. To follow it, run: {format_command('operation', 'wait', operation_id)}")
    is_only_deploying = operation["state"] == "running" and not operation["left"] and operation.get("unserved")
    return ExitCode.SUCCESS if operation["state"] == "done" or is_only_deploying else ExitCode.NEEDS_ATTENTION


def _is_server_working(operation: JsonObject) -> bool:
    """Return False once the operation has ended, or only waits for retries and hosts, which can take a day."""
    if operation["state"] != "running":
        return False
    blocked = operation["failed"] + operation["waiting_for_host"]
    if operation["left"] > blocked or operation.get("unasked"):
        return True
    return not blocked and not operation.get("unserved")  # old certificates are being revoked
