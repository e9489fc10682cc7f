"""`/ui/endpoints`: the pages that list, add, edit, check and remove monitored endpoints."""

from __future__ import annotations

from collections import Counter
from functools import partial
from operator import attrgetter

import msgspec
from quart import Blueprint, Response

from acme_manager.common.tls_probe.starttls import STARTTLS_PROTOCOLS
from acme_manager.common.util.paging import select_keyed_page, sort_with_keys
from acme_manager.domain.access.token import Scope
from acme_manager.domain.endpoints.automatic import STANDARD_PORTS
from acme_manager.domain.endpoints.endpoint import EndpointParams
from acme_manager.domain.endpoints.status import split_monitorable_names
from acme_manager.domain.health.health import HealthLevel
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.endpoint_import import ImportEndpointsParams, import_endpoints
from acme_manager.server.actions.endpoints import (
    MonitorCertificateParams,
    can_change_endpoint,
    check_endpoint,
    find_certificate,
    find_endpoint,
    find_visible_certificate_id,
    monitor_certificate,
    remove_endpoint,
    save_endpoint,
    search_endpoints,
)
from acme_manager.server.actions.lan_names import ConfirmLanNamesParams, confirm_lan_names, preview_lan_names
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.web.access.form_owner import get_owner_choices, parse_form_owner
from acme_manager.server.web.access.viewer import get_current_viewer
from acme_manager.server.web.rendering.forms import Form, form_page
from acme_manager.server.web.rendering.page import redirect_to, render_page, wait_for_replication
from acme_manager.server.web.rendering.paging import parse_page_request

routes = Blueprint("ui_endpoints", __name__, url_prefix="/ui")

_PROTOCOL_OPTIONS = (("", "Direct TLS, such as HTTPS"), *((name, f"STARTTLS: {name}") for name in STARTTLS_PROTOCOLS))


class EndpointsPageQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of `/ui/endpoints`."""

    q: str = ""
    owner: str = ""
    certificate: str = ""
    health: str = ""


@routes.get("/endpoints")
async def show_endpoints_page() -> Response:
    """Show one page of endpoints, the worst health first."""
    viewer = await get_current_viewer()
    query = parse_query(EndpointsPageQuery)
    matches = await search_endpoints(viewer, query.q, query.owner, query.certificate)
    selected = [status for status in matches if query.health in {"", status.health.level}]
    registry = current_services().features.endpoints.registry
    owners = sorted({*registry.endpoints.owners(), *registry.names.table.owners()}) if viewer.sees_all else []
    return await render_page(
        "endpoints/list.html",
        viewer,
        page=select_keyed_page(await sort_with_keys(selected, attrgetter("sort_key")), parse_page_request()),
        query=query,
        counts=Counter([status.health.level for status in matches]),
        levels=list(HealthLevel),
        owner_options=[(owner, owner) for owner in owners],
    )


@form_page(routes, "endpoint")
async def show_endpoint_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show an endpoint's health, the result of each address, and its settings."""
    await wait_for_replication(partial(find_endpoint, viewer, form["id"]))
    status = find_endpoint(viewer, form["id"])
    return await render_page(
        "endpoints/detail.html",
        viewer,
        failure=error,
        entry=status,
        find_certificate_id=partial(find_visible_certificate_id, viewer),
        may_update=bool(viewer.session) and can_change_endpoint(viewer, Scope.UPDATE, status.endpoint),
        may_remove=bool(viewer.session) and can_change_endpoint(viewer, Scope.DELETE, status.endpoint),
    )


@show_endpoint_page.on_submit("endpoint.check")
async def submit_check_endpoint(viewer: Viewer, form: Form) -> Response:
    """Check an endpoint now."""
    endpoint = (await check_endpoint(viewer, form["id"])).endpoint
    return redirect_to("endpoint", id=endpoint.id, flash="endpoint-due" if endpoint.agent else "endpoint-checked")


