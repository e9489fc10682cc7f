"""The pages "Replace key" and "Lock out host"."""

from __future__ import annotations

import hashlib

from quart import Blueprint, Response

from acme_manager.common.errors import Conflict, InvalidRequest, NotFound
from acme_manager.domain.access.token import Scope
from acme_manager.domain.audit.subjects import build_owned_subject
from acme_manager.domain.certificates.certificate import certificate_to_json
from acme_manager.domain.certificates.titles import build_certificate_page_url
from acme_manager.domain.refs import ObjectKind
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.certificates.key_compromise import (
    determine_who_generates_key,
    execute_host_lock_out,
    parse_permanent_revocation_reason,
    start_key_replacement,
    wait_for_lock_out_data,
)
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.hosts.access.inspector import LockOutPlan
from acme_manager.server.services.impact.model import ImpactAction
from acme_manager.server.web.certificates.form_helpers import (
    FIELD_LABELS,
    get_authorized_certificate,
    render_certificate_form,
)
from acme_manager.server.web.rendering.forms import Form, form_page
from acme_manager.server.web.rendering.page import redirect_to, render_page

routes = Blueprint("ui_emergencies", __name__, url_prefix="/ui")


@form_page(routes, "certificate-replace-key")
async def show_replace_key_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show who generates the new key, and which tokens can read or supply it."""
    certificate = await get_authorized_certificate(viewer, form, Scope.UPDATE)
    readers = (
        await current_services().features.bulk.key_compromise.list_tokens_reading_new_key(certificate)
        if viewer.can_manage_tokens(certificate.owner)
        else ()
    )
    holdings = current_services().hosts.reports.list_holdings(certificate)
    return await render_certificate_form(
        "certificates/replace_key.html",
        viewer,
        certificate_to_json(certificate),
        error,
        form=form,
        certificate=certificate,
        key_generator=determine_who_generates_key(certificate),
        agent_hosts=[host.report.host for host, installed in holdings if installed.listed],
        key_host=current_services().orders.key_holders.find_host_name(certificate.key_token),
        key_readers=readers,
        host_token_ids={token_id for host, _ in holdings for token_id in host.senders},
        impact=await current_services().impact.analyze_certificate(
            certificate, ImpactAction.REPLACE, viewer.read_access
        ),
        labels=FIELD_LABELS,
    )


@show_replace_key_form.on_submit("certificate.replace_key")
async def submit_replace_key(viewer: Viewer, form: Form) -> Response:
    """Start replacing the key, and go to the certificate's page, which shows the progress."""
    visible_certificate = await get_authorized_certificate(viewer, form, Scope.UPDATE)
    certificate = current_services().certificates.actions.get_for_change(
        visible_certificate.id, viewer.get_acting_token(visible_certificate.owner)
    )
    end_tokens = form.get_values("end_tokens")
    if end_tokens:
        viewer.require_token_manager(certificate.owner)
    await start_key_replacement(
        certificate,
        parse_permanent_revocation_reason(form["reason"]),
        end_tokens,
        is_rate_limited=not viewer.admin,
        revoke_now=form.is_checked("revoke_now"),
    )
    flash = "new-key-required" if certificate.imported else "replacing-key"
    return redirect_to(build_certificate_page_url(certificate, flash=flash))


@form_page(routes, "host-lock-out")
async def show_lock_out_host_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the tokens and certificates that a lock-out revokes, and the other hosts that it affects."""
    plan = await _plan_host_lock_out(viewer, form)
    return await render_page(
        "hosts/lock_out.html",
        viewer,
        plan=plan,
        plan_digest=_hash_lock_out_plan(plan),
        impact=await current_services().impact.analyze_lock_out(plan),
        not_revoked=await current_services().hosts.access.list_other_requested_certificates(plan),
        form=form,
        failure=error,
    )


@show_lock_out_host_form.on_submit("host.lock_out")
async def submit_lock_out_host(viewer: Viewer, form: Form) -> Response:
    """Revoke the host's tokens and certificates."""
    await wait_for_lock_out_data()
    plan = await _plan_host_lock_out(viewer, form)
    reason = parse_permanent_revocation_reason(form["reason"])
    if form["known"] != _hash_lock_out_plan(plan):
        raise Conflict(
            "the host's tokens or certificates have changed since you opened this page, so nothing was revoked: "
            "review the lists below, and submit the form again"
        )
    if plan.hosts_sharing_tokens and not form.is_checked("revoke_shared_tokens"):
        raise InvalidRequest(
            "select the checkbox to confirm that other hosts with the same token lose access too",
            "revoke_shared_tokens",
        )
    form.require_typed_confirmation(plan.report.report.host)
    await execute_host_lock_out(plan, reason)
    has_imported = any(usage.certificate.imported for usage in plan.certificates)
    return redirect_to("hosts", flash="locked-out-with-imported" if has_imported else "locked-out")


async def _plan_host_lock_out(viewer: Viewer, form: Form) -> LockOutPlan:
    """Return the plan for the form's host. Raises NotFound, also for another owner's, and AdministratorsOnly."""
    owner = form.sent.get("owner", "")
    host = form.sent.get("host", "")
    current_request().set_audit_subject(build_owned_subject(ObjectKind.HOST, owner, host))
    viewer.require_token_manager(viewer.owner)
    if not viewer.can_manage_tokens(owner):
        raise NotFound(
            f"host '{host}' does not exist, or you lack permission to revoke its access: "
            "check its name and owner on the Hosts page"
        )
    return await current_services().hosts.access.plan_lock_out(owner, host)


def _hash_lock_out_plan(plan: LockOutPlan) -> str:
    """Return a digest of the displayed plan, so that nothing is revoked that the viewer has not seen."""
    tokens = [(used.token.id, used.shared_with) for used in plan.tokens]
    certificates = [(used.certificate.key, used.needs_key_replacement) for used in plan.certificates]
    return hashlib.sha256(repr((tokens, certificates)).encode()).hexdigest()
