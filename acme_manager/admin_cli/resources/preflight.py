"""Prints the results of the server's preflight checks."""

from __future__ import annotations

from collections.abc import Sequence

from acme_manager.admin_cli.api.client import JsonObject
from acme_manager.admin_cli.local_io.output import Colored, Columns, print_items, print_line

_CHECK_RESULTS = {True: Colored("ok", "green"), False: Colored("failed", "red"), None: Colored("unknown", "yellow")}


def print_findings(findings: Sequence[JsonObject]) -> None:
    """Print a table of the checks, followed by the fixes."""
    columns: Columns = {
        "Check": "check",
        "Result": lambda finding: _CHECK_RESULTS[finding["ok"]],
        "Detail": "detail",
    }
    print_items(findings, columns)
    for finding in findings:
        if finding.get("remedy"):
            print_line(f"Fix for {finding['check']}: {finding['remedy']}")
        if finding.get("record"):
            print_line(f"  {finding['record']}")
