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

from acme_manager.acme_server.jws import open_envelope
from acme_manager.acme_server.lineage import authority_in, has_id, serial_in
from acme_manager.acme_server.middleware import (
    LEADERLESS,
    Signed,
    actor_of,
    answered,
    json_answer,
    on_leader,
    server,
    signed,
)
from acme_manager.acme_server.problems import AcmeProblem
from acme_manager.acme_server.records import AcmeAccount, AcmeOrder, OrderStatus
from acme_manager.acme_server.registration import AccountActions
from acme_manager.acme_server.server import AcmeServer
from acme_manager.api.forward import serve_on_leader
from acme_manager.api.middleware import recorded_as
from acme_manager.api.problems import has_proxy_path
from acme_manager.api.request import HOP, current_place, current_request, current_source, note_fetch, services
from acme_manager.build import manual
from acme_manager.domain.bulk_operation import UNTOUCHED, Demands
from acme_manager.domain.certificate import CertificateId, StoredCertificate
from acme_manager.domain.encoding import b64, from_json
from acme_manager.domain.issued import with_serial
from acme_manager.domain.names import Identifier, IdentifierType
from acme_manager.domain.renewal_plan import NOTHING_KNOWN, RenewalPlan, RenewalState
from acme_manager.domain.times import from_milliseconds, rfc3339
from acme_manager.errors import CertificateNotFound
from acme_manager.ports.issuance import IssuerFacts
from acme_manager.services.activity.fetches import program_of
from acme_manager.util.concurrency import arrives

routes = Blueprint("acme", __name__, url_prefix="/acme")

_AGAIN = "5"  # some clients poll an order only five times
_LAG = 2.0  # for an order, or its certificate, to reach every node
_GLANCE = 0.5
_INFO_AGAIN = "3600"


# --- resources that need no signature --------------------------------------------------------------------------------


@routes.post("/directory")
@routes.post("/<issuer>/directory")
@answered
@signed
async def read_directory(_request: Signed, issuer: str = "") -> Response:
    """Return the directory to clients that sign all their requests (RFC 8555 section 6.3)."""
    return await _directory(issuer)


@routes.get("/directory")
@routes.get("/<issuer>/directory")
@answered
async def directory(issuer: str = "") -> Response:
    """Return the ACME directory, which lists the URLs of all resources."""
    return await _directory(issuer)


async def _directory(issuer: str) -> Response:
    acme = server()
    facts = await acme.ordering.facts(_issuer(issuer))
    return json_answer(directory_of(acme, issuer, facts))


@routes.route("/new-nonce", methods=["GET", "HEAD"])
@answered
async def new_nonce() -> Response:
    """Return an empty response. The middleware adds a nonce to every response."""
    server()
    return Response(b"", 200 if current_request().method == "HEAD" else 204)


@routes.post("/new-nonce")
@answered
@signed
async def read_nonce(_request: Signed) -> Response:
    """Return a nonce to clients that sign all their requests."""
    return Response(b"", 204)


@routes.get("/renewal-info/<certificate_id>")
@answered
async def renewal_info(certificate_id: str) -> Response:
    """Return when to renew a certificate (RFC 9773)."""
    state = server().serials.state
    now = services().clock.now()
    state.require_loaded()
    serial = serial_in(certificate_id)
    document = None
    record = await server().serials.find_exactly(certificate_id)
    if services().certificates.was_revoked_under(authority_in(certificate_id), serial):
        document = renewal_at_once(now)
    elif record is not None:
        certificate = with_serial(record, serial)  # the installed version, even if a newer one exists
        plan = services().plans.plan(certificate, now)
        renewal_state = state.renewal(certificate)
        document = info_of(plan, renewal_state, state.demands_on(certificate), now)
    elif serial:
        return await serve_on_leader(partial(_info_of_deleted, certificate_id))
    return _renewal_info(document)


async def _info_of_deleted(certificate_id: str) -> Response:
    """Answer for a certificate without a record: the leader knows the deleted certificates that are still valid."""
    now = services().clock.now()
    copies = await services().removal.revocations.find(serial_in(certificate_id), ())
    stored = next((copy.stored for copy in copies if copy.stored and has_id(copy.stored.cert, certificate_id)), None)
    if stored is None:
        return _renewal_info(None)
    plan = services().plans.plan(stored.certificate, now)
    return _renewal_info(info_of(plan, NOTHING_KNOWN, UNTOUCHED, now))


