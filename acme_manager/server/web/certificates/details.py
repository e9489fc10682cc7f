"""`/ui/certificate`: the details of a certificate, of a request for one, or of a deleted certificate."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any
from urllib.parse import quote

import msgspec
from msgspec.structs import replace
from quart import Blueprint, Response

from acme_manager.common.errors import (
    CertificateNotFound,
    InvalidRequest,
    StorageDenied,
    StorageUnavailable,
)
from acme_manager.common.storage.records import limit_storage_wait
from acme_manager.domain.access.token import Scope
from acme_manager.domain.alerts.problem import FixStep
from acme_manager.domain.certificates.certificate import (
    ADDITIONAL_FIELDS,
    Certificate,
    CertificateId,
    certificate_to_json,
)
from acme_manager.domain.certificates.lifetime import describe_shortened_lifetime
from acme_manager.domain.certificates.titles import build_certificate_page_url, format_certificate_title
from acme_manager.domain.endpoints.status import list_unmonitored_names
from acme_manager.domain.health.condition import attempt_from_json
from acme_manager.domain.health.condition_rules import evaluate_failed_request
from acme_manager.domain.hosts.sharing import explain_unshareable
from acme_manager.domain.orders.http_challenge import describe_challenge
from acme_manager.domain.targets.instructions import is_installable
from acme_manager.domain.times import format_approximate_duration, parse_timestamp
from acme_manager.domain.versions.check import EXPIRED_VERSION_WARNING
from acme_manager.server.actions.access.approvals import list_visible_queued_requests
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.certificates.deleted import (
    hide_earlier_team_history,
    may_restore_certificate,
)
from acme_manager.server.actions.certificates.deployments import describe_second_certificates, query_deployments
from acme_manager.server.actions.certificates.details import (
    StoredChainAndVersions,
    find_visible_certificate,
    get_effective_challenge,
    read_chain_and_versions,
)
from acme_manager.server.actions.certificates.listing import CertificateLookupQuery
from acme_manager.server.actions.endpoints import list_certificate_endpoints
from acme_manager.server.actions.health import make_health_adapter
from acme_manager.server.http_server.endpoint import current_server_endpoint
from acme_manager.server.http_server.requests.query import list_sent_parameters, parse_query
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.services.activity.attempts import RUNNING
from acme_manager.server.services.certificate_store.versions import distinct_valid_versions
from acme_manager.server.services.features.private_ca.purposes import CertificatePurpose
from acme_manager.server.services.impact.model import ImpactAction
from acme_manager.server.services.monitoring.alerts.fixes.certificate_cause import diagnose_certificate
from acme_manager.server.services.monitoring.alerts.fixes.certificate_fix import CertificateFixes
from acme_manager.server.services.monitoring.alerts.grouping import CertificateCase
from acme_manager.server.services.monitoring.catalogue.views import CatalogueEntry
from acme_manager.server.services.runtime.follow_ups import FollowUpKind
from acme_manager.server.web.access.approvals import build_approval_rows_for_queued_request, build_queued_request_row
from acme_manager.server.web.access.viewer import get_current_viewer
from acme_manager.server.web.alerts import find_cause_action
from acme_manager.server.web.certificates.cause import describe_renewal_cause
from acme_manager.server.web.certificates.form_helpers import (
    build_retry_request_url,
    get_authorized_certificate,
)
from acme_manager.server.web.certificates.lifetime_bar import CertificateLifetimeBar
from acme_manager.server.web.certificates.offered_actions import (
    awaits_installation,
    find_first_permitted_step,
    list_permitted_certificate_actions,
)
from acme_manager.server.web.certificates.order_history import format_attempt_for_template
from acme_manager.server.web.hosts.client_certificates import is_client_only_chain
from acme_manager.server.web.hosts.target_choice import build_target_choice, can_offer_sync
from acme_manager.server.web.rendering.forms import Form, form_handler, form_page
from acme_manager.server.web.rendering.impact_confirmation import ImpactNotConfirmed, require_confirmed_impact
from acme_manager.server.web.rendering.page import (
    CommonPageQuery,
    redirect_to,
    render_page,
    wait_for_replication,
    wants_json,
)
from acme_manager.server.web.rendering.paging import parse_page_request

routes = Blueprint("ui_certificate", __name__, url_prefix="/ui")

_PENDING_ISSUANCE_FLASH_KEYS = frozenset({"requested", "renewing", "changing"})
_ISSUED_MESSAGE = "The new certificate has been issued."
_TABS = ("overview", "deployments", "history", "installation")


class CertificatePageQuery(CertificateLookupQuery, frozen=True, kw_only=True):
    """The query string of `/ui/certificate` and `/ui/certificate-file`."""

    tab: str = ""
    usage: str = ""
    target: str = ""
    part: str = ""


@routes.get("/certificate")
async def show_certificate_page() -> Response:
    """Show the page, or return its data as JSON."""
    viewer = await get_current_viewer()
    service = current_services().certificates.actions
    certificate_id = parse_and_audit_certificate_id(viewer, msgspec.structs.asdict(parse_query(CertificateLookupQuery)))
    queued = (
        None
        if wants_json() or find_visible_certificate(viewer, certificate_id)
        else current_services().features.queued_requests.get(certificate_id)
    )
    if queued is not None and queued in list_visible_queued_requests(viewer):
        return await render_page(
            "certificates/queued.html",
            viewer,
            queued=queued,
            row=build_queued_request_row(queued),
            rows=build_approval_rows_for_queued_request(viewer, queued),
        )
    await wait_for_replication(
        lambda: (
            current_services().certificates.former_ids.is_former_id(certificate_id)
            or service.get_attempts(certificate_id, viewer.read_access)
            or service.get_metadata(certificate_id, viewer.read_access)
        )
    )
    attempts: Sequence[Mapping[str, Any]] = ()
    with suppress(CertificateNotFound):
        attempts = service.get_attempts(certificate_id, viewer.read_access)
        return await _render_existing_certificate(
            viewer,
            await current_services().monitoring.catalogue.certificates.get_entry(
                service.get_metadata(certificate_id, viewer.read_access).id
            ),
            attempts,
        )
    return await _render_requested_or_deleted_certificate(viewer, certificate_id, attempts)


def parse_and_audit_certificate_id(viewer: Viewer, fields: Mapping[str, str]) -> CertificateId:
    """Return the certificate ID in a request (`name`, or `issuer` and `domain`), and record it for the audit log.

    Raises InvalidRequest, and CertificateNotFound if the viewer can't see the owner.
    """
    request = current_request()
    owner, issuer, domain, name = (fields.get(parameter, "") for parameter in ("owner", "issuer", "domain", "name"))
    if not owner:
        raise InvalidRequest("the URL lacks the parameter 'owner': add it, or use the Certificates page", "owner")
    if not name and not (issuer and domain):
        raise InvalidRequest(
            "the URL needs either the parameters 'issuer' and 'domain', or 'name': add the missing parameter, "
            "or use the Certificates page",
            "name",
        )
    certificate_id = CertificateId(owner, "" if name else issuer, "" if name else domain, name)
    request.certificate_names = {
        "issuer": certificate_id.issuer,
        "domain": certificate_id.domain,
        "name": certificate_id.name,
    }
    request.set_audit_subject(certificate_id)
    if not viewer.can_see_owner(owner):
        raise CertificateNotFound(certificate_id.key)
    return certificate_id


async def _render_existing_certificate(
    viewer: Viewer, entry: CatalogueEntry, attempts: Sequence[Mapping[str, Any]]
) -> Response:
    record = entry.certificate
    stored_data = await read_chain_and_versions(record.id)
    renewal = current_services().renewal.plans.describe_renewal(record)
    dns, http = get_effective_challenge(record, current_services().issuers)
    if wants_json():
        facts = certificate_to_json(record) | {"EffectiveDNSChallenge": dns, "EffectiveHTTPChallenge": http}
        host_entries = [
            {
                "host": host_report.report.host,
                "at": host_report.at,
                "version": host_report.report.version,
                "installed": deployment.installed,
                "use": deployment.use,
            }
            for host_report, deployment in current_services().hosts.catalogue.list_deployments(record.id)
        ]
        status = {"condition": entry.condition, "hosts": host_entries}
        from_storage = {"chain": stored_data.chain, "versions": stored_data.versions, "storage": stored_data.read_error}
        return json_response({**facts, "renewal": renewal, "attempts": attempts, **status, **from_storage})
    attempt_views = [format_attempt_for_template(attempt, current_services().clock.now()) for attempt in attempts]
    return await render_page(
        "certificates/detail.html",
        viewer,
        entry=replace(entry, health=make_health_adapter(viewer)(entry.health)),
        certificate=record,
        stored=stored_data,
        renewal=renewal,
        challenge=describe_challenge(dns, http),
        attempts=attempt_views,
        deployments=await query_deployments(viewer, entry, parse_page_request()),
        **_build_properties_context(viewer, entry, stored_data),
        **await _build_actions_context(
            viewer, entry, stored_data, is_ordering=bool(attempts and attempt_views[0]["running"])
        ),
        **_build_action_result_context(attempt_views),
    )


def _build_properties_context(viewer: Viewer, entry: CatalogueEntry, stored: StoredChainAndVersions) -> dict[str, Any]:
    """Return the template context for the certificate's properties, warnings and history."""
    services = current_services()
    record = entry.certificate
    is_from_private_ca = services.issuers.is_private_ca(record.actual_issuer)
    endpoints = list_certificate_endpoints(viewer, record.key)
    issuer_url = f"../api/v1/issuers/{quote(record.actual_issuer, safe='')}"
    return {
        "fingerprint": stored.chain[0].fingerprint if stored.chain else record.leaf_sha256,
        "revocation_gap": stored.versions[0].revocation_unknown if stored.versions else "",
        "additional_properties": [(field.label, getattr(record, field.name)) for field in ADDITIONAL_FIELDS],
        "is_private_ca": services.issuers.is_private_ca(record.next_issuer),
        "root_link": f"{issuer_url}/root.crt" if is_from_private_ca else "",
        "crl_link": f"{issuer_url}/crl.pem" if is_from_private_ca else "",
        "lifetime": CertificateLifetimeBar(format_certificate_title(record), entry.timeline)
        if entry.timeline
        else None,
        "key_host": services.orders.key_holders.find_host_name(record.key_token),
        "lifetime_notice": describe_shortened_lifetime(record),
        "renewal_wait": _format_renewal_rate_limit_wait(viewer, record),
        "lookalikes": services.access.owners.find_confusable_owners() if viewer.sees_all else {},
        "lookalike_names": services.certificates.actions.find_confusable_names(record, viewer.read_access),
        "shared_names": services.certificates.shared_names.names_shared_by_new_certificate(record.key),
        "pending_revocations": current_services().revocation.statuses.list_for_certificate(record),
        "manual_revocations": services.monitoring.alerts.follow_ups.list_for_certificate(
            FollowUpKind.MANUAL_REVOCATION, record
        ),
        "second_certificates": describe_second_certificates(viewer, record),
        "unmonitored_names": list_unmonitored_names(record, endpoints) if endpoints else (),
        "get_actor_purpose": services.access.tokens.get_actor_purpose,
        "renewal_test": None if viewer.public else services.orders.renewal_tests.get(record),
        "dane": services.features.tlsa.build_dane_summary(record),
        "earlier_versions": [
            version for version in distinct_valid_versions(stored.versions) if version.fingerprint != record.fingerprint
        ],
    }


