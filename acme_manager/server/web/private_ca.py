"""`/ui/private-ca`: revoking any certificate of a private CA, and rotating its roots."""

from __future__ import annotations

from collections.abc import Sequence

from quart import Blueprint, Response

from acme_manager.common.errors import NotFound
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.private_ca import (
    PrivateCaRevokeParams,
    RetireRootParams,
    RootCertificateResponse,
    build_root_certificate_responses,
    retire_root_with_audit,
    revoke_private_ca_certificate,
)
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.web.issuers import get_issuer_details
from acme_manager.server.web.rendering.forms import Form, form_page
from acme_manager.server.web.rendering.page import redirect_to, render_page

routes = Blueprint("ui_private_ca", __name__, url_prefix="/ui")

_RETIRE_CONFIRMATION = "retire"


@form_page(routes, "private-ca", admin=True)
async def show_private_ca_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the roots and CRLs of an issuer's CA."""
    issuer_name = form["issuer"]
    ca = current_services().features.private_cas.get(issuer_name)
    published = await ca.read_published()
    roots = await build_root_certificate_responses(issuer_name)
    return await render_page(
        "issuers/roots.html",
        viewer,
        issuer=await get_issuer_details(viewer, issuer_name),
        is_built_in=ca.built_in,
        crl_signers=published.crl_signers,
        roots=roots,
        required_root=find_required_root(roots, is_built_in=ca.built_in),
        failure=error,
    )


def find_required_root(
    roots: Sequence[RootCertificateResponse], *, is_built_in: bool
) -> RootCertificateResponse | None:
    """Return the root that can't be retired, because the CA needs it to issue certificates. `roots` are oldest first.

    The built-in CA needs its newest root. Any other CA needs its signing root, unless it is cross-signed.
    """
    trusted_roots = [root for root in roots if not root.retired]
    if is_built_in:
        return trusted_roots[-1] if trusted_roots else None
    signing_roots = [root for root in trusted_roots if root.signs]
    return signing_roots[0] if len(signing_roots) == 1 else None


@form_page(routes, "private-ca-revoke", admin=True)
async def show_revoke_private_certificate_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form that revokes any certificate of a private CA."""
    current_services().features.private_cas.get(form["issuer"])  # raises for any other issuer
    return await render_page("issuers/revoke.html", viewer, issuer_name=form["issuer"], form=form, failure=error)


@show_revoke_private_certificate_form.on_submit("issuer.revoke", address="private-ca")
async def submit_revoke_private_certificate(_viewer: Viewer, form: Form) -> Response:
    """Revoke a certificate by its serial number or PEM."""
    params = PrivateCaRevokeParams(
        serial=form["serial"], certificate=form["certificate"], force=form.is_checked("force")
    )
    revoked = await revoke_private_ca_certificate(form["issuer"], params)
    flash_key = "serial-already-revoked" if revoked.already_revoked else "serial-revoked"
    if params.force and not revoked.subject:
        flash_key = "unknown-serial-revoked"
    return redirect_to("private-ca", issuer=form["issuer"], flash=flash_key)


@form_page(routes, "root-add", admin=True)
async def show_add_root_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask for confirmation before a new root is created."""
    current_services().features.private_cas.get(form["issuer"])  # raises for any other issuer
    return await render_page("issuers/add_root.html", viewer, issuer_name=form["issuer"], failure=error)


@show_add_root_form.on_submit("issuer.add_root")
async def submit_add_ca_root(_viewer: Viewer, form: Form) -> Response:
    """Create a new root for the built-in CA."""
    current_request().set_audit_subject(Ref(kind=ObjectKind.ISSUER, name=form["issuer"]))
    await current_services().features.private_cas.add_root(form["issuer"])
    return redirect_to("private-ca", issuer=form["issuer"], flash="root-added")


@form_page(routes, "root-retire", admin=True)
async def show_retire_root_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask for confirmation before a root is retired."""
    roots = [
        root
        for root in await build_root_certificate_responses(form["issuer"])
        if root.fingerprint == form["fingerprint"]
    ]
    if not roots:
        raise NotFound(
            f"issuer '{form['issuer']}' has no root with that fingerprint: select a root on its tab Roots and CRLs"
        )
    return await render_page(
        "issuers/retire_root.html",
        viewer,
        issuer_name=form["issuer"],
        root=roots[0],
        impact=await current_services().features.private_cas.analyze_retirement(form["issuer"], roots[0].fingerprint),
        confirmation=_RETIRE_CONFIRMATION,
        force=form.is_checked("force"),
        failure=error,
    )


@show_retire_root_form.on_submit("issuer.retire_root")
async def submit_retire_ca_root(_viewer: Viewer, form: Form) -> Response:
    """Retire a root."""
    current_request().set_audit_subject(Ref(kind=ObjectKind.ISSUER, name=form["issuer"]))
    form.require_typed_confirmation(_RETIRE_CONFIRMATION)
    await retire_root_with_audit(
        form["issuer"], RetireRootParams(fingerprint=form["fingerprint"], force=form.is_checked("force"))
    )
    return redirect_to("private-ca", issuer=form["issuer"], flash="root-retired")
