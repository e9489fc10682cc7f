"""The card on a host's page that shows and changes the host's permission to get certificates for its sites."""

from __future__ import annotations

import msgspec
from quart import Blueprint, Response

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.names import clean_pasted_names
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.hosts.sync_permissions import (
    HostSyncPermission,
    SyncPermissionParams,
    change_host_permission,
    find_host_permission,
    list_sync_issuers,
)
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.web.rendering.forms import Form, form_handler
from acme_manager.server.web.rendering.page import redirect_to, render_page

routes = Blueprint("ui_sync_permissions", __name__, url_prefix="/ui")


class SyncPermissionCard(msgspec.Struct, frozen=True, kw_only=True):
    """A host's permission, if any, and the issuers for which the viewer can grant the permission, or names."""

    current: HostSyncPermission | None
    issuer_options: list[tuple[str, str]] = []
    grant_issuer_options: list[tuple[str, str]] = []
    default_issuer: str = ""
    command: str = SYNC_COMMAND


async def build_sync_permission_card(viewer: Viewer, owner: str, host: str) -> SyncPermissionCard:
    """Return the content of the card. A destination has no token of its own, and gets no choices."""
    current = find_host_permission(owner, host)
    has_token = bool(current_services().hosts.sync_permissions.list_host_tokens(owner, host))
    if not (has_token and viewer.can_manage_tokens(owner)):
        return SyncPermissionCard(current=current)
    choices = await list_sync_issuers(viewer, owner)
    default_issuer = current.permission.issuer if current else choices.default_issuer
    options = [(issuer, issuer) for issuer in choices.issuers]
    grant_issuers = current_services().hosts.sync_permissions.list_issuers(
        viewer.get_acting_token(owner), only_grants=True
    )
    if current and not current.obstacle:  # a permission has one issuer
        grant_issuers = [issuer for issuer in grant_issuers if issuer == current.permission.issuer]
    return SyncPermissionCard(
        current=current,
        issuer_options=options,
        grant_issuer_options=[(issuer, issuer) for issuer in grant_issuers],
        default_issuer=default_issuer,
    )


@form_handler(routes, "host-sync-permission", "host.update")
async def submit_sync_permission(viewer: Viewer, form: Form) -> Response:
    """Grant or withdraw a host's permission."""
    params = SyncPermissionParams(allow_sync=form.is_checked("allow_sync"), issuer=form["issuer"])
    host = form.sent.get("host", "")
    owner = form.sent.get("owner", "")
    await change_host_permission(viewer, owner, host, params)
    return redirect_to("host", owner=owner, host=host, flash="sync-allowed" if params.allow_sync else "sync-withdrawn")


async def _render_grant_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    host = {"owner": form.sent.get("owner", ""), "name": form.sent.get("host", "")}
    viewer.require_token_manager(host["owner"])
    return await render_page(
        "hosts/grants.html",
        viewer,
        host=host,
        sync_card=await build_sync_permission_card(viewer, host["owner"], host["name"]),
        values={field: form[field] for field in ("grant_names", "grant_zones", "grant_issuer")},
        failure=error,
    )


@form_handler(routes, "host-grants", "host.update", _render_grant_form)
async def submit_grants(viewer: Viewer, form: Form) -> Response:
    """Grant or withdraw names and zones."""
    params = SyncPermissionParams(
        issuer=form["grant_issuer"],
        grant_names=tuple(split_comma_list(clean_pasted_names(form["grant_names"]))),
        grant_zones=tuple(split_comma_list(clean_pasted_names(form["grant_zones"]))),
        withdraw_names=tuple(form.get_values("withdraw_names")),
        withdraw_zones=tuple(form.get_values("withdraw_zones")),
    )
    if not (params.adds_rights or params.withdraws_grants):
        raise InvalidRequest("nothing was changed: enter a name or a zone", "grant_names")
    host = form.sent.get("host", "")
    owner = form.sent.get("owner", "")
    await change_host_permission(viewer, owner, host, params)
    return redirect_to("host", owner=owner, host=host, flash="grants-changed")