async def _build_actions_context(
    viewer: Viewer, entry: CatalogueEntry, stored: StoredChainAndVersions, *, is_ordering: bool
) -> dict[str, Any]:
    """Return the template context for the buttons, the tabs and the installation guides.

    A certificate that is valid for both purposes gets the guides for clients if the URL has `usage=client`.
    """
    record = entry.certificate
    usages = stored.chain[0].usages if stored.chain else ()
    is_client_only = is_client_only_chain(stored.chain)
    has_both_purposes = "client auth" in usages and "server auth" in usages
    prefers_client = has_both_purposes and parse_query(CertificatePageQuery).usage == CertificatePurpose.CLIENT
    is_for_clients = is_client_only or prefers_client
    permitted = list_permitted_certificate_actions(viewer, entry, is_ordering=is_ordering)
    cause, fix = await diagnose_certificate(
        current_services().monitoring.alerts.collector, entry, current_services().clock.now()
    )
    cause_action = find_cause_action(viewer, fix)
    step = find_first_permitted_step(fix, permitted, can_fix_cause=cause_action is not None)
    endpoint = current_server_endpoint()
    installation = None
    if permitted.download and is_installable(record):
        installation = build_target_choice(
            record,
            parse_query(CertificatePageQuery).target,
            may_enroll=permitted.add_host,
            is_for_clients=is_for_clients,
            has_hosts=bool(entry.deployment.total_hosts),
        )
    is_to_be_revoked = bool(stored.versions and stored.versions[0].unrevoked)
    default_action = "install" if installation and awaits_installation(entry) and not is_to_be_revoked else ""
    usage = CertificatePurpose.CLIENT if prefers_client else ""
    other_usage = "" if prefers_client else CertificatePurpose.CLIENT
    other_purpose_link = build_certificate_page_url(record, tab="installation", usage=other_usage)
    purpose_label = "Server and client" if has_both_purposes else ""
    return {
        "permitted": permitted,
        "cause": describe_renewal_cause(viewer, entry, cause) if cause else None,
        "cause_action": cause_action,
        "offers_dismissal": permitted.dismiss and FixStep.DISMISS in fix.steps,
        "version_warnings": [warning for warning in stored.warnings if warning != EXPIRED_VERSION_WARNING],
        "primary_action": step.name.lower() if step else default_action,
        "is_ordering": is_ordering,
        "tab": _get_selected_tab(has_installation=bool(installation)),
        "tab_links": {tab: build_certificate_page_url(record, tab=tab, usage=usage) for tab in _TABS},
        "installation": installation,
        "offers_sync": installation is not None and can_offer_sync(viewer, record, installation.selected),
        "sharing_advice": explain_unshareable(record),
        "endpoint": endpoint,
        "is_client_only": is_client_only,
        "is_for_clients": is_for_clients,
        "purpose_label": "Client (mutual TLS)" if is_client_only else purpose_label,
        "other_purpose_link": other_purpose_link if has_both_purposes else "",
    }


