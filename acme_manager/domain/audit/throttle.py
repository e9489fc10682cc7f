"""Combines repeated refusals and key reads, so that they can't flood the audit log."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

import attrs
import msgspec

from acme_manager.domain.audit.actions import (
    DENIED_READ_ACTION,
    KEY_READ_ACTION,
)
from acme_manager.domain.audit.entries import (
    TYPED_FIELDS,
    AuditOrigin,
    AuditRecord,
    identify_sender_address,
)

_MINUTE_MS = 60_000
_HOUR_MS = 3_600_000
_DAY_MS = 86_400_000
# limits on the groups of similar entries that are tracked at the same time
_MAX_REFUSAL_GROUPS = 500
_MAX_INVALID_TOKEN_GROUPS = 200
_MAX_REFUSED_TARGET_GROUPS = 100
_MAX_KEY_READ_GROUPS = 20_000
_MAX_DAILY_ADDRESSES_PER_CREDENTIAL = 1000
MANY_SOURCES = "many others"  # the source of an entry that stands for requests from too many addresses


class _RepeatedEntryGroup(msgspec.Struct):
    since: int
    last: AuditRecord | None = None
    count: int = 0


class _RepeatedEntryCounter:
    """Admits the first entry of a group, then emits one entry per period with the number of suppressed entries."""

    def __init__(self, period_ms: int) -> None:
        self._period_ms = period_ms
        self._groups = dict[Hashable, _RepeatedEntryGroup]()

    def can_track_group(self, key: Hashable, max_groups: int) -> bool:
        return key in self._groups or len(self._groups) < max_groups

    def admit_or_count(self, key: Hashable, entry: AuditRecord) -> bool:
        group = self._groups.get(key)
        if group is None:
            self._groups[key] = _RepeatedEntryGroup(entry.at)
            return True
        if group.last is not None and group.last.owner != entry.owner:  # owners must not learn about each other
            blank: dict[str, Any] = dict.fromkeys(TYPED_FIELDS, "")
            entry = attrs.evolve(entry, owner="", object="", object_token_name="", names="", issuer="", **blank)
        group.last = entry
        group.count += 1
        return False

    def pop_due_summaries(self, now: int) -> list[AuditRecord]:
        summaries = []
        for key, group in tuple(self._groups.items()):
            if not group.since <= now < group.since + self._period_ms:
                if group.last is None:
                    del self._groups[key]
                else:
                    summaries.append(attrs.evolve(group.last, count=group.count))
                    self._groups[key] = _RepeatedEntryGroup(now)
        return summaries


class KeyReadAddressLimit:
    """Limits the addresses that one credential can add to the log in a day, because a client can invent addresses."""

    def __init__(self) -> None:
        self._day = 0
        self._addresses_by_actor: dict[str, set[str]] = {}

    def admit(self, sender: AuditOrigin, now: int) -> bool:
        """Return True if a download may be recorded with its address. `now` is in Unix milliseconds."""
        if now // _DAY_MS != self._day:
            self._day = now // _DAY_MS
            self._addresses_by_actor.clear()
        addresses = self._addresses_by_actor.setdefault(sender.actor, set())
        address = identify_sender_address(sender)
        if len(addresses) < _MAX_DAILY_ADDRESSES_PER_CREDENTIAL:
            addresses.add(address)
        return address in addresses


class AuditRepeatThrottle:
    """Combines similar refusals within a minute, and reads of a private key within a day, into one audit entry.

    Refusals are grouped by source, actor, action and status; those of unknown callers only by source. Actions that need
    no authentication are grouped by source and action, and key reads by address, actor and certificate. All other
    entries pass.

    A forgotten client sends its invalid token forever, so such refusals are combined for an hour. Anyone can invent
    token IDs, so beyond a limit, these callers count as unknown. Up to another limit, each target of a token whose
    owner is known has its own group.

    Up to a limit, each target of an authenticated caller's refusals has its own group. Clients poll, so denied reads
    are combined for an hour.
    """

    def __init__(self) -> None:
        self._refusals = _RepeatedEntryCounter(_MINUTE_MS)
        self._invalid_tokens = _RepeatedEntryCounter(_HOUR_MS)
        self._invalid_token_targets = _RepeatedEntryCounter(_HOUR_MS)
        self._refused_targets = _RepeatedEntryCounter(_MINUTE_MS)
        self._denied_reads = _RepeatedEntryCounter(_HOUR_MS)
        self._reads = _RepeatedEntryCounter(_DAY_MS)

    def admit_or_count(self, entry: AuditRecord, *, is_public_action: bool = False) -> bool:
        """Return True if the entry should be logged now. Otherwise it is counted for a later summary."""
        if not (entry.refused or is_public_action):
            return entry.action != KEY_READ_ACTION or self._admit_or_count_key_read(entry)
        key: Hashable = (entry.source, entry.actor, entry.action, entry.status) if entry.actor else entry.source
        target_key = key, entry.object, entry.names, entry.detail
        if entry.has_invalid_token:
            if entry.owner and self._invalid_token_targets.can_track_group(target_key, _MAX_REFUSED_TARGET_GROUPS):
                return self._invalid_token_targets.admit_or_count(target_key, entry)
            if self._invalid_tokens.can_track_group(key, _MAX_INVALID_TOKEN_GROUPS):
                return self._invalid_tokens.admit_or_count(key, entry)
            key = entry.source
            entry = attrs.evolve(entry, actor="", actor_token_name="")
        if is_public_action:
            key = entry.source, entry.action
        elif entry.actor:
            counter = self._denied_reads if entry.action == DENIED_READ_ACTION else self._refused_targets
            if counter.can_track_group(target_key, _MAX_REFUSED_TARGET_GROUPS):
                return counter.admit_or_count(target_key, entry)
        if not self._refusals.can_track_group(key, _MAX_REFUSAL_GROUPS):
            key = None
            entry = attrs.evolve(entry, source=MANY_SOURCES, forwarded_for="")
        return self._refusals.admit_or_count(key, entry)

    def _admit_or_count_key_read(self, entry: AuditRecord) -> bool:
        key = identify_sender_address(entry), entry.actor, entry.object, entry.serial
        return not self._reads.can_track_group(key, _MAX_KEY_READ_GROUPS) or self._reads.admit_or_count(key, entry)

    def pop_due_summaries(self, now: int) -> list[AuditRecord]:
        """Return a summary entry, with the number of suppressed entries, for each group whose period has ended."""
        counters = (
            self._refusals,
            self._refused_targets,
            self._denied_reads,
            self._invalid_tokens,
            self._invalid_token_targets,
            self._reads,
        )
        return [summary for counter in counters for summary in counter.pop_due_summaries(now)]
