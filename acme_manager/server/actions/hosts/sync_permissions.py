"""Shows, grants and withdraws a host's permission to get certificates for the names that it answers for."""

from __future__ import annotations

from collections.abc import Sequence

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.common.errors import Conflict, InvalidRequest, NotFound
from acme_manager.domain.access.sync_permission import SyncPermission
from acme_manager.domain.access.token import Token
from acme_manager.domain.access.token_versions import get_token_audit_fields
from acme_manager.domain.audit.changes import describe_field_changes
from acme_manager.domain.audit.subjects import build_owned_subject
from acme_manager.domain.refs import ObjectKind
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
    """Whether a host may get certificates for the names that it answers for.

    - `allow_sync`: required. True grants the permission, and false withdraws the permission.
    - `issuer`: of these certificates. The default is the permission's current issuer, or else the default issuer.
    """

    allow_sync: bool | None = None
    issuer: str = ""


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


async def list_sync_issuers(viewer: Viewer, owner: str, names: Sequence[str] = ()) -> SyncIssuers:
    """Return the issuers for which the viewer can grant the permission. `names` affect only the default."""
    choices = await list_allowed_migration_choices(viewer, owner)
    return SyncIssuers(
        issuers=current_services().hosts.sync_permissions.list_issuers(viewer.get_acting_token(owner)),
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
    if params.allow_sync and len(tokens) > 1:  # any token can report under any name
        raise Conflict(
            f"several tokens have reported as '{name}' ({', '.join(token.id for token in tokens)}). Revoke the "
            "tokens that the host no longer uses, or run 'acme-manager token update TOKEN --sync-issuer ISSUER'"
        )
    details = []
    for token in tokens:
        changed = await change_token_permission(viewer, token, params)
        changes = describe_field_changes(get_token_audit_fields(token), get_token_audit_fields(changed))
        details.append(f"token {token.id}: {changes or 'the same issuer'}")
    request.audit_detail = "; ".join(details)


async def change_token_permission(viewer: Viewer, token: Token, params: SyncPermissionParams) -> Token:
    """As the leader, change a token's permission, and return the token. Raises as `change_host_permission` does."""
    services = current_services()
    permissions = services.hosts.sync_permissions
    require_right_to_order(viewer, token.username)
    if params.allow_sync is None:
        raise InvalidRequest("set 'allow_sync' to true or false", "allow_sync")
    if not params.allow_sync:
        return await permissions.withdraw(token.id)
    await services.hosts.changes.load_reports()
    issuer = params.issuer or await _choose_issuer(viewer, token)
    permission = permissions.build_permission(viewer.get_acting_token(token.username), issuer, viewer.origin)
    async with services.access.tokens.track_change():
        services.access.tokens.builder.reject_removed_creator(viewer.origin)
        return await permissions.grant(token, permission)


async def _choose_issuer(viewer: Viewer, token: Token) -> str:
    """Return the issuer for a request that names none; empty if the choice is unclear."""
    choices = await list_sync_issuers(viewer, token.username)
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
        await store.save(replace(migration, sync_token_id=token.id))
        return token
