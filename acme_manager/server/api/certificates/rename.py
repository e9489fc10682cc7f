"""`/api/v1/certificate/rename`: give a certificate another name or owner."""

from __future__ import annotations

import attrs
import msgspec
from quart import Blueprint, Response

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.audit.actions import RENAME_ACTION
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.actions.certificates.rename import preview_rename, rename_with_audit
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import OWN_PREVIEW, WRITE_PROBLEMS
from acme_manager.server.http_server.requests.auth import describe_admin_route
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.request import current_request
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.services.impact.model import Impact

routes = Blueprint("certificate_rename", __name__, url_prefix="/api/v1/certificate")


@attrs.frozen(kw_only=True)
class RenameParams:
    """The body of POST `/api/v1/certificate/rename`. An ID is `OWNER/NAME`, or `OWNER/ISSUER/DOMAIN` without a name.

    - `id`: the current ID.
    - `new_id`: the new ID. An ID without a name must have the certificate's current issuer and domain.
    - `preview`: only check the request.
    """

    id: str = ""
    new_id: str = ""
    preview: bool = False


class RenameResponse(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The new ID of a certificate. `version` is the certificate's `ETag`, without quotes. A preview has an `impact`."""

    id: str
    version: str
    impact: Impact | None = None


@routes.post("/rename")
@runs_on_leader(RENAME_ACTION)
@describe_admin_route(
    {200: RenameResponse}, body=RenameParams, problems=(*WRITE_PROBLEMS, 403, 404, 409, 412, 429), preview=OWN_PREVIEW
)
async def rename_certificate() -> Response:
    """Rename a certificate, or move it to another owner.

    The certificate keeps its server-generated key, and is not reissued. The old ID stops working at once, but agents
    with an `install` entry follow. A certificate that a host uses can't get another owner. With `If-Match`, the request
    fails with 412 unless the certificate still has that `ETag`. After an interruption, both IDs may exist: repeat the
    request.
    """
    request = current_request()
    params = await read_json_body(RenameParams, strict=True)
    request.set_audit_subject(Ref(kind=ObjectKind.CERTIFICATE, name=params.id))
    if params.preview:
        return json_response(await _preview_rename(params))
    moved = await rename_with_audit(*_parse_ids(params), request.if_match_versions)
    request.skip_audit_as_recorded()
    return json_response(RenameResponse(id=moved.key, version=moved.version, impact=None))


async def _preview_rename(params: RenameParams) -> RenameResponse:
    request = current_request()
    request.skip_audit_as_unchanged()
    moved, impact = await preview_rename(*_parse_ids(params), request.if_match_versions)
    return RenameResponse(id=moved.key, version=moved.version, impact=impact)


def _parse_ids(params: RenameParams) -> tuple[CertificateId, CertificateId]:
    return _parse_id(params.id, "id"), _parse_id(params.new_id, "new_id")


def _parse_id(text: str, field: str) -> CertificateId:
    certificate_id = CertificateId.from_key(text)
    if not certificate_id.owner or not (certificate_id.name or (certificate_id.issuer and certificate_id.domain)):
        raise InvalidRequest(f"invalid '{field}' parameter: write OWNER/NAME or OWNER/ISSUER/DOMAIN", field)
    return certificate_id
