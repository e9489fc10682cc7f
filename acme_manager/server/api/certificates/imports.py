"""The routes for imported certificates: import, CSRs, and the switch to automatic renewal."""

from __future__ import annotations

import base64
from functools import partial
from typing import Literal

import attrs
import msgspec
from quart import Blueprint, Response

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import Certificate, certificate_to_json
from acme_manager.domain.imports.requests import AutomationParams, CsrParams, ImportedCertificateParams, ImportOptions
from acme_manager.domain.limits.sizes import MAX_BODY_BYTES, MAX_IMPORTED_FILES, key_file_field, limited_list_field
from acme_manager.domain.times import format_unix_milliseconds
from acme_manager.server.actions.access.permissions import authenticate_api_caller, require_viewer
from acme_manager.server.actions.certificates import imports
from acme_manager.server.actions.schemas import CertificateReference, build_certificate_reference
from acme_manager.server.api.certificates.ownership import OwnerQuery, authorize_and_set_request_owner, parse_owner
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import ANY_CALLER, OWN_PREVIEW, WRITE_PROBLEMS, Nothing, describe_route
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.http_server.responses.paging import PageQuery, paginate_as_json
from acme_manager.server.services.certificate_store.pending_csrs import PendingCsr
from acme_manager.server.services.features.imports.uploads import UploadedFile
from acme_manager.server.services.impact.model import Impact

routes = Blueprint("imported_certificates", __name__, url_prefix="/api/v1")

_PROBLEMS = (*WRITE_PROBLEMS, 403, 404, 409, 429, 500)


@attrs.frozen(kw_only=True)
class ImportedFile:
    """A file in base64: PEM, DER, PKCS#7, PKCS#12, or a ZIP archive of such files. `name` is used in messages."""

    name: str = ""
    base64: str = key_file_field()


@attrs.frozen(kw_only=True)
class ImportParams(ImportOptions):
    """The body of POST `/api/v1/certificate/import`. An omitted setting keeps its current value.

    - `files`: the certificate, its chain and its private key, in any order. The key is not needed if the certificate
      is for the pending CSR, or for the key of the current version or of an earlier version that is still stored.
    - `password`: of the PKCS#12 file or the encrypted key. The password is not stored.
    - `name`: the certificate's name. Without a name, the ID is `OWNER/imported/DOMAIN`. Files without a key need
      neither `name` nor `domain` if they answer exactly one of the owner's pending CSRs.
    - `domain`: the primary name; by default the common name in the certificate.
    - `renewal_days`: how many days before expiry the reminders start; by default a third of the lifetime, at most 45.
    - `renewal_note`: how to obtain the next certificate. Reminders include the note.
    - `labels`, `bundle`: as in POST `/api/v1/certificate`.
    - `accept_warnings`: import the certificate even if, for example, names are dropped or it expires sooner.
    - `allow_in_use`: accept the warnings, and also a certificate that clients would reject, for example because its
      chain is incomplete, or because the clients of its holders may not trust its CA. A compromised key is never
      accepted.
    - `preview`: only validate the files, and return the warnings and the impact.
    """

    files: tuple[ImportedFile, ...] = limited_list_field(MAX_BODY_BYTES, MAX_IMPORTED_FILES)
    password: str = attrs.field(default="", repr=False)


@attrs.frozen(kw_only=True)
class CancelCsrParams(ImportedCertificateParams):
    """The certificate's `name` or, if the certificate has no name, its primary `domain`. `preview` changes nothing."""

    preview: bool = False


class ImportResponse(CertificateReference, frozen=True, kw_only=True):
    """An imported certificate.

    - `settings`: the stored record, as in `/api/v1/certificate/metadata`.
    - `warnings`: the possible mistakes, which need `accept_warnings`. `notices` say which input was not used.
    - `lost_names`: the names in use for which the certificate is not valid.
    - `impact`: the hosts and clients that the import may break; null for a new certificate.
    - `previous_needs_revocation`: a bulk operation requires you to revoke the previous version at its CA.
    """

    names: list[str]
    settings: Certificate
    warnings: list[str]
    lost_names: list[str]
    impact: Impact | None
    notices: list[str]
    previous_needs_revocation: bool


class CsrResponse(CertificateReference, frozen=True, kw_only=True):
    """A CSR in PEM that waits for its certificate. `key_source` says who has the private key."""

    names: list[str]
    csr: str
    key_source: Literal["server", "host"]
    created_at: str


