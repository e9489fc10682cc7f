"""The forms that request, edit, revoke and delete a certificate.

The request and edit forms show preflight results while the user types.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import attrs
import trio
from msgspec.structs import replace
from quart import Blueprint, Response

from acme_manager.common.errors import (
    AcmeManagerError,
    ApprovalPending,
    Conflict,
    InvalidRequest,
    RevocationPending,
)
from acme_manager.common.portable.object_ids import name_after_domain
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import Scope
from acme_manager.domain.audit.actions import WITH_DELETION_DETAIL
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    CertificateParams,
    certificate_to_json,
    is_server_certificate,
)
from acme_manager.domain.certificates.custody import CertificateAction, Renewer
from acme_manager.domain.certificates.keys import DEFAULT_KEY_TYPE
from acme_manager.domain.certificates.names import derive_certificate_name, normalize_name
from acme_manager.domain.certificates.titles import build_certificate_page_url, format_certificate_title
from acme_manager.domain.health.condition import ConditionRemedy
from acme_manager.domain.request_bodies import PreflightResult, parse_revocation_reason
from acme_manager.server.actions.access.owners import check_new_owner
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.access.tokens import revoke_tokens_with_audit
from acme_manager.server.actions.certificates.cancellation import cancel_running_order
from acme_manager.server.actions.certificates.details import (
    audit_and_require_scope,
    find_visible_certificate,
)
from acme_manager.server.actions.certificates.duplicates import check_edit_for_duplicates, find_covering_certificates
from acme_manager.server.actions.certificates.lifetime_offer import build_lifetime_offer
from acme_manager.server.actions.certificates.rename import authorize_new_id, preview_rename, rename_with_audit
from acme_manager.server.actions.certificates.request_defaults import (
    IssuersByPurpose,
    can_choose_issuer_by_name,
    complete_request,
    complete_update,
    find_order_faults,
    group_issuers_by_purpose,
)
from acme_manager.server.actions.certificates.update_checks import find_update_faults
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.certificate_store.archive import (
    compute_deletion_id,
)
from acme_manager.server.services.certificates.choices import RequestFormChoices
from acme_manager.server.services.certificates.new_certificates import certificate_id_from_params
from acme_manager.server.services.features.private_ca.purposes import CertificatePurpose
from acme_manager.server.services.hosts.access.inspector import HostToken
from acme_manager.server.services.hosts.status.queries import DeploymentPage
from acme_manager.server.services.impact.model import Impact, ImpactAction
from acme_manager.server.services.preflight.validation import preparse_large_san_and_csr
from acme_manager.server.web.access.approvals import parse_approval_purpose, queue_for_approval
from acme_manager.server.web.access.form_owner import get_owner_choices, parse_form_owner
from acme_manager.server.web.certificates.defaults import (
    apply_purpose,
    preselect_default_issuer,
    preselect_latest_issuer,
    preselect_purpose,
)
from acme_manager.server.web.certificates.form_helpers import (
    CHALLENGE_FIELD_ALIASES,
    FIELD_LABELS,
    build_certificate_baseline_form,
    build_form_fields_context,
    certificate_to_form,
    get_authorized_certificate,
    parse_certificate_form,
    parse_certificate_id,
    parse_form_domains,
    render_certificate_form,
    run_form_preflight,
)
from acme_manager.server.web.rendering.forms import Form, check_no_concurrent_edit, form_handler, form_page, rebase_form
from acme_manager.server.web.rendering.impact_confirmation import get_unconfirmed_impact, require_confirmed_impact
from acme_manager.server.web.rendering.page import ConfirmationRequired, redirect_to, render_page

routes = Blueprint("ui_certificate_changes", __name__, url_prefix="/ui")

_REQUEST_TEMPLATE = "certificates/request.html"
_UPDATE_TEMPLATE = "certificates/edit.html"
_REQUEST_FIELD_ALIASES = {**CHALLENGE_FIELD_ALIASES, "san": "domain"}  # one field for all names
_CLIENT_FIELD_ALIASES = {**_REQUEST_FIELD_ALIASES, "issuer": "client_issuer"}
_UPDATE_FIELD_ALIASES = {**CHALLENGE_FIELD_ALIASES, "name": "new_name"}
_UNNAMED_FIELD_ALIASES = {**_UPDATE_FIELD_ALIASES, "domain": "new_domain", "issuer": "move_to"}
_REVOCATION_WAIT_SECONDS = 3.0  # after that, the certificate's page shows the progress
_MAX_LISTED_HOSTS = 50  # on the page that confirms a revocation or deletion


class OrderBlocked(ConfirmationRequired):
    """Preflight checks show that the CA would refuse an order."""

    heading = "The CA would refuse this order"

    def __init__(self, blockers: Sequence[PreflightResult]) -> None:
        super().__init__(f"nothing was ordered, because a check failed: {blockers[0].detail}")
        self.blockers = blockers


@form_page(routes, "certificate-request", restorable=True)
async def show_certificate_request_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form, or return the available choices as JSON."""
    choices = await _get_request_form_choices(viewer, form)
    issuers = await group_issuers_by_purpose(choices)
    form = preselect_purpose(form, issuers)
    if error is None:
        form = preselect_default_issuer(form, issuers)
        if not form["key"]:  # a restored form has this field, and keeps its unchecked box
            form = form.with_values(bundle="on")
    needs_issuer = error is None and not form["issuer"] and len(issuers[CertificatePurpose.SERVER]) > 1
    owner = _authorize_requested_owner(viewer, form) if needs_issuer else ""
    if owner and not can_choose_issuer_by_name(choices.issuers):
        form = await preselect_latest_issuer(viewer, form, owner, issuers)
    context = _build_request_form_context(viewer, form, choices, issuers)
    if isinstance(error, OrderBlocked):
        context |= {"preflight_results": error.blockers, "is_blocked": True}
    return await render_certificate_form(
        _REQUEST_TEMPLATE,
        viewer,
        choices,
        error,
        field_aliases=_CLIENT_FIELD_ALIASES if form["usage"] == CertificatePurpose.CLIENT else _REQUEST_FIELD_ALIASES,
        **context,
    )


