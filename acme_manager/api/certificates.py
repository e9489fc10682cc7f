"""`/api/v1/certificate`: check a request, and request, update, read and delete certificates."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, TypeVar

import attrs
import msgspec
from msgspec import Meta
from quart import Blueprint, Response

from acme_manager.api.answers import answer, answer_lines, filled
from acme_manager.api.auth import require_any_token, require_scope, require_token
from acme_manager.api.bodies import read_body
from acme_manager.api.forward import CERTIFICATE, on_leader
from acme_manager.api.listing import (
    Listing,
    MetadataAnswer,
    MetadataQuery,
    NameParameter,
    OneCertificate,
    is_set,
    read_lines,
)
from acme_manager.api.openapi import WRITE, Nothing, describe
from acme_manager.api.request import current_request, note_fetch, services
from acme_manager.domain.audit import KEY_READ
from acme_manager.domain.certificate import (
    Certificate,
    CertificateId,
    CertificateParams,
    StoredCertificate,
    stored_to_json,
)
from acme_manager.domain.go_json import extend
from acme_manager.domain.lifetime import shortened_lifetime
from acme_manager.domain.lookalikes import did_you_mean
from acme_manager.domain.request import Finding, Reason, RenewParams, parse_reason
from acme_manager.domain.token import Scope, Token
from acme_manager.errors import InvalidRequest
from acme_manager.services.certificates.versions import CertificateVersion

routes = Blueprint("certificates", __name__, url_prefix="/api/v1/certificate")
P = TypeVar("P", CertificateParams, RenewParams)
check_routes = Blueprint("check", __name__, url_prefix="/api/v1/certificate")


class CertificateAnswer(Certificate, frozen=True, kw_only=True):
    """A certificate with its PEM.

    Fields with a zero value are omitted, except `cert`, `ca_issuer` and `url`. `private_key` is included if the server
    generated the key and the token has the scope `read`. After an update, `still_valid` tells of earlier versions that
    are still valid at their CA, and how to revoke them. `lifetime_notice` says so if the certificate expires earlier
    than `days` has requested.
    """

    cert: str
    ca_issuer: str
    url: str
    private_key: str = ""
    still_valid: str = ""
    lifetime_notice: str = ""


class FindingAnswer(Finding, frozen=True, kw_only=True, omit_defaults=True):
    """The result of one check.

    `ok` is null if the check had no result. `remedy` says what to do if it is false; `record` is the DNS record to
    create, if that is the remedy.
    """


class CheckAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """The results of all checks. `ok` is false if any of them failed."""

    ok: bool
    findings: list[FindingAnswer]


_REASONS = {"enum": ["", *(text for one in Reason for text in (one.name, str(one.value)))]}


class NameQuery(msgspec.Struct, frozen=True, kw_only=True):
    """Look-up by name."""

    name: NameParameter = ""


class DeleteQuery(msgspec.Struct, frozen=True, kw_only=True):
    """How to delete a certificate."""

    revoke: Annotated[bool, Meta(description="Have the CA revoke it first")] = False
    reason: Annotated[
        str, Meta(description="Why it is revoked: a code from RFC 5280, by name or number", extra_json_schema=_REASONS)
    ] = ""


class NamedDeleteQuery(DeleteQuery, frozen=True, kw_only=True):
    """How to delete a certificate, and which one."""

    name: NameParameter = ""


class StepAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """A step that was completed, and when (RFC 3339)."""

    step: str
    at: str


class SightAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """What a name server last returned.

    `complete` is true if it was the expected record. `words` describes it, to be read after the server's name. `since`
    is when this response was first seen (RFC 3339).
    """

    server: str
    complete: bool
    words: str
    since: str


class WrittenRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A TXT record that was written, with the provider and credentials used, and what each name server returns."""

    name: str
    value: str
    provider: str
    credentials: str = ""
    servers: list[SightAnswer]


class AttemptAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """An attempt to issue a certificate, or to revoke and delete it.

    `outcome` is `running`, `issued`, `deleted`, `failed`, or `interrupted` if the node stopped being the leader;
    `removed` is no attempt, but says that the certificate was no longer in storage. `reason` says why the attempt was
    made. If it failed, `error` says why, `cause` says the same in one word (`dns`, `credentials`, `rate_limit`, …), and
    `problem` is the CA's response. `request` is what was requested, in the fields of the metadata, unless there is a
    certificate that shows it. At most 20 records are included, with 8 servers each. Empty fields are omitted; times are
    in RFC 3339.
    """

    began: str
    ended: str = ""
    outcome: str
    reason: str
    issuer: str = ""
    steps: list[StepAnswer]
    records: list[WrittenRecord]
    error: str = ""
    cause: str = ""
    problem: str = ""
    request: dict[str, Any] = {}


