"""Grants a host the exact names of the certificates that a person confirms with "always allow"."""

from __future__ import annotations

from msgspec.structs import replace

from acme_manager.common.errors import Conflict, InvalidRequest
from acme_manager.domain.access.grants import explain_excess, parse_granted_names, reject_public_suffixes
from acme_manager.domain.access.sync_permission import SyncPermission
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.features.migrations.record import Migration
from acme_manager.server.services.hosts.access.sync_permissions import merge_permissions

_FIELD = "always_allow"


async def grant_selected_names(viewer: Viewer, migration: Migration) -> Migration:
    """As the leader, grant the selected names. Raises Conflict, InvalidRequest, NameNotAllowed and storage errors.

    The host of an install command may have no token yet, so the returned migration carries that host's grant.
    """
    services = current_services()
    permission = _build_permission(viewer, migration)
    if migration.sync:
        await services.hosts.changes.load_reports()
        async with services.access.tokens.track_change():
            services.access.tokens.builder.reject_removed_creator(viewer.origin)
            token = services.features.migrations.rights.get_host(migration).token
            await services.hosts.sync_permissions.grant(token, permission)
    else:
        excess = explain_excess(permission)
        if excess:
            raise Conflict(f"the names were not granted: {excess}")
        migration = replace(migration, sync_permission=merge_permissions(migration.sync_permission, permission))
    current_request().audit_detail += f"; granted names: {' '.join(permission.names)}"
    return migration


def _build_permission(viewer: Viewer, migration: Migration) -> SyncPermission:
    services = current_services()
    if not migration.selections:
        raise InvalidRequest("the proposal has no names to grant: confirm without 'always allow'", _FIELD)
    issuers = set()
    for selection in migration.selections:
        changed = services.features.migrations.rights.find_issued(migration, selection)
        issuers.add(changed.next_issuer if changed else migration.issuer)
    if len(issuers) > 1:
        raise InvalidRequest(
            f"a host's grants have one issuer, and these certificates come from {' and '.join(sorted(issuers))}: "
            "confirm without 'always allow', or select the certificates of one issuer",
            _FIELD,
        )
    names = parse_granted_names((name for selection in migration.selections for name in selection.names), _FIELD)
    reject_public_suffixes(names, _FIELD)
    caller = viewer.get_acting_token(migration.owner)
    return services.hosts.sync_permissions.build_permission(
        caller, issuers.pop(), viewer.origin, names=names, only_grants=True
    )