@show_certificate_request_form.on_submit("certificate.request")
async def submit_certificate_request(viewer: Viewer, form: Form) -> Response:
    """Start issuing the certificate, and go to its page, which shows the progress."""
    form = _apply_default_name(apply_purpose(form))
    owner = _authorize_requested_owner(viewer, form)
    check_new_owner(owner)
    form, _ = await _complete_form(viewer, form, owner)
    audit_and_require_scope(viewer, _build_requested_certificate_id(owner, form), Scope.CREATE)
    caller = viewer.get_acting_token(owner)
    params = parse_certificate_form(form)
    purpose = parse_approval_purpose(form)
    blockers = [] if form.is_checked("skip_checks") else (await find_order_faults(caller, params)).blockers
    if blockers:
        raise OrderBlocked(blockers)
    try:
        certificate_id = await current_services().certificates.actions.begin_request(caller, params)
    except ApprovalPending as pending:
        response = await queue_for_approval(viewer, caller, params, pending, purpose=purpose)
        await _dismiss_replaced_request(viewer, form, _build_requested_certificate_id(owner, form))
        return response
    current_request().changes_only_memory = True
    await _dismiss_replaced_request(viewer, form, certificate_id)
    # This request replaces an earlier one.
    await current_services().features.queued_requests.dismiss(certificate_id)
    usage = form["usage"] if form["usage"] == CertificatePurpose.CLIENT else ""
    return redirect_to(build_certificate_page_url(certificate_id, usage=usage, flash="requested"))


async def _dismiss_replaced_request(viewer: Viewer, form: Form, new_id: CertificateId) -> None:
    """Dismiss the failed request that the form has corrected, if the correction has another name, issuer or owner."""
    if not form["replaces"]:
        return
    services = current_services()
    replaced_id = CertificateId.from_key(form.sent["replaces"])
    if replaced_id.key == new_id.key or not viewer.can_change_certificate(Scope.CREATE, replaced_id):
        return
    if find_visible_certificate(viewer, replaced_id) or not services.activity.attempts.has_failed_request(replaced_id):
        return  # requested again since the form was opened
    with suppress(AcmeManagerError):  # the new request is accepted, and the old alert keeps its Dismiss button
        await services.certificates.deletion.dismiss_failed_request(replaced_id, viewer.write_access)


@form_handler(routes, "certificate-cancel-order", "certificate.cancel_order")
async def submit_cancel_order(viewer: Viewer, form: Form) -> Response:
    """Cancel a running order."""
    certificate_id = parse_certificate_id(form.sent)
    await cancel_running_order(viewer, certificate_id)
    return redirect_to(build_certificate_page_url(certificate_id, flash="order-cancelled"))


