"""The `/acme` routes for ACME clients. Any node answers; requests that change state run on the leader."""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from typing import Any

import msgspec
import trio
from quart import Blueprint, Response, abort, current_app

from acme_manager.common.build import locate_manual_page
from acme_manager.common.errors import CertificateNotFound, Unavailable
from acme_manager.common.ports.cluster import has_responsive_leader
from acme_manager.common.ports.issuance import IssuerMetadata
from acme_manager.common.util.concurrency import wait_for_condition
from acme_manager.domain.acme_server.client_behaviors import AcmeClientBehavior
from acme_manager.domain.audit.actions import CREATE_ORDER_ACTION, FINALIZE_ORDER_ACTION
from acme_manager.domain.audit.changes import describe_field_changes
from acme_manager.domain.certificates.certificate import CertificateId, StoredCertificate
from acme_manager.domain.certificates.issued import get_metadata_for_serial
from acme_manager.domain.certificates.names import Identifier, IdentifierType
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.renewal.directive import NO_REQUIREMENTS, RenewalRequirements
from acme_manager.domain.renewal.plan import EMPTY_RENEWAL_STATE, RenewalPlan, RenewalState
from acme_manager.domain.text.encoding import encode_base64url, parse_json_or_none
from acme_manager.domain.times import format_rfc3339, format_unix_milliseconds, to_unix_milliseconds
from acme_manager.server.acme_server.jws import parse_jws
from acme_manager.server.acme_server.lineage import (
    extract_authority_key_id,
    extract_serial_from_ari_id,
    leaf_matches_ari_id,
)
from acme_manager.server.acme_server.middleware import (
    LEADER_WAIT_SECONDS,
    VerifiedAcmeRequest,
    as_acme_endpoint,
    build_json_response,
    current_acme_server,
    current_client_behavior,
    format_audit_actor,
    record_account_token_use,
    require_signature,
    run_on_leader_with_retries,
)
from acme_manager.server.acme_server.ordering import parse_order_identifiers
from acme_manager.server.acme_server.problems import AcmeProblem
from acme_manager.server.acme_server.records import AcmeAccount, AcmeOrder, AcmeOrderStatus
from acme_manager.server.acme_server.registration import AcmeAccountActions
from acme_manager.server.acme_server.server import AcmeServer
from acme_manager.server.http_server.forwarding.forward import serve_on_leader
from acme_manager.server.http_server.middleware import with_audit_action
from acme_manager.server.http_server.requests.request import (
    HOP_HEADER,
    build_audit_origin,
    current_request,
    current_services,
    describe_client_address,
    get_throttling_source,
    record_certificate_fetch,
)
from acme_manager.server.http_server.responses.problems import has_unstripped_proxy_prefix
from acme_manager.server.services.activity.fetches import product_from_user_agent
from acme_manager.server.services.issuers.issuers import NO_ISSUER_MESSAGE

routes = Blueprint("acme", __name__, url_prefix="/acme")

_ORDER_RETRY_AFTER_SECONDS = "5"  # some clients poll an order only five times
_REPLICATION_TIMEOUT_SECONDS = 2.0  # for an order, or its certificate, to reach every node
_LEADER_POLL_SECONDS = 0.5
_ARI_RETRY_AFTER_SECONDS = "3600"


# --- resources that need no signature --------------------------------------------------------------------------------


@routes.post("/directory")
@routes.post("/<issuer>/directory")
@as_acme_endpoint
@require_signature
async def get_directory_signed(_request: VerifiedAcmeRequest, issuer: str = "") -> Response:
    """Return the directory to clients that sign all their requests (RFC 8555 section 6.3)."""
    return await _build_directory_response(issuer)


@routes.get("/directory")
@routes.get("/<issuer>/directory")
@as_acme_endpoint
async def get_directory(issuer: str = "") -> Response:
    """Return the ACME directory, which lists the URLs of all resources."""
    return await _build_directory_response(issuer)


async def _build_directory_response(issuer: str) -> Response:
    acme = current_acme_server()
    ca_metadata = await acme.ca_metadata.get_for_directory(_resolve_issuer_name(issuer), current_client_behavior())
    return build_json_response(build_directory_object(acme, issuer, ca_metadata))


