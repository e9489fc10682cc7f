"""`/ui/findings`: the Discovery pages, which list, import, ignore and take over discovered certificates."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from functools import partial

from quart import Blueprint, Response

from acme_manager.api.request import current_request, current_services
from acme_manager.api.responses import stream_json_list
from acme_manager.domain.access import CertificateAccessFilter
from acme_manager.domain.certificate import Certificate, CertificateId
from acme_manager.domain.discovery import WEB_UI_REPORTER, DiscoveryStatus, build_discovery_report_from_file
from acme_manager.domain.keys import encryption_to_key_type
from acme_manager.domain.names import normalize_for_search
from acme_manager.domain.search import matches_search_terms, parse_search_terms
from acme_manager.domain.service_snippets import build_agent_config_entry, format_config_entry_as_yaml
from acme_manager.domain.severity import Severity
from acme_manager.domain.times import format_rfc3339
from acme_manager.domain.titles import build_page_url
from acme_manager.domain.token import Scope
from acme_manager.services.catalogue.row import WEAKNESSES
from acme_manager.services.catalogue.weaknesses import list_weakness_codes
from acme_manager.services.discovery.inventory import DiscoveryEntry
from acme_manager.util.concurrency import CooperativeIterator
from acme_manager.util.pki_files import PkiFile
from acme_manager.web.filters import parse_timestamp
from acme_manager.web.forms import Form, form_page
from acme_manager.web.page import make_csv_download, paginate, redirect_to, render_page, wants_json
from acme_manager.web.viewer import Viewer, get_current_viewer

routes = Blueprint("ui_findings", __name__, url_prefix="/ui")

_DEFAULT_IGNORE_PERIOD = timedelta(days=365)
_ISSUER_PLACEHOLDER = "ISSUER"
_CSV_COLUMNS = ("names", "state", "key", "weaknesses", "issuer", "serial", "not_before", "not_after", "seen_at")
VERDICT_BADGES = {
    DiscoveryStatus.UNMANAGED: (Severity.WARN, "Unmanaged"),
    DiscoveryStatus.REPLACED: (Severity.WARN, "Outdated on host"),
    DiscoveryStatus.IGNORED: (Severity.QUIET, "Ignored"),
    DiscoveryStatus.MANAGED: (Severity.GOOD, "Managed or replaced"),
}


def get_discovery_badge(certificate: DiscoveryEntry) -> tuple[Severity, str]:
    """Return a discovered certificate's severity and label. Managed and replaced certificates share one verdict."""
    if certificate.verdict is not DiscoveryStatus.MANAGED:
        return VERDICT_BADGES[certificate.verdict]
    return (Severity.QUIET, "Replaced") if certificate.replaced else (Severity.GOOD, "Managed")


@routes.get("/findings")
async def show_discovery_page() -> Response:
    """Show one page of discovered certificates, or return all matches as JSON."""
    viewer = await get_current_viewer()
    args = current_request().args
    matches = await _search_discovered_certificates(viewer)
    counts = Counter([certificate.verdict for certificate in matches])
    selected = _filter_by_requested_state(matches)
    with_current_state = partial(current_services().discovery.reclassify_for_viewer, access=viewer.read_access)
    if wants_json():
        return stream_json_list(map(with_current_state, selected))
    return await render_page(
        "findings.html",
        viewer,
        **paginate(selected, with_current_state),
        counts=counts,
        verdicts=VERDICT_BADGES,
        state_of=get_discovery_badge,
        weaknesses_of=list_weakness_codes,
        weakness=WEAKNESSES.get(args.get("weakness", "")),
        take_over=partial(build_takeover_request_url, viewer),
        may_add=viewer.has_scope(Scope.REPORT) and viewer.session,
    )


@routes.get("/findings-csv")
async def export_discovery_csv() -> Response:
    """Return the discovered certificates that match the page's filters as CSV."""
    viewer = await get_current_viewer()
    certificates = _filter_by_requested_state(await _search_discovered_certificates(viewer))
    rows = [
        _build_discovery_csv_row(current_services().discovery.reclassify_for_viewer(certificate, viewer.read_access))
        async for certificate in CooperativeIterator(certificates)
    ]
    return make_csv_download("discovered-certificates", _CSV_COLUMNS, rows)


async def _search_discovered_certificates(viewer: Viewer) -> Sequence[DiscoveryEntry]:
    """Return the visible certificates that match the request's search words and its `weakness` filter."""
    viewer.require_login()
    args = current_request().args
    words = parse_search_terms(args.get("q", ""))
    weakness = args.get("weakness", "")
    certificates = await current_services().discovery.list_visible_certificates(viewer.read_access)
    if words:
        certificates = [
            certificate
            async for certificate in CooperativeIterator(certificates)
            if matches_search_terms(words, _build_discovery_search_text(certificate))
        ]
    if weakness:
        certificates = [
            certificate
            async for certificate in CooperativeIterator(certificates)
            if weakness in list_weakness_codes(certificate)
        ]
    return certificates