def _renewal_info(found: dict[str, Any] | None) -> Response:
    if found is None:
        raise AcmeProblem(
            "malformed",
            "this server has no renewal information (ARI) for this certificate: renew it on the client's own schedule",
            status=404,
        )
    return json_answer(found, Retry_After=_INFO_AGAIN)


def _issuer(name: str) -> str:
    issuer = name or server().issuer
    if issuer not in services().issuers.names():
        raise AcmeProblem(
            "malformed",
            f"this server has no issuer '{issuer}': check the issuer name in the client's directory URL",
            status=404,
        )
    return issuer


@routes.get('/manual/<any("acme-server.md", "acme-clients.md"):page>')
@answered
async def manual_for_clients(page: str) -> Response:
    """Return a manual page as plain text: the user of a client may know no other address of this server."""
    return Response(manual(f"deployment/{page}").read_bytes(), content_type="text/plain; charset=utf-8")


# --- accounts --------------------------------------------------------------------------------------------------------


@routes.post("/new-account")
@recorded_as("acme_account.create")
@answered
@on_leader
@signed
async def new_account(request: Signed) -> Response:
    """Register a client's key, or return the existing account with that key."""
    acme = server()
    http_request = current_request()
    source = current_source()
    account, created = await AccountActions(acme).register(request, http_request.headers.get("User-Agent", ""), source)
    http_request.owner = account.owner
    http_request.actor = actor_of(account.id)
    http_request.audited = f"token {account.token}" if account.token else account.id
    http_request.for_anybody = not account.token
    http_request.purpose = services().tokens.purpose_of(http_request.audited)
    if not created:
        http_request.action = None
    document = dict(account_record(acme, account))
    binding = request.wanted.get("externalAccountBinding")
    if binding:  # part of this response only (RFC 8555 section 7.3.4)
        document["externalAccountBinding"] = binding
    return json_answer(document, 201 if created else 200, Location=acme.url("account", account.id))


@routes.post("/account/<id>")
@recorded_as("acme_account.update")
@answered
async def account(id: str) -> Response:
    """Return an account, or update it if the request has a payload."""
    body = await current_request().content()
    has_payload = bool(open_envelope(from_json(body)).whole["payload"])
    handler = _change_account if has_payload else _read_account
    return await handler(id=id)


@signed
async def _read_account(request: Signed, id: str) -> Response:
    current_request().action = None
    return _account_answer(request, id)


@on_leader
@signed
async def _change_account(request: Signed, id: str) -> Response:
    _account_answer(request, id)  # raises if the URL belongs to another account
    updated_account = await AccountActions(server()).change(request)
    return _account_answer(msgspec.structs.replace(request, account=updated_account), id)


def _account_answer(request: Signed, id: str) -> Response:
    if request.sender.id != id:
        raise AcmeProblem(
            "unauthorized",
            "this URL belongs to a different ACME account: use the URL of the account that signs the request",
        )
    return json_answer(account_record(server(), request.sender), Location=server().url("account", id))


@routes.post("/account/<id>/orders")
@answered
@signed
async def orders_of_account(request: Signed, id: str) -> Response:
    """Return the URLs of an account's orders from the last few days."""
    if request.sender.id != id:
        raise AcmeProblem(
            "unauthorized",
            "this URL belongs to a different ACME account: use the URL of the account that signs the request",
        )
    return json_answer({"orders": [server().url("order", order.id) for order in server().orders.of_account(id)]})


@routes.post("/key-change")
@recorded_as("acme_account.change_key")
@answered
@on_leader
@signed
async def change_key(request: Signed) -> Response:
    """Replace an account's key."""
    account = await AccountActions(server()).change_key(request)
    return json_answer(account_record(server(), account), Location=server().url("account", account.id))


# --- orders ----------------------------------------------------------------------------------------------------------


