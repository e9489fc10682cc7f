"""The flags and the output of `acme-manager-server storage status`."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import attrs

from acme_manager.common.config.flag_types import flag
from acme_manager.common.config.flags import Flags

if TYPE_CHECKING:
    from acme_manager.server.embedded_storage.administration import StorageClusterStatus

_TABLE_HEADING = ("NODE", "ROLE", "VERSION", "HEALTH")


@attrs.frozen(kw_only=True, eq=False, repr=False)
class StatusFlags(Flags):
    """The server's flags, and the output format."""

    json: bool = flag("json", False, "Print the result as JSON.")


def format_status_as_json(status: StorageClusterStatus) -> str:
    """Return the status in the documented JSON format."""
    nodes = [
        {"address": server.host, "role": server.status, "version": server.version, "healthy": server.healthy}
        for server in status.servers
    ]
    document = {
        "healthy": status.healthy,
        "failure_tolerance": status.failure_tolerance,
        "summary": status.summary,
        "nodes": nodes,
    }
    return json.dumps(document, indent=2)


def format_status_as_text(status: StorageClusterStatus, *, on_terminal: bool) -> str:
    """Return one line per node, then the summary: a table on a terminal, and tab-separated fields for scripts."""
    rows = []
    for server in status.servers:
        health = "healthy" if server.healthy else f"down or lagging, last contact {server.last_contact} ago"
        rows.append((server.host, server.status, f"OpenBao {server.version}", health))
    if on_terminal and rows:
        rows.insert(0, _TABLE_HEADING)
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        lines = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
    else:
        lines = ["\t".join(row) for row in rows]
    return "\n".join([*lines, status.summary])