AttemptsAnswer = list[AttemptAnswer]


class CreateQuery(msgspec.Struct, frozen=True, kw_only=True):
    """Options of a certificate request."""

    refuse_revoked_key: Annotated[
        bool, Meta(description="Refuse a CSR with the key of a revoked certificate, whatever the revocation reason")
    ] = False


@routes.post("")
@describe({201: CertificateAnswer}, body=CertificateParams, query=CreateQuery, problems=(*WRITE, 403, 409, 429, 500))
@on_leader("certificate.request")
async def create_certificate() -> Response:
    """Request a certificate.

    Waits until the CA has issued it. A second, identical request waits for the same result; a different one for the
    same certificate gets 429. If the caller disconnects, the issuance continues. Requires the scope `create`.
    """
    caller, params = await _asked(CertificateParams, Scope.CREATE)
    if is_set(current_request().args, "refuse_revoked_key"):
        services().certificates.refuse_revoked_key(params.csr)
    return _certificate(await services().certificates.request(caller, params), caller, 201)


@routes.put("")
@describe({200: CertificateAnswer}, body=CertificateParams, problems=(*WRITE, 403, 404, 409, 412, 429, 500))
@on_leader("certificate.update")
async def update_certificate() -> Response:
    """Update a certificate.

    A new certificate is issued if the names, the issuer, the CSR or anything else that goes into it differs from what
    is stored; otherwise only labels and renewal settings are updated. With `revoke`, the old certificate is revoked
    once the new one is stored, with every earlier version that is still valid. With `If-Match`, nothing is done unless
    the certificate still has that `ETag`. Requires the scope `update`.
    """
    caller, params = await _asked(CertificateParams, Scope.UPDATE)
    updated = await services().certificates.update(
        caller, params, versions=current_request().versions, tell=current_request().note_change
    )
    valid = await services().certificates.valid_versions(updated.certificate.id)
    earlier = [one for one in valid if one.fingerprint != updated.certificate.fingerprint]
    return _certificate(updated, caller, 200, _still_valid(earlier, "earlier version", '"revoke": true'))


@routes.post("/renew")
@describe({200: CertificateAnswer}, body=RenewParams, problems=(*WRITE, 403, 404, 412, 429, 500))
@on_leader("certificate.renew")
async def renew_certificate() -> Response:
    """Renew a certificate now.

    Reissues the certificate unchanged and waits for it. The CSR from the original request is used again, or otherwise a
    new key. The old certificate stays valid. `If-Match` is as for PUT: with it, the request can be repeated without a
    second renewal. Requires the scope `update`.
    """
    caller, params = await _asked(RenewParams, Scope.UPDATE)
    renewed = await services().certificates.renew_for(caller, params, versions=current_request().versions)
    return _certificate(renewed, caller, 200)


@routes.post("/restore")
@describe({200: CertificateAnswer}, body=RenewParams, problems=(*WRITE, 403, 404, 409, 429, 500))
@on_leader("certificate.restore")
async def restore_certificate() -> Response:
    """Take back the deletion of a certificate.

    The certificate is back as it was, with its key, for as long as storage has its version. That ends when clean-up
    destroys it, and if it was revoked. If it was requested again since, the answer is 409. Requires the scope `delete`.
    """
    caller, params = await _asked(RenewParams, Scope.DELETE)
    return _certificate(await services().removal.restore(params.id_for(caller.username), caller), caller, 200)


