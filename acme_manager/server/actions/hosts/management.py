"""Redeploys hosts for a viewer, and builds the notice about outdated agents."""

from __future__ import annotations

from contextlib import suppress

import msgspec

from acme_manager import __version__
from acme_manager.common.build import is_older_version
from acme_manager.common.errors import InvalidRequest, NotFound
from acme_manager.domain.access.filter import OwnerData
from acme_manager.domain.access.token import Scope
from acme_manager.domain.audit.subjects import build_owned_subject
from acme_manager.domain.refs import ObjectKind
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.endpoint import build_upgrade_command
from acme_manager.server.http_server.requests.request import current_request, current_services


class AgentUpgradeAdvice(msgspec.Struct, frozen=True, kw_only=True):
    """The agent upgrade notice on the Hosts page. `command` is empty if this server can't offer an upgrade."""

    outdated_hosts: int
    version: str
    command: str
    packages_are_outdated: bool


def build_upgrade_advice(outdated_hosts: int) -> AgentUpgradeAdvice:
    """Return the upgrade notice, for the version of this server's agent packages if the server has any."""
    offered_version = current_services().agent_packages.get_upgrade_version()
    command = ""
    if offered_version:
        with suppress(InvalidRequest):  # there is no TLS
            command = build_upgrade_command()
    return AgentUpgradeAdvice(
        outdated_hosts=outdated_hosts,
        version=offered_version or __version__,
        command=command,
        packages_are_outdated=is_older_version(offered_version, __version__),
    )


def can_change_hosts(viewer: Viewer, owner: str) -> bool:
    """Return whether the viewer may change an owner's hosts, which requires access to all of its certificates."""
    return viewer.has_scope(Scope.UPDATE, owner) and viewer.write_access.covers(OwnerData(owner))


def request_redeployment(viewer: Viewer, owner: str, name: str) -> None:
    """Make the agent redeploy a deployment target's certificates. Raises NotFound, MissingScope."""
    current_request().set_audit_subject(build_owned_subject(ObjectKind.HOST, owner, name))
    if viewer.can_see_owner(owner):
        viewer.require_scope(Scope.UPDATE, owner, f"{owner}/{name}")
    reports = list(current_services().hosts.reports.reports_of_host(owner, name))
    if not (reports and can_change_hosts(viewer, owner)):
        raise NotFound(
            f"there is no destination '{name}' that you may redeploy to: check its name on the Hosts page "
            "(`acme-manager host list`)"
        )
    destinations = [report for report in reports if report.report.redelivers]
    if not destinations:
        raise NotFound(
            f"'{name}' is not a destination of a running agent, such as an appliance, so it can't be redeployed. "
            "A host's agent installs new and missing certificates automatically. To deploy a new version, renew the "
            "certificate"
        )
    current_services().hosts.reports.request_redelivery(*destinations)
