"""Records and ends the copies that people download, and serves the downloads without a private key.

A copy is a download that can be installed: a file with the private key, or the certificate for a person's own CSR.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from quart import Response

from acme_manager.common.errors import AccessDenied, InvalidRequest, StorageUnavailable
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, StoredCertificate
from acme_manager.domain.certificates.chain import PemBundle
from acme_manager.domain.certificates.custody import KeyHolder
from acme_manager.domain.deployments.downloads import MAX_PLACE_CHARACTERS, parse_place
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.endpoints import build_endpoint_for_certificate, ensure_monitored
from acme_manager.server.http_server.requests.request import current_request, current_services, record_certificate_fetch
from acme_manager.server.http_server.responses.downloads import make_certificate_download

_PEM_END_LINE = "-----END CERTIFICATE-----\n"
PEM_CONTENT_TYPE = "application/x-pem-file"
_PEM_DOWNLOADS: Mapping[str, tuple[str, Callable[[str], str]]] = {
    "leaf": (".crt", lambda text: "".join(text.partition(_PEM_END_LINE)[:2])),
    "fullchain": (".fullchain.pem", str),
    "chain": (".chain.pem", lambda text: text.partition(_PEM_END_LINE)[2]),
}
_INSTALLABLE_PARTS = ("leaf", "fullchain")


class CopyUse(NamedTuple):
    """Where a person installs a downloaded file, and the address to monitor there. All fields are optional."""

    place: str
    address: str
    confirmed_addresses: tuple[str, ...]


def require_copy_access(viewer: Viewer, owner: str) -> None:
    """Raise AccessDenied unless the viewer may name the place of a copy of an owner's certificate."""
    if not viewer.can_name_places(owner):
        raise AccessDenied(
            "only an administrator, or the owner with the scope 'read', can name a file's location, and not with "
            "the token of an agent or an ACME client: download without a location and an address, or use another login"
        )


def can_download_csr_copy(viewer: Viewer, certificate: Certificate) -> bool:
    """Return True if a certificate is from a CSR, and the viewer's download can count as a copy."""
    return certificate.key_holder is KeyHolder.HOST and viewer.can_name_places(certificate.owner)


async def download_pem_part(viewer: Viewer, certificate_id: CertificateId, part: str) -> Response:
    """Return the certificate, its chain, or both as PEM. Raises InvalidRequest, and as `Viewer.require_scope` does."""
    if part not in _PEM_DOWNLOADS:
        raise InvalidRequest(f"'part' must be one of {', '.join(_PEM_DOWNLOADS)}", "part")
    viewer.require_scope(Scope.READ, certificate_id.owner, certificate_id.key)
    stored = await current_services().certificates.actions.get(certificate_id, viewer.read_access)
    response = _build_pem_download(stored, part)
    is_for_own_csr = (
        part in _INSTALLABLE_PARTS
        and current_request().method != "HEAD"
        and can_download_csr_copy(viewer, stored.certificate)
        and not current_services().hosts.reports.host_keys_with_certificate(stored.certificate.key)  # an agent's CSR
    )
    record_certificate_fetch(stored.certificate, by=viewer.actor, is_for_own_csr=is_for_own_csr)
    return response


async def download_csr_copy(viewer: Viewer, certificate_id: CertificateId, use: CopyUse, part: str) -> Response:
    """As the leader, return the certificate for a CSR, and record its place. Raises as `record_copy` does."""
    require_copy_access(viewer, certificate_id.owner)
    if part not in _INSTALLABLE_PARTS:
        raise InvalidRequest(f"'part' must be one of {', '.join(_INSTALLABLE_PARTS)}", "part")
    stored = await current_services().certificates.actions.get(certificate_id, viewer.read_access)
    current_request().set_audit_subject(stored.certificate)
    if not can_download_csr_copy(viewer, stored.certificate):
        raise InvalidRequest(
            "this certificate is not for your own CSR, so only a file with its private key can have a location: "
            "download the key too, or omit the location and the address"
        )
    response = _build_pem_download(stored, part)
    await record_copy(viewer, stored.certificate, use)
    current_request().set_audit_detail(parse_place(use.place))
    return response


def _build_pem_download(stored: StoredCertificate, part: str) -> Response:
    extension, extract = _PEM_DOWNLOADS[part]
    try:
        content = extract(PemBundle.from_stored_certificate(stored).fullchain)
    except ValueError as error:
        raise StorageUnavailable(
            f"the certificate '{stored.certificate.key}' can't be read from storage: {error}. Try renewing the "
            "certificate"
        ) from error
    return make_certificate_download(stored, content.encode(), extension, PEM_CONTENT_TYPE)


async def record_copy(viewer: Viewer, version: Certificate, use: CopyUse) -> None:
    """Record a download. With an address, call this on the leader. Raises AccessDenied, InvalidRequest, Conflict."""
    if use.place or use.address:
        require_copy_access(viewer, version.owner)
    services = current_services()
    place = parse_place(use.place)
    if use.confirmed_addresses and not use.address:
        raise InvalidRequest("'address' is missing: enter the address to monitor, or omit the confirmation", "address")
    endpoint = build_endpoint_for_certificate(version, use.address, use.confirmed_addresses) if use.address else None
    if endpoint is not None and not place:
        place = endpoint.address[:MAX_PLACE_CHARACTERS]
    if place:
        services.activity.fetches.places.require_capacity(version, place)
    endpoint_key = await ensure_monitored(viewer, endpoint) if endpoint is not None else ""
    record_certificate_fetch(version, by=viewer.actor, is_copy=True, place=place, endpoint_key=endpoint_key)


async def mark_copy_unused(viewer: Viewer, certificate_id: CertificateId, place: str) -> None:
    """End the reminders for a downloaded file. The caller checks the scope. Raises NotFound and AccessDenied."""
    if viewer.is_machine:
        raise AccessDenied(
            "the token of an agent or an ACME client can't end the reminders for a copy: use your own login or token"
        )
    services = current_services()
    caller = None if viewer.admin else viewer.get_acting_token(certificate_id.owner)
    certificate = services.certificates.actions.get_for_change(certificate_id, caller)
    current_request().set_audit_subject(certificate)
    current_request().set_audit_detail(place)
    await services.downloads.mark_unused(certificate, " ".join(place.split()), viewer.actor)