@routes.get("/metadata")
@describe({200: MetadataAnswer}, query=MetadataQuery, problems=(400, 401, 404, 503))
async def list_certificates() -> Response:
    """List certificates.

    Returns the owner's certificates without PEM: all of them, unless you filter or page. `renewal` says when each will
    be renewed and why.

    With `versions=true`, each has the `versions` that storage has of it, for at most 100 certificates at a time.

    `X-Total-Count` is the number of matches, and `Link` has the neighbouring pages (RFC 8288). Who follows `next`
    misses nothing if certificates are added or deleted meanwhile. Sorted by what a renewal changes, later pages leave
    out those that have been renewed since the first one.

    With both `issuer` and `domain`, the request looks up one certificate, and returns 404 if it does not exist.

    `Cluster-Nodes` has the addresses of all nodes, unless a proxy or `ui.external_url` stands for them.
    """
    caller = require_any_token()  # an agent that only reports discovered certificates needs its empty list
    query = Listing(current_request().args)
    page = await query.select(services().certificates, caller.read_access)
    lines = read_lines(page.certificates, caller.read_access)
    if query.versions:
        versions = await services().certificates.versions_of([one.id for one in page.certificates])
        lines = (extend(line, {"versions": found}) for line, found in zip(lines, versions, strict=True))
    response = answer_lines(lines)
    response.headers["X-Total-Count"] = str(page.total)
    response.headers["Cluster-Nodes"] = _node_addresses()
    if links := query.links(current_request().path, current_request().args, page):
        response.headers["Link"] = links
    return response


def _node_addresses() -> str:
    """Return the addresses of all nodes, for agents: they know one, and go on with the others if it is off.

    They are separated by commas; there are none if the agent's own address is the right one, as that of a proxy is.
    Only nodes that have the key of the ring, and TLS, count: agents send them their tokens.
    """
    cluster, request = services().cluster, current_request()
    if request.is_proxied or request.scheme != "https" or services().settings.config.ui.external_url:
        return ""
    urls = {one["name"]: str(one.get("url", "")) for one in cluster.members()}
    return ",".join(
        url for name, url in urls.items() if url.startswith("https:") and cluster.proven_fact(name, CERTIFICATE)
    )


@routes.get("/attempts")
@describe({200: AttemptsAnswer}, query=OneCertificate, problems=(400, 401, 403, 404, 503))
async def list_attempts() -> Response:
    """Show the latest attempts at a certificate.

    Specify `issuer` and `domain`, or `name`. Returns at most three attempts from the last two weeks, newest first,
    including one in progress. Requires the scope `read`.
    """
    query = current_request().args
    issuer, domain, name = (query.get(parameter, "") for parameter in ("issuer", "domain", "name"))
    _note_names(issuer, domain, name)
    caller = require_token(Scope.READ)
    if not name and not (issuer and domain):
        raise InvalidRequest("missing 'issuer' and 'domain', or 'name'", "domain" if issuer else "issuer")
    id = CertificateId(caller.username, issuer, domain, name)
    return answer(services().certificates.attempts(id, caller.read_access))


@routes.get("/<issuer>/<domain>")
@describe({200: CertificateAnswer}, query=NameQuery, problems=(401, 403, 404, 500, 503))
async def read_certificate(issuer: str, domain: str) -> Response:
    """Read a certificate by issuer and domain.

    With the query parameter `name`, looks it up by name instead. Requires the scope `read`.
    """
    return await _read(issuer, domain, current_request().args.get("name", ""))


@routes.get("/<name>")
@describe({200: CertificateAnswer}, problems=(401, 403, 404, 500, 503))
async def read_named_certificate(name: str) -> Response:
    """Read a certificate by name.

    Requires the scope `read`.
    """
    return await _read("", "", name)


@routes.delete("/<issuer>/<domain>")
@describe({204: Nothing}, query=NamedDeleteQuery, problems=(*WRITE, 403, 404, 412, 429, 500))
@on_leader("certificate.delete")
async def delete_certificate(issuer: str, domain: str) -> Response:
    """Delete a certificate by issuer and domain.

    With the query parameter `name`, looks it up by name instead. With `revoke=true`, the CA revokes it first, with
    every earlier version that is still valid, for the `reason` if you give one. If versions stay valid, the header
    `Still-Valid` says how many. Requires the scope `delete`.
    """
    return await _delete(issuer, domain, current_request().args.get("name", ""))


@routes.delete("/<name>")
@describe({204: Nothing}, query=DeleteQuery, problems=(*WRITE, 403, 404, 412, 429, 500))
@on_leader("certificate.delete")
async def delete_named_certificate(name: str) -> Response:
    """Delete a certificate by name.

    With `revoke=true`, the CA revokes it first, with every earlier version that is still valid, for the `reason` if you
    give one. If versions stay valid, the header `Still-Valid` says how many. Requires the scope `delete`.
    """
    return await _delete("", "", name)


