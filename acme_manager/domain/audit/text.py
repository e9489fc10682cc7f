"""The words with which pages, commands and exports show an audit entry, and filters that match these words."""

from __future__ import annotations

import re
from collections.abc import Mapping
from http import HTTPStatus

from acme_manager.common.errors import RevocationPending
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.audit.actions import AUDIT_ACTIONS, RESTORE_ACTION, WITH_DELETION_DETAIL
from acme_manager.domain.audit.changes import CREATED_DETAIL_PREFIX, EDITED_DETAIL_PREFIX
from acme_manager.domain.audit.entries import (
    ACME_ACCOUNT_ACTOR_PREFIX,
    CLIENT_DISCONNECTED_STATUS,
    SYSTEM_ACTOR,
    AuditRecord,
    format_actor_name,
)
from acme_manager.domain.audit.search import AuditSearchCriteria
from acme_manager.domain.certificates.names import fold_for_search, normalize_for_search
from acme_manager.domain.certificates.serials import normalize_serial
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.text.search import parse_pasted_host_names, parse_pasted_identifiers

_INFINITIVES: Mapping[str, str] = {
    "Aborted": "abort",
    "Accepted": "accept",
    "Added or edited": "add or edit",
    "Added": "add",
    "Answered": "answer",
    "Applied": "apply",
    "Approved": "approve",
    "Canceled": "cancel",
    "Cancelled": "cancel",
    "Changed": "change",
    "Cleared": "clear",
    "Closed": "close",
    "Completed": "complete",
    "Confirmed": "confirm",
    "Created or edited": "create or edit",
    "Created": "create",
    "Deactivated": "deactivate",
    "Declined": "decline",
    "Deleted": "delete",
    "Denied": "deny",
    "Detected": "detect",
    "Dismissed": "dismiss",
    "Downloaded": "download",
    "Edited": "edit",
    "Ended": "end",
    "Exported": "export",
    "Extended": "extend",
    "Enrolled": "enroll",
    "Finalized": "finalize",
    "Handed": "hand",
    "Ignored": "ignore",
    "Imported": "import",
    "Invited": "invite",
    "Issued": "issue",
    "Locked": "lock",
    "Logged": "log",
    "Moved": "move",
    "Offboarded": "offboard",
    "Opened": "open",
    "Paused": "pause",
    "Proposed": "propose",
    "Read": "read",
    "Readmitted": "readmit",
    "Recovered": "recover",
    "Registered": "register",
    "Removed": "remove",
    "Renamed or moved": "rename or move",
    "Renewed": "renew",
    "Replaced": "replace",
    "Reported": "report",
    "Requested": "request",
    "Reset": "reset",
    "Restored": "restore",
    "Restricted": "restrict",
    "Resumed": "resume",
    "Resynced": "resync",
    "Retired": "retire",
    "Revoked and deleted": "revoke and delete",
    "Revoked": "revoke",
    "Rotated": "rotate",
    "Saved": "save",
    "Sent": "send",
    "Silenced": "silence",
    "Started to replace": "replace",
    "Started": "start",
    "Switched": "switch",
    "Tested": "test",
    "Transferred": "transfer",
    "Viewed": "view",
    "Withdrew": "withdraw",
}
"""The infinitive of each verb that starts a label in `AUDIT_ACTIONS`."""

_LEADING_VERB = re.compile(rf"^({'|'.join(sorted(_INFINITIVES, key=len, reverse=True))})\b")
_ACTIONS_WITH_API_FIELDS = frozenset({"receiver.change", "receiver.delete", "team.change", "team.remove"})
_LABELS_BY_DETAIL_PREFIX: Mapping[str, Mapping[str, str]] = {
    "certificate.revoke": {WITH_DELETION_DETAIL: "Revoked and deleted a certificate"},
    "endpoint.change": {CREATED_DETAIL_PREFIX: "Added an endpoint", EDITED_DETAIL_PREFIX: "Edited an endpoint"},
    "dns_credentials.change": {
        CREATED_DETAIL_PREFIX: "Added DNS credentials",
        EDITED_DETAIL_PREFIX: "Edited DNS credentials",
    },
    "issuer.change": {CREATED_DETAIL_PREFIX: "Added an issuer", EDITED_DETAIL_PREFIX: "Edited an issuer"},
    "receiver.change": {CREATED_DETAIL_PREFIX: "Added a receiver", EDITED_DETAIL_PREFIX: "Edited a receiver"},
    "team.change": {CREATED_DETAIL_PREFIX: "Created a team", EDITED_DETAIL_PREFIX: "Edited a team"},
}
_ALERT_RESULTS = {"problem.begin": (Severity.WARN, "Opened"), "problem.end": (Severity.GOOD, "Resolved")}
_HEX_NUMBER = re.compile(r"\b[0-9a-f][0-9a-f:]*\b", re.IGNORECASE)
_FIELD_NAME = re.compile(r"(?:^|; )[a-z_]+: ")


def format_audit_title(entry: AuditRecord) -> str:
    """Return "Revoked a certificate", for example, or "Tried to revoke a certificate" if the action did not succeed."""
    if entry.action not in AUDIT_ACTIONS:
        return entry.action
    if entry.action == "certificate.renew" and entry.status == HTTPStatus.ACCEPTED:
        return "Requested a renewal"  # the order can still fail
    if entry.action == "certificate.revoke" and entry.status == HTTPStatus.ACCEPTED and not entry.serial:
        return "Requested a revocation"  # the CA's confirmation has its own entry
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


