"""Formats the status of a certificate, an endpoint or a host, in the words of the web UI.

Only a terminal gets that status. Piped output keeps the values of `Status` and `Health` that scripts search for.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence

from acme_manager.admin_cli.api.client import JsonObject
from acme_manager.admin_cli.local_io.output import Colored, Columns, color_by_severity, is_terminal

_STATUS_LABELS = frozenset({"Status", "Health"})


def merge_status_columns(columns: Columns) -> Columns:
    """Return a table's columns, on a terminal with one status."""
    if not is_terminal(sys.stdout):
        return columns
    merged = {"Status" if heading in _STATUS_LABELS else heading: source for heading, source in columns.items()}
    return {**merged, "Status": format_status}


def merge_status_fields(subject: JsonObject, *fields: tuple[str, object]) -> Sequence[tuple[str, object]]:
    """Return consecutive fields, on a terminal with one status."""
    if not is_terminal(sys.stdout):
        return fields
    return [("Status", format_status(subject)), *(field for field in fields if field[0] not in _STATUS_LABELS)]


def format_health(subject: JsonObject) -> Colored | None:
    """Return the health level; None for a subject without a health level."""
    health = subject.get("health")
    return color_by_severity(health["label"], health["severity"]) if health else None


def format_status(subject: JsonObject) -> Colored:
    """Return the status with its reason."""
    status = subject["display_status"]
    text = f"{status['label']}: {status['reason']}" if status.get("reason") else status["label"]
    return color_by_severity(text, status["severity"])