@form_page(routes, "endpoint-form")
async def show_endpoint_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form that adds an endpoint or, with `id`, edits an endpoint."""
    viewer.require_login()
    endpoint = find_endpoint(viewer, form["id"]).endpoint if form["id"] else None
    viewer.require_scope(Scope.UPDATE if endpoint else Scope.CREATE, viewer.owner, "")
    if endpoint is not None and error is None:
        form = form.with_values(
            starttls=endpoint.starttls,
            certificate=endpoint.certificate,
            allow_untrusted="on" if endpoint.allow_untrusted else "",
        )
    return await render_page(
        "endpoints/form.html",
        viewer,
        failure=error,
        form=form,
        endpoint=endpoint,
        protocols=_PROTOCOL_OPTIONS,
        owners=get_owner_choices(viewer),
    )


@show_endpoint_form.on_submit("endpoint.change")
async def submit_save_endpoint(viewer: Viewer, form: Form) -> Response:
    """Add an endpoint, or replace its settings."""
    params = EndpointParams(
        owner=parse_form_owner(viewer, form),
        address=form["address"],
        starttls=form["starttls"],
        server_name=form["server_name"],
        agent=form["agent"],
        certificate=form["certificate"],
        allow_untrusted=form.is_checked("allow_untrusted"),
        confirmed_addresses=form.get_words("confirmed_addresses"),
    )
    status, _is_new = await save_endpoint(viewer, params, may_replace=bool(form["id"]))
    return redirect_to("endpoint", id=status.endpoint.id, flash="endpoint-saved")


@form_page(routes, "endpoints-import")
async def show_import_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form for a list of addresses."""
    viewer.require_login()
    viewer.require_scope(Scope.CREATE, viewer.owner, "")
    return await render_page(
        "endpoints/import.html", viewer, failure=error, form=form, owners=get_owner_choices(viewer)
    )


@show_import_form.on_submit("endpoint.change")
async def submit_import_endpoints(viewer: Viewer, form: Form) -> Response:
    """Show the preview of an import, or add the previewed endpoints."""
    params = ImportEndpointsParams(
        owner=parse_form_owner(viewer, form),
        text=form.sent.get("text", ""),
        allow_untrusted=form.is_checked("allow_untrusted"),
        confirmed_addresses=form.get_words("confirmed_addresses"),
        preview=not form.is_checked("confirmed"),
    )
    result = await import_endpoints(viewer, params)
    if params.preview:
        return await render_page("endpoints/import_preview.html", viewer, params=params, result=result)
    return redirect_to("endpoints", flash="endpoint-saved")


@form_page(routes, "endpoints-of-certificate")
async def show_monitor_certificate_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form that monitors all names of a managed certificate."""
    certificate = find_certificate(viewer, form.sent.get("certificate", ""))
    viewer.require_scope(Scope.CREATE, certificate.owner, certificate.key)
    hosts, skipped = split_monitorable_names(certificate)
    return await render_page(
        "endpoints/of_certificate.html",
        viewer,
        failure=error,
        form=form,
        certificate=certificate,
        hosts=hosts,
        skipped=skipped,
        protocols=_PROTOCOL_OPTIONS,
    )


@show_monitor_certificate_form.on_submit("endpoint.monitor_certificate")
async def submit_monitor_certificate(viewer: Viewer, form: Form) -> Response:
    """Add an endpoint for each name of a managed certificate."""
    params = MonitorCertificateParams(
        certificate=form.sent.get("certificate", ""),
        port=form.get_int("port"),
        starttls=form["starttls"],
        agent=form["agent"],
        allow_untrusted=form.is_checked("allow_untrusted"),
        confirmed_addresses=form.get_words("confirmed_addresses"),
    )
    statuses, _skipped = await monitor_certificate(viewer, params)
    return redirect_to("endpoints", certificate=statuses[0].endpoint.certificate, flash="endpoint-saved")


@form_page(routes, "endpoints-lan")
async def show_lan_names_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the names, addresses and ports on the LAN that an administrator can confirm for a certificate."""
    viewer.require_admin()
    certificate = find_certificate(viewer, form.sent.get("certificate", ""))
    return await render_page(
        "endpoints/lan.html",
        viewer,
        failure=error,
        certificate=certificate,
        lan_names=await preview_lan_names(viewer, certificate),
        standard_ports=STANDARD_PORTS,
        is_enabled=current_services().features.endpoints.lan_names.is_enabled,
    )


@show_lan_names_form.on_submit("endpoint.confirm")
async def submit_confirm_lan_names(viewer: Viewer, form: Form) -> Response:
    """Let automatic endpoints check the displayed names at the displayed addresses."""
    params = ConfirmLanNamesParams(
        certificate=form.sent.get("certificate", ""),
        names=form.get_words("names"),
        confirmed_addresses=form.get_words("confirmed_addresses"),
    )
    await confirm_lan_names(viewer, params)
    return redirect_to("endpoints", certificate=params.certificate, flash="endpoint-confirmed")


@form_page(routes, "endpoint-remove")
async def show_remove_endpoint_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask for confirmation before an endpoint is removed."""
    endpoint = find_endpoint(viewer, form["id"]).endpoint
    viewer.require_scope(Scope.DELETE, endpoint.owner, endpoint.qualified_title)
    return await render_page("endpoints/remove.html", viewer, failure=error, endpoint=endpoint)


@show_remove_endpoint_form.on_submit("endpoint.remove")
async def submit_remove_endpoint(viewer: Viewer, form: Form) -> Response:
    """Stop monitoring an endpoint."""
    await remove_endpoint(viewer, form["id"])
    return redirect_to("endpoints", flash="endpoint-removed")
