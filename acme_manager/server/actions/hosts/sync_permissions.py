"""Shows, grants and withdraws a host's permission to get certificates, and its granted names and zones."""

from __future__ import annotations

from collections.abc import Sequence

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.common.errors import Conflict, InvalidRequest, NotFound
from acme_manager.domain.access.grants import parse_granted_names, parse_granted_zones, reject_public_suffixes
from acme_manager.domain.access.sync_permission import SyncPermission
from acme_manager.domain.access.token import Token
from acme_manager.domain.access.token_versions import get_token_audit_fields
from acme_manager.domain.audit.changes import describe_field_changes
from acme_manager.domain.audit.subjects import build_owned_subject
from acme_manager.domain.limits.sizes import (
    MAX_GRANT_BYTES_PER_HOST,
    MAX_GRANTS_PER_HOST,
    limited_list_field,
    validate_field_sizes,
)
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.hosts.migrations import (
    choose_migration_issuer,
    list_allowed_migration_choices,
    require_right_to_order,
)
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.hosts.access.enrollment import EnrollingHost


@attrs.frozen(kw_only=True)
class SyncPermissionParams:
    """A change to the certificates that a host may get without a confirmation.

    - `allow_sync`: true lets the host get certificates for the names that it answers for. False withdraws the whole
      permission, with all granted names and zones. Required unless the request grants or withdraws a name or a zone.
    - `issuer`: of all these certificates. The default is the permission's current issuer, or else the default issuer.
    - `grant_names`: exact names and wildcards for which the host needs no proof, and may use DNS-01.
    - `grant_zones`: likewise for all names in these domains, except the names that another host has, and at a public
      CA the names without a public address.
    - `withdraw_names`, `withdraw_zones`: earlier grants that end.
    """

    allow_sync: bool | None = None
    issuer: str = ""
    grant_names: tuple[str, ...] = limited_list_field(MAX_GRANT_BYTES_PER_HOST, MAX_GRANTS_PER_HOST)
    grant_zones: tuple[str, ...] = limited_list_field(MAX_GRANT_BYTES_PER_HOST, MAX_GRANTS_PER_HOST)
    withdraw_names: tuple[str, ...] = limited_list_field(MAX_GRANT_BYTES_PER_HOST, MAX_GRANTS_PER_HOST)
    withdraw_zones: tuple[str, ...] = limited_list_field(MAX_GRANT_BYTES_PER_HOST, MAX_GRANTS_PER_HOST)

    @property
    def adds_rights(self) -> bool:
        """Whether the host gets anything."""
        return bool(self.allow_sync or self.grant_names or self.grant_zones)

    @property
    def withdraws_grants(self) -> bool:
        """Whether single names or zones are withdrawn."""
        return bool(self.withdraw_names or self.withdraw_zones)


class HostGrants(msgspec.Struct, frozen=True, kw_only=True):
    """The exact `names` and the `zones` for which a host gets certificates from `issuer` without proof."""

    issuer: str
    names: tuple[str, ...]
    zones: tuple[str, ...]


class SyncIssuers(msgspec.Struct, frozen=True, kw_only=True):
    """The `issuers` for which the permission can be granted.

    `default_issuer` is what an install command without an issuer gets. It may be empty, or missing from `issuers`.
    """

    issuers: list[str]
    default_issuer: str


class HostSyncPermission(msgspec.Struct, frozen=True, kw_only=True):
    """A host's permission, and why the host can't use the permission, if so."""

    permission: SyncPermission
    obstacle: str

    @property
    def sync_issuer(self) -> str:
        """The issuer for the names that the host answers for; empty if the permission covers only grants."""
        return "" if self.permission.only_grants else self.permission.issuer

    @property
    def grants(self) -> HostGrants | None:
        """The granted names and zones, if there are any."""
        permission = self.permission
        if not permission.grants:
            return None
        return HostGrants(issuer=permission.issuer, names=permission.names, zones=permission.zones)


