"""The reader for entries from before format 27, whose facts are only in the texts `object` and `detail`."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

import attrs

from acme_manager.domain.audit.actions import (
    APPROVAL_DECISION_ACTIONS,
    MOVE_ACTIONS,
    REVOKE_ACTION,
    TRANSFER_SOURCE_PREFIX,
    TRANSFER_TARGET_PREFIX,
    WORSE_ALERT_DETAIL_PREFIX,
)
from acme_manager.domain.audit.entries import AuditRecord
from acme_manager.domain.refs import ObjectKind, resolve_uid

_LEADING_ISSUER_FIELD = re.compile(r"issuer: (.*?); status before: ")


def with_typed_fields(entry: AuditRecord) -> AuditRecord:
    """Return the entry with the typed fields that its texts imply. An old entry gets no kind and no UID.

    The result is only for reading: the log stores, compares and returns entries as they were written.
    """
    fields = {} if entry.object_kind else _parse_texts(entry)
    return attrs.evolve(entry, **fields) if fields else entry


def may_be_about(entry: AuditRecord, uid: str, keys: Iterable[str]) -> bool:
    """Return True for an old entry, if the certificate with this UID and these IDs is from before format 27 too."""
    return not entry.object_kind and any(resolve_uid(ObjectKind.CERTIFICATE, key, "") == uid for key in keys)


def _parse_texts(entry: AuditRecord) -> dict[str, Any]:
    action = entry.action
    detail = entry.detail
    fields = {}
    if action in MOVE_ACTIONS and detail.startswith(TRANSFER_TARGET_PREFIX):
        fields["moved_to"] = detail.removeprefix(TRANSFER_TARGET_PREFIX)
    elif action in MOVE_ACTIONS and detail.startswith(TRANSFER_SOURCE_PREFIX):
        fields["moved_from"] = detail.removeprefix(TRANSFER_SOURCE_PREFIX)
    elif action in APPROVAL_DECISION_ACTIONS:
        issuer = _LEADING_ISSUER_FIELD.match(detail)
        fields["approval_issuer"] = issuer[1] if issuer else ""
        fields["object_owner"] = entry.object.partition("://")[0].rpartition("/")[0]  # the name can be a URI
    elif action.startswith("acme_order."):
        fields["order_id"] = detail.removeprefix("order: ")
    elif action == REVOKE_ACTION and "reason: " in detail:
        fields["reason"] = detail.rpartition("reason: ")[2]
    elif action == "certificate.share":
        fields["shared_name"], _, fields["shared_with"] = detail.partition(" ")
    elif action == "problem.silence":
        fields["alert_title"] = detail.partition("): ")[2]  # the end and the reason come first
    elif action == "problem.unsilence":
        fields["alert_title"] = detail.removeprefix(WORSE_ALERT_DETAIL_PREFIX)
    return fields
