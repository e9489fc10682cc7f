"""`acme-manager-client status`: shows the configured, installed and served certificates, and how to fix problems."""

from __future__ import annotations

import sys
from collections.abc import Collection, Mapping, Sequence

from msgspec.structs import replace

from acme_manager.agent.cli.tables import print_certificate_table
from acme_manager.agent.operations.status import THIS_HOST, HostStatus, collect_host_status
from acme_manager.agent.operations.status_rows import NOT_SERVED, NOT_VERIFIED
from acme_manager.agent.run.runner import AgentRunner
from acme_manager.domain.hosts.verification import ServedNameStatus
from acme_manager.domain.text.name_lists import format_truncated_name_list

_SEE_BELOW = "see below"
_SERVED_LABELS: Mapping[str, str] = {
    ServedNameStatus.CURRENT: "yes",
    ServedNameStatus.OUTDATED: "outdated",
    ServedNameStatus.EXPIRED: "expired",
    ServedNameStatus.FOREIGN: "other certificate",
    NOT_SERVED: "no",
    NOT_VERIFIED: "not verified",
}


async def show_status(runner: AgentRunner, names: Collection[str]) -> int:
    """Print the status of these certificates, or of the whole host. Return the exit code."""
    status = await collect_host_status(runner, names)
    if runner.flags.json:
        print_certificate_table(status.rows, as_json=True)
    else:
        _print_status_table(status)
    if not names:
        sys.stderr.writelines(f"warning: {warning}\n" for warning in status.warnings)
    if status.sync_advice and not names:
        print(status.sync_advice, file=sys.stderr)
    if status.last_run:
        print(status.last_run, file=sys.stderr)
    return status.exit_code


def _describe_missing_names(names: Sequence[str]) -> str:
    return (
        f"the current version lacks {format_truncated_name_list(names)}, which the CA has rejected. The server adds "
        "each name again automatically, once the CA can validate the name"
    )


def _print_status_table(status: HostStatus) -> None:
    """Print short cells in the table, and explanations and remedies below the table."""
    details: list[str] = []
    if status.server_error:
        details.append(
            "names and dates are from the installed files, because the server's list is unavailable: "
            f"{status.server_error.reason}"
        )
    table = []
    for row in status.rows:
        short_row = replace(
            row,
            served=_SERVED_LABELS.get(row.verification or ""),
            verification=None,
            not_verified=None,
            missing_names=None,
            tlsa=None,
            error=None,
        )
        explanations = [text for text in (row.served, row.delivered) if text not in {None, "yes"}]
        explanations += row.not_verified or ()
        if row.missing_names:
            explanations.append(_describe_missing_names(row.missing_names))
        if row.delivered not in {None, "yes"}:
            short_row = replace(short_row, delivered=_SEE_BELOW)
        if row.certificate in status.to_do:
            explanations.append(status.to_do[row.certificate])
        if status.server_error:  # the reason of every step is the same error
            short_row = replace(short_row, to_do=None)
        if row.certificate in status.to_do or row.served not in {None, "yes"}:
            short_row = replace(short_row, to_do=_SEE_BELOW)
        details += [f"{row.certificate}: {text}" for text in explanations]
        details += status.tlsa_advice[row.certificate]
        if row.certificate != THIS_HOST:
            table.append(short_row)
    print_certificate_table(table, as_json=False)
    if details:
        print("", *details, sep="\n")
