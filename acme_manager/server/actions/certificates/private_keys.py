"""Decides who gets a certificate's private key, and serves the downloads that contain a key."""

from __future__ import annotations

from quart import Response

from acme_manager.common.errors import AccessDenied, ConnectionUnencrypted, InvalidRequest, NotAuthenticated
from acme_manager.domain.access.token import Scope
from acme_manager.domain.audit.certificates import build_key_download_fields
from acme_manager.domain.certificates.certificate import SERVER_OWNER, Certificate, CertificateId, StoredCertificate
from acme_manager.domain.certificates.chain import PemBundle, export_stored_certificate_as_pkcs12
from acme_manager.domain.hosts.sharing import format_key_move_advice
from acme_manager.server.actions.access.permissions import Viewer, authenticate_api_caller
from acme_manager.server.actions.certificates.copies import PEM_CONTENT_TYPE, CopyUse, record_copy
from acme_manager.server.http_server.requests.auth import confirm_user_key
from acme_manager.server.http_server.requests.plain_http import is_connection_protected, require_protected_connection
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.downloads import make_certificate_download
from acme_manager.server.services.audit.context import store_audit_intent

_KEY_IS_ON_HOST = (
    "the server has no private key for this certificate: the key was created on its host, and is only there"
)


def gets_key_with_certificate(viewer: Viewer, owner: str) -> bool:
    """Return whether responses with an owner's certificate include its private key, without an explicit download."""
    return not viewer.admin and viewer.owner == owner and Scope.READ in viewer.scope


def _explain_refusal(viewer: Viewer, owner: str) -> str:
    """Return why the viewer may not download an owner's private keys, or an empty string if the viewer may."""
    if gets_key_with_certificate(viewer, owner):
        return ""
    if not viewer.admin:
        return "your login does not allow downloading this private key: ask an administrator"
    if owner == SERVER_OWNER:
        return "the server's own private keys can't be downloaded"
    if not current_services().settings.common.admin_key_downloads:
        return (
            "administrators can't download private keys or PFX files from this server. To allow that, set "
            "`common.admin_key_downloads: true` in config.yml"
        )
    return ""


def _explain_missing_key(certificate: Certificate) -> str:
    return f"{_KEY_IS_ON_HOST}. {format_key_move_advice(certificate)}" if certificate.key_token else _KEY_IS_ON_HOST


def explain_unavailable_key(viewer: Viewer, certificate: Certificate) -> str:
    """Return why the viewer can't download a certificate's private key, or an empty string if the viewer can."""
    if not certificate.is_key_on_server:
        return _explain_missing_key(certificate)
    restricted_keys = current_services().certificates.authorization.restricted_keys
    caller = viewer.get_acting_token(certificate.owner)
    refusal = _explain_refusal(viewer, certificate.owner) or restricted_keys.explain_refusal(caller, certificate)
    if refusal or is_connection_protected(current_request()):
        return refusal
    return str(ConnectionUnencrypted())


def require_private_key_access(viewer: Viewer, owner: str) -> None:
    """Raise AccessDenied unless the viewer may download an owner's private keys."""
    refusal = _explain_refusal(viewer, owner)
    if refusal:
        raise AccessDenied(refusal)


async def confirm_private_key_access(viewer: Viewer, certificate: Certificate) -> None:
    """Check the viewer's credential again, and the connection. Call this between reading and returning a private key.

    The key is current, while this node's copy of the credential may not be. Raises NotAuthenticated, AccessDenied,
    ConnectionUnencrypted, StateNotCurrent, and the errors of storage.
    """
    services = current_services()
    restricted_keys = services.certificates.authorization.restricted_keys
    if restricted_keys.is_protected(certificate) and not viewer.admin:
        await services.access.freshness.confirm_team(certificate.owner, strict=True)  # the team may have the grant
    if viewer.session is not None:
        if not await services.access.sessions.confirm_session(viewer.session, strict=True):
            raise NotAuthenticated("the session has ended: log in again")
    elif viewer.token is not None:
        await services.access.freshness.confirm_token(viewer.token.id, strict=True)
    else:
        await confirm_user_key(strict=True)
        viewer = authenticate_api_caller()
    if viewer.token is not None:
        viewer = Viewer.from_token(services.access.tokens.require_same_secret(viewer.token))
    require_private_key_access(viewer, certificate.owner)
    if not viewer.read_access.covers(certificate):
        raise AccessDenied(
            f"the token may no longer read the certificate '{certificate.key}': ask an administrator for a token "
            "that covers the certificate's names and issuer"
        )
    restricted_keys.require_access(viewer.get_acting_token(certificate.owner), certificate)
    if current_request().method != "HEAD":
        require_protected_connection()


async def download_key_as_pem(
    viewer: Viewer, certificate_id: CertificateId, use: CopyUse, *, combined: bool
) -> Response:
    """Return the private key; with `combined`, followed by the full chain. Raises AccessDenied, InvalidRequest."""
    stored = await _fetch_with_private_key(viewer, certificate_id)
    if not stored.private_key:
        raise InvalidRequest(_explain_missing_key(stored.certificate))
    await record_copy(viewer, stored.certificate, use)
    if combined:
        content = PemBundle.from_stored_certificate(stored).combined
        return make_certificate_download(stored, content.encode(), ".combined.pem", PEM_CONTENT_TYPE)
    return make_certificate_download(stored, stored.private_key.encode(), ".key", PEM_CONTENT_TYPE)


async def download_as_pkcs12(
    viewer: Viewer, certificate_id: CertificateId, use: CopyUse, *, password: str, legacy: bool
) -> Response:
    """Return certificate, chain and private key in one password-protected file. Raises AccessDenied, InvalidRequest."""
    stored = await _fetch_with_private_key(viewer, certificate_id)
    if stored.certificate.key_token:
        raise InvalidRequest(_explain_missing_key(stored.certificate))
    content = export_stored_certificate_as_pkcs12(stored, password, legacy=legacy)
    await record_copy(viewer, stored.certificate, use)
    return make_certificate_download(stored, content, ".p12", "application/x-pkcs12")


async def _fetch_with_private_key(viewer: Viewer, certificate_id: CertificateId) -> StoredCertificate:
    """Read the current version for a download. For an administrator, call this inside `serve_on_leader`."""
    require_private_key_access(viewer, certificate_id.owner)
    stored = await current_services().certificates.actions.get(certificate_id, viewer.read_access)
    request = current_request()
    request.set_audit_subject(stored.certificate)
    request.audit_fields = build_key_download_fields(stored)
    if stored.private_key:
        require_protected_connection()  # before the audit log stores a download
    if viewer.admin:  # only the audit log can tell an offboarding which keys an administrator has
        await store_audit_intent("the download of the private key")
    await confirm_private_key_access(viewer, stored.certificate)
    return stored