def _filter_by_requested_state(certificates: Sequence[DiscoveryEntry]) -> Sequence[DiscoveryEntry]:
    state = current_request().args.get("state")
    return [certificate for certificate in certificates if certificate.verdict == state] if state else certificates


def _build_discovery_csv_row(certificate: DiscoveryEntry) -> tuple[str, ...]:
    facts = certificate.about
    return (
        facts.names,
        get_discovery_badge(certificate)[1],
        facts.encryption,
        " ".join(list_weakness_codes(certificate)),
        facts.issuer,
        facts.serial,
        format_rfc3339(datetime.fromtimestamp(facts.begins, UTC)),
        format_rfc3339(datetime.fromtimestamp(facts.ends, UTC)),
        " ".join(location.place or location.file for location in certificate.seen),
    )


def _build_discovery_search_text(certificate: DiscoveryEntry) -> str:
    places = (f"{location.place} {location.file} {location.program} {location.by}" for location in certificate.seen)
    keys = (certificate.about.encryption, encryption_to_key_type(certificate.about.encryption))
    return normalize_for_search(
        " ".join((certificate.about.names, certificate.about.issuer, certificate.about.serial, *keys, *places))
    )


def build_takeover_request_url(viewer: Viewer, entry: DiscoveryEntry) -> str:
    """Return the URL of the request form for the same names; empty if there is nothing to take over."""
    if entry.ours or not viewer.has_scope(Scope.CREATE):
        return ""
    domain, *alternative_names = entry.names
    locations = sorted(entry.seen, key=lambda location: not location.file)  # files, which agents report, come first
    owner = next((location.owner for location in locations if location.owner), "") if viewer.admin else viewer.owner
    key_type = encryption_to_key_type(entry.about.encryption).upper()
    san = "\n".join(alternative_names)
    return build_page_url("certificate-request", owner=owner, domain=domain, san=san, key_type=key_type)


@form_page(routes, "finding")
async def show_discovered_certificate_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show where a certificate was seen, and what can be done about it."""
    viewer.require_login()
    discovered = await current_services().discovery.get_discovered_certificate(viewer.read_access, form["id"])
    domain, *alternative_names = discovered.names
    issuers = list(current_services().settings.issuers)
    issuer = issuers[0] if len(issuers) == 1 else _ISSUER_PLACEHOLDER
    key_type = encryption_to_key_type(discovered.about.encryption)
    replacement = Certificate(domain=domain, issuer=issuer, san=",".join(alternative_names), key_type=key_type)
    return await render_page(
        "finding.html",
        viewer,
        failure=error,
        one=discovered,
        verdict=get_discovery_badge(discovered),
        ours=CertificateId.from_key(discovered.ours) if discovered.ours else None,
        take_over=build_takeover_request_url(viewer, discovered),
        entry=format_config_entry_as_yaml(build_agent_config_entry(replacement))
        if any(location.file for location in discovered.seen)
        else "",
        typed=form,
        until=form["until"] or f"{current_services().clock.now() + _DEFAULT_IGNORE_PERIOD:%Y-%m-%d}",
        may_leave=viewer.has_scope(Scope.UPDATE)
        and viewer.session
        and not (discovered.ours or discovered.partly or discovered.protected_by),
    )


@show_discovered_certificate_page.on_submit("finding.leave")
async def submit_ignore_discovered_certificate(viewer: Viewer, form: Form) -> Response:
    """Mark a discovered certificate as ignored until a date."""
    is_member = viewer.auditor and viewer.owner  # sees everything, but acts only for the owner
    access = CertificateAccessFilter(viewer.owner, viewer.names) if is_member else viewer.read_access
    discovered = await current_services().discovery.get_discovered_certificate(access, form["id"])
    request = current_request()
    until = parse_timestamp(form["until"], UTC)
    request.audit_object = discovered.about.names
    viewer.require_scope(Scope.UPDATE, viewer.owner, discovered.about.names)
    request.set_audit_detail(f"{form['why']}, until {form['until']}")
    await current_services().discovery.ignore_certificate(
        discovered, form["why"], request.actor_display_name, int(until.timestamp()) if until else 0
    )
    return redirect_to("findings", said="left-alone")


@form_page(routes, "findings-add")
async def show_discovery_import_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form that imports certificate files."""
    viewer.require_login()
    return await render_page("findings_add.html", viewer, failure=error, typed=form)


@show_discovery_import_form.on_submit("finding.add")
async def submit_discovery_import(viewer: Viewer, form: Form) -> Response:
    """Import the certificates in the submitted text as discovered certificates."""
    viewer.require_scope(Scope.REPORT, viewer.owner, "")
    discovered = build_discovery_report_from_file(
        PkiFile(form["text"].encode(), decrypt=False), current_services().clock.now()
    )
    await current_services().discovery.record_submission(viewer.owner, discovered, reporter=WEB_UI_REPORTER)
    return redirect_to("findings", said="found")
