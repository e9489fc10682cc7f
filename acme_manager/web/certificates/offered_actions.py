"""Determines which actions a certificate's page offers, and which of them fits the situation."""

from __future__ import annotations

import enum

import msgspec

from acme_manager.actions.access.permissions import Viewer
from acme_manager.actions.alerts import can_move_from_issuer
from acme_manager.actions.certificates.private_keys import explain_unavailable_key
from acme_manager.domain.access.token import Scope
from acme_manager.domain.alerts.explanation import ISSUER_ALERT_PREFIX
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.health.certificate_status import DeploymentState
from acme_manager.domain.health.condition import ConditionCode, ConditionRemedy
from acme_manager.domain.health.status import select_main_reason
from acme_manager.http_server.requests.request import current_services
from acme_manager.services.alerts.certificate_fix import list_unavailable_issuers, needs_another_issuer
from acme_manager.services.catalogue.views import CatalogueEntry
from acme_manager.web.certificates.cause import RenewalCause

_IMPORT_CODES = frozenset({ConditionCode.MANUAL_RENEWAL, ConditionCode.EXPIRED})


class PrimaryAction(enum.StrEnum):
    """The highlighted button of a certificate's page."""

    NONE = ""
    REPLACE_KEY = "replace_key"
    RENEW = "renew"
    MOVE = "move"
    IMPORT = "import"
    EDIT = "edit"
    FIX_CAUSE = "fix_cause"
    VIEW_HOSTS = "view_hosts"
    INSTALL = "install"


class PermittedActions(msgspec.Struct, frozen=True, kw_only=True):
    """What a viewer can do with a certificate at the moment."""

    download: bool
    download_key: bool
    key_refusal: str  # why the viewer can't download the private key
    update: bool
    renew: bool
    move: bool
    delete: bool
    add_host: bool


def list_permitted_certificate_actions(viewer: Viewer, entry: CatalogueEntry, *, is_ordering: bool) -> PermittedActions:
    """Return the viewer's actions. Forms need a browser session."""
    certificate = entry.certificate
    has_session = viewer.session is not None
    may_update = has_session and viewer.can_change_certificate(Scope.UPDATE, entry.id)
    is_renewed_by_server = not (certificate.acme_account or certificate.imported)
    key_refusal = explain_unavailable_key(viewer, certificate)
    return PermittedActions(
        download=not viewer.public and viewer.has_scope(Scope.READ, certificate.owner),
        download_key=has_session and not key_refusal,
        key_refusal=key_refusal,
        update=may_update,
        renew=may_update and not is_ordering and is_renewed_by_server,
        move=may_update and is_renewed_by_server and can_move_from_issuer(viewer, certificate.next_issuer),
        delete=has_session and viewer.can_change_certificate(Scope.DELETE, entry.id),
        add_host=has_session and viewer.can_manage_tokens(certificate.owner),
    )


def choose_primary_action(
    entry: CatalogueEntry, permitted: PermittedActions, cause: RenewalCause | None, *, can_install: bool
) -> PrimaryAction:
    """Return the action that fixes the most urgent problem. A healthy certificate that is in use needs none."""
    condition = entry.condition
    if condition.code is ConditionCode.KEY_DISCLOSED and not condition.error and permitted.update:
        return PrimaryAction.REPLACE_KEY
    if entry.certificate.imported and condition.code in _IMPORT_CODES and permitted.update:
        return PrimaryAction.IMPORT
    if condition.severity is not Severity.BAD and entry.health.reasons and select_main_reason(entry.health).host:
        return PrimaryAction.VIEW_HOSTS
    unavailable_issuers = list_unavailable_issuers(current_services().alerts.context)
    if cause is not None or needs_another_issuer(condition, entry.certificate.next_issuer, unavailable_issuers):
        return _choose_action_for_blocked_renewal(entry, permitted, cause)
    if condition.code is ConditionCode.UNRENEWABLE and condition.remedy is ConditionRemedy.DNS:
        return PrimaryAction.NONE
    if condition.remedy in {ConditionRemedy.RENEW, ConditionRemedy.DNS} and permitted.renew:
        return PrimaryAction.RENEW
    if condition.remedy is ConditionRemedy.CHANGE and permitted.update:
        return PrimaryAction.EDIT
    if entry.deployment.severity.needs_attention:
        return PrimaryAction.VIEW_HOSTS
    is_unused = entry.deployment.state is DeploymentState.NOT_REPORTED
    if is_unused and can_install and not (condition.severity.needs_attention or entry.health.reasons):
        return PrimaryAction.INSTALL
    return PrimaryAction.NONE


def _choose_action_for_blocked_renewal(
    entry: CatalogueEntry, permitted: PermittedActions, cause: RenewalCause | None
) -> PrimaryAction:
    is_issuer_unusable = cause is None or cause.alert_key == ISSUER_ALERT_PREFIX + entry.certificate.next_issuer
    if is_issuer_unusable and permitted.move:
        return PrimaryAction.MOVE
    return PrimaryAction.FIX_CAUSE if cause is not None and cause.fix is not None else PrimaryAction.NONE