async def _read(issuer: str, domain: str, name: str) -> Response:
    _note_names(issuer, domain, name)
    caller = require_token(Scope.READ)
    stored = await services().certificates.get(CertificateId(caller.username, issuer, domain, name), caller.read_access)
    request = current_request()
    note_fetch(stored.certificate.id, by=request.actor)
    if stored.private_key and request.method != "HEAD" and services().settings.common.audit_key_reads:
        request.action, request.audited = KEY_READ, stored.certificate.id.key
    return _certificate(stored, caller, 200)


async def _delete(issuer: str, domain: str, name: str) -> Response:
    _note_names(issuer, domain, name)
    caller = require_token(Scope.DELETE)
    query = current_request().args
    revoke, reason = is_set(query, "revoke"), parse_reason(query.get("reason", ""))
    if revoke:
        current_request().action = "certificate.revoke"
    if reason is not None and not revoke:
        raise InvalidRequest("'reason' is a revocation reason: it requires 'revoke=true'", "reason")
    id, certificates = CertificateId(caller.username, issuer, domain, name), services().certificates
    before: Sequence[CertificateVersion] = ()
    if not revoke:
        there = certificates.find(id, caller.read_access).id
        before = await certificates.valid_versions(there)  # the newest is gone later
    await services().removal.delete(
        id, revoke=revoke, reason=reason, versions=current_request().versions, caller=caller
    )
    response = Response(b"", 204)
    if left := _still_valid(before or await certificates.valid_versions(id), "version", "revoke=true"):
        response.headers["Still-Valid"] = left
    return response


def _still_valid(versions: Sequence[CertificateVersion], what: str, flag: str) -> str:
    """Return a sentence about versions that are still valid, and how to revoke them; empty if there are none."""
    if not versions:
        return ""
    number = f"1 {what} is" if len(versions) == 1 else f"{len(versions)} {what}s are"
    how = f"the same request with {flag} revokes them"
    if all(one.unrevoked for one in versions):
        how = "the server keeps trying to have them revoked"
    return f"{number} still valid at the CA; {how}"


async def _asked(shape: type[P], scope: Scope) -> tuple[Token, P]:
    """Return the caller, and what it asks for. If the token lacks the scope, the refusal names the certificate."""
    caller, params = require_any_token(), await read_body(shape)
    _note_names(params.issuer, params.domain, params.name, whole=shape is CertificateParams)
    require_scope(caller, scope)
    return caller, params


def _note_names(issuer: str, domain: str, name: str, *, whole: bool = False) -> None:
    by_name = {"name": name}
    current_request().names = {"issuer": issuer, "domain": domain, **by_name} if issuer or whole else by_name


def _certificate(stored: StoredCertificate, caller: Token, status: int, still_valid: str = "") -> Response:
    if not Scope.READ.given_by(caller.scope):
        stored = attrs.evolve(stored, private_key="")
    notices = {"still_valid": still_valid, "lifetime_notice": shortened_lifetime(stored.certificate)}
    response = answer(stored_to_json(stored) | {name: text for name, text in notices.items() if text}, status)
    response.set_etag(stored.certificate.version)
    return response


@check_routes.post("/check")
@describe({200: CheckAnswer}, body=CertificateParams, problems=(400, 401, 403, 408, 413, 500))
async def check_certificate() -> Response:
    """Check a certificate request without ordering anything.

    The response is 200 whatever the checks find; `ok` is false if any check fails. The node that receives the request
    does the checks itself, and writes nothing. Requires the scope `create`.

    It looks at the names, with likely typos, at the CSR, and at what the token allows; at the CA, its profiles, and
    what is left of its limits; and at the challenge: where each record belongs, who serves that zone, name servers that
    don't respond, CAA records, and DNSSEC signatures that a resolver rejects. With `rfc2136` it queries the server with
    our TSIG key; only an update shows what the key may change. The checks run in parallel, each for at most 8 s, and
    look up at most 100 names in DNS.
    """
    caller, params = await _asked(CertificateParams, Scope.CREATE)
    findings = await services().preflight.check(caller, params)
    for key in filter(None, current_request().ignored.split(", ")):
        near = did_you_mean(key, attrs.fields_dict(CertificateParams))
        findings.append(Finding(check="request", ok=None, detail=f"'{key}' is not known, and will be ignored{near}"))
    ok = all(one.ok is not False for one in findings)
    return answer(CheckAnswer(ok=ok, findings=[filled(FindingAnswer, one) for one in findings]))
