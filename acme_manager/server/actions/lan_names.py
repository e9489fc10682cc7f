"""Previews and confirms the LAN addresses at which automatic endpoints check a certificate's names."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

import attrs

from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.audit.changes import describe_field_changes
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.endpoints.automatic import STANDARD_PORTS
from acme_manager.domain.limits.sizes import validate_field_sizes
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.certificates.details import find_visible_certificate
from acme_manager.server.actions.endpoints import find_certificate
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.features.endpoints.lan_names import LanName


@attrs.frozen(kw_only=True)
class ConfirmLanNamesParams:
    """The body of POST `/api/v1/endpoints/lan-names`.

    `certificate` is an ID. Each of the `names` gets those of the `confirmed_addresses` that the name resolves to, in
    place of any addresses that were confirmed earlier.
    """

    certificate: str = ""
    names: tuple[str, ...] = ()
    confirmed_addresses: tuple[str, ...] = ()


async def preview_lan_names(viewer: Viewer, certificate: Certificate) -> list[LanName]:
    """Return the LAN names that a page offers for confirmation: none unless the viewer is an administrator."""
    return await current_services().features.endpoints.lan_names.preview(certificate) if viewer.admin else []


async def list_unconfirmed_certificates(
    viewer: Viewer, certificate_keys: Iterable[str]
) -> list[tuple[Certificate, list[LanName]]]:
    """Return those of the certificates that have a name for the viewer to confirm, each with its preview."""
    certificates = list(
        filter(None, (find_visible_certificate(viewer, CertificateId.from_key(key)) for key in certificate_keys))
    )
    previews = await map_concurrently(partial(preview_lan_names, viewer), certificates)
    return [
        (certificate, names)
        for certificate, names in zip(certificates, previews, strict=True)
        if any(name.needs_confirmation for name in names)
    ]


async def confirm_lan_names(viewer: Viewer, params: ConfirmLanNamesParams) -> list[LanName]:
    """On the leader, store a confirmation. Raises AdministratorsOnly, CertificateNotFound, InvalidRequest, Conflict."""
    viewer.require_admin()
    validate_field_sizes(params)
    certificate = find_certificate(viewer, params.certificate)
    current_request().set_audit_subject(certificate)
    fields = {
        "confirmed_addresses": params.confirmed_addresses,
        "ports": tuple(map(str, STANDARD_PORTS)),
        "hosts": params.names,
    }
    current_request().set_audit_detail(describe_field_changes(None, fields))
    return await current_services().features.endpoints.lan_names.confirm(
        certificate, params.names, params.confirmed_addresses
    )
