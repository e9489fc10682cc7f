"""Converts audit entries from before format 28, whose facts are only in the texts `object` and `detail`.

The hash chain can't be rewritten, so this converter is permanent. Hashes are computed from the stored segments, and
responses omit the typed fields, so both show the entries as they were written.
"""

from __future__ import annotations

import re
from typing import Any

import attrs

from acme_manager.domain.audit.actions import (
    APPROVAL_DECISION_ACTIONS,
    KEY_RETURNED_SUFFIX,
    MOVE_ACTIONS,
    REVOKE_ACTION,
    TRANSFER_SOURCE_PREFIX,
    TRANSFER_TARGET_PREFIX,
    WORSE_ALERT_DETAIL_PREFIX,
)
from acme_manager.domain.audit.entries import AuditRecord

_LEADING_ISSUER_FIELD = re.compile(r"issuer: (.*?); status before: ")
_UNKNOWN_SERIAL = "unknown"


def convert_audit_entry(entry: AuditRecord) -> AuditRecord:
    """Return an entry with the typed fields that its texts imply. The kind and UID of its subject stay unknown."""
    if entry.object_kind:
        return entry
    fields = _parse_texts(entry.action, entry.object, entry.detail)
    if entry.detail.endswith(KEY_RETURNED_SUFFIX):
        fields["returned_key_serial"] = entry.serial or _UNKNOWN_SERIAL
    return attrs.evolve(entry, **fields) if fields else entry


def _parse_texts(action: str, object: str, detail: str) -> dict[str, Any]:
    fields = {}
    if action in MOVE_ACTIONS and detail.startswith(TRANSFER_TARGET_PREFIX):
        fields["moved_to"] = detail.removeprefix(TRANSFER_TARGET_PREFIX)
    elif action in MOVE_ACTIONS and detail.startswith(TRANSFER_SOURCE_PREFIX):
        fields["moved_from"] = detail.removeprefix(TRANSFER_SOURCE_PREFIX)
    elif action in APPROVAL_DECISION_ACTIONS:
        issuer = _LEADING_ISSUER_FIELD.match(detail)
        fields["approval_issuer"] = issuer[1] if issuer else ""
        fields["object_owner"] = object.partition("://")[0].rpartition("/")[0]  # the name can be a URI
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