def get_audit_result(entry: AuditRecord) -> tuple[Severity, str]:
    """Return the severity and the label of an entry's result."""
    if entry.status in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}:
        return Severity.BAD, "Denied"
    if entry.has_unknown_outcome or entry.status == CLIENT_DISCONNECTED_STATUS:
        return Severity.WARN, "Unknown"
    if entry.error.startswith(RevocationPending.PREFIX):
        return Severity.WARN, "Pending"
    if entry.refused:
        return Severity.BAD, "Rejected" if entry.status < HTTPStatus.INTERNAL_SERVER_ERROR else "Failed"
    if entry.action in _ALERT_RESULTS:
        return _ALERT_RESULTS[entry.action]
    if entry.status == HTTPStatus.ACCEPTED:
        return Severity.BUSY, "Submitted" if entry.action == "approval.request" else "Accepted"
    return (Severity.GOOD, "Success") if entry.status else (Severity.QUIET, "Recorded")


def format_audit_actor(entry: AuditRecord) -> str:
    """Return the person or the named credential behind an entry, such as `shop/ci (API token)`."""
    if entry.actor_token_name and not entry.actor.startswith(ACME_ACCOUNT_ACTOR_PREFIX):
        return format_actor_name("invalid token" if entry.has_invalid_token else "API token", entry.actor_token_name)
    if entry.on_behalf_of:
        return f"this server for {entry.on_behalf_of}"
    if entry.purpose:
        return format_actor_name("API token" if entry.actor.startswith("token ") else entry.actor, entry.purpose)
    if entry.actor == SYSTEM_ACTOR:
        return "this server"
    return entry.actor.removeprefix("oidc ") or "unknown"


def format_audit_object(entry: AuditRecord, token_names: Mapping[str, str]) -> str:
    """Return an entry's object. `token_names` has the names that the viewer may see, by token ID."""
    if entry.action in _ALERT_RESULTS:
        return entry.object or entry.detail
    if entry.action.startswith("operation.") and entry.object.isdecimal():
        return f"Bulk operation {entry.object}"
    name = entry.object_token_name or entry.alert_title
    if name:
        return name
    return token_names.get(entry.object, entry.object) if entry.action.startswith("token.") else entry.object


class AuditTextFilter:
    """Matches the free text, actor and object filters against an entry's stored fields and its displayed words."""

    def __init__(self, *, text: str, actor: str, object: str, token_names: Mapping[str, str]) -> None:
        self._text = fold_for_search(text)
        self._actor = fold_for_search(actor)
        self._object = fold_for_search(object)
        self._token_names = token_names
        self._identifiers = parse_pasted_identifiers(text)
        self._host_names = parse_pasted_host_names(text)
        self._field_search = AuditSearchCriteria(q=text)

    def matches(self, entry: AuditRecord) -> bool:
        """Return whether an entry passes all three filters."""
        return (
            (not self._actor or _matches_actor(entry, self._actor))
            and (not self._object or self._matches_object(entry, self._object))
            and (not self._text or self._matches_text(entry))
        )

    def _matches_object(self, entry: AuditRecord, text: str) -> bool:
        names = [entry.object, format_audit_object(entry, self._token_names)]
        if entry.action == RESTORE_ACTION:  # a restore under a new name has no second entry for that name
            names.append(entry.moved_to)
        return text in normalize_for_search("\n".join(names))

    def _names_identifier(self, entry: AuditRecord) -> bool:
        """Return True if the text is a serial number or fingerprint that the entry has in any notation."""
        numbers = (
            _HEX_NUMBER.findall(f"{entry.serial} {entry.sha256} {entry.sha1} {entry.detail}")
            if self._identifiers
            else ()
        )
        return not self._identifiers.isdisjoint(map(normalize_serial, numbers))

    def _matches_text(self, entry: AuditRecord) -> bool:
        displayed = "\n".join((format_audit_title(entry), get_audit_result(entry)[1], format_audit_detail(entry)))
        return (
            self._text in fold_for_search(displayed)
            or self._field_search.matches(entry)
            or self._names_identifier(entry)
            or any(is_name_covered(entry.names.split(), name) for name in self._host_names)
            or _matches_actor(entry, self._text)
            or self._matches_object(entry, self._text)
        )


def _matches_actor(entry: AuditRecord, text: str) -> bool:
    """Match part of the actor or of its name. Words that only the display adds must be whole: `API` means API keys."""
    names = [entry.actor, entry.purpose, entry.actor_token_name, entry.on_behalf_of]
    if entry.account_token_id:
        names.append(f"token {entry.account_token_id}")
    if text in fold_for_search("\n".join(names)):
        return True
    labels = [
        format_audit_actor(entry),
        format_actor_name(entry.actor, entry.purpose),
        f"{entry.actor} ({entry.purpose})",
    ]
    if entry.actor.startswith("token "):
        labels.append("API token")
    if entry.actor == SYSTEM_ACTOR:
        labels.append("this server")
    creator, is_token, _ = entry.on_behalf_of.rpartition(" (token ")
    if is_token:
        labels.append(format_actor_name("API token", creator.partition(", ")[0]))
    return text in map(fold_for_search, labels)


def _find_detail_prefix(entry: AuditRecord) -> str:
    """Return the start of the detail that selects a more specific label; empty if there is none."""
    prefixes = _LABELS_BY_DETAIL_PREFIX.get(entry.action, ())
    return next((prefix for prefix in prefixes if entry.detail.startswith(prefix)), "")
