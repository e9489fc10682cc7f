"""The pages for imported certificates: import, CSRs, and the switch to automatic renewal."""

from __future__ import annotations

import attrs
from quart import Blueprint, Response

from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import Certificate, certificate_to_json
from acme_manager.domain.certificates.titles import build_certificate_page_url
from acme_manager.domain.imports.requests import AutomationParams, CsrParams, ImportedCertificateParams, ImportOptions
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.certificates import imports
from acme_manager.server.actions.certificates.details import find_visible_certificate
from acme_manager.server.actions.certificates.request_defaults import complete_update
from acme_manager.server.http_server.requests.plain_http import refuse_over_plain_http
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.features.imports.automation import build_order_params
from acme_manager.server.services.features.imports.review import ImportNotConfirmed
from acme_manager.server.services.features.imports.uploads import UploadedFile
from acme_manager.server.web.access.form_owner import get_owner_choices, parse_form_owner
from acme_manager.server.web.access.viewer import get_current_viewer
from acme_manager.server.web.certificates.form_helpers import (
    CHALLENGE_FIELD_ALIASES,
    build_form_fields_context,
    get_authorized_certificate,
    parse_challenge_fields,
    parse_form_domains,
    render_certificate_form,
)
from acme_manager.server.web.rendering.forms import Form, form_page
from acme_manager.server.web.rendering.impact_confirmation import get_unconfirmed_impact, require_confirmed_impact
from acme_manager.server.web.rendering.page import redirect_to, render_page
from acme_manager.server.web.rendering.paging import paginate

routes = Blueprint("ui_imported_certificates", __name__, url_prefix="/ui")

_IMPORT_REFUSAL = "accepts no import from a browser"


@form_page(routes, "certificate-import")
async def show_import_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form for a new certificate, or for the next version of the certificate in the query string."""
    refuse_over_plain_http(_IMPORT_REFUSAL)
    return await render_page(
        "certificates/import.html",
        viewer,
        failure=error,
        form=form,
        certificate=_authorize_and_find_certificate(viewer, form),
        owners=get_owner_choices(viewer),
        review=error.review if isinstance(error, ImportNotConfirmed) else None,
    )


@show_import_form.on_submit("certificate.import")
async def submit_import(viewer: Viewer, form: Form) -> Response:
    """Import the uploaded files and the pasted text, and go to the certificate's page."""
    refuse_over_plain_http(_IMPORT_REFUSAL)
    files = [UploadedFile(name, content) for name, content in form.files]
    if form["text"]:
        files.append(UploadedFile("the pasted text", form["text"].encode()))
    options = ImportOptions(
        name=form["name"],
        domain=form["domain"],
        labels=form["labels"],
        renewal_days=form["renewal_days"],
        renewal_note=form["renewal_note"],
        accept_warnings=form.is_checked("accept_warnings"),
        allow_in_use=form.is_checked("allow_in_use"),
    )
    password = form.sent.get("password", "")
    result = await imports.import_certificate(
        viewer, parse_form_owner(viewer, form), files, password, options, bundle_if_new=True
    )
    if result.notices or result.previous_needs_revocation:
        return await render_page("certificates/import_result.html", viewer, result=result)
    return redirect_to(build_certificate_page_url(result.certificate, flash="imported"))


