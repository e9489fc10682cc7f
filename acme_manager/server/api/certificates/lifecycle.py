"""`/api/v1/certificate`: request, update, read and delete certificates.

Administrators act for any owner, which they name in the query parameter `owner`. These routes give them no key.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import attrs
import msgspec
from quart import Blueprint, Response

from acme_manager.common.errors import (
    AccessDenied,
    ApprovalPending,
    CertificateNotFound,
    ConnectionUnencrypted,
    InvalidRequest,
    NotAuthenticated,
    OutcomeUnknown,
    Unavailable,
)
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.audit.actions import WITH_DELETION_DETAIL
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    CertificateParams,
    StoredCertificate,
    stored_certificate_to_json,
)
from acme_manager.domain.certificates.lifetime import describe_shortened_lifetime
from acme_manager.domain.hosts.event_stream import LIST_VERSION_HEADER
from acme_manager.domain.request_bodies import (
    CertificateEditParams,
    ManualRenewalParams,
    RenewParams,
    RestoreParams,
    RevokeDeletedParams,
    parse_revocation_reason,
)
from acme_manager.domain.text.go_json import append_json_members
from acme_manager.domain.versions.check import list_version_warnings
from acme_manager.server.actions.access.owners import check_new_owner
from acme_manager.server.actions.access.permissions import Viewer, authenticate_api_caller
from acme_manager.server.actions.certificates.cancellation import cancel_running_order
from acme_manager.server.actions.certificates.deleted import restore_deleted_certificate
from acme_manager.server.actions.certificates.listing import (
    CertificateListQuery,
    CertificateListRequest,
    CertificateListResponse,
    CertificateLookupQuery,
    encode_certificate_metadata,
)
from acme_manager.server.actions.certificates.private_keys import confirm_private_key_access, gets_key_with_certificate
from acme_manager.server.actions.certificates.rename import authorize_new_id
from acme_manager.server.api.access.queued_requests import (
    QueuedRequestResponse,
    QueueQuery,
    parse_queue_purpose,
    queue_or_refuse,
)
from acme_manager.server.api.certificates import default_revocation
from acme_manager.server.api.certificates.ownership import (
    OwnerQuery,
    authorize_and_set_request_owner,
    parse_certificate_lookup,
    parse_optional_owner,
)
from acme_manager.server.api.certificates.request_params import (
    authorize_and_read_new_request,
    authorize_and_read_params,
    set_request_certificate_names,
)
from acme_manager.server.api.certificates.schemas import (
    CertificateNameQuery,
    CertificateResponse,
    CreateCertificateQuery,
    DeleteCertificateByNameQuery,
    DeleteCertificateQuery,
    OrderAttemptListResponse,
)
from acme_manager.server.api.hosts.agent_exchange import compute_list_version, format_cluster_nodes_header
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import ANY_CALLER, IMPACT_PREVIEW, WRITE_PROBLEMS, Nothing, describe_route
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.plain_http import is_connection_protected, require_protected_connection
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.requests.request import (
    build_audit_origin,
    current_request,
    current_services,
    record_certificate_fetch,
)
from acme_manager.server.http_server.responses.json import (
    json_response,
    stream_encoded_json_list,
)
from acme_manager.server.services.certificate_store.versions import CertificateVersion
from acme_manager.server.services.certificates.new_certificates import certificate_id_from_params
from acme_manager.server.services.features.imports.orders import CsrStillPending
from acme_manager.server.services.impact.model import Impact

routes = Blueprint("certificates", __name__, url_prefix="/api/v1/certificate")


@routes.post("")
@describe_route(
    {201: CertificateResponse, 202: QueuedRequestResponse},
    body=CertificateParams,
    query=CreateCertificateQuery,
    security=ANY_CALLER,
    problems=(*WRITE_PROBLEMS, 403, 409, 429, 500),
)
@runs_on_leader("certificate.request")
async def create_certificate() -> Response:
    """Request a certificate.

    Waits until the CA has issued the certificate. Issuance continues if the caller disconnects. Meanwhile, an identical
    request waits for the same result, and a different request for the same certificate gets 429. Requires the scope
    `create`. You can omit `issuer` if an administrator has chosen a default issuer.
    """
    viewer, caller, params = await authorize_and_read_new_request()
    _check_connection_before_write(viewer, caller.username, is_key_on_server=not params.csr)
    if parse_query(CreateCertificateQuery).refuse_revoked_key:
        current_services().certificates.actions.reject_revoked_key(params.csr)
    purpose = parse_queue_purpose()
    if viewer.admin:
        check_new_owner(caller.username)
    try:
        stored = await current_services().certificates.actions.request(caller, params)
    except CsrStillPending:
        current_request().skip_audit_as_unchanged()
        raise
    except ApprovalPending as pending:
        return await queue_or_refuse(viewer, caller, params, pending, purpose=purpose)
    return await _build_write_response(stored, viewer, 201)


@routes.put("")
@describe_route(
    {200: CertificateResponse, 202: QueuedRequestResponse},
    body=CertificateEditParams,
    query=QueueQuery,
    security=ANY_CALLER,
    problems=(*WRITE_PROBLEMS, 403, 404, 409, 412, 429, 500),
)
@runs_on_leader("certificate.update")
async def update_certificate() -> Response:
    """Update a certificate.

    The certificate is reissued if the names, the issuer, the CSR or another part of its content changes. Otherwise only
    labels and renewal settings are updated. With `revoke`, the old certificate and all its still-valid predecessors are
    revoked after the new certificate is stored. With `If-Match`, the update fails with 412 unless the certificate still
    has that `ETag`. Requires the scope `update`.

    If the CA has not confirmed a revocation, the update still succeeds, and `still_valid` and `warnings` say so.

    An update that harms a holder other than the caller fails with 400, unless `allow_in_use` is true: the update loses
    a name in use, moves to a CA that clients may not trust, has a CSR for a key that the holder lacks, or exceeds what
    the holder's token allows. If an update removes names that any dependent may need, the response has an `impact`.

    With `moved_from`, the certificate gets its new ID together with its new version, and keeps its ID if the order
    fails. A token can only name a certificate without a name after a new primary domain, with `wildcard` for `*`.
    """
    viewer, caller, body = await authorize_and_read_params(CertificateEditParams, Scope.UPDATE)
    params = body.to_certificate_params()
    purpose = parse_queue_purpose()
    moved_from = await _authorize_moved_from(viewer, caller, body)
    audit_notes = []
    if await default_revocation.update_revokes_by_default(caller, params, moved_from):
        params = attrs.evolve(params, revoke=True)
        audit_notes.append(default_revocation.AUDIT_NOTE)
    certificate_id = moved_from or certificate_id_from_params(caller, params)
    previous = None
    with suppress(CertificateNotFound, InvalidRequest, Unavailable):  # the update reports the error, or waits
        previous = current_services().certificates.actions.get_metadata(certificate_id)
    has_agent_key = previous is not None and bool(previous.key_token)
    _check_connection_before_write(viewer, caller.username, is_key_on_server=not (params.csr or has_agent_key))
    try:
        updated = await current_services().certificates.actions.update(
            caller,
            params,
            versions=current_request().if_match_versions,
            on_changes=lambda summary: current_request().set_audit_detail("; ".join([*audit_notes, summary])),
            allow_in_use=body.allow_in_use,
            moved_from=moved_from,
        )
    except CsrStillPending:
        current_request().skip_audit_as_unchanged()
        raise
    except ApprovalPending as pending:
        edited = current_services().certificates.actions.get_metadata(certificate_id)
        return await queue_or_refuse(
            viewer, caller, params, pending, purpose=purpose, edited=edited, allow_in_use=body.allow_in_use
        )
    impact = None
    if previous is not None:
        names = [updated.certificate.domain, updated.certificate.san]
        try:
            impact = await current_services().update_impact.report_dropped_names(
                previous, names, caller, is_confirmed=body.allow_in_use, new_key=updated.certificate.key
            )
        except OutcomeUnknown:  # a crash would lose the alert about the dropped names
            raise
        except Unavailable:
            pass  # the update has succeeded
    earlier_versions = await _list_valid_earlier_versions(updated.certificate)
    notice = _format_still_valid_notice(updated.certificate.id, earlier_versions, "earlier version", '"revoke": true')
    is_unrevoked = params.revoke and any(version.unrevoked for version in earlier_versions)
    return await _build_write_response(updated, viewer, 200, notice, impact, [notice] if is_unrevoked else [])


async def _authorize_moved_from(viewer: Viewer, caller: Token, body: CertificateEditParams) -> CertificateId | None:
    """Return the ID that an update replaces. Return None if the ID stays, or if an earlier request has changed it."""
    if not body.moved_from:
        return None
    services = current_services().certificates
    old_id = services.actions.resolve_id(CertificateId.from_key(body.moved_from))
    new_id = services.actions.resolve_id(certificate_id_from_params(caller, body))
    if old_id.owner != caller.username:
        raise InvalidRequest(
            f"'moved_from' must be an ID of the owner '{caller.username}': write OWNER/NAME or OWNER/ISSUER/DOMAIN",
            "moved_from",
        )
    if old_id.key == new_id.key:
        return None
    await services.actions.wait_until_current(old_id)
    if services.former_ids.is_former_id(old_id):
        renamed = await services.former_ids.find_renamed(old_id)
        if renamed is not None and renamed.key == new_id.key:
            return None
    set_request_certificate_names(old_id.issuer, old_id.domain, old_id.name)
    current = services.actions.get_for_change(old_id, caller)
    current_request().set_audit_subject(current)
    authorize_new_id(viewer, current, body)
    return current.id


@routes.post("/renew")
@describe_route(
    {200: CertificateResponse},
    body=ManualRenewalParams,
    query=OwnerQuery,
    security=ANY_CALLER,
    problems=(*WRITE_PROBLEMS, 403, 404, 412, 429, 500),
)
@runs_on_leader("certificate.renew")
async def renew_certificate() -> Response:
    """Renew a certificate now.

    Reissues the certificate with the same settings, and waits for the result. A certificate that was requested with a
    CSR is renewed with that CSR. Otherwise the server generates a new key, unless the key is reused (`reuse_key`). The
    old certificate stays valid. Send the certificate's `ETag` in `If-Match` so that a repeated request does not renew
    twice. Requires the scope `update`.

    If the new certificate lacks a name in use, or comes from a CA that clients may not trust, the response has an
    `impact`.
    """
    viewer, caller, params = await authorize_and_read_params(ManualRenewalParams, Scope.UPDATE)
    certificates = current_services().certificates.actions
    if not is_connection_protected(current_request()):
        certificate_id = params.to_certificate_id(caller.username)
        await certificates.wait_until_current(certificate_id)
        current = certificates.get_metadata(certificate_id, viewer.read_access)
        _check_connection_before_write(viewer, caller.username, is_key_on_server=current.is_key_on_server)
    versions = current_request().if_match_versions
    previous = None
    with suppress(CertificateNotFound, InvalidRequest, Unavailable):  # the renewal reports the error, or waits
        previous = certificates.get_metadata(params.to_certificate_id(caller.username))
    if viewer.admin:
        renewed = await certificates.renew_for_administrator(
            params.to_certificate_id(caller.username), versions=versions, allow_in_use=params.allow_in_use
        )
    else:
        renewed = await certificates.renew_for_caller(
            caller, params, versions=versions, allow_in_use=params.allow_in_use
        )
    impact = None
    if previous is not None:
        with suppress(Unavailable):  # the renewal has succeeded
            impact = await current_services().update_impact.analyze_finished_renewal(previous, renewed.certificate)
    return await _build_write_response(renewed, viewer, 200, impact=impact)


@routes.post("/pause")
@describe_route(
    {204: Nothing}, body=RenewParams, query=OwnerQuery, security=ANY_CALLER, problems=(*WRITE_PROBLEMS, 403, 404, 412)
)
@runs_on_leader("certificate.pause")
async def pause_renewal() -> Response:
    """Pause the automatic renewal of a certificate.

    Sets `renewal_paused`, which edits and manual renewals keep. A revoked certificate is still replaced, and key
    replacements and bulk operations still apply. Requires the scope `update`.
    """
    return await _set_renewal_paused(paused=True)


@routes.post("/resume")
@describe_route(
    {204: Nothing}, body=RenewParams, query=OwnerQuery, security=ANY_CALLER, problems=(*WRITE_PROBLEMS, 403, 404, 412)
)
@runs_on_leader("certificate.resume")
async def resume_renewal() -> Response:
    """Resume the automatic renewal of a certificate.

    A renewal that is due starts at once. Requires the scope `update`.
    """
    return await _set_renewal_paused(paused=False)


async def _set_renewal_paused(*, paused: bool) -> Response:
    viewer = authenticate_api_caller()
    params = await read_json_body(RenewParams, strict=True)
    set_request_certificate_names(params.issuer, params.domain, params.name, include_empty=False)
    owner = authorize_and_set_request_owner(viewer, Scope.UPDATE)
    await current_services().certificates.actions.set_renewal_paused(
        None if viewer.admin else viewer.get_acting_token(owner),
        params.to_certificate_id(owner),
        paused=paused,
        versions=current_request().if_match_versions,
    )
    return Response(b"", 204)


@routes.post("/restore")
@describe_route(
    {200: CertificateResponse},
    body=RestoreParams,
    query=OwnerQuery,
    security=ANY_CALLER,
    problems=(*WRITE_PROBLEMS, 403, 404, 409, 429, 500),
)
@runs_on_leader("certificate.restore")
async def restore_certificate() -> Response:
    """Restore a deleted certificate.

    Restores the private key too, if the server generated the key. The server never had the key of a certificate that
    was requested with a CSR. A deleted certificate can be restored until the storage cleanup permanently removes it.
    Returns 409 if another certificate has taken the ID: send `new_name`. Requires the scope `delete`.

    A revoked client certificate of a private CA gets a new version, which also requires the scope `create`. Other
    revoked certificates can't be restored.
    """
    viewer, caller, params = await authorize_and_read_params(RestoreParams, Scope.DELETE)
    certificate_id = params.to_certificate_id(caller.username)
    if not is_connection_protected(current_request()):
        deleted = await current_services().certificates.restoration.find_selected(
            certificate_id, caller, deletion_id=params.deletion_id, new_name=params.new_name
        )
        _check_connection_before_write(viewer, caller.username, is_key_on_server=deleted.is_key_on_server)
    stored = await restore_deleted_certificate(
        viewer, certificate_id, deletion_id=params.deletion_id, new_name=params.new_name
    )
    return await _build_write_response(stored, viewer, 200)


@routes.post("/revoke-deleted")
@describe_route(
    {204: Nothing},
    body=RevokeDeletedParams,
    query=OwnerQuery,
    security=ANY_CALLER,
    problems=(*WRITE_PROBLEMS, 403, 404, 409, 429, 500),
    preview="GET /api/v1/certificates/deleted",
)
@runs_on_leader("certificate.revoke")
async def revoke_deleted_certificate() -> Response:
    """Revoke a deleted certificate.

    Revokes all valid versions of one deleted certificate. A certificate that has taken the ID stays valid. Requires the
    scope `delete`.
    """
    _, caller, params = await authorize_and_read_params(RevokeDeletedParams, Scope.DELETE)
    if not params.deletion_id:
        raise InvalidRequest("'deletion_id' is missing: take it from the list of deleted certificates", "deletion_id")
    revoked = await current_services().certificates.deletion.revoke_deleted(
        params.to_certificate_id(caller.username), params.deletion_id, caller, parse_revocation_reason(params.reason)
    )
    current_request().set_audit_subject(revoked)
    return Response(b"", 204)


@routes.post("/revoke-earlier")
@describe_route(
    {204: Nothing},
    body=RenewParams,
    query=OwnerQuery,
    security=ANY_CALLER,
    problems=(*WRITE_PROBLEMS, 403, 404, 409, 429, 500),
    preview=IMPACT_PREVIEW,
)
@runs_on_leader("certificate.revoke")
async def revoke_earlier_versions() -> Response:
    """Revoke the earlier versions of a certificate.

    Revokes the still-valid certificates that renewals and updates have replaced, with the reason `superseded`. The
    current certificate stays valid. The response header `Still-Valid`, if present, counts the imported versions, which
    the server can't revoke. The status is 503 while a revocation is pending, and 409 if the issuer of a version was
    deleted. Requires the scope `update`.
    """
    viewer, caller, params = await authorize_and_read_params(RenewParams, Scope.UPDATE)
    certificate_id = params.to_certificate_id(caller.username)
    await current_services().certificates.deletion.revoke_replaced_versions(certificate_id, viewer.token)
    response = Response(b"", 204)
    remaining_versions = await _list_valid_earlier_versions(
        current_services().certificates.actions.get_metadata(certificate_id)
    )
    imported_versions = list(filter(_is_imported, remaining_versions))
    if imported_versions:
        notice = _format_still_valid_notice(certificate_id, imported_versions, "earlier version", "")
        response.headers["Still-Valid"] = notice
    return response


@routes.post("/cancel-order")
@describe_route(
    {204: Nothing},
    body=RenewParams,
    query=OwnerQuery,
    security=ANY_CALLER,
    problems=(*WRITE_PROBLEMS, 403, 404, 409),
)
@runs_on_leader("certificate.cancel_order")
async def cancel_order() -> Response:
    """Cancel a running order.

    Removes the order's challenge responses. The current version stays, and is still renewed. Returns 409 if no order is
    running, or if the CA may already be issuing the certificate. Requires the scope `create` for a certificate's first
    order, and `update` for later orders.
    """
    scope = Scope.UPDATE if authenticate_api_caller().has_scope(Scope.UPDATE) else Scope.CREATE
    viewer, caller, params = await authorize_and_read_params(RenewParams, scope)
    await cancel_running_order(viewer, params.to_certificate_id(caller.username))
    return Response(b"", 204)


@routes.post("/dismiss")
@describe_route(
    {204: Nothing},
    body=RenewParams,
    query=OwnerQuery,
    security=ANY_CALLER,
    problems=(*WRITE_PROBLEMS, 403, 404, 409, 429),
)
@runs_on_leader("certificate.dismiss")
async def dismiss_failed_request() -> Response:
    """Dismiss a failed request.

    Removes the request's attempts and its alert. Returns 409 if the certificate exists, unless its latest attempt is
    a failed edit. Requires the scope `create`.
    """
    viewer, caller, params = await authorize_and_read_params(RenewParams, Scope.CREATE)
    certificate_id = params.to_certificate_id(caller.username)
    await current_services().certificates.deletion.dismiss_failed_request(certificate_id, viewer.write_access)
    return Response(b"", 204)


@routes.get("/metadata")
@describe_route(
    {200: CertificateListResponse}, query=CertificateListQuery, security=ANY_CALLER, problems=(400, 401, 403, 404, 503)
)
async def list_certificates() -> Response:
    """List certificates.

    Returns the metadata, without PEM data, of the certificates that the token can see. `renewal` says when and why each
    certificate will be renewed. With both `issuer` and `domain`, the request looks up one certificate, and returns 404
    if it does not exist. `versions=true` adds each certificate's stored history in `versions`, for at most 100
    certificates per request. The admin API key sees the certificates of all owners, unless `owner` is set.

    The response header `X-Total-Count` is the number of matches, and the header `Link` has the URLs of
    other pages (RFC 8288). Follow the `next` link, so that additions and deletions during paging don't make you skip a
    certificate. If you sort by a field that changes on renewal, such as the expiry date, a certificate that is renewed
    while you are paging can be missing from the results.

    The header `Cluster-Nodes` lists the URLs of all nodes. This header is empty if the server is behind a proxy, or if
    `ui.external_url` is set. A token's request without query parameters also gets the header `List-Version`: see
    GET `/api/v1/events`.
    """
    viewer = authenticate_api_caller()  # an agent that only reports discovered certificates needs its empty list
    owner = parse_optional_owner(viewer)
    access = CertificateAccessFilter(owner, own=True) if owner and viewer.sees_all else viewer.read_access
    parameters = parse_query(CertificateListQuery)
    query = CertificateListRequest(parameters)
    list_version = await compute_list_version(access, parameters)
    page = await query.select_page(current_services().certificates.actions, access)
    lines = encode_certificate_metadata(page.certificates, access, viewer.token.id if viewer.token else "")
    if query.versions:
        versions = await current_services().certificates.actions.list_versions_of_many(
            [certificate.id for certificate in page.certificates]
        )
        lines = (
            append_json_members(line, {"versions": history}) for line, history in zip(lines, versions, strict=True)
        )
    response = stream_encoded_json_list(lines)
    response.headers["X-Total-Count"] = str(page.total)
    response.headers["Cluster-Nodes"] = format_cluster_nodes_header()
    if list_version and list_version == await compute_list_version(access, parameters):  # no change in between
        response.headers[LIST_VERSION_HEADER] = list_version
    links = query.format_link_header(page)
    if links:
        response.headers["Link"] = links
    return response


@routes.get("/attempts")
@describe_route(
    {200: OrderAttemptListResponse},
    query=CertificateLookupQuery,
    security=ANY_CALLER,
    problems=(400, 401, 403, 404, 503),
)
async def list_attempts() -> Response:
    """Show the order history of a certificate.

    Specify `issuer` and `domain`, or `name`. Returns up to three of the most recent attempts to order the certificate
    within the last two weeks, newest first. An attempt in progress is included. Requires the scope `read`.
    """
    query = parse_query(CertificateLookupQuery)
    set_request_certificate_names(query.issuer, query.domain, query.name)
    viewer = authenticate_api_caller()
    certificate_id = parse_certificate_lookup(authorize_and_set_request_owner(viewer, Scope.READ))
    return json_response(current_services().certificates.actions.get_attempts(certificate_id, viewer.read_access))


@routes.get("/<issuer>/<domain>")
@describe_route(
    {200: CertificateResponse}, query=CertificateNameQuery, security=ANY_CALLER, problems=(400, 401, 403, 404, 500, 503)
)
async def read_certificate(issuer: str, domain: str) -> Response:
    """Read a certificate by issuer and domain.

    If the query parameter `name` is set, the certificate is looked up by that name instead. Requires the scope `read`.
    """
    return await _read_certificate_response(issuer, domain, parse_query(CertificateNameQuery).name)


@routes.get("/<name>")
@describe_route(
    {200: CertificateResponse}, query=OwnerQuery, security=ANY_CALLER, problems=(400, 401, 403, 404, 500, 503)
)
async def read_named_certificate(name: str) -> Response:
    """Read a certificate by name.

    Requires the scope `read`.
    """
    return await _read_certificate_response("", "", name)


@routes.delete("/<issuer>/<domain>")
@describe_route(
    {204: Nothing},
    query=DeleteCertificateByNameQuery,
    security=ANY_CALLER,
    problems=(*WRITE_PROBLEMS, 403, 404, 409, 412, 429, 500),
    preview=IMPACT_PREVIEW,
)
@runs_on_leader("certificate.delete")
async def delete_certificate(issuer: str, domain: str) -> Response:
    """Delete a certificate by issuer and domain.

    If the query parameter `name` is set, the certificate is looked up by that name instead. With `revoke=true`, the
    certificate and its still-valid predecessors (from earlier renewals) are revoked first, with the optional revocation
    `reason`. The response header `Still-Valid`, if present, counts the certificates among these that were not revoked
    and have not expired. Requires the scope `delete`.

    The status is 503 while the revocation of the current version is pending. The server then deletes the certificate
    as soon as the CA confirms.
    """
    return await _handle_certificate_deletion(issuer, domain, parse_query(CertificateNameQuery).name)


@routes.delete("/<name>")
@describe_route(
    {204: Nothing},
    query=DeleteCertificateQuery,
    security=ANY_CALLER,
    problems=(*WRITE_PROBLEMS, 403, 404, 409, 412, 429, 500),
    preview=IMPACT_PREVIEW,
)
@runs_on_leader("certificate.delete")
async def delete_named_certificate(name: str) -> Response:
    """Delete a certificate by name.

    With `revoke=true`, the certificate and its still-valid predecessors (from earlier renewals) are revoked first, with
    the optional revocation `reason`. The response header `Still-Valid`, if present, counts the certificates among these
    that were not revoked and have not expired. Requires the scope `delete`.

    The status is 503 while the revocation of the current version is pending. The server then deletes the certificate
    as soon as the CA confirms.
    """
    return await _handle_certificate_deletion("", "", name)


async def _read_certificate_response(issuer: str, domain: str, name: str) -> Response:
    set_request_certificate_names(issuer, domain, name)
    viewer = authenticate_api_caller()
    owner = authorize_and_set_request_owner(viewer, Scope.READ)
    stored = await current_services().certificates.actions.get(
        CertificateId(owner, issuer, domain, name), viewer.read_access
    )
    stored = await _authorize_private_key(stored, viewer)
    has_key = bool(stored.private_key) and current_request().method != "HEAD"
    record_certificate_fetch(stored.certificate, by=current_request().actor, is_copy=has_key)
    return _build_json_response(stored, 200)


async def _handle_certificate_deletion(issuer: str, domain: str, name: str) -> Response:
    set_request_certificate_names(issuer, domain, name)
    with suppress(InvalidRequest):  # reported after the authentication
        if parse_query(DeleteCertificateQuery).revoke:
            current_request().audit_action = "certificate.revoke"
            current_request().set_audit_detail(WITH_DELETION_DETAIL)
    viewer = authenticate_api_caller()
    caller = viewer.get_acting_token(authorize_and_set_request_owner(viewer, Scope.DELETE))
    query = parse_query(DeleteCertificateQuery)
    id = CertificateId(caller.username, issuer, domain, name)
    revoke = bool(query.revoke)
    audit_note = await default_revocation.explain_revocation_on_deletion(caller, id) if query.revoke is None else ""
    if audit_note:
        revoke = True
        current_request().audit_action = "certificate.revoke"
        current_request().set_audit_detail(f"{WITH_DELETION_DETAIL}; {audit_note}")
    reason = parse_revocation_reason(query.reason)
    if reason is not None and not revoke:
        raise InvalidRequest("'reason' is a revocation reason: add 'revoke=true', or remove 'reason'", "reason")
    certificates = current_services().certificates.actions
    versions_before: Sequence[CertificateVersion] = ()
    if not revoke:
        await certificates.wait_until_current(id)
        with suppress(CertificateNotFound):  # the deletion reports the reason
            current = certificates.get_metadata(id, viewer.read_access)
            versions_before = await certificates.list_valid_versions(current.id)  # deleting hides the newest version
    await current_services().certificates.deletion.delete(
        id,
        revoke=revoke,
        reason=reason,
        versions=current_request().if_match_versions,
        caller=caller,
        actor=current_request().actor,
        purpose=current_request().purpose,
    )
    response = Response(b"", 204)
    remaining_versions = versions_before or await certificates.list_valid_versions(id)
    notice = _format_still_valid_notice(certificates.resolve_id(id), remaining_versions, "version", "revoke=true")
    if notice:
        response.headers["Still-Valid"] = notice
    return response


async def _list_valid_earlier_versions(certificate: Certificate) -> list[CertificateVersion]:
    valid_versions = await current_services().certificates.actions.list_valid_versions(certificate.id)
    return [version for version in valid_versions if version.fingerprint != certificate.fingerprint]


def _is_imported(version: CertificateVersion) -> bool:
    return current_services().issuers.is_manual(version.issuer)


def _format_still_valid_notice(
    id: CertificateId, versions: Sequence[CertificateVersion], noun: str, revoke_option: str
) -> str:
    """Return a sentence about versions that are still valid, and how to revoke them; empty if there are none."""
    if not versions:
        return ""
    subject = f"1 {noun} is" if len(versions) == 1 else f"{len(versions)} {noun}s are"
    clauses = [f"{subject} still valid at the CA"]
    revocable = [version for version in versions if not _is_imported(version)]
    if not all(version.unrevoked for version in revocable):
        clauses.append(f"the same request with {revoke_option} revokes them")
    elif any(current_services().revocation.pending.is_open(id, version.serial) for version in revocable):
        clauses.append("the revocation is pending, and the server keeps retrying it")
    elif revocable:
        clauses.append("the CA has refused the revocation")
    if len(revocable) < len(versions):
        clauses.append("this server can't revoke imported versions, so revoke those versions at their CA")
    return "; ".join(clauses)


def _check_connection_before_write(viewer: Viewer, owner: str, *, is_key_on_server: bool) -> None:
    """Raise ConnectionUnencrypted if the response to a write would have a private key that can't be sent."""
    if is_key_on_server and gets_key_with_certificate(viewer, owner):
        require_protected_connection()


