"""A host's permission to get certificates for the names that it answers for: who can grant it, and what it allows."""

from __future__ import annotations

import shlex
from functools import partial

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import AccessDenied, Conflict, InvalidRequest
from acme_manager.domain.access.holder import TokenHolder
from acme_manager.domain.access.origin import CreatorRole, CredentialOrigin
from acme_manager.domain.access.patterns import escape_glob_pattern
from acme_manager.domain.access.sync_permission import SyncPermission
from acme_manager.domain.access.token import Scope, Token, TokenProvenance, has_token_expired
from acme_manager.domain.refs import ObjectKind
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.access.tokens.service import Tokens
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.token_users import TokenUsers
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.identities import Identities


@attrs.frozen(kw_only=True, eq=False, repr=False)
class SyncPermissions:
    """The permissions of hosts for `acme-manager-client sync`. Reading works on every node."""

    deps: NodeDeps
    tokens: Tokens
    authorization: CertificateAuthorizer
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
        return _build_acting_token(token, permission)

    def describe_obstacle(self, token: Token, permission: SyncPermission) -> str:
        """Return why a host can't use a permission, with the fix; empty if the host can."""
        issuer = permission.issuer
        advice = f"Run '{self.format_grant_command(token)} --issuer ISSUER'"
        is_same_issuer = self.identities.get(ObjectKind.ISSUER, issuer).accepts((permission.issuer_uid,))
        if issuer not in self.deps.settings.issuers or not is_same_issuer:
            return f"the issuer '{issuer}' was deleted or renamed. {advice}"
        if not self.deps.settings.issuers[issuer].can_use_builtin_http01:
            return f"the issuer '{issuer}' doesn't use the built-in HTTP-01 responder. {advice}"
        is_same_team = self.identities.get(ObjectKind.TEAM, token.username).accepts((permission.team_uid,))
        has_team = self.deps.state.teams.get(token.username) is not None and is_same_team
        if permission.granted_by.role is CreatorRole.MEMBER and not has_team:
            return f"a member of the deleted team '{token.username}' has granted the permission. {advice}"
        if len(self._list_online_agents(token)) > 1:
            return (
                f"several hosts share the token {token.id}, and could change each other's certificates. Give each "
                "host its own token"
            )
        return ""

    def list_issuers(self, caller: Token) -> list[str]:
        """Return the issuers for which a person with these rights can grant the permission."""
        return [
            name
            for name, issuer in self.deps.settings.issuers.items()
            if issuer.can_use_builtin_http01 and self.authorization.may_use_issuer(caller, name)
        ]

    def build_permission(self, caller: Token, issuer: str, granted_by: CredentialOrigin) -> SyncPermission:
        """Return the permission that a person with the rights of `caller` grants. Raises InvalidRequest."""
        issuers = self.list_issuers(caller)
        if issuer not in issuers:
            advice = f"choose one of {', '.join(issuers)}" if issuers else f"'{caller.username}' has no such issuer"
            raise InvalidRequest(
                "the permission to get certificates needs an ACME issuer with the built-in HTTP-01 responder: "
                f"{advice}",
                "issuer",
            )
        issuer_uid = self.identities.get(ObjectKind.ISSUER, issuer).uid
        team_uid = self.identities.get(ObjectKind.TEAM, caller.username).uid
        return SyncPermission(issuer=issuer, issuer_uid=issuer_uid, team_uid=team_uid, granted_by=granted_by)

    def explain_refusal(self, token: Token, permission: SyncPermission) -> str:
        """Return why a token can't be given a permission, with the fix; empty if it can."""
        if Scope.READ not in token.scope or token.holder is TokenHolder.ACME_CLIENT:
            return f"the token {token.id} can't install certificates. Use an agent's token with the scope 'read'"
        if not self.authorization.may_use_issuer(_build_acting_token(token, permission), permission.issuer):
            return f"the token {token.id} may not use the issuer. Add '{permission.issuer}' to the team's issuers"
        return self.describe_obstacle(token, permission)

    async def grant(self, token: Token, permission: SyncPermission) -> Token:
        """As the leader, store a permission, and return the token. Raises Conflict, TokenNotFound, storage errors."""
        refusal = self.explain_refusal(token, permission)
        if refusal:
            raise Conflict(f"the permission to get certificates was not granted: {refusal}")
        await self.tokens.change_keeping_secret(token.id, partial(_add_permission, permission))
        return self.tokens.get_token(token.id)

    async def withdraw(self, token_id: str) -> Token:
        """As the leader, remove any permission, and return the token. Raises TokenNotFound and storage errors."""
        await self.tokens.change_keeping_secret(token_id, partial(attrs.evolve, sync_permission=None))
        return self.tokens.get_token(token_id)

    def list_host_tokens(self, owner: str, host_name: str, *, include_replaced: bool = False) -> list[Token]:
        """Return the valid tokens with which an agent reports under a name. A destination has none.

        `include_replaced` adds the tokens that have done so earlier, and that no other host uses.
        """
        tokens = {}
        for host in self.reports.reports_of_host(owner, host_name):
            for token in () if host.report.delivering_host else self.token_users.list_valid_tokens(host):
                is_current = token.id not in host.former_senders
                if is_current or (include_replaced and not self.token_users.list_current_reports(token)):
                    tokens[token.id] = token
        return list(tokens.values())

    def format_grant_command(self, token: Token) -> str:
        """Return the command that grants the permission to a token's host."""
        hosts = self._list_online_agents(token) or self.token_users.list_hosts(token)
        return f"acme-manager host update {shlex.quote(hosts[0]) if hosts else 'HOST'} --allow-sync"

    def _list_online_agents(self, token: Token) -> list[str]:
        """Return a name for each machine that reports with a token. The destinations of an agent are no machines."""
        hosts = (host for host in self.token_users.list_current_reports(token) if not host.report.delivering_host)
        return sorted(host.report.host for host in hosts if not self.reports.is_offline(host))


def _build_acting_token(token: Token, permission: SyncPermission) -> Token:
    issuers = (escape_glob_pattern(permission.issuer),)
    # As for the token's own issuers, a member who has obtained the secret gets no restricted issuer.
    is_granted_by_administrator = CreatorRole.MEMBER not in {permission.granted_by.role, token.origin.role}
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
        provenance=TokenProvenance(
            origin=permission.granted_by,
            host=token.enrolled_host,
            granted_issuers=issuers if is_granted_by_administrator else (),
            issuer_uids=(permission.issuer_uid,),
        ),
    )


def _add_permission(permission: SyncPermission, token: Token) -> Token:
    """Return a token with a permission. `enrolled_by` makes the token part of the granting person's offboarding."""
    enrolled_by = tuple(dict.fromkeys((*token.provenance.enrolled_by, permission.granted_by.creator)))
    provenance = replace(token.provenance, enrolled_by=enrolled_by)
    return attrs.evolve(token, sync_permission=permission, provenance=provenance)