@routes.post("/new-order")
@routes.post("/<issuer>/new-order")
@recorded_as("acme_order.create")
@answered
async def new_order(issuer: str = "") -> Response:
    """Create an order. All names that the account's token allows are authorized immediately."""
    return await _until_known(partial(_new_order, issuer=issuer), OrderStatus.READY)


@on_leader
@signed
async def _new_order(request: Signed, issuer: str) -> Response:
    client = program_of(current_request().headers.get("User-Agent", ""))
    order = await server().ordering.create(
        request.sender, issuer and _issuer(issuer), request.wanted, client=client, address=current_place()
    )
    current_request().audited = order.certificate
    return _order_answer(order, 201)


@routes.post("/order/<id>")
@answered
@signed
async def order(request: Signed, id: str) -> Response:
    """Return an order. If it is processing, wait a limited time for its result."""
    order = await _order(request, id)
    return await _ended(order, shows_errors=order.shows_errors)


@routes.post("/order/<id>/finalize")
@recorded_as("acme_order.finalize")
@answered
async def finalize(id: str) -> Response:
    """Accept an order's CSR, and return the order after waiting a limited time for its result."""
    response = await _until_known(partial(_finalize, id=id), OrderStatus.PROCESSING)
    order = await server().orders.look_up(id)
    if response.status_code != 200 or order is None or HOP in current_request().headers:
        return response
    return await _ended(order, shows_errors=False)


@on_leader
@signed
async def _finalize(request: Signed, id: str) -> Response:
    order = await _order(request, id)
    csr = request.wanted.get("csr")
    order = await server().ordering.finalize(request.sender, order, csr, address=current_place())
    current_request().action = None  # the order's creation was already audited
    return _order_answer(order)


async def _until_known(write: Callable[[], Awaitable[Response]], status: OrderStatus) -> Response:
    """Have the leader move an order to `status`, and return its response once this node has that change too.

    A leader may die after its response, but before any other node has the order. The next leader then has to repeat the
    write.
    """
    cluster = services().cluster
    orders = server().orders
    deadline = trio.current_time() + LEADERLESS
    while True:
        leader = cluster.leader()
        response = await write()
        order_id = response.headers.get("Location", "").rpartition("/")[2]
        while response.status_code < 400 and trio.current_time() < deadline:
            order = await orders.look_up(order_id)
            if order is not None and (order.finalized_at or status is OrderStatus.READY):
                if status is OrderStatus.READY and cluster.leads() and HOP not in current_request().headers:
                    with trio.move_on_after(_LAG):  # this node may die, and the client continue at another
                        await cluster.replicated()
                return response
            if cluster.leader() not in {leader, None}:
                break
            await orders.news_of(order_id, _GLANCE)
        else:
            return response


async def _ended(order: AcmeOrder, *, shows_errors: bool) -> Response:
    """Return an order once it is processed, or after `longest_wait`, which saves clients dozens of polls.

    If the order has failed, raise its error, unless the client displays the `error` field of an order.
    """
    request = current_request()
    started_at = trio.current_time()
    order = await server().orders.ended(order, server().config.longest_wait)
    request.waited = trio.current_time() - started_at
    if order.error is not None and not shows_errors:
        raise order.error.final()
    return _order_answer(order)


def _order_answer(order: AcmeOrder, status: int = 200) -> Response:
    # Clients built on Go's library expect `Location` in the finalize response too.
    acme = server()
    response = json_answer(order_record(acme, order), status, Location=acme.url("order", order.id))
    if order.status is OrderStatus.PROCESSING:
        response.headers["Retry-After"] = _AGAIN
    return response


async def _order(request: Signed, id: str, number: int = 0) -> AcmeOrder:
    """Return the sender's order, which must have an authorization at that index. Raises AcmeProblem."""
    order = await server().orders.find(id, _LAG if services().cluster.leader() else LEADERLESS)
    if order is None:
        raise AcmeProblem(
            "malformed",
            "the order does not exist or has expired: run the client again to create a new order",
            status=404,
        )
    if order.account != request.sender.id:
        raise AcmeProblem(
            "unauthorized", "this order belongs to a different ACME account: create a new order with your own account"
        )
    if number >= len(order.names):
        raise AcmeProblem(
            "malformed", "the authorization does not exist: use a URL from the order's 'authorizations'", status=404
        )
    return order


