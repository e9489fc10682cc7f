"""A host's permission to get certificates without a confirmation: who can grant it, and with which rights it acts."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Sequence
from functools import partial

import attrs
from msgspec.structs import replace

from acme_manager.common.config.model import IssuerConfig
from acme_manager.common.errors import AccessDenied, Conflict, InvalidRequest
from acme_manager.domain.access.grants import explain_excess
from acme_manager.domain.access.holder import TokenHolder
from acme_manager.domain.access.origin import CreatorRole, CredentialOrigin
from acme_manager.domain.access.patterns import escape_glob_pattern
from acme_manager.domain.access.sync_permission import SyncPermission
from acme_manager.domain.access.token import Scope, Token, TokenProvenance, has_token_expired
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.refs import ObjectKind
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.access.tokens.service import Tokens
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.token_users import TokenUsers
from acme_manager.server.services.issuers.ca_identity import identify_ca, is_known_public_ca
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
        The result has no secret, and reads no key. The caller must check that the names are granted, or reach the host.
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
        reason = self._explain_end(token, permission)
        if not (reason or self._suits(self.deps.settings.issuers[permission.issuer], permission.only_grants)):
            reason = f"the issuer '{permission.issuer}' doesn't use the built-in HTTP-01 responder"
        if reason and permission.only_grants:
            return (
                f"{reason}. Run 'acme-manager host update {self._quote_host(token)} --grant-name NAME --issuer ISSUER'"
            )
        if reason:
            return f"{reason}. Run '{self.format_grant_command(token)} --issuer ISSUER'"
        if len(self._list_online_agents(token)) > 1:
            return (
                f"several hosts share the token {token.id}, and could change each other's certificates. Give each "
                "host its own token"
            )
        return ""

    def _explain_end(self, token: Token, permission: SyncPermission) -> str:
        """Return why a permission has ended for good, together with its grants; empty if it has not."""
        issuer = permission.issuer
        is_same_issuer = self.identities.get(ObjectKind.ISSUER, issuer).accepts((permission.issuer_uid,))
        if issuer not in self.deps.settings.issuers or not is_same_issuer:
            return f"the issuer '{issuer}' was deleted or renamed"
        is_same_team = self.identities.get(ObjectKind.TEAM, token.username).accepts((permission.team_uid,))
        has_team = self.deps.state.teams.get(token.username) is not None and is_same_team
        if permission.granted_by.role is CreatorRole.MEMBER and not has_team:
            return f"a member of the deleted team '{token.username}' has granted the permission"
        return ""

    def find_current(self, token: Token) -> SyncPermission | None:
        """Return a token's permission, unless the deletion of its issuer or team has ended the permission."""
        permission = token.sync_permission
        return None if permission is None or self._explain_end(token, permission) else permission

    def _suits(self, issuer: IssuerConfig, only_grants: bool) -> bool:
        """Return True if a permission can use an issuer. Granted names need no proof, and therefore no HTTP-01."""
        needs_no_http = bool(issuer.dns_challenge) or self.deps.issuers.is_private_ca(issuer.name)
        return issuer.can_use_builtin_http01 or (only_grants and needs_no_http)

    def list_issuers(self, caller: Token, *, only_grants: bool = False) -> list[str]:
        """Return the issuers for which a person with these rights can grant the permission, or only names and zones."""
        return [
            name
            for name, issuer in self.deps.settings.issuers.items()
            if self._suits(issuer, only_grants) and self.authorization.may_use_issuer(caller, name)
        ]

    def build_permission(
        self,
        caller: Token,
        issuer: str,
        granted_by: CredentialOrigin,
        *,
        names: Sequence[str] = (),
        zones: Sequence[str] = (),
        only_grants: bool = False,
    ) -> SyncPermission:
        """Return the permission that a person with the rights of `caller` grants, with normalized names and zones.

        Raises InvalidRequest and NameNotAllowed.
        """
        issuers = self.list_issuers(caller, only_grants=only_grants)
        if issuer not in issuers:
            advice = f"choose one of {', '.join(issuers)}" if issuers else f"'{caller.username}' has no such issuer"
            need = "the permission to get certificates needs an ACME issuer with the built-in HTTP-01 responder"
            if only_grants:
                need = "a grant needs a private CA, or an ACME issuer with DNS-01 or the built-in HTTP-01 responder"
            raise InvalidRequest(f"{need}: {advice}", "issuer")
        if names:
            granted = Certificate(owner=caller.username, issuer=issuer, domain=names[0], san=",".join(names[1:]))
            self.authorization.check_limits_of_new_issuer(caller, granted)
        return SyncPermission(
            issuer=issuer,
            issuer_uid=self.identities.get(ObjectKind.ISSUER, issuer).uid,
            team_uid=self.identities.get(ObjectKind.TEAM, caller.username).uid,
            granted_by=granted_by,
            names=tuple(names),
            zones=tuple(zones),
            only_grants=only_grants,
        )

    def explain_refusal(self, token: Token, permission: SyncPermission) -> str:
        """Return why a token can't be given a permission, with the fix; empty if it can."""
        if Scope.READ not in token.scope or token.holder is TokenHolder.ACME_CLIENT:
            return f"the token {token.id} can't install certificates. Use an agent's token with the scope 'read'"
        current = self.find_current(token)
        merged = merge_permissions(current, permission)
        if not self.authorization.may_use_issuer(_build_acting_token(token, merged), permission.issuer):
            return f"the token {token.id} may not use the issuer. Add '{permission.issuer}' to the team's issuers"
        refusal = self._explain_fixed_issuer(token, current, permission) if current else ""
        return refusal or explain_excess(merged) or self.describe_obstacle(token, merged)

    def _explain_fixed_issuer(self, token: Token, current: SyncPermission, added: SyncPermission) -> str:
        """Return why a permission can't move to the issuer of an addition; empty if it can, or has that issuer."""
        if added.issuer == current.issuer:
            return ""
        if added.only_grants:
            return (
                f"a host's permission has one issuer, and that is '{current.issuer}'. Use that issuer, or first run "
                f"'acme-manager host update {self._quote_host(token)} --no-allow-sync'"
            )
        if current.names and not is_known_public_ca(identify_ca(self.deps.settings.issuers[current.issuer])):
            return (
                f"the host's exact names were granted for '{current.issuer}', and another CA could publish them. "
                "Withdraw these names first"
            )
        return ""

    async def grant(
        self,
        token: Token,
        permission: SyncPermission,
        withdrawn_names: Collection[str] = (),
        withdrawn_zones: Collection[str] = (),
    ) -> Token:
        """As the leader, add a permission to a token's earlier grants that are not withdrawn, and return the token.

        Raises Conflict, TokenNotFound and storage errors.
        """

        def add_permission(stored: Token) -> Token:
            stored = _remove_grants(withdrawn_names, withdrawn_zones, stored)
            refusal = self.explain_refusal(stored, permission)
            if refusal:
                raise Conflict(f"the permission to get certificates was not granted: {refusal}")
            merged = merge_permissions(self.find_current(stored), permission)
            return _with_permission(stored, merged, permission.granted_by)

        await self.tokens.change_keeping_secret(token.id, add_permission)
        return self.tokens.get_token(token.id)

    async def withdraw_grants(self, token_id: str, names: Collection[str], zones: Collection[str]) -> Token:
        """As the leader, remove granted names and zones, and return the token. Raises as `withdraw` does."""
        await self.tokens.change_keeping_secret(token_id, partial(_remove_grants, names, zones))
        return self.tokens.get_token(token_id)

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
        return f"acme-manager host update {self._quote_host(token)} --allow-sync"

    def _quote_host(self, token: Token) -> str:
        hosts = self._list_online_agents(token) or self.token_users.list_hosts(token)
        return shlex.quote(hosts[0]) if hosts else "HOST"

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


