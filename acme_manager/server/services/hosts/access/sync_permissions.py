"""Decides what a host may order with its permission to get certificates for the names that it answers for."""

from __future__ import annotations

import shlex

import attrs

from acme_manager.common.errors import AccessDenied
from acme_manager.domain.access.origin import CreatorRole
from acme_manager.domain.access.patterns import escape_glob_pattern
from acme_manager.domain.access.sync_permission import SyncPermission
from acme_manager.domain.access.token import Scope, Token, TokenProvenance, has_token_expired
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.token_users import TokenUsers
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.identities import Identities


@attrs.frozen(kw_only=True, eq=False, repr=False)
class SyncPermissions:
    """The permissions of hosts for `acme-manager-client sync`. Reading works on every node."""

    deps: NodeDeps
    identities: Identities
    reports: HostReportRegistry
    token_users: TokenUsers

    def get_acting_token(self, host_token: Token) -> Token:
        """Return the rights with which a host's orders are authorized. Raises AccessDenied.

        The result has the ID and the purpose of the host's token, so that approvals and the audit log name the host.
        The result has no secret, and reads no key. The caller must verify that the names reach the host.
        """
        token = self.deps.state.tokens.get(host_token.id)  # an order can outlast the permission
        if token is None or has_token_expired(token, self.deps.clock.now()):
            raise AccessDenied("the host's token has expired or was revoked: run a new install command on the host")
        permission = token.sync_permission
        if permission is None:
            raise AccessDenied(
                "this host has no permission to get certificates for its sites. To grant the permission, run "
                f"'{self.format_grant_command(token)}'"
            )
        obstacle = self.describe_obstacle(token, permission)
        if obstacle:
            raise AccessDenied(f"this host's permission to get certificates for its sites is suspended: {obstacle}")
        issuers = (escape_glob_pattern(permission.issuer),)
        is_granted_by_administrator = permission.granted_by.role is CreatorRole.ADMINISTRATOR
        return Token(
            id=token.id,
            token_hash="-",  # noqa: S106 the token has no secret
            username=token.username,
            scope=(Scope.CREATE, Scope.UPDATE, Scope.DELETE),
            issuers=issuers,
            limits_reading=True,
            purpose=token.purpose,
            token_name=token.token_name,
            machine=token.machine,
            stored_provenance=TokenProvenance(
                origin=permission.granted_by,
                host=token.enrolled_host,
                granted_issuers=issuers if is_granted_by_administrator else (),
                issuer_uids=(permission.issuer_uid,),
            ),
        )

    def describe_obstacle(self, token: Token, permission: SyncPermission) -> str:
        """Return why a host can't use a permission, with the fix; empty if the host can."""
        issuer = permission.issuer
        advice = f"Run '{self.format_grant_command(token)} --issuer ISSUER'"
        is_same_issuer = self.identities.get(ObjectKind.ISSUER, issuer).accepts((permission.issuer_uid,))
        if issuer not in self.deps.settings.issuers or not is_same_issuer:
            return f"the issuer '{issuer}' was deleted or renamed. {advice}"
        if not self.deps.settings.issuers[issuer].can_use_builtin_http01:
            return f"the issuer '{issuer}' doesn't use the built-in HTTP-01 responder. {advice}"
        hosts = self._list_online_agents(token)
        if len(hosts) > 1:
            return (
                f"several hosts share the token {token.id} ({format_truncated_name_list(hosts)}), and could change "
                "each other's certificates. Give each host its own token"
            )
        return ""

    def format_grant_command(self, token: Token) -> str:
        """Return the command that grants the permission to a token's host."""
        hosts = self._list_online_agents(token) or self.token_users.list_hosts(token)
        return f"acme-manager host update {shlex.quote(hosts[0]) if hosts else 'HOST'} --allow-sync"

    def _list_online_agents(self, token: Token) -> list[str]:
        """Return a name for each machine that reports with a token. The destinations of an agent are no machines."""
        hosts = (host for host in self.token_users.list_current_reports(token) if not host.report.delivering_host)
        return sorted(host.report.host for host in hosts if not self.reports.is_offline(host))
