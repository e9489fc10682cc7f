"""Follows a certificate through the audit log, across renames, transfers and restores under a new name."""

from __future__ import annotations

import math

from msgspec.structs import replace

from acme_manager.common.errors import StorageUnavailable
from acme_manager.common.util.concurrency import raise_on_timeout
from acme_manager.domain.audit.actions import DELETE_ACTION, FINALIZE_ORDER_ACTION, MOVE_ACTIONS, REVOKE_ACTION
from acme_manager.domain.audit.certificates import get_id_change, may_be_about
from acme_manager.domain.audit.entries import AuditRecord
from acme_manager.domain.audit.sanitize import sanitize_audit_text
from acme_manager.domain.audit.search import AuditSearchCriteria
from acme_manager.server.services.audit.log import AuditLog

_LINK_ACTIONS = MOVE_ACTIONS | {DELETE_ACTION, FINALIZE_ORDER_ACTION, REVOKE_ACTION}
_PAGE_ENTRIES = 1000
_SEARCH_TIMEOUT_SECONDS = 20.0


async def restrict_to_history(
    log: AuditLog, criteria: AuditSearchCriteria, visible: AuditSearchCriteria, key: str, uid: str
) -> AuditSearchCriteria:
    """Restrict `criteria` to the certificate with this ID and UID; without a UID, to all that have had the ID.

    Only `visible` entries lead to earlier IDs. Raises StorageUnavailable.
    """
    history = _CertificateHistory(key, uid)
    await _trace_history(log, replace(visible, since=criteria.since), history)
    return replace(criteria, seen=lambda entry: history.includes(entry) and criteria.matches(entry))


class _CertificateHistory:
    """Selects entries by UID. Old entries, and requests that precede the issuance, are selected by ID and position."""

    def __init__(self, key: str, uid: str) -> None:
        self._uid = uid
        self._last_number_by_key = {sanitize_audit_text(key): math.inf}
        self._predecessor_end_by_key: dict[str, int] = {}  # the entry with which another certificate left the ID
        self._order_ids = set[str]()

    def is_link(self, entry: AuditRecord) -> bool:
        """Return True if the entry may tell which IDs and orders the certificate had, or since when."""
        return not entry.refused and (entry.action in _LINK_ACTIONS or self._has_own_uid(entry))

    def follow_link(self, entry: AuditRecord) -> None:
        """Add the earlier ID or the order that an entry links to the certificate. Pass the newest entry first."""
        if self._has_own_uid(entry):
            self._predecessor_end_by_key.pop(entry.object, None)
        elif self._uid and entry.object_uid:
            if entry.object in self._last_number_by_key:
                self._predecessor_end_by_key.setdefault(entry.object, entry.number)
            return
        change = get_id_change(entry)
        if change is not None:
            old_key, new_key = change
            if new_key in self._last_number_by_key:
                self._last_number_by_key.setdefault(old_key, entry.number)
        elif entry.action == FINALIZE_ORDER_ACTION and self.includes(entry):
            self._order_ids.add(entry.order_id)

    def includes(self, entry: AuditRecord) -> bool:
        """Return True if the entry is about the certificate."""
        if self._uid and entry.object_uid:
            return self._has_own_uid(entry)
        if entry.has_action("acme_order") and entry.order_id in self._order_ids:
            return True
        predecessor_end = self._predecessor_end_by_key.get(entry.object, 0)
        if not predecessor_end < entry.number <= self._last_number_by_key.get(entry.object, -1):
            return False
        return not self._uid or bool(entry.object_kind) or may_be_about(entry, self._uid, self._last_number_by_key)

    def _has_own_uid(self, entry: AuditRecord) -> bool:
        return bool(self._uid) and entry.object_uid == self._uid


async def _trace_history(log: AuditLog, visible: AuditSearchCriteria, history: _CertificateHistory) -> None:
    """Give the history all entries in which certificates and orders have received IDs."""
    search = replace(visible, seen=lambda entry: history.is_link(entry) and visible.matches(entry))
    timeout_error = StorageUnavailable(
        f"the audit log was not searched for earlier IDs within {_SEARCH_TIMEOUT_SECONDS:g} s: select a shorter "
        "period with 'since'"
    )
    cursor = ""
    with raise_on_timeout(_SEARCH_TIMEOUT_SECONDS, timeout_error):
        while True:
            page = await log.search(search, limit=_PAGE_ENTRIES, before=cursor)
            if page.storage_error:
                raise StorageUnavailable(
                    f"the audit log can't be searched for earlier IDs: {page.storage_error}. Retry when storage is "
                    "available"
                )
            for entry in page.entries:
                history.follow_link(entry)
            if page.complete:
                return
            cursor = page.cursor