@routes.route("/new-nonce", methods=["GET", "HEAD"])
@as_acme_endpoint
async def get_new_nonce() -> Response:
    """Return an empty response. The middleware adds a nonce to every response."""
    current_acme_server()
    return Response(b"", 200 if current_request().method == "HEAD" else 204)


@routes.post("/new-nonce")
@as_acme_endpoint
@require_signature
async def get_new_nonce_signed(_request: VerifiedAcmeRequest) -> Response:
    """Return a nonce to clients that sign all their requests."""
    return Response(b"", 204)


@routes.get("/renewal-info/<certificate_id>")
@as_acme_endpoint
async def get_renewal_info(certificate_id: str) -> Response:
    """Return when to renew a certificate (RFC 9773)."""
    state = current_acme_server().state
    now = current_services().clock.now()
    state.require_loaded()
    serial = extract_serial_from_ari_id(certificate_id)
    document = None
    record = await current_acme_server().serials.find_by_ari_id_strictly(certificate_id)
    status = state.serials.look_up(serial, authority=extract_authority_key_id(certificate_id))
    if status.revoked_until > to_unix_milliseconds(now):
        document = build_immediate_renewal_info(now)
    elif record is not None:
        certificate = get_metadata_for_serial(record, serial)  # the installed version, even if a newer one exists
        plan = current_services().renewal.plans.plan_renewal(certificate, now)
        renewal_state = state.get_renewal_state(certificate)
        document = build_renewal_info_object(plan, renewal_state, state.directives.get_requirements(certificate), now)
    elif serial:
        return await serve_on_leader(partial(_get_renewal_info_of_deleted_certificate, certificate_id))
    return _build_renewal_info_response(document)


async def _get_renewal_info_of_deleted_certificate(certificate_id: str) -> Response:
    """Answer for a certificate without a record: the leader knows the deleted certificates that are still valid."""
    now = current_services().clock.now()
    copies = await current_services().revocation.actions.find_by_serial(extract_serial_from_ari_id(certificate_id), ())
    stored = next(
        (copy.stored for copy in copies if copy.stored and leaf_matches_ari_id(copy.stored.cert, certificate_id)), None
    )
    if stored is None:
        return _build_renewal_info_response(None)
    plan = current_services().renewal.plans.plan_renewal(stored.certificate, now)
    return _build_renewal_info_response(build_renewal_info_object(plan, EMPTY_RENEWAL_STATE, NO_REQUIREMENTS, now))


def _build_renewal_info_response(document: dict[str, Any] | None) -> Response:
    if document is None:
        raise AcmeProblem(
            "malformed",
            "this server has no renewal information (ARI) for this certificate: renew it on the client's own schedule",
            status=404,
        )
    return build_json_response(document, Retry_After=_ARI_RETRY_AFTER_SECONDS)


def _resolve_issuer_name(name: str) -> str:
    issuer = name or current_acme_server().issuer
    if not issuer:
        raise AcmeProblem("malformed", NO_ISSUER_MESSAGE, status=404)
    if issuer not in current_services().issuers.names():
        raise AcmeProblem(
            "malformed",
            f"this server has no issuer '{issuer}': check the issuer name in the client's directory URL",
            status=404,
        )
    return issuer


@routes.get('/manual/<any("acme-server.md", "acme-clients.md"):page>')
@as_acme_endpoint
async def get_manual_page(page: str) -> Response:
    """Return a manual page as plain text: the user of a client may know no other address of this server."""
    return Response(locate_manual_page(f"deployment/{page}").read_bytes(), content_type="text/plain; charset=utf-8")


# --- accounts --------------------------------------------------------------------------------------------------------


@routes.post("/new-account")
@with_audit_action("acme_account.create")
@as_acme_endpoint
@run_on_leader_with_retries
@require_signature
async def register_account(request: VerifiedAcmeRequest) -> Response:
    """Register a client's key, or return the existing account with that key."""
    acme = current_acme_server()
    http_request = current_request()
    source = get_throttling_source()
    async with acme.tokens.track_change():
        account, created = await AcmeAccountActions(acme).register_account(
            request, http_request.headers.get("User-Agent", ""), source
        )
    http_request.owner = account.owner
    http_request.actor = format_audit_actor(account.id)
    record_account_token_use(account.id)
    if account.token:
        http_request.set_audit_subject(Ref(kind=ObjectKind.TOKEN, name=account.token))
        http_request.purpose = current_services().access.tokens.get_actor_purpose(f"token {account.token}")
    else:
        http_request.set_audit_subject(Ref(kind=ObjectKind.ACME_ACCOUNT, name=account.id))
    http_request.is_open_to_anonymous = not account.token
    if not created:
        http_request.skip_audit_as_unchanged()
    document = dict(build_account_object(acme, account))
    binding = request.required_payload.get("externalAccountBinding")
    if binding:  # part of this response only (RFC 8555 section 7.3.4)
        document["externalAccountBinding"] = binding
    return build_json_response(document, 201 if created else 200, Location=acme.build_url("account", account.id))