async def list_sync_issuers(
    viewer: Viewer, owner: str, names: Sequence[str] = (), *, only_grants: bool = False
) -> SyncIssuers:
    """Return the issuers for which the viewer can grant the permission. `names` affect only the default."""
    choices = await list_allowed_migration_choices(viewer, owner)
    caller = viewer.get_acting_token(owner)
    return SyncIssuers(
        issuers=current_services().hosts.sync_permissions.list_issuers(caller, only_grants=only_grants),
        default_issuer=await choose_migration_issuer(viewer, choices, names),
    )


def find_host_permission(owner: str, name: str) -> HostSyncPermission | None:
    """Return the permission of a listed host, if the host has one."""
    permissions = current_services().hosts.sync_permissions
    for token in permissions.list_host_tokens(owner, name):
        if token.sync_permission is not None:
            obstacle = permissions.describe_obstacle(token, token.sync_permission)
            return HostSyncPermission(permission=token.sync_permission, obstacle=obstacle)
    return None


async def change_host_permission(viewer: Viewer, owner: str, name: str, params: SyncPermissionParams) -> None:
    """As the leader, change a listed host's permission. Raises AccessDenied, NotFound, InvalidRequest, Conflict."""
    hosts = current_services().hosts
    request = current_request()
    request.set_audit_subject(build_owned_subject(ObjectKind.HOST, owner, name))
    require_right_to_order(viewer, owner)
    request.owner = owner
    await hosts.changes.load_reports()
    tokens = hosts.sync_permissions.list_host_tokens(owner, name, include_replaced=True)
    if not tokens:
        raise NotFound(
            f"'{owner}' has no host '{name}' whose agent has a valid token: check the name on the Hosts page "
            "(`acme-manager host list`)"
        )
    if params.adds_rights and len(tokens) > 1:  # any token can report under any name
        raise Conflict(
            f"several tokens have reported as '{name}' ({', '.join(token.id for token in tokens)}). Revoke the "
            "tokens that the host no longer uses, or run 'acme-manager token update TOKEN --sync-issuer ISSUER'"
        )
    if params.withdraws_grants:  # a replaced token may have no permission
        tokens = [token for token in tokens if token.sync_permission and token.sync_permission.grants] or tokens
    details = []
    for token in tokens:
        changed = await change_token_permission(viewer, token, params)
        changes = describe_field_changes(get_token_audit_fields(token), get_token_audit_fields(changed))
        details.append(f"token {token.id}: {changes or 'no change'}")
    request.audit_detail = "; ".join(details)


async def change_token_permission(viewer: Viewer, token: Token, params: SyncPermissionParams) -> Token:
    """As the leader, change a token's permission, and return the token. Raises as `change_host_permission` does."""
    services = current_services()
    permissions = services.hosts.sync_permissions
    require_right_to_order(viewer, token.username)
    params = _normalize_change(params)
    if params.allow_sync is False:
        return await permissions.withdraw(token.id)
    _require_granted(token, params)
    if not params.adds_rights:
        return await permissions.withdraw_grants(token.id, params.withdraw_names, params.withdraw_zones)
    await services.hosts.changes.load_reports()
    permission = permissions.build_permission(
        viewer.get_acting_token(token.username),
        params.issuer or await _choose_issuer(viewer, token, params),
        viewer.origin,
        names=params.grant_names,
        zones=params.grant_zones,
        only_grants=not params.allow_sync,
    )
    async with services.access.tokens.track_change():
        services.access.tokens.builder.reject_removed_creator(viewer.origin)
        return await permissions.grant(token, permission, params.withdraw_names, params.withdraw_zones)