@form_handler(routes, "certificate-dismiss", "certificate.dismiss")
async def submit_dismiss_failed_request(viewer: Viewer, form: Form) -> Response:
    """Dismiss a failed request."""
    certificate_id = parse_certificate_id(form.sent)
    audit_and_require_scope(viewer, certificate_id, Scope.CREATE)
    await current_services().certificates.deletion.dismiss_failed_request(certificate_id, viewer.write_access)
    return redirect_to("./", flash="dismissed")


@show_certificate_request_form.on_submit(address="certificate-check", any_node=True)
async def show_request_preflight_results(viewer: Viewer, form: Form) -> Response:
    """Show the form again with the preflight results. While the user types, the page's script uses only those."""
    form = form.with_values(days=form["offered_days"] or form["days"])
    choices = await _get_request_form_choices(viewer, form)
    issuers = await group_issuers_by_purpose(choices)
    requested = _apply_default_name(apply_purpose(form))
    owner = _authorize_requested_owner(viewer, requested)
    notes: list[PreflightResult] = []
    lifetime_offer = None
    with suppress(InvalidRequest):  # the preflight check reports it
        requested, notes = await _complete_form(viewer, requested, owner)
        params = parse_certificate_form(requested)
        lifetime_offer = await build_lifetime_offer(viewer, viewer.get_acting_token(owner), params)
    results = [*await run_form_preflight(viewer, requested, owner), *notes]
    duplicate = find_visible_certificate(viewer, _build_requested_certificate_id(owner, requested))
    overlapping = [] if duplicate else await find_covering_certificates(viewer, parse_form_domains(requested))
    context = _build_request_form_context(viewer, preselect_purpose(form, issuers), choices, issuers)
    context |= {
        "preflight_results": results,
        "duplicate": duplicate,
        "overlapping": overlapping,
        "lifetime_offer": lifetime_offer,
    }
    return await render_page(_REQUEST_TEMPLATE, viewer, **context)


async def _complete_form(viewer: Viewer, form: Form, owner: str) -> tuple[Form, list[PreflightResult]]:
    """Return a server certificate's form with the automatic choices, and notes on them. Raises InvalidRequest."""
    if form["usage"] == CertificatePurpose.CLIENT or not form["domain"]:
        return form, []
    form.reject_private_keys()
    params, notes = await complete_request(viewer, viewer.get_acting_token(owner), parse_certificate_form(form))
    if params.issuer and not form["issuer"]:
        issuers = await group_issuers_by_purpose(await _get_request_form_choices(viewer, form))
        if all(issuer.name != params.issuer for issuer in issuers[CertificatePurpose.SERVER]):
            raise InvalidRequest("select an issuer for server certificates", "issuer")
    if params.dns_challenge:
        form = form.with_values(challenge=f"dns:{params.dns_challenge}")
    return form.with_values(issuer=params.issuer), notes


def _apply_default_name(form: Form) -> Form:
    """Name the certificate after its primary name if that is a SPIFFE ID, and the user has entered no name."""
    return form.with_values(name=form["name"] or derive_certificate_name(parse_form_domains(form)[0]))


async def _get_request_form_choices(viewer: Viewer, form: Form) -> RequestFormChoices:
    caller = viewer.get_acting_token(_authorize_requested_owner(viewer, form))
    return await current_services().certificates.request_choices.list_choices(caller, any_owner=viewer.admin)


def _authorize_requested_owner(viewer: Viewer, form: Form) -> str:
    """Return the new certificate's owner, which only administrators can choose. Raises like Viewer.require_scope."""
    owner = parse_form_owner(viewer, form)
    audit_and_require_scope(viewer, _build_requested_certificate_id(owner, form), Scope.CREATE)
    return owner


def _build_requested_certificate_id(owner: str, form: Form) -> CertificateId:
    return parse_certificate_id({**_apply_default_name(form), "owner": owner, "domain": parse_form_domains(form)[0]})