@routes.post("/account/<id>")
@with_audit_action("acme_account.update")
@as_acme_endpoint
async def get_or_update_account(id: str) -> Response:
    """Return an account, or update it if the request has a payload."""
    body = await current_request().read_body_bytes()
    has_payload = bool(parse_jws(parse_json_or_none(body)).document["payload"])
    handler = _update_account if has_payload else _read_account
    return await handler(id=id)


@require_signature
async def _read_account(request: VerifiedAcmeRequest, id: str) -> Response:
    current_request().skip_audit_as_unchanged()
    return _build_account_response(request, id)


@run_on_leader_with_retries
@require_signature
async def _update_account(request: VerifiedAcmeRequest, id: str) -> Response:
    _build_account_response(request, id)  # raises if the URL belongs to another account
    current_request().set_audit_subject(Ref(kind=ObjectKind.ACME_ACCOUNT, name=id))
    updated_account = await AcmeAccountActions(current_acme_server()).update_account(request)
    before, after = (
        {"status": account.status.value, "contact": account.contact}
        for account in (request.required_account, updated_account)
    )
    current_request().set_audit_detail(describe_field_changes(before, after))
    return _build_account_response(msgspec.structs.replace(request, account=updated_account), id)


def _build_account_response(request: VerifiedAcmeRequest, account_id: str) -> Response:
    if request.required_account.id != account_id:
        raise AcmeProblem(
            "unauthorized",
            "this URL belongs to a different ACME account: use the URL of the account that signs the request",
        )
    return build_json_response(
        build_account_object(current_acme_server(), request.required_account),
        Location=current_acme_server().build_url("account", account_id),
    )


@routes.post("/account/<id>/orders")
@as_acme_endpoint
@require_signature
async def list_account_orders(request: VerifiedAcmeRequest, id: str) -> Response:
    """Return the URLs of an account's orders from the last few days."""
    if request.required_account.id != id:
        raise AcmeProblem(
            "unauthorized",
            "this URL belongs to a different ACME account: use the URL of the account that signs the request",
        )
    return build_json_response(
        {
            "orders": [
                current_acme_server().build_url("order", order.id)
                for order in current_acme_server().orders.list_account_orders(id)
            ]
        }
    )


@routes.post("/key-change")
@with_audit_action("acme_account.change_key")
@as_acme_endpoint
@run_on_leader_with_retries
@require_signature
async def rotate_account_key(request: VerifiedAcmeRequest) -> Response:
    """Replace an account's key."""
    current_request().set_audit_subject(Ref(kind=ObjectKind.ACME_ACCOUNT, name=request.required_account.id))
    account = await AcmeAccountActions(current_acme_server()).rotate_account_key(request)
    return build_json_response(
        build_account_object(current_acme_server(), account),
        Location=current_acme_server().build_url("account", account.id),
    )


# --- orders ----------------------------------------------------------------------------------------------------------


@routes.post("/new-order")
@routes.post("/<issuer>/new-order")
@with_audit_action(CREATE_ORDER_ACTION)
@as_acme_endpoint
async def create_order(issuer: str = "") -> Response:
    """Create an order. All names that the account's token allows are authorized immediately."""
    current_request().set_audit_subject(Ref(kind=ObjectKind.ACME_ORDER, name=""))  # until the signature is verified
    current_request().audit_fields = {"issuer": issuer}
    return await _write_order_until_replicated(partial(_create_order_on_leader, issuer=issuer), AcmeOrderStatus.READY)


