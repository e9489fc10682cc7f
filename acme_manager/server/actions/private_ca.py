"""Revokes the certificates of a private CA, and lists and retires its roots."""

from __future__ import annotations

import attrs
import msgspec

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.serials import normalize_serial
from acme_manager.domain.private_ca.ca_hierarchy import find_root_certificates
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.features.private_ca.administration import Revoked


@attrs.frozen(kw_only=True)
class PrivateCaRevokeParams:
    """The certificate to revoke: either its `serial` number in hex, or the `certificate` in PEM.

    Set `force` to revoke a serial number even if neither the server nor the CA has a record of it.
    """

    serial: str = ""
    certificate: str = ""
    force: bool = False


@attrs.frozen(kw_only=True)
class RetireRootParams:
    """The root certificate to retire, by its SHA-256 `fingerprint`.

    Set `force` to retire the root even if certificates that chain to it are still in use. Set `lost` for a root that
    agents still trust, but that the server no longer has, for example after a restore.
    """

    fingerprint: str = ""
    force: bool = False
    lost: bool = False


class RootCertificateResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A root certificate of a private CA. `signs` is true if new certificates chain to it. Times are in RFC 3339."""

    subject: str
    fingerprint: str
    not_before: str
    not_after: str
    signs: bool
    retired: bool


async def revoke_private_ca_certificate(issuer: str, params: PrivateCaRevokeParams) -> Revoked:
    """Revoke a certificate for an administrator, with an entry in the audit log."""
    request = current_request()
    request.set_audit_subject(Ref(kind=ObjectKind.ISSUER, name=issuer))
    if bool(params.serial) == bool(params.certificate):
        raise InvalidRequest("give either the serial number or the certificate (PEM) to revoke, but not both", "serial")
    if params.certificate:
        revoked = await current_services().features.private_cas.revoke_pem(issuer, params.certificate)
    else:
        revoked = await current_services().features.private_cas.revoke_serial(issuer, params.serial, force=params.force)
    request.set_audit_detail(f"serial {revoked.serial} {revoked.subject}".strip())
    request.audit_fields = {"serial": normalize_serial(revoked.serial), "issuer": issuer}
    return revoked


async def retire_root_with_audit(issuer: str, params: RetireRootParams) -> None:
    """Retire a root for an administrator, with an entry in the audit log."""
    request = current_request()
    request.set_audit_subject(Ref(kind=ObjectKind.ISSUER, name=issuer))
    if params.lost:
        fingerprint = await current_services().features.private_cas.retire_lost_root(issuer, params.fingerprint)
        request.set_audit_detail(f"lost root {fingerprint}")
        return
    root = await current_services().features.private_cas.retire_root(issuer, params.fingerprint, force=params.force)
    request.set_audit_detail(f"{root.name} {root.fingerprint}")


async def build_root_certificate_responses(issuer: str) -> list[RootCertificateResponse]:
    """Return the roots of an issuer's CA, oldest first."""
    authorities = (await current_services().features.private_cas.get(issuer).read_published()).authorities
    certificates = [authority.certificate for authority in authorities]
    signing_roots = {
        root for ca in authorities if ca.is_default for root in find_root_certificates(ca.certificate, certificates)
    }
    roots = [
        RootCertificateResponse(
            subject=root.name,
            fingerprint=root.fingerprint,
            not_before=format_rfc3339(root.certificate.not_valid_before_utc),
            not_after=format_rfc3339(root.certificate.not_valid_after_utc),
            signs=root.certificate in signing_roots,
            retired=root.retired,
        )
        for root in authorities
        if root.is_root
    ]
    return sorted(roots, key=lambda root: (root.not_before, not root.signs))
