"""`/api/v1/issuers/<name>/revocations` and `/roots`: revocation and root rotation for private CAs."""

from __future__ import annotations

import re

import attrs
import msgspec
from quart import Blueprint, Response

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.limits.sizes import MAX_BODY_BYTES, MAX_SELECTED_SERIALS
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.text.sanitize import refuse_private_keys
from acme_manager.server.actions.private_ca import (
    PrivateCaRevokeParams,
    RetireRootParams,
    RootCertificateResponse,
    build_root_certificate_responses,
    retire_root_with_audit,
    revoke_private_ca_certificate,
)
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import (
    API_KEY_SCHEME,
    BEARER_SCHEME,
    IMPACT_PREVIEW,
    WRITE_PROBLEMS,
    Nothing,
    describe_route,
)
from acme_manager.server.http_server.requests.auth import (
    describe_admin_route,
    refuse_view_only_token,
    require_token_or_api_key,
)
from acme_manager.server.http_server.requests.bodies import read_json_body, read_request_body
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.services.features.private_ca.administration import Revoked, parse_serial

routes = Blueprint("private_ca", __name__, url_prefix="/api/v1/issuers")

_SINGLE_PEM_CRL = re.compile(r"\s*-----BEGIN X509 CRL-----[^-]*-----END X509 CRL-----\s*")


@attrs.frozen(kw_only=True)
class RestoreRevocationsParams:
    """The revocations that are missing from a private CA's new CRL. Send one of the two fields.

    `serials` (hex) only asks which of the missing certificates have expired. `crl` (PEM) is the earlier CRL, from which
    the server restores the missing revocations.
    """

    serials: tuple[str, ...] = ()
    crl: str = ""


class RestoreRevocationsResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The result of restoring revocations from an earlier CRL.

    `droppable` lists the serial numbers (hex) that a new CRL may safely omit. `restored` is the number of certificates
    that were revoked again.
    """

    droppable: list[str]
    restored: int


@routes.post("/<name>/revocations")
@runs_on_leader("issuer.revoke")
@describe_admin_route(
    {200: Revoked}, body=PrivateCaRevokeParams, problems=(*WRITE_PROBLEMS, 404, 409, 500), preview=IMPACT_PREVIEW
)
async def revoke_by_serial_or_pem(name: str) -> Response:
    """Revoke any certificate of a private CA.

    The certificate does not have to be managed by this server. When the response arrives, the CRL that every node
    serves lists the certificate.
    """
    return json_response(
        await revoke_private_ca_certificate(name, await read_json_body(PrivateCaRevokeParams, strict=True))
    )


@routes.post("/<name>/revocations/restore")
@describe_route(
    {200: RestoreRevocationsResponse},
    body=RestoreRevocationsParams,
    security=(API_KEY_SCHEME, BEARER_SCHEME),
    problems=(*WRITE_PROBLEMS, 404, 409, 500),
)
@runs_on_leader("issuer.restore_revocations")
async def restore_revocations(name: str) -> Response:
    """Restore revocations from an earlier CRL.

    Recovers revocations that the server has lost, for example after a backup was restored. An agent calls this route
    when serial numbers in its installed CRL are missing from the server's new CRL. The agent first sends the missing
    numbers in `serials` to learn which of these certificates have merely expired; this step changes nothing. If other
    numbers remain, the agent sends its installed CRL in `crl`, and the server marks the unexpired certificates on that
    CRL as revoked. Any agent may send a CRL, because only a CRL signed by the CA has an effect. The body may be up to
    16 MiB.
    """
    request = current_request()
    request.set_audit_subject(Ref(kind=ObjectKind.ISSUER, name=name))
    refuse_view_only_token(require_token_or_api_key())
    params = await _read_restore_revocations_params()
    if bool(params.crl) == bool(params.serials):
        raise InvalidRequest("send either 'serials' or 'crl': exactly one of the two fields is required", "crl")
    restored = 0
    if params.crl:
        result = await current_services().features.private_cas.restore_revocations(name, params.crl)
        droppable = result.droppable
        restored = result.restored
    else:
        serials = {parse_serial(serial, "serials") for serial in params.serials}
        droppable = await current_services().features.private_cas.filter_expired_serials(name, serials)
    if restored:
        request.set_audit_detail(f"serial numbers revoked again: {restored}")
    else:
        request.skip_audit_as_unchanged()  # all agents ask whenever the CA has tidied its CRL
    return json_response(
        RestoreRevocationsResponse(droppable=[f"{serial:x}" for serial in droppable], restored=restored)
    )


@routes.get("/<name>/roots")
@describe_admin_route({200: list[RootCertificateResponse]}, problems=(401, 404, 500, 503))
async def list_roots(name: str) -> Response:
    """List the root certificates of a private CA.

    The oldest root is first. Retired roots are included.
    """
    return json_response(await build_root_certificate_responses(name))


@routes.post("/<name>/roots")
@runs_on_leader("issuer.add_root")
@describe_admin_route({201: list[RootCertificateResponse]}, problems=(401, 404, 409, 500, 503))
async def add_root(name: str) -> Response:
    """Create a new root certificate for the built-in private CA (root rotation).

    The new root is added to the trust bundle immediately. Certificates are issued under the new root after seven days,
    or as soon as the previous root is retired.
    """
    current_request().set_audit_subject(Ref(kind=ObjectKind.ISSUER, name=name))
    await current_services().features.private_cas.add_root(name)
    return json_response(await build_root_certificate_responses(name), 201)


@routes.post("/<name>/roots/retire")
@runs_on_leader("issuer.retire_root")
@describe_admin_route(
    {204: Nothing}, body=RetireRootParams, problems=(*WRITE_PROBLEMS, 404, 409, 500), preview=IMPACT_PREVIEW
)
async def retire_root(name: str) -> Response:
    """Retire a root certificate of a private CA.

    The root is removed from the trust bundle, so hosts reject all certificates that chain to it. This can't be undone.
    """
    await retire_root_with_audit(name, await read_json_body(RetireRootParams, strict=True))
    return Response(b"", 204)


async def _read_restore_revocations_params() -> RestoreRevocationsParams:
    """Read the body without searching the CRL for secrets: in megabytes of base64, some line looks like a token."""
    try:
        params = msgspec.json.decode(await read_request_body(), type=RestoreRevocationsParams)
    except ValueError as error:
        raise InvalidRequest(f"the body must be a JSON object with 'serials' or 'crl': {error}") from error
    if len(params.serials) > MAX_SELECTED_SERIALS or sum(map(len, params.serials)) > MAX_BODY_BYTES:
        raise InvalidRequest(
            f"'serials' is too large: the limit is {MAX_SELECTED_SERIALS} serial numbers and 1 MiB in total. Send the "
            "CRL instead, in the field 'crl'",
            "serials",
        )
    refuse_private_keys(params.serials, "serials")
    if params.crl and not _SINGLE_PEM_CRL.fullmatch(params.crl):
        refuse_private_keys(params.crl[:MAX_BODY_BYTES], "crl")
        raise InvalidRequest(
            "'crl' is not a CRL in PEM format. Set 'crl' to exactly one PEM-encoded CRL, with no other text", "crl"
        )
    return params