@run_on_leader_with_retries
@require_signature
async def _create_order_on_leader(request: VerifiedAcmeRequest, issuer: str) -> Response:
    client = product_from_user_agent(current_request().headers.get("User-Agent", ""))
    names = ""
    with suppress(AcmeProblem):  # `create_order` reports invalid names
        names = " ".join(name.value for name in parse_order_identifiers(request.required_payload.get("identifiers")))
    current_request().set_audit_subject(Ref(kind=ObjectKind.ACME_ORDER, name=names))
    current_request().audit_fields = {"names": names, "issuer": issuer}
    order = await current_acme_server().order_service.create_order(
        request.required_account,
        issuer and _resolve_issuer_name(issuer),
        request.required_payload,
        client=client,
        address=describe_client_address(),
    )
    current_request().set_audit_subject(order.audit_subject)
    current_request().audit_fields = order.audit_fields
    current_request().changes_only_memory = True
    return _build_order_response(order, 201)


@routes.post("/order/<id>")
@as_acme_endpoint
@require_signature
async def get_order(request: VerifiedAcmeRequest, id: str) -> Response:
    """Return an order. If it is processing, wait a limited time for its result."""
    order = await _require_own_order(request, id)
    client = current_client_behavior()
    needs_invalid_status = client.resumes_order_until_invalid and id in current_acme_server().orders.reported_failures
    raise_failure = not client.shows_order_error and not needs_invalid_status
    return await _respond_when_order_is_processed(order, raise_failure=raise_failure)


@routes.post("/order/<id>/finalize")
@with_audit_action(FINALIZE_ORDER_ACTION)
@as_acme_endpoint
async def finalize_order(id: str) -> Response:
    """Accept an order's CSR, and return the order after waiting a limited time for its result."""
    response = await _write_order_until_replicated(
        partial(_finalize_order_on_leader, id=id), AcmeOrderStatus.PROCESSING
    )
    order = await current_acme_server().orders.look_up_order(id)
    if response.status_code != 200 or order is None or HOP_HEADER in current_request().headers:
        return response
    return await _respond_when_order_is_processed(order, raise_failure=True)


@run_on_leader_with_retries
@require_signature
async def _finalize_order_on_leader(request: VerifiedAcmeRequest, id: str) -> Response:
    order = await _require_own_order(request, id)
    csr = request.required_payload.get("csr")
    current_request().set_audit_subject(order.audit_subject)
    current_request().audit_fields = order.audit_fields
    is_repeated = bool(order.finalized_at)
    order = await current_acme_server().order_service.finalize_order(
        request.required_account, order, csr, address=describe_client_address()
    )
    if is_repeated:
        current_request().skip_audit_as_unchanged()
    else:
        _audit_finalization(order)
    return _build_order_response(order)


def _audit_finalization(order: AcmeOrder) -> None:
    """Record the request now: the response may wait for the CA, but the entry must precede the issuance."""
    request = current_request()
    request.skip_audit_as_recorded()
    current_services().audit.record_action(
        action=FINALIZE_ORDER_ACTION,
        subject=order.audit_subject,
        status=200,
        **order.audit_fields,
        **build_audit_origin(request, current_services()).to_entry_fields(),
    )


async def _write_order_until_replicated(write: Callable[[], Awaitable[Response]], status: AcmeOrderStatus) -> Response:
    """Have the leader move an order to `status`, and return its response once this node has that change too.

    A leader may die after its response, but before any other node has the order. The next leader then has to repeat the
    write.
    """
    cluster = current_services().cluster
    orders = current_acme_server().orders
    deadline = trio.current_time() + LEADER_WAIT_SECONDS
    while True:
        leader = cluster.get_leader_name()
        response = await write()
        order_id = response.headers.get("Location", "").rpartition("/")[2]
        while response.status_code < 400 and trio.current_time() < deadline:
            order = await orders.look_up_order(order_id)
            if order is not None and (order.finalized_at or status is AcmeOrderStatus.READY):
                if (
                    status is AcmeOrderStatus.READY
                    and cluster.is_leader()
                    and HOP_HEADER not in current_request().headers
                ):
                    # This node may die, and the client continue at another.
                    with trio.move_on_after(_REPLICATION_TIMEOUT_SECONDS):
                        await cluster.wait_until_replicated()
                return response
            if cluster.get_leader_name() not in {leader, None}:
                break
            await orders.wait_for_order_change(order_id, _LEADER_POLL_SECONDS)
        else:
            return response


