"""The reader for entries from before format 28, whose facts are only in the texts `object` and `detail`."""

from __future__ import annotations

import re
from typing import Any

from acme_manager.domain.audit.actions import (
    APPROVAL_DECISION_ACTIONS,
    KEY_RETURNED_SUFFIX,
    MOVE_ACTIONS,
    REVOKE_ACTION,
    TRANSFER_SOURCE_PREFIX,
    TRANSFER_TARGET_PREFIX,
    WORSE_ALERT_DETAIL_PREFIX,
)

_LEADING_ISSUER_FIELD = re.compile(r"issuer: (.*?); status before: ")


def mentions_returned_key(detail: str) -> bool:
    """Return True if an old entry's detail says that the response contained the private key."""
    return detail.endswith(KEY_RETURNED_SUFFIX)


def parse_old_texts(action: str, object: str, detail: str) -> dict[str, Any]:
    """Return the typed fields that the texts of an old entry imply."""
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
