"""Decides whether an update or a deletion revokes the old certificate if the API request omits `revoke`.

Deleting a private CA's client certificate always does. With `common.revoke_by_default`, other such requests are treated
as if they had set `revoke` too. The web UI, bulk operations and renewals call the services directly, so the setting
does not apply to them.

The CLI and the agent always send `revoke`. Their unsupported releases omit it while they tell their users that nothing
is revoked, so their requests are refused instead.
"""

from __future__ import annotations

from msgspec.structs import replace

from acme_manager.common.errors import CertificateNotFound, InvalidRequest
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    CertificateParams,
    is_server_certificate,
)
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.server.http_server.requests.bodies import read_sent_field_names
from acme_manager.server.http_server.requests.outdated_programs import is_cli_or_agent, refuse_outdated_program
from acme_manager.server.http_server.requests.query import list_sent_parameters
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.impact.model import Impact
from acme_manager.server.services.orders import changes

AUDIT_NOTE = "revocation requested by common.revoke_by_default"
_CLIENT_CERTIFICATE_AUDIT_NOTE = "revoked by default as a client certificate"


async def update_revokes_by_default(caller: Token, params: CertificateParams, moved_from: CertificateId | None) -> bool:
    """Return True if the current request omits `revoke`, and reissues a certificate that the setting applies to.

    Raises InvalidRequest, and the validation errors of the update.
    """
    if not current_services().settings.common.revoke_by_default:
        return False
    sent_fields = await read_sent_field_names()
    if "revoke" in sent_fields:
        return False
    certificates = current_services().certificates.actions
    await certificates.prepare_request(caller, params)
    requested = certificates.validate_update_params(caller, params, moved_from)
    current = certificates.get_for_change(requested.id, caller)
    waits_for_import = current_services().issuers.is_manual(requested.next_issuer)
    if waits_for_import or not _applies_to_certificate(current):
        return False
    if not changes.fields_requiring_reissue(current, requested, params.move_to):
        return False
    refuse_outdated_program(current_request())
    _reject_misplaced_revoke(sent_fields)
    return True


async def explain_revocation_on_deletion(caller: Token, certificate_id: CertificateId) -> str:
    """Return why a deletion that omits `revoke` revokes, for the audit log; empty if it doesn't revoke.

    Raises InvalidRequest, NameNotAllowed, StorageUnavailable, StorageDenied.
    """
    certificates = current_services().certificates
    await certificates.actions.wait_until_current(certificate_id)
    try:
        certificate = certificates.actions.get_for_change(certificate_id, caller)
    except CertificateNotFound:
        return ""  # a certificate that was deleted earlier stays as it is
    if await certificates.deletion.revokes_by_default(certificate):
        note = _CLIENT_CERTIFICATE_AUDIT_NOTE
    elif current_services().settings.common.revoke_by_default and _applies_to_certificate(certificate):
        note = AUDIT_NOTE
    else:
        return ""
    refuse_outdated_program(current_request())
    return note


def warn_about_default_revocation(impact: Impact, certificate: Certificate) -> Impact:
    """Add a warning to the preview of an update or a deletion, if the caller's request would revoke by default."""
    applies_to_caller = current_services().settings.common.revoke_by_default and not is_cli_or_agent(current_request())
    if not (applies_to_caller and _applies_to_certificate(certificate)):
        return impact
    warning = (
        f"This preview assumes that the request sets 'revoke' to false. Otherwise, deleting or reissuing "
        f"{certificate.key} revokes the current certificate (common.revoke_by_default)."
    )
    return replace(impact, warnings=[*impact.warnings, warning])


def _applies_to_certificate(certificate: Certificate) -> bool:
    """Return False for a certificate that the server can't revoke, or whose holder does not use the API."""
    is_imported = current_services().issuers.is_manual(certificate.actual_issuer)
    return not (is_imported or certificate.renewer is Renewer.CLIENT or is_server_certificate(certificate))


def _reject_misplaced_revoke(sent_fields: frozenset[str]) -> None:
    """Raise InvalidRequest for input that updates ignore, but that was probably meant to prevent the revocation."""
    names = sent_fields.union(name.lower() for name, _ in list_sent_parameters())
    if any("revok" in name for name in names):
        raise InvalidRequest(
            "nothing was changed, because this server revokes the old certificate by default, and 'revoke' is "
            "misspelled or in the URL: set 'revoke' to true or false in the JSON body",
            "revoke",
        )
