"""`/ui/findings`: the Discovery pages, which list, import, ignore and take over discovered certificates."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from functools import partial

from quart import Blueprint, Response

from acme_manager.api.request import current_request, services
from acme_manager.api.responses import answer_list
from acme_manager.domain.access import Access
from acme_manager.domain.certificate import Certificate, CertificateId
from acme_manager.domain.condition import Tone
from acme_manager.domain.discovery import WEB_UI, Verdict, findings_in
from acme_manager.domain.keys import key_type_for
from acme_manager.domain.names import searchable
from acme_manager.domain.search import fits, words_in
from acme_manager.domain.service_snippets import entry_lines, entry_of
from acme_manager.domain.times import rfc3339
from acme_manager.domain.titles import address
from acme_manager.domain.token import Scope
from acme_manager.services.catalogue.row import WEAKNESSES
from acme_manager.services.catalogue.weaknesses import weaknesses_of
from acme_manager.services.discovery.inventory import SeenCertificate
from acme_manager.util.concurrency import Gently
from acme_manager.util.pki_files import PkiFile
from acme_manager.web.filters import moment
from acme_manager.web.forms import Form, form_page
from acme_manager.web.page import csv_file, go_to, page, part_of, wants_json
from acme_manager.web.viewer import Viewer, find_viewer

routes = Blueprint("ui_findings", __name__, url_prefix="/ui")

_YEAR = timedelta(days=365)
_ISSUER = "ISSUER"
_CSV_COLUMNS = ("names", "state", "key", "weaknesses", "issuer", "serial", "not_before", "not_after", "seen_at")
VERDICTS = {
    Verdict.UNKNOWN: (Tone.WARN, "Unmanaged"),
    Verdict.OLD: (Tone.WARN, "Outdated on host"),
    Verdict.KNOWN: (Tone.QUIET, "Ignored"),
    Verdict.OURS: (Tone.GOOD, "Managed or replaced"),
}


def state_of(certificate: SeenCertificate) -> tuple[Tone, str]:
    """Return a discovered certificate's severity and label. Managed and replaced certificates share one verdict."""
    if certificate.verdict is not Verdict.OURS:
        return VERDICTS[certificate.verdict]
    return (Tone.QUIET, "Replaced") if certificate.replaced else (Tone.GOOD, "Managed")


@routes.get("/findings")
async def findings() -> Response:
    """Show one page of discovered certificates, or return all matches as JSON."""
    viewer = await find_viewer()
    args = current_request().args
    matches = await _matching(viewer)
    counts = Counter([certificate.verdict for certificate in matches])
    selected = _in_state(matches)
    with_current_state = partial(services().sightings.current, access=viewer.read_access)
    if wants_json():
        return answer_list(map(with_current_state, selected))
    return await page(
        "findings.html",
        viewer,
        **part_of(selected, with_current_state),
        counts=counts,
        verdicts=VERDICTS,
        state_of=state_of,
        weaknesses_of=weaknesses_of,
        weakness=WEAKNESSES.get(args.get("weakness", "")),
        take_over=partial(take_over, viewer),
        may_add=viewer.may(Scope.REPORT) and viewer.session,
    )


@routes.get("/findings-csv")
async def export() -> Response:
    """Return the discovered certificates that match the page's filters as CSV."""
    viewer = await find_viewer()
    certificates = _in_state(await _matching(viewer))
    rows = [
        _csv_row(services().sightings.current(certificate, viewer.read_access))
        async for certificate in Gently(certificates)
    ]
    return csv_file("discovered-certificates", _CSV_COLUMNS, rows)


async def _matching(viewer: Viewer) -> Sequence[SeenCertificate]:
    """Return the visible certificates that match the request's search words and its `weakness` filter."""
    viewer.require_login()
    args = current_request().args
    words = words_in(args.get("q", ""))
    weakness = args.get("weakness", "")
    certificates = await services().sightings.find(viewer.read_access)
    if words:
        certificates = [
            certificate async for certificate in Gently(certificates) if fits(words, _haystack(certificate))
        ]
    if weakness:
        certificates = [
            certificate async for certificate in Gently(certificates) if weakness in weaknesses_of(certificate)
        ]
    return certificates


