"""`/api/v1/certificates/deleted`: the certificates that were deleted, and whether they can be restored."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta
from quart import Blueprint, Response

from acme_manager.domain.audit.entries import format_actor_name
from acme_manager.domain.times import format_unix_milliseconds
from acme_manager.server.actions.access.permissions import require_viewer
from acme_manager.server.actions.certificates.deleted import list_deleted_certificates
from acme_manager.server.actions.certificates.listing import OwnerParameter
from acme_manager.server.actions.schemas import CertificateReference, build_certificate_reference, format_optional_time
from acme_manager.server.api.certificates.ownership import parse_optional_owner
from acme_manager.server.http_server.openapi import ANY_CALLER, describe_route
from acme_manager.server.http_server.requests.query import SearchParameter, parse_query
from acme_manager.server.http_server.responses.paging import PageQuery, Pager
from acme_manager.server.services.certificates.deleted_list import DeletedCertificate, DeletedKeyHolder

routes = Blueprint("deleted_certificates", __name__, url_prefix="/api/v1/certificates/deleted")

_MAX_ENTRIES_PER_PAGE = 100  # each entry is read from storage


class DeletedCertificateQuery(PageQuery, frozen=True, kw_only=True):
    """The query string of the list of deleted certificates."""

    limit: Annotated[
        int, Meta(ge=0, description=f"Maximum number of entries per page. A page has at most {_MAX_ENTRIES_PER_PAGE}")
    ] = 0
    owner: OwnerParameter = ""
    q: SearchParameter = ""


class DeletedCertificateResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A deleted certificate. A time or text that is unknown or does not apply is empty.

    - `deletion_id`: tells apart the deleted certificates that had the same ID. Send it with a restore.
    - `id_taken`: whether another certificate has the ID now, so that a restore needs `new_name`.
    - `names`: all names. If these are no longer known, only the domain that is part of the ID.
    - `valid_until`: the expiry of a certificate that is still valid.
    - `revoked`: null if the storage cleanup may have destroyed the certificate without a revocation.
    - `grants_access`: whether a version is a private CA's client certificate, and is still valid.
    - `restorable`: whether a restore is possible. For a revoked certificate, a restore issues a new version.
    - `restorable_until`: the storage cleanup keeps the certificate at least until then. Empty if cleanup is off.
    - `not_restorable_reason`: why `restorable` is false.
    - `key_holder`: `server` if a restore includes the private key, or generates a new key. `requester` if the
      certificate was requested with a CSR, so that the server never had the key. Empty if it can't be restored.
    """

    certificate: CertificateReference
    deletion_id: str
    id_taken: bool
    names: list[str]
    valid_until: str
    deleted_at: str
    deleted_by: str
    revoked: bool | None
    grants_access: bool
    restorable: bool
    restorable_until: str
    not_restorable_reason: str
    key_holder: DeletedKeyHolder


@routes.get("")
@describe_route(
    {200: list[DeletedCertificateResponse]},
    query=DeletedCertificateQuery,
    security=ANY_CALLER,
    problems=(400, 401, 403, 503),
)
async def list_deleted() -> Response:
    """List deleted certificates.

    Recent deletions come first. `POST /api/v1/certificate/restore` restores a certificate. A token needs the scope
    `read`, and sees only its owner's certificates. A token whose reading is limited to names or issuers sees only the
    matching certificates.
    """
    viewer = await require_viewer()
    query = parse_query(DeletedCertificateQuery)
    pager = Pager(max_limit=_MAX_ENTRIES_PER_PAGE)
    owner = parse_optional_owner(viewer) if query.owner else ""
    page = await list_deleted_certificates(viewer, owner=owner, search=query.q, select_page=pager.select_from_sorted)
    return pager.build_response(page, map(_convert_entry, page.rows))


def _convert_entry(entry: DeletedCertificate) -> DeletedCertificateResponse:
    deletion = entry.deletion
    return DeletedCertificateResponse(
        certificate=build_certificate_reference(entry.certificate or entry.id),
        deletion_id=entry.deletion_id,
        id_taken=entry.is_id_taken,
        names=entry.names,
        valid_until=format_optional_time(entry.valid_until) or "",
        deleted_at=format_unix_milliseconds(deletion.at) if deletion else "",
        deleted_by=format_actor_name(deletion.actor, deletion.purpose) if deletion else "",
        revoked=entry.revoked,
        grants_access=bool(entry.client_versions),
        restorable=not entry.obstacle,
        restorable_until=format_optional_time(entry.restorable_until) or "",
        not_restorable_reason=entry.obstacle,
        key_holder=entry.key_holder,
    )
