"""Checks a viewer's rights for one certificate, and reads its details."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from acme_manager.common.errors import (
    AcmeManagerError,
    CertificateNotFound,
    InvalidRequest,
)
from acme_manager.common.storage.records import limit_storage_wait
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    certificate_from_json,
)
from acme_manager.domain.certificates.chain import ChainCertificate
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.certificate_store.versions import CertificateVersion
from acme_manager.server.services.issuers.issuers import IssuerRegistry

"""The file extension of each download, and the function that extracts its content from the full chain."""


class StoredChainAndVersions(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate's chain and versions from storage.

    `read_error` says why some data is missing. `gone` is set if storage doesn't have the certificate.
    """

    chain: Sequence[ChainCertificate] = ()
    versions: Sequence[CertificateVersion] = ()
    warnings: Sequence[str] = ()  # why clients may reject the current version
    read_error: str = ""
    gone: bool = False


def audit_and_require_scope(viewer: Viewer, id: CertificateId, scope: Scope) -> None:
    """Record certificate and owner for the audit log, and check the scope. Raises as Viewer.require_scope does."""
    request = current_request()
    request.set_audit_subject(id)
    viewer.require_scope(scope, id.owner, id.key)
    request.owner = id.owner


def find_visible_certificate(viewer: Viewer, certificate_id: CertificateId) -> Certificate | None:
    """Return the certificate with that ID, if this node knows one that the viewer may see."""
    try:
        return current_services().certificates.actions.get_metadata(certificate_id, viewer.read_access)
    except AcmeManagerError:
        return None


def get_effective_challenge(certificate: Certificate, issuers: IssuerRegistry) -> tuple[str, str]:
    """Return the effective `dns_challenge` and `http_challenge`: its own, else its issuer's. At most one is set."""
    try:
        return issuers.resolve_challenges(certificate)
    except InvalidRequest:  # the issuer is not configured, or has no default challenge
        return "", ""


async def read_chain_and_versions(certificate_id: CertificateId) -> StoredChainAndVersions:
    """Read the chain and versions with a short timeout, because users often open this page during an outage."""
    certificates = current_services().certificates.actions
    storage_error = current_services().health.checker.storage_error
    if storage_error:
        return StoredChainAndVersions(read_error=storage_error)
    errors: dict[str, None] = {}  # an ordered set

    async def read_or_record_error(read: Callable[[CertificateId], Any]) -> Any:
        try:
            with limit_storage_wait():
                return await read(certificate_id)
        except CertificateNotFound:
            raise
        except AcmeManagerError as error:
            errors[str(error)] = None
        return None

    try:
        current, versions = await map_concurrently(
            read_or_record_error, (certificates.get_chain_with_warnings, certificates.list_versions)
        )
    except CertificateNotFound as error:
        return StoredChainAndVersions(gone=True, read_error=str(error))
    chain, warnings = current or ((), ())
    return StoredChainAndVersions(chain=chain, warnings=warnings, versions=versions or (), read_error="; ".join(errors))


def get_last_requested_settings(certificate_id: CertificateId) -> Certificate:
    """Return the known settings of the last attempt to issue a certificate."""
    attempt = next(iter(current_services().activity.attempts.latest_attempts(certificate_id)), {})
    try:
        request = certificate_from_json(attempt.get("request") or {})
    except ValueError:  # written by a node of another version
        request = Certificate()
    return replace(
        request,
        owner=certificate_id.owner,
        name=certificate_id.name,
        issuer=request.issuer or certificate_id.issuer or str(attempt.get("issuer", "")),
        domain=request.domain or certificate_id.domain,
    )
