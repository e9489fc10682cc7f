"""Routes for a leaked key and for a host that must lose its access. The web UI uses the same two actions."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import msgspec
from quart import Blueprint, Response

from acme_manager.common.errors import Conflict, InvalidRequest
from acme_manager.domain.access.token import Scope
from acme_manager.domain.audit.subjects import build_owned_subject
from acme_manager.domain.bulk_operations.operation import BulkOperation
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.request_bodies import LockOutParams, ReplaceKeyParams
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.actions.access.owners import require_default_owner
from acme_manager.server.actions.access.permissions import authenticate_api_caller
from acme_manager.server.actions.certificates.key_compromise import (
    determine_who_generates_key,
    execute_host_lock_out,
    parse_permanent_revocation_reason,
    start_key_replacement,
    wait_for_lock_out_data,
)
from acme_manager.server.api.certificates.ownership import OwnerQuery, parse_optional_owner
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import (
    API_KEY_SCHEME,
    BEARER_SCHEME,
    IMPACT_PREVIEW,
    OWN_PREVIEW,
    WRITE_PROBLEMS,
    describe_route,
)
from acme_manager.server.http_server.requests.auth import describe_admin_route, require_scope, require_token_or_api_key
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.services.features.bulk_operations.progress import KeyReaderToken
from acme_manager.server.services.hosts.access.inspector import LockOutPlan
from acme_manager.server.services.impact.model import Impact

routes = Blueprint("emergencies", __name__, url_prefix="/api/v1")


class KeyReplacementResponse(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A key replacement that has started.

    - `operation`: the ID of the bulk operation that replaces the key.
    - `old_serial`: the serial number that will be revoked.
    - `key_generated_by`: who generates the new key. For `host`, a host without an agent must send a new CSR.
    - `awaits_csr`: if true, the server has asked the host's agent for a CSR, and orders as soon as the agent answers.
    - `imported`: if true, you have to import a certificate with a new key, and revoke the old certificate at its CA.
    - `readers`: the tokens that can read the new key, or the token that sends its CSR. Only shown to the admin API key.
    """

    operation: str
    old_serial: str
    key_generated_by: Literal["server", "host", "acme_client"]
    awaits_csr: bool = False
    imported: bool = False
    readers: list[KeyReaderToken] = []


class LockedOutToken(msgspec.Struct, frozen=True, kw_only=True):
    """A token that the lock-out of a host revokes. `shared_with` lists other hosts that use the same token."""

    id: str
    purpose: str
    shared_with: list[str]


class LockedOutCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate that the lock-out of a host revokes. `shared_with` lists other hosts and clients that use it.

    With the `action` `revoke`, the certificate is also deleted. With `replace`, the other hosts first get a new
    certificate with a new key. `deleted` is true for a certificate that was deleted earlier, and is still valid.
    If `imported` is true, the server can't perform the action: revoke the certificate at its CA.
    """

    key: str
    serial: str
    action: Literal["revoke", "replace"]
    deleted: bool
    imported: bool
    shared_with: list[str]


class HostLockOutResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The tokens and certificates that the lock-out of a host revokes.

    `operations` are the IDs of the bulk operations that revoke the certificates. `not_revoked` has the keys of other
    valid certificates that the tokens have requested, and that no host reports. `canceled_csrs` has the keys of the
    imported certificates whose pending CSRs are canceled, because the host may have their private keys.
    `impact` is the effect on other hosts, clients and endpoints; only a preview has this field.
    """

    tokens: list[LockedOutToken]
    certificates: list[LockedOutCertificate]
    operations: list[str]
    not_revoked: list[str]
    canceled_csrs: list[str]
    impact: Impact | msgspec.UnsetType = msgspec.UNSET


