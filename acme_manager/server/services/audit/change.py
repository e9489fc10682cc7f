"""Gives a change exactly one audit entry, whenever the leader fails.

Before the change's first write, the write-ahead record gets a provisional entry with an unknown outcome. Before the
change is acknowledged, that entry is replaced with the result. All forms of the entry have the same ID, and the log
keeps only one entry per ID.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from typing import Any

import attrs
import trio

from acme_manager.common.errors import Unavailable
from acme_manager.domain.audit.actions import ISSUE_ACTION, KEY_READ_ACTION, KEY_RETURNED_SUFFIX, ORDER_ACTIONS
from acme_manager.domain.audit.entries import SYSTEM_ACTOR, SYSTEM_ORIGIN, AuditOrigin, AuditRecord
from acme_manager.domain.audit.sanitize import MAX_AUDIT_TEXT_CHARACTERS
from acme_manager.domain.audit.subjects import AuditSubject
from acme_manager.server.services.audit.context import acting_for
from acme_manager.server.services.audit.log import AuditLog, generate_entry_id
from acme_manager.server.services.audit.outcomes import DecisiveWrite

_RESULT_TIMEOUT_SECONDS = 3.0


class AuditedChange:
    """A change in progress on the leader. Make the change inside `acting_for`, and always call `finish`."""

    def __init__(
        self,
        log: AuditLog,
        describe: Callable[[int], AuditRecord | None],
        get_origin: Callable[[], AuditOrigin] = lambda: SYSTEM_ORIGIN,
        redact: Callable[[str], str] = str,
    ) -> None:
        """`describe` returns the entry for an HTTP status, as far as it is known; None if the change needs no entry."""
        self._log = log
        self._describe = describe
        self._redact = redact
        self.get_origin = get_origin
        self._id = generate_entry_id()
        self._provisional: AuditRecord | None = None
        self._merged: AuditRecord | None = None
        self._has_unsaved_entries = False
        self._is_finished = False
        self._token_id = ""
        self._decisive_write = ""
        self.may_have_had_effect = False

    async def store_intent(self, target: str) -> None:
        """Store a provisional entry, and those of earlier steps, before `target` is written. Raises Unavailable."""
        if self._is_finished:
            return
        if self._provisional is None:
            entry = self._describe(HTTPStatus.SERVICE_UNAVAILABLE.value)
            if entry is None:
                return
            error = "outcome unknown: the leader failed during this change"
            if target:
                error += f", which began with {target}"
            self._set_provisional(self._add_decisive_write(attrs.evolve(entry, error=error)))
        if self._has_unsaved_entries:
            await self._log.commit()
            self._has_unsaved_entries = False
        self.may_have_had_effect = True

    def expect_token_write(self, token_id: str, write: DecisiveWrite) -> None:
        """Take note of the write with which a change of a token takes effect, unless other writes have preceded it."""
        if not self.may_have_had_effect:
            self._token_id = token_id
            self._decisive_write = write.encode()

    def _add_decisive_write(self, entry: AuditRecord) -> AuditRecord:
        """Let the next leader find the outcome of an interrupted change, if the change concerns only one token."""
        is_about_token = entry.action.startswith("token.") and entry.object in {"", self._token_id}
        if not is_about_token or entry.status < HTTPStatus.INTERNAL_SERVER_ERROR:
            return entry
        return attrs.evolve(entry, object=self._token_id, decisive_write=self._decisive_write)

    def note_further_entry(self) -> None:
        """Take note that a step of the change has recorded its own entry, which the next write must not overtake."""
        self._has_unsaved_entries = True

    def try_merge(self, entry: AuditRecord) -> bool:
        """Merge a certificate's entry into the change's own entry. Return False if the entries must stay apart.

        A request that waits for its certificate or revocation has a single entry, which needs a single write.
        """
        if self._is_finished:
            return False
        if self._merged is not None:
            return entry.action == KEY_READ_ACTION and self._try_merge_key_read(self._merged, entry)
        own_entry = self._describe(0)
        if own_entry is None or own_entry.request_id != entry.request_id:
            return False
        if entry.action != (ISSUE_ACTION if own_entry.action in ORDER_ACTIONS else own_entry.action):
            return False
        self._set_provisional(None)
        self._merged = attrs.evolve(entry, object=self._redact(entry.object), names=self._redact(entry.names))
        self._id = entry.id
        self._set_provisional(_merge_entries(own_entry, self._merged))
        return True

    def _try_merge_key_read(self, merged: AuditRecord, key_read: AuditRecord) -> bool:
        detail = (self._provisional or merged).detail + KEY_RETURNED_SUFFIX
        if key_read.serial != merged.serial or len(detail) > MAX_AUDIT_TEXT_CHARACTERS:
            return False
        self._merged = attrs.evolve(
            merged,
            detail=merged.detail + KEY_RETURNED_SUFFIX,
            returned_key_serial=merged.serial,
            key_sha256=key_read.key_sha256,
        )
        return True

    async def store_result(self, status: int) -> None:
        """Store the entry of a successful change, before the change is acknowledged.

        A failure is not reported to the caller: the change has been made, and storage has its provisional entry.
        """
        earlier = self._provisional
        if self._merged is None:
            self._set_provisional(self._describe(status))
        elif earlier is not None and self._log.write_ahead.has_saved(earlier):
            return
        if earlier is not None or self._provisional is not None:
            with trio.move_on_after(_RESULT_TIMEOUT_SECONDS), suppress(Unavailable):
                await self._log.commit()

    def finish(self, entry: AuditRecord | None, *, is_unauthenticated: bool = False) -> None:
        """Replace the provisional entry with the final entry, or (None) with no entry."""
        self._is_finished = True
        self._set_provisional(None)
        if self._merged is not None and entry is not None and not entry.refused:
            self._log.record_once(_merge_entries(entry, self._merged))
        elif self._merged is not None:
            self._log.record_once(self._merged)
            if entry is not None:
                self._log.record_entry(entry)
        elif entry is not None and self.may_have_had_effect and not is_unauthenticated:
            self._log.record_once(self._add_decisive_write(attrs.evolve(entry, id=self._id)))
        elif entry is not None and entry.has_unknown_outcome and not is_unauthenticated:
            self._log.record_once(attrs.evolve(entry, id=self._id))  # a former leader drops ordinary failures
        elif entry is not None:
            self._log.record_entry(attrs.evolve(entry, id=self._id), is_unauthenticated=is_unauthenticated)

    def _set_provisional(self, entry: AuditRecord | None) -> None:
        self._has_unsaved_entries = True
        if entry is None:
            self._provisional = None
            self._log.write_ahead.intents.pop(self._id, None)
        else:
            self._provisional = attrs.evolve(entry, id=self._id)
            self._log.write_ahead.intents[self._id] = self._provisional


def _merge_entries(request: AuditRecord, certificate: AuditRecord) -> AuditRecord:
    return attrs.evolve(
        request,
        id=certificate.id,
        owner=certificate.owner,
        object=request.object or certificate.object,
        object_kind=certificate.object_kind,
        object_uid=certificate.object_uid,
        object_owner=certificate.object_owner,
        returned_key_serial=certificate.returned_key_serial,
        key_sha256=certificate.key_sha256,
        reason=certificate.reason,
        serial=certificate.serial,
        names=certificate.names,
        issuer=certificate.issuer,
        sha256=certificate.sha256,
        sha1=certificate.sha1,
        detail="; ".join(filter(None, (request.detail, certificate.detail))),
    )


@contextmanager
def record_system_change(
    log: AuditLog, action: str, subject: AuditSubject, detail: str = "", **fields: Any
) -> Iterator[None]:
    """Record the block as an automatic action of the server, if the block writes to storage."""
    subject = log.resolve_subject(subject)  # the block may remove the subject

    def describe(status: int, error: str = "") -> AuditRecord:
        return log.build_entry(
            actor=SYSTEM_ACTOR, action=action, subject=subject, detail=detail, status=status, error=error, **fields
        )

    change = AuditedChange(log, describe)
    entry = describe(HTTPStatus.SERVICE_UNAVAILABLE.value, "outcome unknown: the change was interrupted")
    try:
        with acting_for(change):
            yield
        entry = describe(0)
    finally:
        change.finish(entry if change.may_have_had_effect else None)