async def _respond_when_order_is_processed(order: AcmeOrder, *, raise_failure: bool) -> Response:
    """Return an order once it is processed, or after `longest_wait`, which saves clients dozens of polls.

    With `raise_failure`, raise the error of a failed order instead of returning the order as `invalid`.
    """
    request = current_request()
    started_at = trio.current_time()
    order = await current_acme_server().orders.wait_until_processed(order, current_acme_server().config.longest_wait)
    request.long_poll_seconds = trio.current_time() - started_at
    if order.error is not None and raise_failure:
        current_acme_server().orders.reported_failures.add(order.id)
        raise order.error.to_non_retryable_problem()
    return _build_order_response(order)


def _build_order_response(order: AcmeOrder, status: int = 200) -> Response:
    # Clients built on Go's library expect `Location` in the finalize response too.
    acme = current_acme_server()
    document = build_order_object(acme, order, current_client_behavior())
    response = build_json_response(document, status, Location=acme.build_url("order", order.id))
    if order.status is AcmeOrderStatus.PROCESSING:
        response.headers["Retry-After"] = _ORDER_RETRY_AFTER_SECONDS
    return response


async def _require_own_order(request: VerifiedAcmeRequest, order_id: str, authorization_index: int = 0) -> AcmeOrder:
    """Return the sender's order if it has an authorization at that index. Raises AcmeProblem, Unavailable."""
    order = await current_acme_server().orders.wait_for_order(
        order_id,
        _REPLICATION_TIMEOUT_SECONDS if has_responsive_leader(current_services().cluster) else LEADER_WAIT_SECONDS,
    )
    if order is None and current_acme_server().orders.may_be_incomplete:
        raise Unavailable("this node can't look up the order, because it has no leader or is stopping: try again")
    if order is None:
        raise AcmeProblem(
            "malformed",
            "the order does not exist or has expired: run the client again to create a new order",
            status=404,
        )
    if order.account != request.required_account.id:
        raise AcmeProblem(
            "unauthorized", "this order belongs to a different ACME account: create a new order with your own account"
        )
    if authorization_index >= len(order.names):
        raise AcmeProblem(
            "malformed", "the authorization does not exist: use a URL from the order's 'authorizations'", status=404
        )
    return order


@routes.post("/order/<id>/certificate")
@as_acme_endpoint
@require_signature
async def download_certificate(request: VerifiedAcmeRequest, id: str) -> Response:
    """Return the certificate of an order, with its chain."""
    order = await _require_own_order(request, id)
    if order.status is AcmeOrderStatus.READY:  # another node may have just received the CSR
        await current_acme_server().orders.wait_for_order_change(id, _REPLICATION_TIMEOUT_SECONDS)
    # Another node may have reported the order as valid, and died since.
    order = await current_acme_server().orders.wait_until_processed(order, LEADER_WAIT_SECONDS)
    current_acme_server().order_service.require_authorized_token(request.required_account)
    if order.status is AcmeOrderStatus.PROCESSING:
        raise Unavailable("this node does not have the order's certificate yet: try again")
    stored = await _load_certificate_of_order(order)
    record_certificate_fetch(stored.certificate, by=f"ACME account {order.account}")
    chain = "".join(f"{part.strip()}\n" for part in (stored.cert, stored.ca_issuer) if part.strip())
    return Response(chain.encode(), content_type="application/pem-certificate-chain")


async def _load_certificate_of_order(order: AcmeOrder) -> StoredCertificate:
    """Return the certificate that an order produced, even if it has been renewed since. Raises AcmeProblem."""
    certificate_id = CertificateId.from_key(order.certificate)
    certificates = current_services().certificates.actions
    if not order.serial:
        raise AcmeProblem(
            "orderNotReady",
            "this order has no certificate: download the certificate only after the order's status is 'valid'",
        )
    certificate_table = current_acme_server().state.certificates  # may lag behind the order's result
    await wait_for_condition(
        partial(certificate_table.get, order.certificate), certificate_table.watch_changes, _REPLICATION_TIMEOUT_SECONDS
    )
    with suppress(CertificateNotFound):
        stored = await certificates.get(certificate_id)
        if stored.certificate.serial == order.serial:
            return stored
        for version in await certificates.list_versions(certificate_id):
            if version.serial == order.serial:
                return await certificates.get_version(certificate_id, version.version)
    raise AcmeProblem("malformed", "this certificate was revoked or deleted: create a new order", status=404)