def _normalize_change(params: SyncPermissionParams) -> SyncPermissionParams:
    """Return a change with its names as they are stored. Raises InvalidRequest."""
    validate_field_sizes(params)
    changes_grants = params.withdraws_grants or params.grant_names or params.grant_zones
    if params.allow_sync is None and not changes_grants:
        raise InvalidRequest("set 'allow_sync' to true or false, or grant or withdraw a name or a zone", "allow_sync")
    if params.allow_sync is False and changes_grants:
        raise InvalidRequest("'allow_sync': false withdraws all grants: omit it, or the names and zones", "allow_sync")
    if params.issuer and params.withdraws_grants and not params.adds_rights:
        raise InvalidRequest("a withdrawal needs no 'issuer': omit that field", "issuer")
    params = attrs.evolve(
        params,
        grant_names=parse_granted_names(params.grant_names, "grant_names"),
        grant_zones=parse_granted_zones(params.grant_zones, "grant_zones"),
        withdraw_names=parse_granted_names(params.withdraw_names, "withdraw_names"),
        withdraw_zones=parse_granted_zones(params.withdraw_zones, "withdraw_zones"),
    )
    reject_public_suffixes(params.grant_names, "grant_names")
    reject_public_suffixes(params.grant_zones, "grant_zones")
    contradictions = {*params.grant_names} & {*params.withdraw_names} or {*params.grant_zones} & {
        *params.withdraw_zones
    }
    if contradictions:
        raise InvalidRequest(f"{min(contradictions)} is both granted and withdrawn: choose one")
    return params


def _require_granted(token: Token, params: SyncPermissionParams) -> None:
    """Raise InvalidRequest for a withdrawal that would end nothing, because the host could still get the name."""
    permission = token.sync_permission
    for kind, field, withdrawn, granted in (
        ("name", "withdraw_names", params.withdraw_names, permission.names if permission else ()),
        ("zone", "withdraw_zones", params.withdraw_zones, permission.zones if permission else ()),
    ):
        unknown = set(withdrawn).difference(granted)
        if unknown:
            listed = format_truncated_name_list(granted) if granted else "none"
            raise InvalidRequest(f"the host has no granted {kind} {min(unknown)}. Granted {kind}s: {listed}", field)


async def _choose_issuer(viewer: Viewer, token: Token, params: SyncPermissionParams) -> str:
    """Return the issuer for a request that names none; empty if the choice is unclear."""
    current = current_services().hosts.sync_permissions.find_current(token)
    if current and not params.allow_sync:
        return current.issuer
    names = (*params.grant_names, *params.grant_zones)
    choices = await list_sync_issuers(viewer, token.username, names, only_grants=not params.allow_sync)
    if len(choices.issuers) == 1:
        return choices.issuers[0]
    current_issuer = token.sync_permission.issuer if token.sync_permission else ""
    return next((issuer for issuer in (current_issuer, choices.default_issuer) if issuer in choices.issuers), "")


async def grant_permission_of_migration(migration_id: str, host: EnrollingHost, token: Token) -> Token:
    """As the leader, give a host's token the permission that its install command offers, and return the token.

    A token gets the permission only once, so a host can't undo a withdrawal by repeating its request.
    """
    services = current_services()
    store = services.features.migrations.store
    async with store.lock(migration_id) as migration:
        if migration.sync_permission is None or migration.sync_token_id == token.id:
            return token
        token = await services.hosts.enrollment.grant_sync(host, token, migration.sync_permission, migration.creator)
        warning = _explain_missing_grant(token, migration.sync_permission)
        granted = replace(migration, sync_token_id=token.id)
        await store.save(granted.with_warning(warning) if warning else granted)
        return token


def _explain_missing_grant(token: Token, offered: SyncPermission) -> str:
    """Return a warning if a token has not got the names that a person has confirmed with "always allow"."""
    if set(offered.names).issubset(token.sync_permission.names if token.sync_permission else ()):
        return ""
    reason = current_services().hosts.sync_permissions.explain_refusal(token, offered) or "a clone may share the token"
    return f"The names were confirmed once, but not granted: {reason}"
