"""Says why a host's automatic sync needs a person, for alerts."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

from acme_manager.domain.hosts.automatic_sync import PendingNameState
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.hosts.status.automatic_sync import AutomaticSyncStatus
from acme_manager.server.services.hosts.status.faults import HostFault, HostFaultKind
from acme_manager.server.services.hosts.status.texts import format_lines


def describe_automatic_sync_faults(faults: Sequence[HostFault]) -> str:
    """Return a line for each cause of the faults of one host's alert."""
    return format_lines(
        line
        for fault in faults
        if fault.host.automatic_sync is not None
        for line in _iter_causes(fault, fault.host.automatic_sync)
    )


def _iter_causes(fault: HostFault, status: AutomaticSyncStatus) -> Iterator[str]:
    if fault.kind is HostFaultKind.SYNC_ERROR:
        yield status.error
    elif fault.kind is HostFaultKind.SYNC_AWAITS_RELOAD:
        web_servers = " and ".join(reload.web_server for reload in status.overdue_reloads)
        yield (
            f"The configuration of {web_servers} has had edits for over an hour that nobody has reloaded. Automatic "
            "sync never loads such edits, so new sites and names get no certificate."
        )
    elif fault.kind is HostFaultKind.SYNC_STALLED:
        yield "The host has reported neither a certificate nor a failure for half an hour."
    elif fault.kind is HostFaultKind.SYNC_REVERTED:
        yield "Automatic sync has stopped editing these sites."
        yield from _iter_details(status, PendingNameState.REVERTED)
    elif fault.kind is HostFaultKind.SYNC_OUTDATED_COPY:
        yield "HTTPS visitors don't get the latest edits of the site's block for port 80."
        yield from _iter_details(status, PendingNameState.OUTDATED_COPY)
    else:
        yield from _iter_details(status, PendingNameState.FAILED)


def _iter_details(status: AutomaticSyncStatus, state: PendingNameState) -> Iterator[str]:
    names_by_detail = defaultdict[str, list[str]](list)
    for name in status.list_names(state):
        # A detail can quote the answer of a web server, which must not become a command.
        detail = name.reported.detail.replace("`", "'")
        if detail:
            names_by_detail[detail].append(name.reported.name)
    for detail, names in names_by_detail.items():
        yield f"{format_truncated_name_list(names)}: {detail}"
