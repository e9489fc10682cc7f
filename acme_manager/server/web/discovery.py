"""`/ui/findings`: the Discovery pages, which list, import, ignore and take over discovered certificates."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial
from operator import attrgetter
from typing import Annotated

import msgspec
from quart import Blueprint, Response

from acme_manager.common.util.paging import select_page
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.keys import encryption_to_key_type
from acme_manager.domain.certificates.names import is_plain_ascii_domain
from acme_manager.domain.certificates.titles import build_page_url
from acme_manager.domain.discovery.discovered import WEB_UI_REPORTER
from acme_manager.domain.hosts.service_snippets import build_agent_config_entry, format_config_entry_as_yaml
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.discovery import (
    DEFAULT_IGNORE_PERIOD,
    VERDICT_BADGES,
    assign_discovered_certificate,
    can_delete_discovered_certificate,
    delete_discovered_certificate,
    get_discovery_badge,
    ignore_discovered_certificate,
    import_discovered_certificates,
    make_discovery_csv,
    search_discovered_certificates,
)
from acme_manager.server.http_server.requests.query import MAX_INTEGER_PARAMETER, parse_query
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.json import stream_json_list
from acme_manager.server.services.features.discovery.inventory import DiscoveryEntry
from acme_manager.server.services.monitoring.catalogue.row import WEAKNESSES
from acme_manager.server.services.monitoring.reports.weaknesses import list_weakness_codes
from acme_manager.server.web.access.viewer import get_current_viewer
from acme_manager.server.web.rendering.forms import Form, form_page
from acme_manager.server.web.rendering.page import redirect_to, render_page, wants_json
from acme_manager.server.web.rendering.paging import parse_page_request

routes = Blueprint("ui_findings", __name__, url_prefix="/ui")

_ISSUER_PLACEHOLDER = "ISSUER"
_WEAKNESS_FILTERS = ("short_rsa", "long_life")  # the other weaknesses can't be read from a certificate
_EXPIRY_OPTIONS = tuple((days, f"Within {days} days") for days in (7, 14, 30, 90))


class DiscoveryPageQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of `/ui/findings` and `/ui/findings-csv`."""

    q: str = ""
    state: str = ""
    weakness: str = ""
    owner: str = ""
    expires_within: Annotated[int, msgspec.Meta(ge=0, le=MAX_INTEGER_PARAMETER)] | None = None


@routes.get("/findings")
async def show_discovery_page() -> Response:
    """Show one page of discovered certificates, or return all matches as JSON."""
    viewer = await get_current_viewer()
    query = parse_query(DiscoveryPageQuery)
    matches = await _search(viewer, query)
    counts = Counter([certificate.verdict for certificate in matches])
    selected = _filter_by_state(matches, query.state)
    with_current_state = partial(current_services().features.discovery.reclassify_for_viewer, access=viewer.read_access)
    if wants_json():
        return stream_json_list(map(with_current_state, selected))
    return await render_page(
        "discovery/list.html",
        viewer,
        page=select_page(selected, attrgetter("sort_key"), parse_page_request()).convert_rows(with_current_state),
        state=query.state,
        filters={
            "q": query.q,
            "weakness": query.weakness,
            "owner": query.owner,
            "expires_within": query.expires_within,
        },
        expiry_options=_EXPIRY_OPTIONS,
        counts=counts,
        verdict_badges=VERDICT_BADGES,
        get_badge=get_discovery_badge,
        list_weakness_codes=list_weakness_codes,
        weakness_options=[(code, WEAKNESSES[code].description) for code in _WEAKNESS_FILTERS],
        build_takeover_link=partial(build_takeover_request_url, viewer),
        may_import=viewer.has_scope(Scope.REPORT) and viewer.session,
    )


@routes.get("/findings-csv")
async def export_discovery_csv() -> Response:
    """Return the discovered certificates that match the page's filters as CSV."""
    viewer = await get_current_viewer()
    query = parse_query(DiscoveryPageQuery)
    matches = await _search(viewer, query)
    return await make_discovery_csv(viewer, _filter_by_state(matches, query.state))


async def _search(viewer: Viewer, query: DiscoveryPageQuery) -> Sequence[DiscoveryEntry]:
    return await search_discovered_certificates(
        viewer, query.q, query.weakness, owner=query.owner, expires_within_days=query.expires_within
    )


def _filter_by_state(certificates: Sequence[DiscoveryEntry], state: str) -> Sequence[DiscoveryEntry]:
    return [certificate for certificate in certificates if certificate.verdict == state] if state else certificates