def _build_request_form_context(
    viewer: Viewer, form: Form, choices: RequestFormChoices, issuers: IssuersByPurpose
) -> dict[str, Any]:
    names_label = "Client name" if form["usage"] == CertificatePurpose.CLIENT else "Domains"
    return build_form_fields_context(
        form,
        choices,
        owners=get_owner_choices(viewer),
        server_issuers=issuers[CertificatePurpose.SERVER],
        client_issuers=issuers[CertificatePurpose.CLIENT],
        preflight_results=[],
        is_blocked=False,
        has_automatic_issuer=can_choose_issuer_by_name(choices.issuers),
        duplicate=None,
        overlapping=[],
        lifetime_offer=None,
        labels={**FIELD_LABELS, "domain": names_label},
    )


@form_page(routes, "certificate-revoke")
async def show_revoke_certificate_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show what revoking would do, and to which hosts."""
    return await _render_certificate_removal_form(viewer, form, error, revoking=True)


@form_page(routes, "certificate-delete")
async def show_delete_certificate_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show what deleting would do, and how to undo it."""
    return await _render_certificate_removal_form(viewer, form, error, revoking=form.is_checked("revoke"))


@show_revoke_certificate_form.on_submit("certificate.revoke")
async def submit_revoke_certificate(viewer: Viewer, form: Form) -> Response:
    """Have the CA revoke the certificate, then delete it."""
    return await _confirm_and_delete_certificate(viewer, form, revoking=True)


@show_delete_certificate_form.on_submit("certificate.delete")
async def submit_delete_certificate(viewer: Viewer, form: Form) -> Response:
    """Delete the certificate; if requested, only after the CA has revoked it."""
    return await _confirm_and_delete_certificate(viewer, form, revoking=form.is_checked("revoke"))


async def _confirm_and_delete_certificate(viewer: Viewer, form: Form, *, revoking: bool) -> Response:
    _set_removal_audit_action(revoking=revoking)
    certificate = await get_authorized_certificate(viewer, form, Scope.DELETE)
    check_no_concurrent_edit(form, _build_removal_baseline_form(certificate))
    reason = parse_revocation_reason(form["reason"]) if revoking else None
    if revoking and reason is None:
        raise InvalidRequest("choose a reason for the revocation", "reason")
    needs_confirmation = revoking or "confirm" in form.fields  # a deletion can be undone
    accepted_names = {format_certificate_title(certificate), (certificate.name or certificate.domain).strip()}
    if needs_confirmation and form["confirm"] not in accepted_names:
        raise InvalidRequest(f"type '{format_certificate_title(certificate)}' to confirm", "confirm")
    deletion = current_services().certificates.deletion
    if not revoking and not form.is_checked("no_revoke") and await deletion.revokes_by_default(certificate):
        revoking = True
        _set_removal_audit_action(revoking=True)
    if revoking:
        current_services().revocation.actions.require_revocable(certificate)
    await _revoke_host_tokens(viewer, form, certificate)
    await deletion.delete(
        certificate.id,
        revoke=revoking,
        reason=reason,
        versions={certificate.version},
        caller=viewer.get_acting_token(certificate.owner),
        wait=False,
        actor=current_request().actor,
        purpose=current_request().purpose,
    )
    if not revoking:
        return redirect_to("certificates", flash=f"deleted {compute_deletion_id(certificate)} {certificate.key}")
    with trio.move_on_after(_REVOCATION_WAIT_SECONDS), suppress(RevocationPending):
        await current_services().certificates.actions.wait_for_order(certificate.id)
        return redirect_to("certificates", flash="revoked")
    return redirect_to(build_certificate_page_url(certificate.id, flash="deleting"))


def _set_removal_audit_action(*, revoking: bool) -> None:
    current_request().audit_action = "certificate.revoke" if revoking else "certificate.delete"
    if revoking:
        current_request().set_audit_detail(WITH_DELETION_DETAIL)


async def _revoke_host_tokens(viewer: Viewer, form: Form, certificate: Certificate) -> None:
    """Revoke the selected tokens of the certificate's hosts, so that their agents can't request a new certificate."""
    selected = set(form.get_values("end_tokens"))
    if not selected:
        return
    viewer.require_token_manager(certificate.owner)
    services = current_services()
    hosts = CooperativeIterator(tuple(services.hosts.reports.hosts_with_certificate(certificate.id)))
    tokens = {
        token.id: token async for host, _ in hosts for token in services.hosts.token_users.list_valid_tokens(host)
    }
    await revoke_tokens_with_audit([token for token_id, token in tokens.items() if token_id in selected])


def _group_tokens_by_host(page: DeploymentPage) -> dict[str, list[HostToken]]:
    return {
        host.report.host: current_services().hosts.access.list_revocable_tokens(host) for host, _ in page.deployments
    }