@form_page(routes, "csr-create")
async def show_csr_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form for the CSR of a new certificate, or of the certificate in the query string."""
    return await render_page(
        "certificates/csr_create.html",
        viewer,
        failure=error,
        form=form,
        certificate=_authorize_and_find_certificate(viewer, form),
        owners=get_owner_choices(viewer),
    )


@show_csr_form.on_submit("certificate.csr")
async def submit_csr(viewer: Viewer, form: Form) -> Response:
    """Create the CSR unless it exists, and go to its page."""
    domain, *other_names = parse_form_domains(form)
    params = CsrParams(
        name=form["name"], domain=domain, san=",".join(other_names), key_type=form["key_type"], subject=form["subject"]
    )
    pending = await imports.get_or_create_csr(viewer, parse_form_owner(viewer, form), params)
    return redirect_to(build_certificate_page_url(pending.certificate, "csr"))


@routes.get("/csrs")
async def show_csr_list() -> Response:
    """List the pending CSRs that the viewer may see."""
    viewer = await get_current_viewer()
    imports.require_csr_reader(viewer)
    visible = await current_services().features.imports.csrs.list_visible(viewer.read_access)
    page = await paginate(visible, lambda pending: (pending.certificate.key,))
    return await render_page("certificates/csr_list.html", viewer, page=page)


@form_page(routes, "csr")
async def show_csr(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show a pending CSR, with the form that cancels the CSR."""
    imports.require_csr_reader(viewer)
    id = _parse_identity(form).to_certificate_id(parse_form_owner(viewer, form))
    csrs = current_services().features.imports.csrs
    pending = await csrs.get_visible(id, viewer.read_access)
    return await render_page(
        "certificates/csr.html",
        viewer,
        failure=error,
        pending=pending,
        is_compromised=csrs.has_compromised_key(pending),
    )


@show_csr.on_submit("certificate.cancel_csr", address="csr-cancel")
async def submit_cancel_csr(viewer: Viewer, form: Form) -> Response:
    """Destroy a pending CSR and its private key."""
    owner = parse_form_owner(viewer, form)
    imports.require_import_scope(viewer, owner)
    form.require_typed_confirmation(form["name"] or form["domain"])
    await imports.cancel_csr(viewer, owner, _parse_identity(form))
    return redirect_to("csrs", flash="csr-canceled")


@form_page(routes, "certificate-automate")
async def show_automation_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the issuers that can renew an imported certificate."""
    certificate = await get_authorized_certificate(viewer, form, Scope.UPDATE)
    caller = viewer.get_acting_token(certificate.owner)
    choices = await current_services().certificates.request_choices.list_choices(caller, any_owner=viewer.admin)
    return await render_certificate_form(
        "certificates/automate.html",
        viewer,
        certificate_to_json(certificate),
        error,
        field_aliases={**CHALLENGE_FIELD_ALIASES, "issuer": "new_issuer", "domain": "new_issuer"},
        unconfirmed=get_unconfirmed_impact(error),
        **build_form_fields_context(form, choices, certificate=certificate),
    )


@show_automation_form.on_submit("certificate.automate")
async def submit_automation(viewer: Viewer, form: Form) -> Response:
    """Start the order at the new issuer, and go to the certificate's page, which shows the progress."""
    certificate = await get_authorized_certificate(viewer, form, Scope.UPDATE)
    dns_challenge, http_challenge = parse_challenge_fields(form)
    params = AutomationParams(issuer=form["new_issuer"], dns_challenge=dns_challenge, http_challenge=http_challenge)
    caller = viewer.get_acting_token(certificate.owner)
    analyzer = current_services().update_impact
    impact = await analyzer.analyze_issuer_change(certificate, params.issuer)
    require_confirmed_impact(form, impact)
    params = attrs.evolve(params, allow_in_use=impact.in_use)
    order, notes = await complete_update(viewer, caller, build_order_params(certificate, params), certificate)
    if notes:
        params = attrs.evolve(params, dns_challenge=order.dns_challenge)
    await current_services().features.imports.automation.begin_switch(caller, certificate.id, params)
    return redirect_to(build_certificate_page_url(certificate, flash="renewing"))


def _parse_identity(form: Form) -> ImportedCertificateParams:
    return ImportedCertificateParams(name=form["name"], domain=form["domain"])


def _authorize_and_find_certificate(viewer: Viewer, form: Form) -> Certificate | None:
    owner = parse_form_owner(viewer, form)
    imports.require_import_scope(viewer, owner)
    return find_visible_certificate(viewer, _parse_identity(form).to_certificate_id(owner, "-"))