def build_takeover_request_url(viewer: Viewer, entry: DiscoveryEntry) -> str:
    """Return the URL of the request form for the same names; empty if there is nothing to take over."""
    if entry.managed_key or not viewer.has_scope(Scope.CREATE):
        return ""
    domain, *alternative_names = _choose_replacement_names(entry)
    locations = sorted(
        entry.observations, key=lambda location: not location.file
    )  # files, which agents report, come first
    reporting_owner = next((location.owner for location in locations if location.owner), "")
    owner = (entry.assigned_owner or reporting_owner) if viewer.admin else viewer.owner
    key_type = encryption_to_key_type(entry.about.encryption).upper()
    san = "\n".join(alternative_names)
    return build_page_url("certificate-request", owner=owner, domain=domain, san=san, key_type=key_type)


def _choose_replacement_names(entry: DiscoveryEntry) -> Sequence[str]:
    """Return the certificate's names or, for a factory name such as `printer`, the device's only known DNS name."""
    hosts = {location.place.rpartition(":")[0] for location in entry.observations if location.served}
    dns_names = [host for host in hosts if "." in host and is_plain_ascii_domain(host)]
    has_factory_names = not any("." in name for name in entry.names)
    return dns_names if has_factory_names and len(dns_names) == 1 else entry.names


@form_page(routes, "finding")
async def show_discovered_certificate_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show where a certificate was seen, and what can be done about it."""
    viewer.require_login()
    discovered = await current_services().features.discovery.get_discovered_certificate(viewer.read_access, form["id"])
    domain, *alternative_names = discovered.names
    issuers = list(current_services().settings.issuers)
    issuer = (
        issuers[0] if len(issuers) == 1 else current_services().settings.chosen_default_issuer or _ISSUER_PLACEHOLDER
    )
    key_type = encryption_to_key_type(discovered.about.encryption)
    replacement = Certificate(
        domain=domain, issuer=issuer, san=",".join(alternative_names), key_type=key_type, bundle=True
    )
    return await render_page(
        "discovery/detail.html",
        viewer,
        failure=error,
        entry=discovered,
        weakness_codes=list_weakness_codes(discovered),
        badge=get_discovery_badge(discovered),
        managed_id=CertificateId.from_key(discovered.managed_key) if discovered.managed_key else None,
        takeover_link=build_takeover_request_url(viewer, discovered),
        agent_config_entry=format_config_entry_as_yaml(build_agent_config_entry(replacement))
        if any(location.file for location in discovered.observations)
        else "",
        issuer_placeholder="" if issuer in issuers else issuer,
        form=form,
        ignore_until=form["until"] or f"{current_services().clock.now() + DEFAULT_IGNORE_PERIOD:%Y-%m-%d}",
        owners=sorted(current_services().access.owners.list_owners()) if viewer.admin else (),
        may_delete=bool(viewer.session) and can_delete_discovered_certificate(viewer, discovered),
        may_ignore=viewer.has_scope(Scope.UPDATE)
        and viewer.session
        and not (discovered.managed_key or discovered.partly or discovered.protected_by),
    )


@show_discovered_certificate_page.on_submit("finding.leave")
async def submit_ignore_discovered_certificate(viewer: Viewer, form: Form) -> Response:
    """Mark a discovered certificate as ignored until a date."""
    await ignore_discovered_certificate(viewer, form["id"], form["why"], form["until"])
    return redirect_to("findings", flash="left-alone")


@show_discovered_certificate_page.on_submit("finding.assign", address="finding-owner")
async def submit_assign_discovered_certificate(viewer: Viewer, form: Form) -> Response:
    """Set or remove the owner of a discovered certificate."""
    owner = current_services().access.owners.resolve_owner_name(form.sent.get("owner", ""))
    await assign_discovered_certificate(viewer, form["id"], owner)
    return redirect_to("finding", id=form["id"], flash="finding-assigned")


@form_page(routes, "finding-delete")
async def show_delete_discovered_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask for confirmation before a discovered certificate is deleted."""
    viewer.require_login()
    discovered = await current_services().features.discovery.get_discovered_certificate(viewer.read_access, form["id"])
    viewer.require_scope(Scope.DELETE, viewer.owner, discovered.about.names)
    return await render_page("discovery/delete.html", viewer, failure=error, entry=discovered)


@show_delete_discovered_form.on_submit("finding.delete")
async def submit_delete_discovered_certificate(viewer: Viewer, form: Form) -> Response:
    """Delete a discovered certificate from the list."""
    await delete_discovered_certificate(viewer, form["id"])
    return redirect_to("findings", flash="finding-deleted")


@form_page(routes, "findings-add")
async def show_discovery_import_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form that imports certificate files."""
    viewer.require_login()
    return await render_page("discovery/import.html", viewer, failure=error, form=form)


@show_discovery_import_form.on_submit("finding.add")
async def submit_discovery_import(viewer: Viewer, form: Form) -> Response:
    """Import the certificates in the submitted text as discovered certificates."""
    content = form["text"].encode()
    result = await import_discovered_certificates(viewer, content, reporter=WEB_UI_REPORTER, subject="the text")
    return redirect_to("findings", flash="found-except-expired" if result.expired else "found")
