"""The pages "Replace key" and "Lock this host out"."""

from __future__ import annotations

import hashlib

from quart import Blueprint, Response

from acme_manager.api.key_compromise import key_generator, lock_out, revocation_reason, start_key_replacement
from acme_manager.api.request import current_request, services
from acme_manager.domain.certificate import certificate_to_json
from acme_manager.domain.titles import of_certificate
from acme_manager.domain.token import Scope
from acme_manager.errors import Conflict, InvalidRequest, NotFound
from acme_manager.services.access.host_access import LockOutPlan
from acme_manager.web.certificate_changes import LABELS, certificate_at, show_form
from acme_manager.web.forms import Form, form_page
from acme_manager.web.page import go_to, page
from acme_manager.web.viewer import Viewer

routes = Blueprint("ui_emergencies", __name__, url_prefix="/ui")


@form_page(routes, "certificate-replace-key")
async def replace_key_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show who generates the new key, and which tokens can read it."""
    certificate = certificate_at(viewer, form, Scope.UPDATE)
    readers = await services().emergencies.readers(certificate) if viewer.manages(certificate.owner) else ()
    return await show_form(
        "certificate_replace_key.html",
        viewer,
        certificate_to_json(certificate),
        error,
        typed=form,
        present=certificate,
        generator=key_generator(certificate),
        agents=[host.report.host for host, installed in services().reports.of(certificate.id) if installed.listed],
        readers=readers,
        labels=LABELS,
    )


@replace_key_page.submitted("certificate.replace_key")
async def replace_key(viewer: Viewer, form: Form) -> Response:
    """Start replacing the key, and go to the certificate's page, which shows the progress."""
    visible_certificate = certificate_at(viewer, form, Scope.UPDATE)
    certificate = services().certificates.present(visible_certificate.id, viewer.acting_for(visible_certificate.owner))
    end_tokens = form.all("end_tokens")
    if end_tokens:
        viewer.require_manager(certificate.owner)
    await start_key_replacement(certificate, revocation_reason(form["reason"]), end_tokens, limited=not viewer.admin)
    return go_to(of_certificate(certificate, said="replacing-key"))


@form_page(routes, "host-lock-out")
async def lock_out_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the tokens and certificates that a lock-out revokes, and the other hosts that it affects."""
    plan = _plan(viewer, form)
    return await page("host_lock_out.html", viewer, plan=plan, known=_summary(plan), typed=form, failure=error)


@lock_out_page.submitted("host.lock_out")
async def lock_out_host(viewer: Viewer, form: Form) -> Response:
    """Revoke the host's tokens and certificates."""
    plan = _plan(viewer, form)
    reason = revocation_reason(form["reason"])
    if form["known"] != _summary(plan):
        raise Conflict(
            "the host's tokens or certificates have changed since you opened this page, so nothing was revoked: "
            "review the lists below, and submit the form again"
        )
    if plan.hosts_sharing_tokens and not form.ticked("revoke_shared_tokens"):
        raise InvalidRequest(
            "select the checkbox to confirm that other hosts with the same token lose access too",
            "revoke_shared_tokens",
        )
    form.require_typed(plan.report.report.host)
    await lock_out(plan, reason)
    return go_to("hosts", said="locked-out")


def _plan(viewer: Viewer, form: Form) -> LockOutPlan:
    """Return the plan for the form's host. Raises NotFound, also for another owner's, and AdministratorsOnly."""
    owner = form.sent.get("owner", "")
    host = form.sent.get("host", "")
    current_request().audited = f"{owner}/{host}"
    viewer.require_manager(viewer.owner)
    if not viewer.manages(owner):
        raise NotFound(
            f"host '{host}' does not exist, or you lack permission to revoke its access: "
            "check its name and owner on the Hosts page"
        )
    return services().host_access.lock_out_plan(owner, host)


def _summary(plan: LockOutPlan) -> str:
    """Return a digest of the displayed plan, so that nothing is revoked that the viewer has not seen."""
    tokens = [(used.token.id, used.shared_with) for used in plan.tokens]
    certificates = [(used.certificate.key, used.is_replaced) for used in plan.certificates]
    return hashlib.sha256(repr((tokens, certificates)).encode()).hexdigest()