@routes.post("/authz/<order_id>/<int:number>")
@as_acme_endpoint
@require_signature
async def get_authorization(request: VerifiedAcmeRequest, order_id: str, number: int) -> Response:
    """Return an authorization. Deactivating it has no effect: the next order would be authorized again."""
    order = await _require_own_order(request, order_id, number)
    document = dict(build_authorization_object(current_acme_server(), order, number))
    if request.payload and request.payload.get("status") == "deactivated":
        document["status"] = "deactivated"
    return build_json_response(document)


@routes.post("/challenge/<order_id>/<int:number>/<kind>")
@as_acme_endpoint
@require_signature
async def get_challenge(request: VerifiedAcmeRequest, order_id: str, number: int, kind: str) -> Response:
    """Return a challenge, which is already valid; some clients answer it nevertheless."""
    order = await _require_own_order(request, order_id, number)
    response = build_json_response(build_challenge_object(current_acme_server(), order, number, kind))
    response.headers.add("Link", f'<{current_acme_server().build_url("authz", order_id, str(number))}>;rel="up"')
    return response


@routes.post("/revoke-cert")
@with_audit_action("certificate.revoke")
@as_acme_endpoint
@run_on_leader_with_retries
@require_signature
async def revoke_certificate(request: VerifiedAcmeRequest) -> Response:
    """Revoke a certificate, for an account or with the certificate's own key."""
    revoked = await current_acme_server().revocations.revoke_certificate(
        request.required_payload, request.account, request.key, on_found=partial(_audit_revocation_attempt, request)
    )
    _audit_completed_revocation(CertificateId.from_key(revoked))
    return Response(b"", 200)


def _audit_revocation_attempt(request: VerifiedAcmeRequest, certificate_id: CertificateId, serial: str) -> None:
    """Describe a revocation that may still be refused in the request's audit entry."""
    http_request = current_request()
    http_request.set_audit_detail(f"requested serial: {serial}")
    if request.account is None:
        http_request.actor = "holder of the certificate's private key"
    if http_request.owner in {"", certificate_id.owner}:  # an owner must not learn the IDs of other owners
        http_request.set_audit_subject(certificate_id)


def _audit_completed_revocation(certificate_id: CertificateId) -> None:
    """Replace the description of the attempt. The revocation itself adds the serial number and the reason."""
    current_request().set_audit_subject(certificate_id)
    current_request().set_audit_detail("")


# --- everything else -------------------------------------------------------------------------------------------------


@routes.route("/<path:rest>", methods=["GET", "POST", "PUT", "PATCH", "DELETE"])
@as_acme_endpoint
async def reject_unknown_resource(rest: str) -> Response:
    """Answer an unknown URL or a wrong method with an ACME problem."""
    if has_unstripped_proxy_prefix(current_request().path):
        abort(404)  # `/acme` may also be a proxy's path to this server
    current_acme_server()
    post_endpoint = current_app.url_map.bind("").match(f"/acme/{rest}", "POST")[0]
    if post_endpoint != current_request().endpoint:
        message = (
            "this ACME resource only accepts signed POST requests; use POST-as-GET to read it (RFC 8555 section 6.3)"
        )
        raise AcmeProblem("malformed", message, status=405, headers={"Allow": "POST"})
    raise AcmeProblem(
        "malformed",
        "there is no ACME resource at this URL: configure the client with the directory URL, which ends in "
        "/acme/directory",
        status=404,
    )


# --- the protocol's objects (RFC 8555 section 7.1): each rule here keeps some client from failing --------------------

_MIN_RENEWAL_WINDOW = timedelta(minutes=1)


def build_directory_object(server: AcmeServer, issuer: str, ca_metadata: IssuerMetadata) -> Mapping[str, Any]:
    """Return the directory of an issuer, or of the default issuer if `issuer` is empty.

    There are no terms of service that clients must accept.
    """
    issuer_path = (issuer,) if issuer else ()
    website = server.settings.config.ui.external_url
    meta = {
        "externalAccountRequired": not server.config.approval,  # if true, some clients don't even try without EAB
        "website": website,
        "caaIdentities": list(ca_metadata.caa_identities),
        "profiles": dict(ca_metadata.profiles),
    }
    return {
        "newNonce": server.build_url("new-nonce"),
        "newAccount": server.build_url("new-account"),
        "newOrder": server.build_url(*issuer_path, "new-order"),
        "revokeCert": server.build_url("revoke-cert"),
        "keyChange": server.build_url("key-change"),
        "renewalInfo": server.build_url("renewal-info"),
        "meta": {name: value for name, value in meta.items() if value},
    }