@routes.post("/order/<id>/certificate")
@answered
@signed
async def certificate(request: Signed, id: str) -> Response:
    """Return the certificate of an order, with its chain."""
    order = await _order(request, id)
    if order.status is OrderStatus.READY:  # another node may have just received the CSR
        await server().orders.news_of(id, _LAG)
    # Another node may have reported the order as valid, and died since.
    order = await server().orders.ended(order, LEADERLESS)
    server().ordering.rights(request.sender)
    stored = await _stored(order)
    note_fetch(stored.certificate.id, by=f"ACME account {order.account}")
    chain = "".join(f"{part.strip()}\n" for part in (stored.cert, stored.ca_issuer) if part.strip())
    return Response(chain.encode(), content_type="application/pem-certificate-chain")


async def _stored(order: AcmeOrder) -> StoredCertificate:
    """Return the certificate that an order produced, even if it has been renewed since. Raises AcmeProblem."""
    certificate_id = CertificateId.from_key(order.certificate)
    certificates = services().certificates
    if not order.serial:
        raise AcmeProblem(
            "orderNotReady",
            "this order has no certificate: download the certificate only after the order's status is 'valid'",
        )
    certificate_table = server().serials.state.certificates  # may lag behind the order's result
    await arrives(partial(certificate_table.get, order.certificate), certificate_table.watched_by, _LAG)
    with suppress(CertificateNotFound):
        stored = await certificates.get(certificate_id)
        if stored.certificate.serial == order.serial:
            return stored
        for version in await certificates.versions(certificate_id):
            if version.serial == order.serial:
                return await certificates.version(certificate_id, version.version)
    raise AcmeProblem("malformed", "this certificate was revoked or deleted: create a new order", status=404)


@routes.post("/authz/<order_id>/<int:number>")
@answered
@signed
async def authorization(request: Signed, order_id: str, number: int) -> Response:
    """Return an authorization. Deactivating it has no effect: the next order would be authorized again."""
    order = await _order(request, order_id, number)
    document = dict(authorization_record(server(), order, number))
    if request.payload and request.payload.get("status") == "deactivated":
        document["status"] = "deactivated"
    return json_answer(document)


@routes.post("/challenge/<order_id>/<int:number>/<kind>")
@answered
@signed
async def challenge(request: Signed, order_id: str, number: int, kind: str) -> Response:
    """Return a challenge, which is already valid; some clients answer it nevertheless."""
    order = await _order(request, order_id, number)
    response = json_answer(challenge_record(server(), order, number, kind))
    response.headers.add("Link", f'<{server().url("authz", order_id, str(number))}>;rel="up"')
    return response


@routes.post("/revoke-cert")
@recorded_as("certificate.revoke")
@answered
@on_leader
@signed
async def revoke(request: Signed) -> Response:
    """Revoke a certificate, for an account or with the certificate's own key."""
    http_request = current_request()
    http_request.audited = await server().revocations.revoke(request.wanted, request.account, request.key)
    if request.account is None:
        http_request.actor = "holder of the certificate's private key"
    return Response(b"", 200)


# --- everything else -------------------------------------------------------------------------------------------------


@routes.route("/<path:rest>", methods=["GET", "POST", "PUT", "PATCH", "DELETE"])
@answered
async def nothing(rest: str) -> Response:
    """Answer an unknown URL or a wrong method with an ACME problem."""
    if has_proxy_path(current_request().path):
        abort(404)  # `/acme` may also be a proxy's path to this server
    server()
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

_SHORTEST = timedelta(minutes=1)


def directory_of(server: AcmeServer, issuer: str, facts: IssuerFacts) -> Mapping[str, Any]:
    """Return the directory of an issuer, or of the default issuer if `issuer` is empty.

    There are no terms of service that clients must accept.
    """
    issuer_path = (issuer,) if issuer else ()
    website = server.settings.config.ui.external_url
    meta = {
        "externalAccountRequired": not server.config.approval,  # if true, some clients don't even try without EAB
        "website": website,
        "caaIdentities": list(facts.caa_identities),
        "profiles": dict(facts.profiles),
    }
    return {
        "newNonce": server.url("new-nonce"),
        "newAccount": server.url("new-account"),
        "newOrder": server.url(*issuer_path, "new-order"),
        "revokeCert": server.url("revoke-cert"),
        "keyChange": server.url("key-change"),
        "renewalInfo": server.url("renewal-info"),
        "meta": {name: value for name, value in meta.items() if value},
    }


