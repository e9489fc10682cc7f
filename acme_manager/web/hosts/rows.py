"""Describes a host for the Hosts page and for its own page: its status badges, and the viewer's actions."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec

from acme_manager.actions.access.permissions import Viewer
from acme_manager.actions.hosts.management import can_change_hosts
from acme_manager.build import is_older_version
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.health.status_labels import HOST_USE_LABELS
from acme_manager.domain.hosts.host_report import HostDeploymentStatus
from acme_manager.http_server.requests.request import current_services
from acme_manager.services.catalogue.host_status import HostStatus

Badge = tuple[Severity, str]


class HostRow(msgspec.Struct, frozen=True, kw_only=True):
    """A host with its badges. `machine_count` counts the enrolled machines whose tokens the viewer may revoke."""

    host: HostStatus
    badges: Sequence[Badge]
    has_outdated_agent: bool
    machine_count: int
    can_redeploy: bool
    can_dismiss: bool
    can_lock_out: bool

    @property
    def can_remove(self) -> bool:
        """Whether the viewer has any way to remove the host."""
        return bool(self.machine_count) or self.can_dismiss or self.can_lock_out


def build_host_row(viewer: Viewer, host: HostStatus, newest_agent_version: str) -> HostRow:
    """Return a host as the viewer sees it."""
    can_change = can_submit_host_forms(viewer, host.owner)
    can_revoke = viewer.can_manage_tokens(host.owner)
    return HostRow(
        host=host,
        badges=_list_status_badges(host),
        has_outdated_agent=is_older_version(host.version, newest_agent_version),
        machine_count=_count_enrolled_machines(host) if can_revoke else 0,
        can_redeploy=can_change and host.lacks_delivery,
        can_dismiss=can_change and (host.gone or viewer.admin),
        can_lock_out=can_revoke and viewer.session is not None,
    )


def can_submit_host_forms(viewer: Viewer, owner: str) -> bool:
    """Return True if the viewer has a browser session, and may change an owner's hosts."""
    return viewer.session is not None and can_change_hosts(viewer, owner)


def _count_enrolled_machines(host: HostStatus) -> int:
    services = current_services()
    reports = services.activity.reports.reports_of_host(host.owner, host.name)
    return sum(len(services.access.host_enrollment.find_host_tokens(report)) for report in reports)


def _list_status_badges(host: HostStatus) -> Sequence[Badge]:
    """Return a badge for each kind of problem, the worst first, or else the host's healthy status."""
    problems = sorted(dict.fromkeys(_iter_problem_badges(host)), key=lambda badge: badge[0].rank)
    if problems:
        return problems
    if host.severity is Severity.BUSY:
        return [(Severity.BUSY, HOST_USE_LABELS[HostDeploymentStatus.ARRIVING])]
    return [(Severity.GOOD, "Healthy")]


def _iter_problem_badges(host: HostStatus) -> Iterator[Badge]:
    for crl in host.expiring_crls:
        yield (Severity.BAD, "CRL expired") if crl.expired else (Severity.WARN, "CRL expires soon")
    if host.silent:  # the rest of its last report may be outdated
        yield Severity.WARN, "Offline"
        for deployment in host.failed_verifications:
            yield deployment.severity, deployment.label
        return
    if host.disconnected_at:
        yield Severity.WARN, "Disconnected"
    for deployment in host.certificates:
        if deployment.severity.needs_attention:
            yield deployment.severity, deployment.label
    yield from _iter_other_badges(host)


def _iter_other_badges(host: HostStatus) -> Iterator[Badge]:
    if host.unverifiable_certificates:
        yield Severity.WARN, HOST_USE_LABELS[HostDeploymentStatus.UNSEEN]
    if host.serves_expired_unmanaged:
        yield Severity.BAD, "Unmanaged certificate expired"
    if host.doubled:
        yield Severity.WARN, "Duplicate host name"
    if host.undone:
        yield Severity.WARN, "Manual step needed"
