"""Keeps the reports of destinations apart, whose names are unique only in the configuration of one agent.

The first destination keeps its name. Any other is listed as `<name>:<agent's host>`, until a user removes that entry.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import attrs
from msgspec.structs import replace

from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.server.services.hosts.reports.record import HostReport


def qualify_name(report: AgentHostReport) -> str:
    """Return the name of a destination whose configured name is taken."""
    return f"{report.host}:{report.delivering_host}"


def get_configured_name(report: AgentHostReport) -> str:
    """Return the name by which the agent knows the destination of a stored report."""
    return report.host.removesuffix(f":{report.delivering_host}") if report.delivering_host else report.host


def choose_name(reports: Mapping[str, HostReport], owner: str, report: AgentHostReport) -> str:
    """Return the name under which to store a new report. `reports` has the stored reports by key."""
    if not report.delivering_host:
        return report.host
    namesake = reports.get(f"{owner}/{report.host}")
    is_taken = namesake is not None and namesake.report.delivering_host != report.delivering_host
    qualified_name = qualify_name(report)
    return qualified_name if is_taken or f"{owner}/{qualified_name}" in reports else report.host


def remove_merged_entries(namesake: HostReport, can_see: Callable[[InstalledCertificate], bool] | None) -> HostReport:
    """Return a report without the entries that a sender has added to it, before the sender got a name of its own.

    Releases up to 0.4.0 merged the reports of tokens for different certificates. Nobody would update such entries.
    """
    certificates = []
    earlier = dict(namesake.earlier)
    for installed in namesake.report.certificates:
        key = installed.build_certificate_key(namesake.owner)
        if key in earlier and (can_see is None or can_see(installed)):
            del earlier[key]
        else:
            certificates.append(installed)
    return replace(namesake, report=attrs.evolve(namesake.report, certificates=tuple(certificates)), earlier=earlier)
