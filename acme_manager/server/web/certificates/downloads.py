"""The downloads of a certificate's files, and the form that ends the reminders for a downloaded file.

Everyone who may read a certificate can download it as PEM. For keys, see actions/certificates/private_keys.py.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec
from quart import Blueprint, Response

from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.titles import build_certificate_page_url
from acme_manager.domain.deployments.deployment import PlaceKind
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.certificates.copies import (
    CopyUse,
    download_csr_copy,
    download_pem_part,
    mark_copy_unused,
    require_copy_access,
)
from acme_manager.server.actions.certificates.private_keys import (
    download_as_pkcs12,
    download_key_as_pem,
    require_private_key_access,
)
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.web.access.viewer import get_current_viewer
from acme_manager.server.web.certificates.details import CertificatePageQuery, parse_and_audit_certificate_id
from acme_manager.server.web.certificates.form_helpers import get_authorized_certificate
from acme_manager.server.web.rendering.forms import Form, form_handler, form_page
from acme_manager.server.web.rendering.page import redirect_to, render_page

routes = Blueprint("ui_certificate_downloads", __name__, url_prefix="/ui")


@routes.get("/certificate-file")
async def download_certificate_pem() -> Response:
    """Return the certificate, its chain, or both (`part`), as PEM."""
    viewer = await get_current_viewer()
    query = parse_query(CertificatePageQuery)
    return await download_pem_part(
        viewer, parse_and_audit_certificate_id(viewer, msgspec.structs.asdict(query)), query.part
    )


@form_page(routes, "certificate-copy")
async def show_csr_copy_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask where the certificate for a person's own CSR goes."""
    return await _render_download_form("certificates/copy.html", require_copy_access, viewer, form, error)


@show_csr_copy_form.on_submit("certificate.download")
async def submit_csr_copy(viewer: Viewer, form: Form) -> Response:
    """Return the certificate and its chain as PEM; with `leaf`, only the certificate."""
    certificate_id = parse_and_audit_certificate_id(viewer, form.sent)
    part = "leaf" if form.is_checked("leaf") else "fullchain"
    return await download_csr_copy(viewer, certificate_id, _parse_copy_use(form), part)


@form_page(routes, "certificate-key")
async def show_key_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask where the private key goes."""
    return await _render_download_form("certificates/key.html", require_private_key_access, viewer, form, error)


@show_key_form.on_submit("key.download")
async def download_private_key(viewer: Viewer, form: Form) -> Response:
    """Return the private key as PEM; with `combined`, followed by the certificate and its chain."""
    certificate_id = parse_and_audit_certificate_id(viewer, form.sent)
    use = _parse_copy_use(form)
    return await download_key_as_pem(viewer, certificate_id, use, combined=form.is_checked("combined"))


@form_page(routes, "certificate-pkcs12")
async def show_pkcs12_password_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask for a password for the PKCS#12 file, and where the file goes."""
    return await _render_download_form("certificates/pkcs12.html", require_private_key_access, viewer, form, error)


@show_pkcs12_password_form.on_submit("key.download")
async def download_pkcs12(viewer: Viewer, form: Form) -> Response:
    """Return certificate, chain and private key in one password-protected file."""
    certificate_id = parse_and_audit_certificate_id(viewer, form.sent)
    password = form.sent.get("password", "")  # not stripped: a password may begin or end with a space
    use = _parse_copy_use(form)
    return await download_as_pkcs12(viewer, certificate_id, use, password=password, legacy=form.is_checked("old"))


@form_handler(routes, "certificate-forget-copy", "certificate.forget_copy")
async def submit_forget_copy(viewer: Viewer, form: Form) -> Response:
    """Mark a downloaded file as no longer used, and go to the certificate's deployments."""
    certificate = await get_authorized_certificate(viewer, form, Scope.UPDATE)
    await mark_copy_unused(viewer, certificate.id, form["place"])
    return redirect_to(build_certificate_page_url(certificate.id, tab="deployments", flash="copy-forgotten"))


def _parse_copy_use(form: Form) -> CopyUse:
    return CopyUse(form["place"], form["address"], form.get_words("confirmed_addresses"))


async def _render_download_form(
    template: str,
    require_access: Callable[[Viewer, str], None],
    viewer: Viewer,
    form: Form,
    error: BaseException | None,
) -> Response:
    """Show a form that suggests the known places, and starts with the only place that needs a new file."""
    services = current_services()
    certificate_id = parse_and_audit_certificate_id(viewer, form.sent)
    require_access(viewer, certificate_id.owner)
    certificate = services.certificates.actions.get_metadata(certificate_id, viewer.read_access)
    copies = [
        status
        for status in services.downloads.list_statuses(certificate, services.clock.now())
        if status.deployment.kind is PlaceKind.MANUAL_DOWNLOAD and status.deployment.key_copy
    ]
    outdated_places = [status.deployment.place for status in copies if status.reminded_since]
    default_place = outdated_places[0] if len(outdated_places) == 1 and error is None else ""
    return await render_page(
        template,
        viewer,
        certificate=certificate,
        form=form,
        place=form["place"] or default_place,
        known_places=[status.deployment.place for status in copies],
        failure=error,
    )
