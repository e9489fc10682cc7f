"""`/ui/private-ca`: revoking any certificate of a private CA, and rotating its roots."""

from __future__ import annotations

from quart import Blueprint, Response

from acme_manager.api.private_ca import RetireRootParams, RevokeParams, retire, revoke, root_records
from acme_manager.api.request import current_request, services
from acme_manager.errors import NotFound
from acme_manager.web.forms import Form, form_page
from acme_manager.web.page import go_to, page
from acme_manager.web.viewer import Viewer

routes = Blueprint("ui_private_ca", __name__, url_prefix="/ui")

_RETIRE_CONFIRMATION = "retire"


@form_page(routes, "private-ca", admin=True)
async def private_ca_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the CRLs and roots of an issuer's CA, and the form that revokes a certificate."""
    issuer = form["issuer"]
    ca = services().private_cas.get(issuer)
    published = await ca.published()
    return await page(
        "private_ca.html",
        viewer,
        issuer=issuer,
        built_in=ca.built_in,
        crl_signers=published.crl_signers,
        roots=await root_records(issuer),
        typed=form,
        failure=error,
    )


@private_ca_page.submitted("issuer.revoke")
async def revoke_certificate(_viewer: Viewer, form: Form) -> Response:
    """Revoke a certificate by its serial number or PEM."""
    params = RevokeParams(serial=form["serial"], certificate=form["certificate"], force=form.ticked("force"))
    revoked = await revoke(form["issuer"], params)
    flash_key = "serial-already-revoked" if revoked.already_revoked else "serial-revoked"
    return go_to("private-ca", issuer=form["issuer"], said=flash_key)


@private_ca_page.submitted("issuer.add_root", address="root-add")
async def add_root(_viewer: Viewer, form: Form) -> Response:
    """Create a new root for the built-in CA."""
    current_request().audited = form["issuer"]
    await services().private_cas.add_root(form["issuer"])
    return go_to("private-ca", issuer=form["issuer"], said="root-added")


@form_page(routes, "root-retire", admin=True)
async def retire_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask for confirmation before a root is retired."""
    roots = [root for root in await root_records(form["issuer"]) if root.fingerprint == form["fingerprint"]]
    if not roots:
        raise NotFound(
            f"issuer '{form['issuer']}' has no root with that fingerprint: select a root on its Private CA page"
        )
    return await page(
        "root_retire.html",
        viewer,
        issuer=form["issuer"],
        root=roots[0],
        confirmation=_RETIRE_CONFIRMATION,
        force=form.ticked("force"),
        failure=error,
    )


@retire_page.submitted("issuer.retire_root")
async def retire_root(_viewer: Viewer, form: Form) -> Response:
    """Retire a root."""
    current_request().audited = form["issuer"]
    form.require_typed(_RETIRE_CONFIRMATION)
    await retire(form["issuer"], RetireRootParams(fingerprint=form["fingerprint"], force=form.ticked("force")))
    return go_to("private-ca", issuer=form["issuer"], said="root-retired")
