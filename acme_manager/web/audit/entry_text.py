"""The title and the detail of an audit entry, as the web UI shows them."""

from __future__ import annotations

import re
from collections.abc import Mapping

from acme_manager.domain.audit import AUDIT_ACTIONS, CREATED_DETAIL_PREFIX, EDITED_DETAIL_PREFIX, AuditRecord

_INFINITIVES: Mapping[str, str] = {
    "Aborted": "abort",
    "Accepted": "accept",
    "Added": "add",
    "Added or edited": "add or edit",
    "Answered": "answer",
    "Applied": "apply",
    "Approved": "approve",
    "Changed": "change",
    "Cleared": "clear",
    "Closed": "close",
    "Cancelled": "cancel",
    "Completed": "complete",
    "Created": "create",
    "Created or edited": "create or edit",
    "Deactivated": "deactivate",
    "Deleted": "delete",
    "Denied": "deny",
    "Detected": "detect",
    "Dismissed": "dismiss",
    "Downloaded": "download",
    "Edited": "edit",
    "Enrolled": "enroll",
    "Finalized": "finalize",
    "Handed": "hand",
    "Ignored": "ignore",
    "Imported": "import",
    "Invited": "invite",
    "Issued": "issue",
    "Locked": "lock",
    "Logged": "log",
    "Offboarded": "offboard",
    "Opened": "open",
    "Paused": "pause",
    "Read": "read",
    "Readmitted": "readmit",
    "Registered": "register",
    "Removed": "remove",
    "Renewed": "renew",
    "Replaced": "replace",
    "Requested": "request",
    "Reset": "reset",
    "Restored": "restore",
    "Restricted": "restrict",
    "Resumed": "resume",
    "Resynced": "resync",
    "Retired": "retire",
    "Revoked": "revoke",
    "Rotated": "rotate",
    "Saved": "save",
    "Sent": "send",
    "Started": "start",
    "Started to replace": "replace",
    "Tested": "test",
    "Transferred": "transfer",
    "Viewed": "view",
    "Withdrew": "withdraw",
}
"""The infinitive of each verb that starts a label in `AUDIT_ACTIONS`."""

_LEADING_VERB = re.compile(rf"^({'|'.join(sorted(_INFINITIVES, key=len, reverse=True))})\b")
_ACTIONS_WITH_API_FIELDS = frozenset({"receiver.change", "receiver.delete", "team.change", "team.remove"})
_LABELS_BY_DETAIL_PREFIX: Mapping[str, Mapping[str, str]] = {
    "receiver.change": {CREATED_DETAIL_PREFIX: "Added a receiver", EDITED_DETAIL_PREFIX: "Edited a receiver"},
    "team.change": {CREATED_DETAIL_PREFIX: "Created a team", EDITED_DETAIL_PREFIX: "Edited a team"},
}
_FIELD_NAME = re.compile(r"(?:^|; )[a-z_]+: ")


def format_audit_title(entry: AuditRecord) -> str:
    """Return "Revoked a certificate", for example, or "Tried to revoke a certificate" if the action did not succeed."""
    if entry.action not in AUDIT_ACTIONS:
        return entry.action
    prefix = _find_detail_prefix(entry)
    label = _LABELS_BY_DETAIL_PREFIX[entry.action][prefix] if prefix else AUDIT_ACTIONS[entry.action].label
    if not entry.refused:
        return label
    return _LEADING_VERB.sub(lambda verb: f"Tried to {_INFINITIVES[verb[0]]}", label)


def format_audit_detail(entry: AuditRecord) -> str:
    """Return the detail with the names of API fields as words: `min_severity` becomes "min severity"."""
    if entry.action not in _ACTIONS_WITH_API_FIELDS:
        return entry.detail
    return _FIELD_NAME.sub(
        lambda name: name[0].replace("_", " "), entry.detail.removeprefix(_find_detail_prefix(entry))
    )


def _find_detail_prefix(entry: AuditRecord) -> str:
    """Return the start of the detail that says whether the object was created or edited; empty if there is none."""
    prefixes = _LABELS_BY_DETAIL_PREFIX.get(entry.action, ())
    return next((prefix for prefix in prefixes if entry.detail.startswith(prefix)), "")
