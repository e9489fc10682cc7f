"""Reads the audit entries that any release has stored or shared, in their current shape."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any

from acme_manager.domain.audit.chain import parse_segment_entries
from acme_manager.domain.audit.entries import AuditRecord, audit_entry_from_json
from acme_manager.server.storage_upgrade.records.audit_entries import convert_audit_entry


def decode_entry(text: bytes) -> AuditRecord:
    """Parse the JSON of one entry. Raises ValueError, TypeError."""
    return convert_audit_entry(audit_entry_from_json(json.loads(text)))


def read_entries(record: Mapping[str, Any] | None) -> tuple[AuditRecord, ...]:
    """Return the readable entries of a segment, or of another record with the field `entries`."""
    return convert_entries(parse_segment_entries(record))


def convert_entries(entries: Iterable[AuditRecord]) -> tuple[AuditRecord, ...]:
    """Return parsed entries in their current shape."""
    return tuple(map(convert_audit_entry, entries))