async def _render_certificate_removal_form(
    viewer: Viewer, form: Form, error: BaseException | None, *, revoking: bool
) -> Response:
    certificate = await get_authorized_certificate(viewer, form, Scope.DELETE)
    if revoking:
        current_services().revocation.actions.require_revocable(certificate)
    deployments = await current_services().hosts.catalogue.query_deployments(certificate.id, limit=_MAX_LISTED_HOSTS)
    tokens = _group_tokens_by_host(deployments)
    revokes_by_default = not revoking and await current_services().certificates.deletion.revokes_by_default(certificate)
    action = ImpactAction.REVOKE if revoking or revokes_by_default else ImpactAction.DELETE
    return await render_certificate_form(
        "certificates/remove.html",
        viewer,
        certificate_to_json(certificate),
        error,
        form=rebase_form(form, _build_removal_baseline_form(certificate), error),
        certificate=certificate,
        is_revoking=revoking,
        revokes_by_default=revokes_by_default,
        is_from_private_ca=current_services().issuers.is_private_ca(certificate.actual_issuer),
        impact=await current_services().impact.analyze_certificate(certificate, action, viewer.read_access),
        host_tokens=tokens if viewer.can_manage_tokens(certificate.owner) else {},
        labels=FIELD_LABELS,
    )


def _build_removal_baseline_form(certificate: Certificate) -> Form:
    """Return the baseline of a removal form. It includes the serial number, so a renewal needs a new confirmation."""
    return build_certificate_baseline_form(certificate, serial=certificate.serial)


