"""Tells the code that makes a change on whose behalf the current task works. Jobs inherit that from their request."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Protocol

from acme_manager.domain.audit.entries import SYSTEM_ORIGIN, AuditOrigin, AuditRecord
from acme_manager.server.services.audit.outcomes import DecisiveWrite


class ChangeInProgress(Protocol):
    """The view that storage and services have of an `AuditedChange`."""

    async def store_intent(self, target: str) -> None:
        """Store a provisional entry before `target` is written."""

    def expect_token_write(self, token_id: str, write: DecisiveWrite) -> None:
        """Take note of the write with which a change of a token takes effect."""

    def note_further_entry(self) -> None:
        """Take note that a step of the change has recorded its own entry."""

    def try_merge(self, entry: AuditRecord) -> bool:
        """Merge a certificate's entry into the change's own entry. Return False if the entries must stay apart."""

    def get_origin(self) -> AuditOrigin:
        """Return who makes the change."""


_current = ContextVar[ChangeInProgress | AuditOrigin]("audit", default=SYSTEM_ORIGIN)


@contextmanager
def acting_for(subject: ChangeInProgress | AuditOrigin) -> Iterator[None]:
    """Attribute the block to a change, whose intent then precedes every write to storage, or only to an origin."""
    token = _current.set(subject)
    try:
        yield
    finally:
        _current.reset(token)


def get_current_change() -> ChangeInProgress | None:
    """Return the change that this task makes, if any."""
    subject = _current.get()
    return None if isinstance(subject, AuditOrigin) else subject


def get_current_origin() -> AuditOrigin:
    """Return on whose behalf this task works."""
    subject = _current.get()
    return subject if isinstance(subject, AuditOrigin) else subject.get_origin()


async def store_audit_intent(target: str = "") -> None:
    """Make sure that the current change gets an entry even if this node fails. Raises Unavailable.

    The node's storage calls this before every write. Before a change outside storage, call this with a `target`.
    """
    change = get_current_change()
    if change is not None:
        await change.store_intent(target)