async def _authorize_private_key(stored: StoredCertificate, viewer: Viewer) -> StoredCertificate:
    """Return the certificate, with its private key only for the owner. Raises as `confirm_private_key_access` does."""
    if not (stored.private_key and gets_key_with_certificate(viewer, stored.certificate.owner)):
        return attrs.evolve(stored, private_key="")
    await confirm_private_key_access(viewer, stored.certificate)
    request = current_request()
    if request.method != "HEAD":
        services = current_services()
        services.certificate_audit.record_key_read(stored, build_audit_origin(request, services))
    return stored


async def _build_write_response(
    stored: StoredCertificate,
    viewer: Viewer,
    status: int,
    still_valid: str = "",
    impact: Impact | None = None,
    warnings: Sequence[str] = (),
) -> Response:
    """Return the result of a write. A token that has lost its rights during the write gets no private key."""
    try:
        stored = await _authorize_private_key(stored, viewer)
    except (NotAuthenticated, AccessDenied, ConnectionUnencrypted):
        stored = attrs.evolve(stored, private_key="")
    except Unavailable as error:
        raise OutcomeUnknown(
            f"the certificate was stored, but its private key can't be returned: {error}. Download the certificate "
            "instead of repeating the request"
        ) from error
    warnings = [*list_version_warnings(stored, current_services().clock.now()), *warnings]
    return _build_json_response(stored, status, still_valid, impact, warnings)


def _build_json_response(
    stored: StoredCertificate,
    status: int,
    still_valid: str = "",
    impact: Impact | None = None,
    warnings: Sequence[str] = (),
) -> Response:
    notices = {
        "still_valid": still_valid,
        "lifetime_notice": describe_shortened_lifetime(stored.certificate),
        "warnings": warnings,
        "impact": msgspec.to_builtins(impact),
    }
    response = json_response(
        stored_certificate_to_json(stored) | {name: notice for name, notice in notices.items() if notice}, status
    )
    response.set_etag(stored.certificate.version)
    return response