def _get_selected_tab(*, has_installation: bool) -> str:
    """Return the tab that the URL asks for. An `offset` selects a page of hosts, also without a `tab`."""
    tab = parse_query(CertificatePageQuery).tab or ("deployments" if "offset" in dict(list_sent_parameters()) else "")
    is_available = tab in _TABS and (has_installation or tab != "installation")
    return tab if is_available else "overview"


def _format_renewal_rate_limit_wait(viewer: Viewer, certificate: Certificate) -> str:
    """Return how long the rate limit keeps the viewer from renewing, such as `48 minutes`; empty if it does not."""
    if viewer.admin:
        return ""
    seconds = current_services().limits.rate_limits.seconds_until_renewal(
        viewer.get_acting_token(certificate.owner), certificate
    )
    return format_approximate_duration(seconds) if seconds else ""


async def _render_requested_or_deleted_certificate(
    viewer: Viewer, certificate_id: CertificateId, attempts: Sequence[Mapping[str, Any]]
) -> Response:
    deleted = None
    storage_error = None
    is_running = bool(attempts) and attempts[0].get("outcome") == RUNNING
    try:
        deleted = None if is_running or wants_json() else await find_restorable_certificate(viewer, certificate_id)
    except StorageUnavailable as error:
        storage_error = error
    if not attempts and deleted is None:
        raise storage_error or CertificateNotFound(
            current_services().certificates.actions.resolve_id(certificate_id).key
        )
    if wants_json():
        id_fields = {
            "owner": certificate_id.owner,
            "issuer": certificate_id.issuer,
            "domain": certificate_id.domain,
            "name": certificate_id.name,
        }
        return json_response({**{name: value for name, value in id_fields.items() if value}, "attempts": attempts})
    newest = None
    now = current_services().clock.now()
    with suppress(ValueError):  # written by a node of another version
        newest = attempt_from_json(attempts[0]) if attempts else None
    attempt_views = [format_attempt_for_template(attempt, now) for attempt in attempts]
    find_files = current_services().renewability.find_defining_files
    condition = evaluate_failed_request(newest, now, find_files(newest.request)) if newest else None
    cause_action = None
    if newest and newest.request and condition:
        case = CertificateCase(id=certificate_id, has_certificate=False, about=newest.request, condition=condition)
        cause_action = find_cause_action(
            viewer, CertificateFixes(current_services().monitoring.alerts.collector).choose(case)
        )
    return await render_page(
        "certificates/unissued.html",
        viewer,
        certificate_id=certificate_id,
        deleted=deleted,
        storage_error=storage_error,
        title=format_certificate_title(
            (deleted and deleted.certificate) or (newest and newest.request) or certificate_id
        ),
        attempts=attempt_views,
        condition=condition,
        cause_action=cause_action,
        **_build_action_result_context(attempt_views),
        retry_link=build_retry_request_url(certificate_id)
        if attempts and viewer.can_change_certificate(Scope.CREATE, certificate_id)
        else "",
    )


