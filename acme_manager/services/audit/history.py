"""Follows a certificate through the audit log, across renames, transfers and restores under a new name."""

from __future__ import annotations

import math

from msgspec.structs import replace

from acme_manager.domain.audit.actions import FINALIZE_ORDER_ACTION
from acme_manager.domain.audit.certificates import parse_id_change
from acme_manager.domain.audit.entries import AuditRecord, sanitize_audit_text
from acme_manager.domain.audit.search import AuditSearchCriteria
from acme_manager.errors import StorageUnavailable
from acme_manager.services.audit.log import AuditLog
from acme_manager.util.concurrency import raise_on_timeout

_PAGE_ENTRIES = 1000
_SEARCH_TIMEOUT_SECONDS = 20.0


async def restrict_to_history(
    log: AuditLog, criteria: AuditSearchCriteria, visible: AuditSearchCriteria, key: str
) -> AuditSearchCriteria:
    """Restrict `criteria` to an ID, and to each earlier ID until the certificate left that ID.

    Only `visible` entries lead to earlier IDs. Raises StorageUnavailable.
    """
    history = _CertificateHistory(key)
    await _trace_history(log, replace(visible, since=criteria.since), history)
    return replace(criteria, seen=lambda entry: history.includes(entry) and criteria.matches(entry))


class _CertificateHistory:
    """The IDs and the ACME orders of a certificate."""

    def __init__(self, key: str) -> None:
        self._last_number_by_key = {sanitize_audit_text(key): math.inf}
        self._order_details = set[str]()  # the entries of an order have the same detail

    def follow_link(self, entry: AuditRecord) -> None:
        """Add the earlier ID or the order that an entry links to the certificate. Pass the newest entry first."""
        change = parse_id_change(entry)
        if change is not None:
            old_key, new_key = change
            if new_key in self._last_number_by_key:
                self._last_number_by_key.setdefault(old_key, entry.number)
        elif self.includes(entry):
            self._order_details.add(entry.detail)

    def includes(self, entry: AuditRecord) -> bool:
        """Return True if the entry is about the certificate."""
        if entry.has_action("acme_order") and entry.detail in self._order_details:
            return True
        return entry.number <= self._last_number_by_key.get(entry.object, -1)


def _is_link(entry: AuditRecord) -> bool:
    return (entry.action == FINALIZE_ORDER_ACTION and not entry.refused) or parse_id_change(entry) is not None


async def _trace_history(log: AuditLog, visible: AuditSearchCriteria, history: _CertificateHistory) -> None:
    """Give the history all entries in which certificates and orders have received IDs."""
    search = replace(visible, seen=lambda entry: _is_link(entry) and visible.matches(entry))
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
