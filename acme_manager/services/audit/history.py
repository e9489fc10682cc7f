"""Follows a certificate through the audit log, across renames, transfers and restores under a new name."""

from __future__ import annotations

import math

from msgspec.structs import replace

from acme_manager.domain.audit.certificates import parse_id_change
from acme_manager.domain.audit.entries import AuditRecord, AuditSearchCriteria, sanitize_audit_text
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
    last_number_by_key = {sanitize_audit_text(key): math.inf}
    for entry in await _read_id_changes(log, replace(visible, since=criteria.since)):
        change = parse_id_change(entry)
        if change is not None:
            old_key, new_key = change
            if new_key in last_number_by_key:
                last_number_by_key.setdefault(old_key, entry.number)
    return replace(
        criteria,
        seen=lambda entry: entry.number <= last_number_by_key.get(entry.object, -1) and criteria.matches(entry),
    )


async def _read_id_changes(log: AuditLog, visible: AuditSearchCriteria) -> list[AuditRecord]:
    """Return the entries in which certificates have received new IDs, newest first."""
    search = replace(visible, seen=lambda entry: parse_id_change(entry) is not None and visible.matches(entry))
    timeout_error = StorageUnavailable(
        f"the audit log was not searched for earlier IDs within {_SEARCH_TIMEOUT_SECONDS:g} s: select a shorter "
        "period with 'since'"
    )
    entries: list[AuditRecord] = []
    cursor = ""
    with raise_on_timeout(_SEARCH_TIMEOUT_SECONDS, timeout_error):
        while True:
            page = await log.search(search, limit=_PAGE_ENTRIES, before=cursor)
            if page.storage_error:
                raise StorageUnavailable(
                    f"the audit log can't be searched for earlier IDs: {page.storage_error}. Retry when storage is "
                    "available"
                )
            entries += page.entries
            if page.complete:
                return entries
            cursor = page.cursor
