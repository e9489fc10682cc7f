"""Describes a host for the Hosts page and for its own page: its status, and the viewer's actions."""

from __future__ import annotations

import msgspec

from acme_manager.common.build import is_older_version
from acme_manager.domain.alerts.advice import format_advice
from acme_manager.domain.health.status import Status
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.hosts.management import can_change_hosts
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.hosts.status.evaluator import HostStatus
from acme_manager.server.services.hosts.status.steps import choose_next_steps
from acme_manager.server.services.hosts.status.summary import summarize_host


class HostRow(msgspec.Struct, frozen=True, kw_only=True):
    """A host with its status. `machine_count` counts the enrolled machines whose tokens the viewer may revoke."""

    host: HostStatus
    status: Status
    has_outdated_agent: bool
    machine_count: int
    can_redeploy: bool
    can_dismiss: bool
    can_lock_out: bool

    @property
    def other_problems(self) -> list[Status]:
        """The problems besides the worst one, which is the status."""
        return summarize_host(self.host).badges[1:]

    @property
    def next_step(self) -> str:
        """The step for the worst problem, as a paragraph; empty if the page of a certificate has the step."""
        return format_advice(choose_next_steps(summarize_host(self.host), may_name_token=self.can_lock_out))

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
        status=summarize_host(host).status,
        has_outdated_agent=is_older_version(host.version, newest_agent_version),
        machine_count=_count_enrolled_machines(host) if can_revoke else 0,
        can_redeploy=can_change and host.lacks_delivery,
        can_dismiss=can_change and (host.can_dismiss or viewer.admin),
        can_lock_out=can_revoke and viewer.session is not None,
    )


def can_submit_host_forms(viewer: Viewer, owner: str) -> bool:
    """Return True if the viewer has a browser session, and may change an owner's hosts."""
    return viewer.session is not None and can_change_hosts(viewer, owner)


def _count_enrolled_machines(host: HostStatus) -> int:
    services = current_services()
    reports = services.hosts.reports.reports_of_host(host.owner, host.name)
    return sum(len(services.hosts.token_users.list_enrolled_tokens(report)) for report in reports)
