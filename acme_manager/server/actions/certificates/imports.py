"""Imports certificates and manages their CSRs for a viewer."""

from __future__ import annotations

from collections.abc import Sequence

from acme_manager.common.errors import MissingScope
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.imports.requests import CsrParams, ImportedCertificateParams, ImportOptions
from acme_manager.server.actions.access.owners import check_new_owner
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.certificate_store.pending_csrs import PendingCsr
from acme_manager.server.services.features.imports.importer import ImportResult
from acme_manager.server.services.features.imports.uploads import UploadedFile


def require_import_scope(viewer: Viewer, owner: str) -> None:
    """Raise as Viewer.require_scope does, unless the viewer may create or update the owner's certificates.

    The services require one of the two scopes, depending on whether the certificate exists.
    """
    scope = Scope.UPDATE if viewer.has_scope(Scope.UPDATE, owner) else Scope.CREATE
    viewer.require_scope(scope, owner, owner)


def _authorize(viewer: Viewer, owner: str, params: ImportedCertificateParams) -> Token:
    """Record the certificate for the audit log, and return the token with which the viewer acts for the owner."""
    request = current_request()
    request.set_audit_subject(params.to_certificate_id(owner, "-"))
    require_import_scope(viewer, owner)
    request.owner = owner
    if viewer.admin:
        check_new_owner(owner)
    return viewer.get_acting_token(owner)


async def import_certificate(
    viewer: Viewer,
    owner: str,
    files: Sequence[UploadedFile],
    password: str,
    options: ImportOptions,
    *,
    bundle_if_new: bool = False,
) -> ImportResult:
    """Import files as a certificate of the owner. Raises the errors of CertificateImporter.import_files."""
    request = current_request()
    caller = _authorize(viewer, owner, options)
    if options.preview:
        request.skip_audit_as_unchanged()
    result = await current_services().features.imports.importer.import_files(
        caller, files, password, options, bundle_if_new=bundle_if_new
    )
    request.set_audit_subject(result.certificate.id)
    if result.review.warnings:
        request.audit_detail = f"accepted warnings: {'; '.join(result.review.warnings)}"
    return result


async def get_or_create_csr(viewer: Viewer, owner: str, params: CsrParams) -> PendingCsr:
    """Return the CSR for a certificate's next purchase. Raises the errors of CsrService.get_or_create."""
    return await current_services().features.imports.csrs.get_or_create(_authorize(viewer, owner, params), params)


async def cancel_csr(viewer: Viewer, owner: str, params: ImportedCertificateParams, *, preview: bool = False) -> None:
    """Destroy a pending CSR and its private key. Raises the errors of CsrService.cancel."""
    caller = _authorize(viewer, owner, params)
    if preview:
        current_request().skip_audit_as_unchanged()
    await current_services().features.imports.csrs.cancel(caller, params.to_certificate_id(owner), preview=preview)


def require_csr_reader(viewer: Viewer) -> None:
    """Raise NotAuthenticated or MissingScope unless the viewer may list pending CSRs."""
    viewer.require_login()
    if not viewer.has_scope(Scope.READ):
        raise MissingScope(Scope.READ)
