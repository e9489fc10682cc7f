"""Determines which actions a certificate's page offers to its viewer."""

from __future__ import annotations

import msgspec

from acme_manager.domain.access.token import Scope
from acme_manager.domain.alerts.problem import Fix, FixStep
from acme_manager.domain.certificates.certificate import is_server_certificate
from acme_manager.domain.certificates.custody import CertificateAction
from acme_manager.domain.health.certificate_status import DeploymentState
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.alerts import can_move_from_issuer
from acme_manager.server.actions.certificates.copies import can_download_csr_copy
from acme_manager.server.actions.certificates.private_keys import explain_unavailable_key
from acme_manager.server.services.monitoring.catalogue.views import CatalogueEntry


class PermittedActions(msgspec.Struct, frozen=True, kw_only=True):
    """What a viewer can do with a certificate at the moment."""

    download: bool
    download_csr_copy: bool
    download_key: bool
    key_refusal: str  # why the viewer can't download the private key
    update: bool
    renew: bool
    pause: bool
    move: bool
    delete: bool
    dismiss: bool
    add_host: bool


def list_permitted_certificate_actions(viewer: Viewer, entry: CatalogueEntry, *, is_ordering: bool) -> PermittedActions:
    """Return the viewer's actions. Forms need a browser session."""
    certificate = entry.certificate
    has_session = viewer.session is not None
    may_update = has_session and viewer.can_change_certificate(Scope.UPDATE, entry.id)
    may_move = may_update and certificate.permits(CertificateAction.MOVE)
    key_refusal = explain_unavailable_key(viewer, certificate)
    return PermittedActions(
        download=not viewer.public and viewer.has_scope(Scope.READ, certificate.owner),
        download_csr_copy=has_session and can_download_csr_copy(viewer, certificate),
        download_key=has_session and not key_refusal,
        key_refusal=key_refusal,
        update=may_update,
        renew=may_update and not is_ordering and certificate.permits(CertificateAction.RENEW),
        pause=may_update and certificate.permits(CertificateAction.PAUSE) and not is_server_certificate(certificate),
        move=may_move and can_move_from_issuer(viewer, certificate.next_issuer),
        delete=has_session and viewer.can_change_certificate(Scope.DELETE, entry.id),
        dismiss=has_session and viewer.can_change_certificate(Scope.CREATE, entry.id),
        add_host=has_session and viewer.can_manage_tokens(certificate.owner),
    )


def find_first_permitted_step(fix: Fix, permitted: PermittedActions, *, can_fix_cause: bool) -> FixStep | None:
    """Return the step of the highlighted button. No step after an unfixed cause would work."""
    is_permitted = {
        FixStep.REPLACE_KEY: permitted.update,
        FixStep.IMPORT: permitted.update,
        FixStep.VIEW_HOSTS: True,
        FixStep.CHANGE_ISSUER: permitted.move,
        FixStep.FIX_CAUSE: can_fix_cause,
        FixStep.REPEAT: permitted.renew,
        FixStep.EDIT: permitted.update,
        FixStep.RENEW: permitted.renew,
    }
    last_step = FixStep.FIX_CAUSE if FixStep.FIX_CAUSE in fix.steps else FixStep.CHANGE_ISSUER
    for step in fix.steps:
        if is_permitted.get(step):
            return step
        if step is last_step:
            break
    return None


def awaits_installation(entry: CatalogueEntry) -> bool:
    """Return True if a certificate has no problem, and no host has reported it."""
    is_unused = entry.deployment.state is DeploymentState.NOT_REPORTED
    return is_unused and not (entry.condition.severity.needs_attention or entry.health.reasons)