@form_page(routes, "certificate-update", restorable=True)
async def show_update_certificate_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form, filled in with the current values, or with what was typed before a session ended."""
    certificate = await get_authorized_certificate(viewer, form, Scope.UPDATE)
    if error is None and "basis" not in form.fields:
        form = certificate_to_form(certificate)
    form = rebase_form(form, _build_update_baseline_form(certificate), error)
    context = await _build_update_form_context(viewer, form, certificate)
    context["unconfirmed"] = get_unconfirmed_impact(error)
    if isinstance(error, OrderBlocked):
        context |= {"preflight_results": error.blockers, "is_blocked": True}
    aliases = _UPDATE_FIELD_ALIASES if certificate.name else _UNNAMED_FIELD_ALIASES
    return await render_certificate_form(
        _UPDATE_TEMPLATE, viewer, certificate_to_json(certificate), error, field_aliases=aliases, **context
    )


def _build_update_baseline_form(certificate: Certificate) -> Form:
    if _changes_issuer_by_move(certificate):
        return build_certificate_baseline_form(certificate, move_to=certificate.next_issuer)
    return build_certificate_baseline_form(certificate)


def _changes_issuer_by_move(certificate: Certificate) -> bool:
    """Return True if `issuer` must stay: it is part of the ID, or hosts and tokens still know it after a move."""
    return certificate.renewer is not Renewer.PERSON and (not certificate.name or bool(certificate.moved_to))


@show_update_certificate_form.on_submit("certificate.update")
async def submit_update_certificate(viewer: Viewer, form: Form) -> Response:
    """Update the certificate, or start reissuing it, and go to its page, which shows the progress."""
    certificate = await get_authorized_certificate(viewer, form, Scope.UPDATE)
    check_no_concurrent_edit(form, _build_update_baseline_form(certificate))
    requested, _ = await _complete_update_form(viewer, form, certificate)
    params = _parse_update_form(requested, certificate)
    caller = viewer.get_acting_token(certificate.owner)
    await preparse_large_san_and_csr(params)
    reissue_fields = current_services().certificates.actions.find_changes_requiring_reissue(caller, params, certificate)
    is_renamed = params.name != certificate.name
    if is_renamed and not reissue_fields:
        return await _update_and_rename(viewer, form, certificate, params)
    is_confirmed = False
    if reissue_fields:
        impact = await _analyze_update(viewer, certificate, params)
        if not form.is_checked("skip_checks"):
            faults = await find_update_faults(caller, params, certificate)
            if faults.blockers:
                raise OrderBlocked(faults.blockers)
        require_confirmed_impact(form, impact)
        is_confirmed = impact.in_use
    return await _begin_update(viewer, form, certificate, params, reissue_fields, is_confirmed=is_confirmed)


async def _begin_update(
    viewer: Viewer,
    form: Form,
    certificate: Certificate,
    params: CertificateParams,
    reissue_fields: Sequence[str],
    *,
    is_confirmed: bool,
) -> Response:
    caller = viewer.get_acting_token(certificate.owner)
    purpose = parse_approval_purpose(form)
    try:
        certificate_id = await current_services().certificates.actions.begin_update(
            caller,
            params,
            versions={certificate.version},
            on_changes=current_request().set_audit_detail,
            allow_in_use=is_confirmed,
            moved_from=certificate.id,
        )
    except ApprovalPending as pending:
        return await queue_for_approval(
            viewer, caller, params, pending, purpose=purpose, edited=certificate, allow_in_use=is_confirmed
        )
    current_request().changes_only_memory = bool(reissue_fields)
    await current_services().update_impact.report_dropped_names(
        certificate,
        [params.domain, params.san],
        caller,
        is_confirmed=is_confirmed,
        new_key=certificate_id_from_params(caller, params).key,
    )
    return redirect_to(build_certificate_page_url(certificate_id, flash="changing" if reissue_fields else "changed"))


async def _update_and_rename(viewer: Viewer, form: Form, current: Certificate, params: CertificateParams) -> Response:
    """Save the settings that need no order, and then the new name. An invalid name changes nothing."""
    impact = await _analyze_rename(viewer, current, params.name)
    if params.revoke:
        impact = _add_rename_losses(await _analyze_new_settings(viewer, current, params), impact, params.name)
    require_confirmed_impact(form, impact)
    new_id = replace(current.id, name=params.name)
    params = attrs.evolve(params, name=current.name)
    has_other_changes = params != _parse_update_form(certificate_to_form(current), current)
    if has_other_changes:
        updated = await current_services().certificates.actions.update(
            viewer.get_acting_token(current.owner),
            params,
            versions={current.version},
            on_changes=current_request().set_audit_detail,
        )
        current = updated.certificate
    moved = await rename_with_audit(current.id, new_id, {current.version})
    if not has_other_changes:
        current_request().skip_audit_as_recorded()
    return redirect_to(build_certificate_page_url(moved.id, flash="changed"))


@show_update_certificate_form.on_submit(address="certificate-update-check", any_node=True)
async def show_certificate_update_preview(viewer: Viewer, form: Form) -> Response:
    """Show the form again with a preview of the update. While the user types, the script uses only the preview."""
    certificate = await get_authorized_certificate(viewer, form, Scope.UPDATE)
    caller = viewer.get_acting_token(certificate.owner)
    requested, notes = await _complete_update_form(viewer, form, certificate)
    params = _parse_update_form(requested, certificate)
    reissue_fields = None
    impact = None
    await preparse_large_san_and_csr(params)
    with suppress(AcmeManagerError):  # the preflight check reports it
        reissue_fields = current_services().certificates.actions.find_changes_requiring_reissue(
            caller, params, certificate
        )
        impact = await _analyze_update(viewer, certificate, params) if reissue_fields else None
    duplicates = await check_edit_for_duplicates(viewer, params, certificate)
    results = (
        [] if reissue_fields == [] else await run_form_preflight(viewer, requested, certificate.owner, certificate)
    )
    return await render_page(
        _UPDATE_TEMPLATE,
        viewer,
        **await _build_update_form_context(
            viewer, form, certificate, reissue_fields, [*duplicates, *results, *notes], impact
        ),
    )


async def _analyze_rename(viewer: Viewer, current: Certificate, name: str) -> Impact:
    viewer.require_admin()
    try:
        _, impact = await preview_rename(current.id, replace(current.id, name=name), None)
    except (InvalidRequest, Conflict) as error:
        raise InvalidRequest(str(error), "new_name") from error
    return impact


async def _analyze_update(viewer: Viewer, current: Certificate, params: CertificateParams) -> Impact:
    """Return the impact of an edit that orders a new version. Raises AccessDenied or InvalidRequest for its new ID."""
    impact = await _analyze_new_settings(viewer, current, params)
    if params.name == current.name:
        return impact
    services = current_services()
    caller = viewer.get_acting_token(current.owner)
    authorize_new_id(viewer, current, params)
    actions = services.certificates.actions
    actions.check_new_id(caller, current, actions.validate_changes(caller, params, current))
    rename = await services.impact.analyze_certificate(current, ImpactAction.RENAME, viewer.read_access)
    return _add_rename_losses(impact, rename, params.name)


async def _analyze_new_settings(viewer: Viewer, current: Certificate, params: CertificateParams) -> Impact:
    services = current_services()
    requested = services.certificates.actions.validate_changes(viewer.get_acting_token(current.owner), params, current)
    return await services.update_impact.analyze_certificate_update(
        current,
        viewer.read_access,
        caller_id=viewer.get_acting_token(current.owner).id,
        names=[params.domain, params.san],
        issuer=params.issuer,
        move_to=params.move_to,
        key_type=requested.key_type or DEFAULT_KEY_TYPE,
        csr=params.csr,
        reuse_key=params.reuse_key,
        revoke=parse_revocation_reason(params.reason or "superseded") if params.revoke else None,
    )


def _add_rename_losses(impact: Impact, rename: Impact, name: str) -> Impact:
    losses = [f"The name '{name}' affects {dependent.label}: {dependent.effect}" for dependent in rename.dependents]
    return replace(impact, warnings=[*impact.warnings, *rename.warnings, *losses])


async def _complete_update_form(viewer: Viewer, form: Form, current: Certificate) -> tuple[Form, list[PreflightResult]]:
    """Return the edit form with its new ID and the automatic challenge, and notes on the choice."""
    form = _apply_new_identity(form, current)
    caller = viewer.get_acting_token(current.owner)
    params, notes = await complete_update(viewer, caller, _parse_update_form(form, current), current)
    if notes:
        form = form.with_values(challenge=f"dns:{params.dns_challenge}")
    return form, notes


def _apply_new_identity(form: Form, current: Certificate) -> Form:
    """Return the form with the name, issuer and domain after the edit, in place of the current ID."""
    name = form["new_name"] if "new_name" in form.fields else current.name
    if form["move_to"] or not current.name:
        form = form.with_values(issuer=current.issuer)
    if not current.name:
        form = form.with_values(domain=form["new_domain"] or current.domain)
        domain = parse_form_domains(form)[0]
        if normalize_name(domain) != normalize_name(current.domain):
            name = name or name_after_domain(domain)
    return form.with_values(name=name)


def _parse_update_form(form: Form, current: Certificate) -> CertificateParams:
    """Return the new parameters. An unchanged ID keeps its stored spelling."""
    params = parse_certificate_form(form, current)
    if params.move_to == current.next_issuer:
        params = attrs.evolve(params, move_to="")
    if params.name == current.name.strip():
        params = attrs.evolve(params, name=current.name)
    return params if params.name or current.name else attrs.evolve(params, domain=current.domain)


async def _build_update_form_context(
    viewer: Viewer,
    form: Form,
    current: Certificate,
    reissue_fields: Sequence[str] | None = None,
    preflight_results: Sequence[PreflightResult] = (),
    impact: Impact | None = None,
) -> dict[str, Any]:
    caller = viewer.get_acting_token(current.owner)
    choices = await current_services().certificates.request_choices.list_choices(
        caller, any_owner=viewer.admin, current_issuer=current.next_issuer
    )
    reissue_labels = (
        None
        if reissue_fields is None
        else [_REISSUE_FIELD_LABELS.get(field, FIELD_LABELS.get(field, field)).lower() for field in reissue_fields]
    )
    condition = (await current_services().monitoring.catalogue.certificates.get_entry(current.id)).condition
    can_change_id = current.permits(CertificateAction.RENAME) and not is_server_certificate(current)
    return build_form_fields_context(
        form.with_values(move_to=form["move_to"] or current.next_issuer),
        choices,
        certificate=current,
        can_move=_changes_issuer_by_move(current),
        can_rename=viewer.admin and can_change_id,
        can_change_id=can_change_id,
        reissue_reasons=reissue_labels,
        impact=impact,
        unconfirmed=None,
        is_blocked=False,
        preflight_results=preflight_results,
        is_key_exposed=bool(current.revoked_at) or current_services().certificates.actions.is_key_disclosed(current),
        key_host=current_services().orders.key_holders.find_host_name(current.key_token),
        has_challenge_failed=condition.remedy is ConditionRemedy.DNS,
    )


_REISSUE_FIELD_LABELS = {
    "csr": "key",
    "san": "domains",
    "dns_challenge": "challenge",
    "http_challenge": "challenge",
    "days": "lifetime",
}
