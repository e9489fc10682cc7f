"""The hash-chained segments in which the audit log is stored, and their verification."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from acme_manager.domain.audit.actions import GAP_ACTION
from acme_manager.domain.audit.entries import (
    AuditGap,
    AuditRecord,
    audit_entry_from_json,
    audit_entry_to_json,
    parse_gap_entry,
)

MAX_REPORTED_CHAIN_BREAKS = 20
MAX_SEGMENT_ENTRIES = 100  # a search reads whole segments


class AuditChainHead(msgspec.Struct, frozen=True, kw_only=True):
    """The start and end of the hash chain: `before` is copied from the first segment, `digest` is the last one's hash.

    `last` is 0 if there are no segments. `entry` is the number of the newest entry. `version` is the storage version of
    the head's record, and is not part of that record.
    """

    first: int = 1
    before: str = ""
    last: int = 0
    digest: str = ""
    entry: int = 0
    version: int = 0


class AuditChainBreak(msgspec.Struct, frozen=True):
    """A segment at which the hash chain differs from how it was written."""

    segment: int
    words: str


def hash_audit_segment(segment: Mapping[str, Any]) -> str:
    """Return the SHA-256 of a segment, exactly as stored, in hex."""
    return hashlib.sha256(json.dumps(segment, sort_keys=True, separators=(",", ":")).encode()).hexdigest()


def build_audit_segment(number: int, previous_hash: str, entries: Iterable[AuditRecord]) -> dict[str, Any]:
    """Return the storage record of a segment. The first segment has number 1 and an empty `previous_hash`."""
    return {"number": number, "before": previous_hash, "entries": list(map(audit_entry_to_json, entries))}


def parse_segment_entries(segment: Mapping[str, Any] | None) -> tuple[AuditRecord, ...]:
    """Return the readable entries of a stored segment. A tampered entry must not hide the other entries."""
    raw_entries = segment.get("entries") if segment is not None else None
    entries = []
    for raw_entry in raw_entries if isinstance(raw_entries, list) else ():
        try:
            entries.append(audit_entry_from_json(raw_entry))
        except (ValueError, TypeError, AttributeError):
            continue
    return tuple(entries)


def audit_head_from_json(record: Mapping[str, Any]) -> AuditChainHead:
    """Parse the head of the hash chain. Raises ValueError."""
    try:
        first, last, entry = (int(record[name]) for name in ("first", "last", "entry"))
        return AuditChainHead(
            first=first, before=str(record["before"]), last=last, digest=str(record["digest"]), entry=entry
        )
    except (KeyError, TypeError) as error:
        raise ValueError(f"invalid head of the audit log: {error!r}") from error


class AuditChainVerifier:
    """Verifies the hash chain from its oldest segment, and records where the chain is broken."""

    def __init__(self, previous_hash: str | None) -> None:
        self._previous_hash = previous_hash  # None if the previous segment is missing
        self.breaks: list[AuditChainBreak] = []
        self.gaps: list[AuditGap] = []
        self.last = 0
        self.segments = 0
        self.entries = 0

    def verify_segment(self, number: int, segment: Mapping[str, Any] | None) -> tuple[AuditRecord, ...]:
        """Verify the record that is stored as segment `number`, and return its readable entries.

        None is a missing record.
        """
        self.last = number
        if segment is None:
            self._record_break(number, "the segment is missing")
            self._previous_hash = None
            return ()
        entries = segment.get("entries")
        self.segments += 1
        readable_entries = parse_segment_entries(segment)
        self.entries += len(readable_entries)
        for entry in readable_entries:
            if entry.action == GAP_ACTION:
                self.gaps.append(parse_gap_entry(entry))
        if segment.get("number") != number:
            self._record_break(number, f"the segment was replaced by segment {segment.get('number')}")
        elif not isinstance(entries, list) or len(readable_entries) != len(entries):
            self._record_break(number, "the segment has unreadable entries")
        if self._previous_hash is not None and segment.get("before") != self._previous_hash:
            self._record_break(number, "the previous segment, or its hash in this segment, has been changed")
        self._previous_hash = hash_audit_segment(segment)
        return readable_entries

    def verify_final_hash(self, expected_hash: str) -> None:
        """Check that the last segment has the digest that the head expects."""
        if self._previous_hash is not None and self._previous_hash != expected_hash:
            mismatch = AuditChainBreak(self.last, "the segment does not match the latest recorded hash")
            self.breaks[MAX_REPORTED_CHAIN_BREAKS - 1 :] = [mismatch]

    def _record_break(self, segment_number: int, description: str) -> None:
        if len(self.breaks) < MAX_REPORTED_CHAIN_BREAKS:
            self.breaks.append(AuditChainBreak(segment_number, description))