def merge_permissions(current: SyncPermission | None, added: SyncPermission) -> SyncPermission:
    """Return what two permissions cover together, with the issuer of the newer one.

    What a team's member has granted must end with the team, so the member then stays the granting person.
    """
    if current is None:
        return added
    is_restated = added.issuer != current.issuer or not (added.only_grants or current.grants)
    keeps_member = current.granted_by.role is CreatorRole.MEMBER and not is_restated
    return replace(
        current if keeps_member else added,
        names=tuple(sorted({*current.names, *added.names})),
        zones=tuple(sorted({*current.zones, *added.zones})),
        only_grants=current.only_grants and added.only_grants,
    )


def _remove_grants(names: Collection[str], zones: Collection[str], token: Token) -> Token:
    permission = token.sync_permission
    if permission is None:
        return token
    permission = replace(
        permission,
        names=tuple(sorted(set(permission.names).difference(names))),
        zones=tuple(sorted(set(permission.zones).difference(zones))),
    )
    covers_nothing = permission.only_grants and not permission.grants
    return attrs.evolve(token, sync_permission=None if covers_nothing else permission)


def _with_permission(token: Token, permission: SyncPermission, granted_by: CredentialOrigin) -> Token:
    """Return a token with a permission. `enrolled_by` makes the token part of the granting person's offboarding."""
    enrolled_by = tuple(dict.fromkeys((*token.provenance.enrolled_by, granted_by.creator)))
    provenance = replace(token.provenance, enrolled_by=enrolled_by)
    return attrs.evolve(token, sync_permission=permission, provenance=provenance)
