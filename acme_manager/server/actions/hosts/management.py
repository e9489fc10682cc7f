"""Removes and redeploys hosts for a viewer, and builds the notice about outdated agents."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

import msgspec

from acme_manager import __version__
from acme_manager.common.build import is_older_version
from acme_manager.common.errors import Conflict, InvalidRequest, NotFound
from acme_manager.domain.access.filter import OwnerData
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.audit.subjects import build_owned_subject
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.access.tokens import revoke_tokens_with_audit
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


async def dismiss_hosts(viewer: Viewer, owner: str = "", name: str = "") -> int:
    """Remove one host from the list, or without a `name` all offline hosts. Return how many were removed.

    Raises NotFound, MissingScope, and InvalidRequest if the agent is still active and the viewer is no administrator.
    """
    reports = current_services().hosts.reports
    current_request().set_audit_subject(
        build_owned_subject(ObjectKind.HOST, owner, name) if name else Ref(kind=ObjectKind.HOST, name="silent hosts")
    )
    if name and viewer.can_see_owner(owner):
        viewer.require_scope(Scope.UPDATE, owner, f"{owner}/{name}")
    host_reports = (
        reports.reports_of_host(owner, name) if name else current_services().hosts.catalogue.list_offline_hosts()
    )
    host_reports = [report for report in host_reports if can_change_hosts(viewer, report.owner)]
    if not host_reports:
        raise NotFound(f"there is no host '{name}' that you may remove" if name else "no hosts are offline")
    if not viewer.admin and not all(map(current_services().hosts.catalogue.can_dismiss_host, host_reports)):
        raise InvalidRequest(
            f"host '{name}' can't be removed from the list until it is disconnected, has been offline for 7 days, or "
            "its token is no longer valid. An administrator can remove the host at any time",
            "host",
        )
    await current_services().hosts.changes.remove_hosts(host_reports)
    return len(host_reports)


async def revoke_tokens_and_remove_host(
    host: str,
    tokens: Sequence[Token],
    *,
    revoke_shared_tokens: bool,
    expected_versions: Mapping[str, str] | None = None,
) -> None:
    """Revoke a host's tokens, and remove only that host. Other hosts with these tokens stay listed, as refused.

    Other machines with the same host name reappear with their next report. Raises the token service's revocation
    errors, and without `revoke_shared_tokens` Conflict if another host still reports with one of the tokens.
    """
    hosts = current_services().hosts
    await hosts.changes.load_reports()
    other_hosts = hosts.token_users.list_other_online_hosts(host, tokens)
    if other_hosts and not revoke_shared_tokens:
        raise Conflict(
            f"nothing was changed: '{host}' shares its token with {format_truncated_name_list(other_hosts)}, which "
            f"would get no more renewals. Remove '{host}' from the list without revoking its token, or choose to "
            "revoke the shared token (in the API: revoke_shared_tokens=true)"
        )
    for token in tokens:
        is_token_of_host = any(
            enrolled.id == token.id
            for report in hosts.reports.reports_of_host(token.username, host)
            for enrolled in hosts.token_users.list_enrolled_tokens(report)
        )
        await revoke_tokens_with_audit([token], expected_versions)
        if is_token_of_host:
            await hosts.changes.remove_hosts(hosts.reports.reports_of_host(token.username, host))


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


def find_enrolled_machines(viewer: Viewer, owner: str, host: str, token_id: str = "") -> list[Token]:
    """Return the tokens of the machines that report as a host, and the host token with `token_id` if that is given.

    Raises AdministratorsOnly, and NotFound if there is no such token that the viewer may revoke.
    """
    viewer.require_token_manager(viewer.owner)
    tokens = []
    if token_id:
        token = current_services().access.tokens.get_token(token_id)
        if token.rules.is_enrolled:
            tokens.append(token)
    for report in current_services().hosts.reports.reports_of_host(owner, host):
        tokens += current_services().hosts.token_users.list_enrolled_tokens(report)
    if not (tokens and all(viewer.can_manage_tokens(token.username) for token in tokens)):
        subject = f"host '{host}'" if host or not token_id else f"the host with the token '{token_id}'"
        raise NotFound(
            f"{subject} is unknown, or was not enrolled with the install command, so it has no token of its own to "
            "revoke. Remove a host that was set up manually without revoking tokens. If no other host uses its "
            "token, revoke that token on the Tokens page "
            "(`acme-manager token revoke TOKEN`)"
        )
    return tokens