def _in_state(certificates: Sequence[SeenCertificate]) -> Sequence[SeenCertificate]:
    state = current_request().args.get("state")
    return [certificate for certificate in certificates if certificate.verdict == state] if state else certificates


def _csv_row(certificate: SeenCertificate) -> tuple[str, ...]:
    facts = certificate.about
    return (
        facts.names,
        state_of(certificate)[1],
        facts.encryption,
        " ".join(weaknesses_of(certificate)),
        facts.issuer,
        facts.serial,
        rfc3339(datetime.fromtimestamp(facts.begins, UTC)),
        rfc3339(datetime.fromtimestamp(facts.ends, UTC)),
        " ".join(location.place or location.file for location in certificate.seen),
    )


def _haystack(one: SeenCertificate) -> str:
    places = (f"{location.place} {location.file} {location.program} {location.by}" for location in one.seen)
    keys = (one.about.encryption, key_type_for(one.about.encryption))
    return searchable(" ".join((one.about.names, one.about.issuer, one.about.serial, *keys, *places)))


def take_over(viewer: Viewer, one: SeenCertificate) -> str:
    """Return the URL of the request form for the same names; empty if there is nothing to take over."""
    if one.ours or not viewer.may(Scope.CREATE):
        return ""
    domain, *alternative_names = one.names
    locations = sorted(one.seen, key=lambda location: not location.file)  # files, which agents report, come first
    owner = next((location.owner for location in locations if location.owner), "") if viewer.admin else viewer.owner
    key_type = key_type_for(one.about.encryption).upper()
    san = "\n".join(alternative_names)
    return address("certificate-request", owner=owner, domain=domain, san=san, key_type=key_type)


@form_page(routes, "finding")
async def finding(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show where a certificate was seen, and what can be done about it."""
    viewer.require_login()
    discovered = await services().sightings.get(viewer.read_access, form["id"])
    domain, *alternative_names = discovered.names
    issuers = list(services().settings.issuers)
    issuer = issuers[0] if len(issuers) == 1 else _ISSUER
    key_type = key_type_for(discovered.about.encryption)
    replacement = Certificate(domain=domain, issuer=issuer, san=",".join(alternative_names), key_type=key_type)
    return await page(
        "finding.html",
        viewer,
        failure=error,
        one=discovered,
        verdict=state_of(discovered),
        ours=CertificateId.from_key(discovered.ours) if discovered.ours else None,
        take_over=take_over(viewer, discovered),
        entry=entry_lines(entry_of(replacement)) if any(location.file for location in discovered.seen) else "",
        typed=form,
        until=form["until"] or f"{services().clock.now() + _YEAR:%Y-%m-%d}",
        may_leave=viewer.may(Scope.UPDATE)
        and viewer.session
        and not (discovered.ours or discovered.partly or discovered.protected_by),
    )


@finding.submitted("finding.leave")
async def leave(viewer: Viewer, form: Form) -> Response:
    """Mark a discovered certificate as ignored until a date."""
    is_member = viewer.auditor and viewer.owner  # sees everything, but acts only for the owner
    access = Access(viewer.owner, viewer.names) if is_member else viewer.read_access
    discovered = await services().sightings.get(access, form["id"])
    request = current_request()
    until = moment(form["until"], UTC)
    request.audited = discovered.about.names
    viewer.require(Scope.UPDATE, viewer.owner, discovered.about.names)
    request.note_change(f"{form['why']}, until {form['until']}")
    await services().sightings.leave(discovered, form["why"], request.who, int(until.timestamp()) if until else 0)
    return go_to("findings", said="left-alone")


@form_page(routes, "findings-add")
async def add_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form that imports certificate files."""
    viewer.require_login()
    return await page("findings_add.html", viewer, failure=error, typed=form)


@add_page.submitted("finding.add")
async def add(viewer: Viewer, form: Form) -> Response:
    """Import the certificates in the submitted text as discovered certificates."""
    viewer.require(Scope.REPORT, viewer.owner, "")
    discovered = findings_in(PkiFile(form["text"].encode(), decrypt=False), services().clock.now())
    await services().sightings.take(viewer.owner, discovered, reporter=WEB_UI)
    return go_to("findings", said="found")