@routes.post("/certificate/import")
@describe_route(
    {200: ImportResponse},
    body=ImportParams,
    query=OwnerQuery,
    security=ANY_CALLER,
    problems=_PROBLEMS,
    preview=OWN_PREVIEW,
)
@runs_on_leader("certificate.import")
async def import_certificate() -> Response:
    """Import a certificate from any CA.

    The certificate is deployed like any other, but a person has to renew it by importing the next version. A refused
    import changes nothing. Requires the scope `create` for a new certificate, and `update` for the next version.
    """
    viewer = authenticate_api_caller()
    params = await read_json_body(ImportParams, strict=True)
    files = [_decode_file(file, number) for number, file in enumerate(params.files[: MAX_IMPORTED_FILES + 1], 1)]
    result = await imports.import_certificate(viewer, parse_owner(viewer), files, params.password, params)
    return json_response(
        ImportResponse(
            **msgspec.structs.asdict(build_certificate_reference(result.certificate)),
            names=[name.value for name in result.certificate.identifiers],
            settings=result.certificate,
            warnings=list(result.review.warnings),
            lost_names=list(result.review.lost_names),
            impact=result.review.impact,
            notices=list(result.notices),
            previous_needs_revocation=result.previous_needs_revocation,
        )
    )


@routes.post("/certificate/automate")
@describe_route({200: Certificate}, body=AutomationParams, query=OwnerQuery, security=ANY_CALLER, problems=_PROBLEMS)
@runs_on_leader("certificate.automate")
async def switch_to_automatic_renewal() -> Response:
    """Switch an imported certificate to automatic renewal.

    Orders a certificate for the same names from `issuer`, and waits for the result. The ID stays the same, so hosts
    need no change. If the order fails, the imported certificate stays. Requires the scope `update`.
    """
    viewer = authenticate_api_caller()
    params = await read_json_body(AutomationParams, strict=True)
    owner = authorize_and_set_request_owner(viewer, Scope.UPDATE)
    id = params.to_certificate_id(owner)
    current_request().set_audit_subject(id)
    certificate = await current_services().features.imports.automation.switch(
        viewer.get_acting_token(owner), id, params
    )
    return json_response(certificate_to_json(certificate))


@routes.post("/csrs")
@describe_route({200: CsrResponse}, body=CsrParams, query=OwnerQuery, security=ANY_CALLER, problems=_PROBLEMS)
@runs_on_leader("certificate.csr")
async def get_or_create_csr() -> Response:
    """Get the CSR for a certificate that you will import.

    The server generates and keeps the key, unless a host's agent has the key. Repeating the request returns the same
    CSR until its certificate is imported. Requires the scope `create` for a new certificate, and otherwise `update`.
    """
    viewer = authenticate_api_caller()
    params = await read_json_body(CsrParams, strict=True)
    return json_response(_convert_csr(await imports.get_or_create_csr(viewer, parse_owner(viewer), params)))


@routes.get("/csrs")
@describe_route({200: list[CsrResponse]}, query=PageQuery, security=ANY_CALLER, problems=(400, 401, 403, 500, 503))
async def list_csrs() -> Response:
    """List the CSRs that wait for their certificates.

    Requires the scope `read`.
    """
    viewer = await require_viewer()
    imports.require_csr_reader(viewer)
    list_rows = partial(current_services().features.imports.csrs.list_visible, viewer.read_access)
    return await paginate_as_json(list_rows, lambda pending: (pending.certificate.key,), _convert_csr)


@routes.post("/csrs/cancel")
@describe_route(
    {204: Nothing}, body=CancelCsrParams, query=OwnerQuery, security=ANY_CALLER, problems=_PROBLEMS, preview=OWN_PREVIEW
)
@runs_on_leader("certificate.cancel_csr")
async def cancel_csr() -> Response:
    """Cancel a pending CSR.

    Destroys the key that the server has generated for the CSR, so a certificate for that CSR becomes useless. Requires
    the same scope as creating the CSR.
    """
    viewer = authenticate_api_caller()
    params = await read_json_body(CancelCsrParams, strict=True)
    await imports.cancel_csr(viewer, parse_owner(viewer), params, preview=params.preview)
    return Response(b"", 204)


def _decode_file(file: ImportedFile, number: int) -> UploadedFile:
    try:
        content = base64.b64decode("".join(file.base64.split()), validate=True)
    except ValueError:
        raise InvalidRequest(f"file {number} is not valid base64: encode every file, even PEM", "files") from None
    return UploadedFile(file.name or f"file {number}", content)


def _convert_csr(pending: PendingCsr) -> CsrResponse:
    return CsrResponse(
        **msgspec.structs.asdict(build_certificate_reference(pending.certificate)),
        names=[name.value for name in pending.certificate.identifiers],
        csr=pending.csr,
        key_source="server" if pending.certificate.is_key_on_server else "host",
        created_at=format_unix_milliseconds(pending.created_at),
    )
