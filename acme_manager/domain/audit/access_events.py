"""Reduces audit entries to the facts that access reviews need."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from acme_manager.domain.audit.actions import GAP_ACTION, KEY_READ_ACTION
from acme_manager.domain.audit.entries import (
    AuditGap,
    AuditRecord,
    format_actor_name,
    parse_gap_entry,
)

REQUEST_ACTIONS = frozenset({"certificate.request", "certificate.update"})
SETTING_KINDS = {
    "receiver": "Notification receiver",
    "issuer": "Issuer",
    "dns_credentials": "DNS credentials",
    "team": "Team",
}
SETTING_DELETIONS = {f"{name}.{verb}": kind for name, kind in SETTING_KINDS.items() for verb in ("delete", "remove")}
_DOWNLOAD_ACTIONS = frozenset({"key.download", KEY_READ_ACTION})
_TOKEN_ACTOR_PREFIX = "token "  # noqa: S105 followed by the ID


class AccessEvent(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """An excerpt of an AuditRecord.

    The access index stores these fields by position. Give the index a new storage path if you change the fields, or the
    selection of entries.
    """

    segment: int  # 0 if the entry was not read from the hash chain
    number: int
    at: int
    action: str
    object: str
    owner: str
    token_id: str  # if the actor is a token
    person: str  # as in `Person.actor_name`, if the actor is an SSO user or an admin API key
    has_failed: bool  # on the server, so the request may still have had its effect
    is_key_download: bool
    object_uid: str
    key_sha256: str
    sha256: str
    moved_to: str
    gap: AuditGap | None


def extract_access_events(entries: Iterable[AuditRecord], segment: int = 0) -> list[AccessEvent]:
    """Return the events of the entries that can affect an access review."""
    events = (_build_event(entry, segment) for entry in entries if not 400 <= entry.status < 500)
    return list(filter(_affects_reviews, events))


def _build_event(entry: AuditRecord, segment: int) -> AccessEvent:
    actor_name = format_actor_name(entry.actor, entry.purpose)
    is_person = actor_name.casefold().startswith("oidc ") or "api key" in actor_name.casefold()
    is_key_download = (entry.action in _DOWNLOAD_ACTIONS or entry.has_returned_key) and "/" in entry.object
    return AccessEvent(
        segment=segment,
        number=entry.number,
        at=entry.at,
        action=entry.action,
        object=entry.object,
        owner=entry.owner,
        token_id=entry.actor.removeprefix(_TOKEN_ACTOR_PREFIX) if entry.actor.startswith(_TOKEN_ACTOR_PREFIX) else "",
        person=actor_name if is_person else "",
        has_failed=entry.refused,
        is_key_download=is_key_download,
        object_uid=entry.object_uid if is_key_download or entry.moved_to else "",
        key_sha256=entry.key_sha256,
        sha256=entry.sha256 if is_key_download else "",
        moved_to=entry.moved_to,
        gap=parse_gap_entry(entry) if entry.action == GAP_ACTION else None,
    )


def _affects_reviews(event: AccessEvent) -> bool:
    if event.person or event.moved_to or event.gap is not None:
        return True
    if event.token_id and (event.is_key_download or event.action in REQUEST_ACTIONS):
        return True
    return event.action.startswith("token.") or event.action in SETTING_DELETIONS
