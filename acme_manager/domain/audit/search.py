"""Selects the audit entries that match a search, as far as an owner may see them."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from acme_manager.domain.audit.actions import APPROVAL_DECISION_ACTIONS
from acme_manager.domain.audit.entries import (
    AUDIT_TEXT_FIELDS,
    TYPED_FIELDS,
    AuditRecord,
)
from acme_manager.domain.certificates.names import fold_for_search, normalize_for_search

# Short words occur in hashes by chance.
_SEARCHED_FIELDS = tuple(name for name in AUDIT_TEXT_FIELDS if name not in {"id", "sha256", "sha1", *TYPED_FIELDS})


def get_approval_decision(entry: AuditRecord, requester: str) -> tuple[str, str] | None:
    """Return the name and the issuer if the entry is a successful decision on an approval request of this owner.

    The issuer is empty if the entry does not record it.
    """
    if entry.action not in APPROVAL_DECISION_ACTIONS or not entry.status or entry.refused:
        return None
    if entry.object_owner != requester:
        return None
    return entry.object.removeprefix(f"{requester}/"), entry.approval_issuer


class AuditSearchCriteria(msgspec.Struct, frozen=True, kw_only=True):
    """Search criteria. A criterion that is empty, 0 or None matches everything. Times are in Unix milliseconds."""

    q: str = ""  # part of any text, ignoring case
    action: str = ""  # the whole action, or the part before a dot: `certificate` finds `certificate.renew`
    owner: str | None = None
    seen: Callable[[AuditRecord], bool] | None = None  # filters the owner's entries; None: all
    since: int = 0
    until: int = 0  # inclusive

    def redact_for_owner(self, entry: AuditRecord) -> AuditRecord:
        """Return another team's decision on the owner's approval request as an entry of the owner.

        The copy names the team, but not its token, user or IP address. All other entries are returned unchanged.
        """
        if self.owner is None or entry.owner in {self.owner, ""} or get_approval_decision(entry, self.owner) is None:
            return entry
        return AuditRecord(
            number=entry.number,
            at=entry.at,
            actor=f"team {entry.owner}",
            owner=self.owner,
            action=entry.action,
            object=entry.object,
            status=entry.status,
            detail=entry.detail,
            object_kind=entry.object_kind,
            object_owner=entry.object_owner,
            approval_issuer=entry.approval_issuer,
        )

    def matches(self, entry: AuditRecord) -> bool:
        """Return whether an entry matches."""
        return (
            (self.owner is None or entry.owner == self.owner)
            and self.since <= entry.at
            and (not self.until or entry.at <= self.until)
            and (not self.action or entry.has_action(self.action))
            and (not self.q or self._matches_query_text(entry))
            and (self.seen is None or self.seen(entry))
        )

    def _matches_query_text(self, entry: AuditRecord) -> bool:
        query = fold_for_search(self.q)
        return any(query in normalize_for_search(getattr(entry, name)) for name in _SEARCHED_FIELDS)