def account_record(server: AcmeServer, one: AcmeAccount) -> Mapping[str, Any]:
    """Return the ACME account object (RFC 8555 section 7.1.2)."""
    orders_url = server.url("account", one.id, "orders")
    return {"status": one.status.value, "contact": list(one.contact), "orders": orders_url}


def order_record(server: AcmeServer, one: AcmeOrder) -> Mapping[str, Any]:
    """Return the complete ACME order object.

    `certificate` is set only once the certificate exists, because some clients take that field as the end of the order.
    """
    document: dict[str, Any] = {
        "status": one.status.value,
        "expires": _instant(one.expires_at),
        "identifiers": [_identifier(identifier) for identifier in one.identifiers],
        "authorizations": [server.url("authz", one.id, str(index)) for index in range(len(one.names))],
        "finalize": server.url("order", one.id, "finalize"),
    }
    if one.profile:
        document["profile"] = one.profile
    if one.replaces:
        document["replaces"] = one.replaces
    if one.granted_not_after:
        document["notAfter"] = _instant(one.granted_not_after)
    if one.status is OrderStatus.VALID:
        document["certificate"] = server.url("order", one.id, "certificate")
    if one.error is not None:
        document["error"] = msgspec.to_builtins(one.error)
    return document


def authorization_record(server: AcmeServer, one: AcmeOrder, number: int) -> Mapping[str, Any]:
    """Return an ACME authorization object, which is valid from the start because the token allows the name."""
    identifier = one.identifiers[number]
    challenge_types: Sequence[str] = ("dns-01",) if identifier.wildcard else ("http-01", "dns-01", "tls-alpn-01")
    if identifier.type is IdentifierType.IP:
        challenge_types = ("http-01", "tls-alpn-01")  # RFC 8738 section 7
    document: dict[str, Any] = {
        "status": OrderStatus.VALID.value,
        "expires": _instant(one.expires_at),
        "identifier": {**_identifier(identifier), "value": identifier.base},
        "challenges": [challenge_record(server, one, number, challenge_type) for challenge_type in challenge_types],
    }
    if identifier.wildcard:
        document["wildcard"] = True
    return document


def challenge_record(server: AcmeServer, one: AcmeOrder, number: int, kind: str) -> Mapping[str, Any]:
    """Return an ACME challenge object. It never has to be solved, but some clients read all its fields."""
    token_bytes = hashlib.sha256(f"{one.id} {number} {kind}".encode()).digest()
    return {
        "type": kind,
        "url": server.url("challenge", one.id, str(number), kind),
        "status": OrderStatus.VALID.value,
        "token": b64(token_bytes),
        "validated": _instant(one.created_at),
    }


def info_of(plan: RenewalPlan | None, state: RenewalState, asked: Demands, now: datetime) -> dict[str, Any] | None:
    """Return the renewal window (RFC 9773), or None if it is unknown. A bulk operation can make it immediate."""
    if asked.new_key or (asked.forced and (plan is None or plan.due <= now)):
        document = renewal_at_once(now)
    elif plan is not None:
        document = _window(plan.start, max(plan.end, plan.start + _SHORTEST))
    else:
        return None
    if state.ari is not None and state.ari.explanation:
        document["explanationURL"] = state.ari.explanation
    return document


def renewal_at_once(now: datetime) -> dict[str, Any]:
    """Return renewal information with a window in the past, so that the client renews immediately."""
    return _window(now - timedelta(days=1), now)


def _window(start: datetime, end: datetime) -> dict[str, Any]:
    return {"suggestedWindow": {"start": rfc3339(start), "end": rfc3339(end)}}


def _identifier(name: Identifier) -> dict[str, str]:
    return {"type": name.type.value, "value": name.value}


def _instant(milliseconds: int) -> str:
    return rfc3339(from_milliseconds(milliseconds))