def _build_action_result_context(attempts: Sequence[Mapping[str, Any]]) -> Mapping[str, Any]:
    """Return the template context that reports the result of the user's last action, once its attempt has ended."""
    flash_key = parse_query(CommonPageQuery).flash
    if flash_key not in _PENDING_ISSUANCE_FLASH_KEYS or not attempts or attempts[0]["running"]:
        return {"renewal_just_failed": False}
    failed = attempts[0]["failed"]
    return {
        "flash_message": "" if failed else _ISSUED_MESSAGE,
        "renewal_just_failed": failed and flash_key == "renewing",
    }


@form_page(routes, "certificate-revoke-earlier")
async def show_revoke_earlier_versions_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask for confirmation before the earlier versions of a certificate are revoked."""
    certificate = await get_authorized_certificate(viewer, form, Scope.UPDATE)
    impact = await current_services().impact.analyze_certificate(
        certificate, ImpactAction.REVOKE_EARLIER, viewer.read_access
    )
    return await render_page(
        "certificates/revoke_earlier.html", viewer, certificate=certificate, impact=impact, failure=error
    )


@show_revoke_earlier_versions_form.on_submit("certificate.revoke")
async def submit_revoke_earlier_versions(viewer: Viewer, form: Form) -> Response:
    """Revoke the earlier versions of the certificate at their CAs."""
    certificate = await get_authorized_certificate(viewer, form, Scope.UPDATE)
    form.require_typed_confirmation(format_certificate_title(certificate))
    await current_services().certificates.deletion.revoke_replaced_versions(
        certificate.id, None if viewer.admin else viewer.get_acting_token(certificate.owner)
    )
    return redirect_to(build_certificate_page_url(certificate.id, tab="history", flash="earlier-revoked"))


@form_handler(routes, "certificate-renew", "certificate.renew")
async def submit_renew_certificate(viewer: Viewer, form: Form) -> Response:
    """Start renewing the certificate, and go to its page. If the version check finds a flaw, ask the viewer first."""
    services = current_services()
    certificate = await get_authorized_certificate(viewer, form, Scope.UPDATE)
    caller = None if viewer.admin else viewer.get_acting_token(certificate.owner)
    current_request().changes_only_memory = True
    preview = await services.renewal_previewer.preview(caller, certificate, preflight=False)
    is_retry = form.is_checked("retry") and not preview.needs_confirmation
    impact = None if is_retry else preview.impact
    if impact is not None:
        try:
            require_confirmed_impact(form, impact)
        except ImpactNotConfirmed as error:
            return await render_page(
                "certificates/renew.html", viewer, certificate=certificate, preview=preview, digest=error.digest
            )
    renewed_id = await services.certificates.actions.begin_renewal(
        caller, certificate.id, allow_in_use=impact is not None
    )
    return redirect_to(build_certificate_page_url(renewed_id, flash="renewing"))


@form_handler(routes, "certificate-pause", "certificate.pause")
async def submit_pause_renewal(viewer: Viewer, form: Form) -> Response:
    """Pause the certificate's automatic renewal, and go to its page."""
    return await _set_renewal_paused(viewer, form, paused=True)