@routes.post("/certificate/replace-key")
@describe_route(
    {202: KeyReplacementResponse},
    body=ReplaceKeyParams,
    query=OwnerQuery,
    security=(BEARER_SCHEME, API_KEY_SCHEME),
    problems=(*WRITE_PROBLEMS, 403, 404, 409, 429),
    preview=IMPACT_PREVIEW,
)
@runs_on_leader("certificate.replace_key")
async def replace_key() -> Response:
    """Replace the private key of a certificate.

    Reissues the certificate with a new key, then revokes the old certificate and its predecessors from earlier
    renewals. If an agent generated the old key, the agent generates the new key. The token's rate limit does not apply,
    but with a token, each certificate's key can be replaced at most five times a day. Requires the scope `update`, or
    the admin API key.
    """
    caller = require_token_or_api_key()
    params = await read_json_body(ReplaceKeyParams, strict=True)
    query_owner = parse_optional_owner(authenticate_api_caller()) if parse_query(OwnerQuery).owner else ""
    if query_owner and params.owner not in {"", query_owner}:
        raise InvalidRequest("the query string and the body name different owners: remove one 'owner'", "owner")
    owner = caller.username if caller else params.owner or query_owner or require_default_owner()
    id = params.to_certificate_id(owner)
    current_request().set_audit_subject(id)
    if caller is not None:
        require_scope(caller, Scope.UPDATE)
        if params.end_tokens or params.owner not in {"", caller.username}:
            field = "end_tokens" if params.end_tokens else "owner"
            raise InvalidRequest(
                f"'{field}' requires the admin API key: remove the field, or authenticate with X-API-Key", field
            )
    await current_services().certificates.actions.wait_until_current(id)
    certificate = current_services().certificates.actions.get_for_change(id, caller)
    reason = parse_permanent_revocation_reason(params.reason)
    operation = await start_key_replacement(
        certificate, reason, params.end_tokens, is_rate_limited=caller is not None, revoke_now=params.revoke_now
    )
    readers = (
        await current_services().features.bulk.key_compromise.list_tokens_reading_new_key(certificate)
        if caller is None
        else ()
    )
    body = KeyReplacementResponse(
        operation=operation.id,
        old_serial=certificate.serial,
        key_generated_by=determine_who_generates_key(certificate),
        awaits_csr=bool(certificate.key_token),
        imported=certificate.imported,
        readers=list(readers),
    )
    return json_response(body, 202)


@routes.post("/hosts/lock-out")
@runs_on_leader("host.lock_out")
@describe_admin_route(
    {200: HostLockOutResponse, 202: HostLockOutResponse},
    body=LockOutParams,
    problems=(*WRITE_PROBLEMS, 403, 404, 409),
    preview=OWN_PREVIEW,
)
async def lock_out_host() -> Response:
    """Lock out a compromised host.

    Revokes the tokens that the host's agent has used, then starts revoking the host's certificates. If other hosts use
    one of these tokens, the response is 409 unless `revoke_shared_tokens` is true. With `preview`, nothing is changed,
    and the response lists the tokens and certificates that would be revoked.
    """
    params = await read_json_body(LockOutParams, strict=True)
    request = current_request()
    owner = params.owner or require_default_owner()
    request.set_audit_subject(build_owned_subject(ObjectKind.HOST, owner, params.host))
    reason = parse_permanent_revocation_reason(params.reason)
    await wait_for_lock_out_data()
    plan = await current_services().hosts.access.plan_lock_out(owner, params.host)
    if params.preview:
        request.skip_audit_as_unchanged()
        impact = await current_services().impact.analyze_lock_out(plan)
        return json_response(msgspec.structs.replace(await _build_lock_out_response(plan, ()), impact=impact))
    if plan.hosts_sharing_tokens and not params.revoke_shared_tokens:
        raise Conflict(
            f"nothing was revoked: '{params.host}' shares its token with "
            f"{format_truncated_name_list(plan.hosts_sharing_tokens)}, which would lose access too. Send "
            "'revoke_shared_tokens': true to revoke the token anyway, then give a new token to the other hosts that "
            "used it"
        )
    operations = await execute_host_lock_out(plan, reason)
    return json_response(await _build_lock_out_response(plan, operations), 202)


async def _build_lock_out_response(plan: LockOutPlan, operations: Sequence[BulkOperation]) -> HostLockOutResponse:
    tokens = [
        LockedOutToken(id=used.token.id, purpose=used.token.purpose, shared_with=list(used.shared_with))
        for used in plan.tokens
    ]
    certificates = [
        LockedOutCertificate(
            key=used.certificate.key,
            serial=used.certificate.serial,
            action="replace" if used.needs_key_replacement else "revoke",
            deleted=used.is_deleted,
            imported=used.certificate.imported,
            shared_with=list(used.shared_with),
        )
        for used in plan.certificates
    ]
    not_revoked = await current_services().hosts.access.list_other_requested_certificates(plan)
    return HostLockOutResponse(
        tokens=tokens,
        certificates=certificates,
        operations=[operation.id for operation in operations],
        not_revoked=[certificate.key for certificate in not_revoked],
        canceled_csrs=[id.key for id in plan.pending_csrs],
    )