def build_account_object(server: AcmeServer, account: AcmeAccount) -> Mapping[str, Any]:
    """Return the ACME account object (RFC 8555 section 7.1.2)."""
    orders_url = server.build_url("account", account.id, "orders")
    return {"status": account.status.value, "contact": list(account.contact), "orders": orders_url}


def build_order_object(server: AcmeServer, order: AcmeOrder, client: AcmeClientBehavior) -> Mapping[str, Any]:
    """Return the complete ACME order object.

    `certificate` is set only once the certificate exists, because some clients take that field as the end of the order.
    """
    document: dict[str, Any] = {
        "status": order.status.value,
        "expires": format_unix_milliseconds(order.expires_at),
        "identifiers": [_build_identifier_object(identifier) for identifier in order.identifiers],
        "authorizations": [server.build_url("authz", order.id, str(index)) for index in range(len(order.names))],
        "finalize": server.build_url("order", order.id, "finalize"),
    }
    if order.status is AcmeOrderStatus.PROCESSING and client.abandons_processing_order:
        document["status"] = "pending"
    if order.profile:
        document["profile"] = order.profile
    if order.replaces:
        document["replaces"] = order.replaces
    if order.granted_not_after:
        document["notAfter"] = format_unix_milliseconds(order.granted_not_after)
    if order.status is AcmeOrderStatus.VALID:
        document["certificate"] = server.build_url("order", order.id, "certificate")
    if order.error is not None:
        document["error"] = msgspec.to_builtins(order.error)
    return document


def build_authorization_object(server: AcmeServer, order: AcmeOrder, index: int) -> Mapping[str, Any]:
    """Return an ACME authorization object, which is valid from the start because the token allows the name."""
    identifier = order.identifiers[index]
    challenge_types: Sequence[str] = ("dns-01",) if identifier.wildcard else ("http-01", "dns-01", "tls-alpn-01")
    if identifier.type is IdentifierType.IP:
        challenge_types = ("http-01", "tls-alpn-01")  # RFC 8738 section 7
    document: dict[str, Any] = {
        "status": AcmeOrderStatus.VALID.value,
        "expires": format_unix_milliseconds(order.expires_at),
        "identifier": {**_build_identifier_object(identifier), "value": identifier.base},
        "challenges": [
            build_challenge_object(server, order, index, challenge_type) for challenge_type in challenge_types
        ],
    }
    if identifier.wildcard:
        document["wildcard"] = True
    return document


def build_challenge_object(server: AcmeServer, order: AcmeOrder, index: int, challenge_type: str) -> Mapping[str, Any]:
    """Return an ACME challenge object. It never has to be solved, but some clients read all its fields."""
    token_bytes = hashlib.sha256(f"{order.id} {index} {challenge_type}".encode()).digest()
    return {
        "type": challenge_type,
        "url": server.build_url("challenge", order.id, str(index), challenge_type),
        "status": AcmeOrderStatus.VALID.value,
        "token": encode_base64url(token_bytes),
        "validated": format_unix_milliseconds(order.created_at),
    }


def build_renewal_info_object(
    plan: RenewalPlan | None, state: RenewalState, requirements: RenewalRequirements, now: datetime
) -> dict[str, Any] | None:
    """Return the renewal window (RFC 9773), or None if it is unknown. A bulk operation can make it immediate."""
    if requirements.new_key or (requirements.force_reason and (plan is None or plan.due <= now)):
        document = build_immediate_renewal_info(now)
    elif plan is not None:
        document = _build_suggested_window(plan.start, max(plan.end, plan.start + _MIN_RENEWAL_WINDOW))
    else:
        return None
    if state.ari is not None and state.ari.explanation:
        document["explanationURL"] = state.ari.explanation
    return document


def build_immediate_renewal_info(now: datetime) -> dict[str, Any]:
    """Return renewal information with a window in the past, so that the client renews immediately."""
    return _build_suggested_window(now - timedelta(days=1), now)


def _build_suggested_window(start: datetime, end: datetime) -> dict[str, Any]:
    return {"suggestedWindow": {"start": format_rfc3339(start), "end": format_rfc3339(end)}}


def _build_identifier_object(identifier: Identifier) -> dict[str, str]:
    return {"type": identifier.type.value, "value": identifier.value}