@form_handler(routes, "certificate-resume", "certificate.resume")
async def submit_resume_renewal(viewer: Viewer, form: Form) -> Response:
    """Resume the certificate's automatic renewal, and go to its page."""
    return await _set_renewal_paused(viewer, form, paused=False)


async def _set_renewal_paused(viewer: Viewer, form: Form, *, paused: bool) -> Response:
    certificate = await get_authorized_certificate(viewer, form, Scope.UPDATE)
    caller = None if viewer.admin else viewer.get_acting_token(certificate.owner)
    await current_services().certificates.actions.set_renewal_paused(caller, certificate.id, paused=paused)
    flash = "renewal-paused" if paused else "renewal-resumed"
    return redirect_to(build_certificate_page_url(certificate.id, flash=flash))


@form_handler(routes, "certificate-renew-check", any_node=True)
async def show_renewal_check(viewer: Viewer, form: Form) -> Response:
    """Test the renewal without an order, and show the results."""
    certificate = await get_authorized_certificate(viewer, form, Scope.UPDATE)
    caller = None if viewer.admin else viewer.get_acting_token(certificate.owner)
    services = current_services()
    certificate = services.certificates.actions.get_for_change(certificate.id, caller)
    preview = await services.renewal_previewer.preview(caller, certificate, preflight=True)
    return await render_page("certificates/renewal_check.html", viewer, certificate=certificate, preview=preview)


class RestorableCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """A deleted certificate that can be restored.

    `by` is who deleted it, or empty if that is unknown.
    """

    certificate: Certificate | None
    deletion_id: str
    is_revoked: bool
    may_restore: bool
    by: str
    at: datetime | None


async def find_restorable_certificate(viewer: Viewer, certificate_id: CertificateId) -> RestorableCertificate | None:
    """Return the last deleted certificate with an ID, or None. Raises StorageUnavailable."""
    if viewer.public:
        return None
    # InvalidRequest: the ID can't be a storage path. Earlier releases recorded failed attempts under such IDs.
    with suppress(InvalidRequest, StorageDenied), limit_storage_wait():
        stored_id = current_services().certificates.actions.resolve_id(certificate_id)
        entries = await current_services().certificates.deleted.find_restorable(stored_id, viewer.read_access)
        if not entries:
            return None
        deletion = hide_earlier_team_history(viewer, entries[0]).deletion
        return RestorableCertificate(
            certificate=entries[0].certificate,
            deletion_id=entries[0].deletion_id,
            is_revoked=bool(entries[0].revoked),
            may_restore=may_restore_certificate(viewer, certificate_id.owner, entries[0].certificate),
            by=(deletion.purpose or deletion.actor.removeprefix("oidc ")) if deletion else "",
            at=parse_timestamp(deletion.at) if deletion else None,
        )
    return None
