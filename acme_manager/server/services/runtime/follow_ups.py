"""Stores the events after which a person has to act, although the server can't observe that action.

Each follow-up is an alert until an administrator dismisses it. If the server can observe the fix, derive the alert from
that state instead.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime

import msgspec

from acme_manager.common.errors import Unavailable
from acme_manager.common.ports.clock import Clock
from acme_manager.common.storage import keys
from acme_manager.domain.access.session import compute_truncated_sha256
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.limits.sizes import truncate_text
from acme_manager.domain.refs import ObjectKind, resolve_uid
from acme_manager.domain.relations import HISTORY
from acme_manager.server.services.collections.batch import write_batch
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import GrowingShards
from acme_manager.server.services.collections.registry import CollectionRegistry

_MAX_REASON_CHARACTERS = 500


class FollowUpKind(enum.StrEnum):
    """What has happened. Each value is a runbook key."""

    LEAKED_KEY = "leaked_key"
    MANUAL_REVOCATION = "manual_revocation"
    UNDESTROYED_KEYS = "undestroyed_keys"
    LEFTOVER_TXT_RECORD = "leftover_txt_record"


class FollowUp(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An event that awaits a person. `name` is the ID of a certificate, a DNS name or a storage path."""

    kind: FollowUpKind
    name: str
    reason: str
    at: datetime
    certificate_uid: str | None = None  # a later certificate with the same ID may belong to other people
    expires_at: datetime | None = None

    def is_expired(self, now: datetime) -> bool:
        """Return True if no action is needed any more."""
        return self.expires_at is not None and self.expires_at <= now


FOLLOW_UPS = Declaration[FollowUp](
    kind=keys.FOLLOW_UPS,
    title="Alerts about past events",
    entry_type=FollowUp,
    layout=GrowingShards(),
    sharing=ShareValues("follow-up/"),
    retention=Retention("Until dismissed, or until the version to revoke expires", FollowUp.is_expired),
    references=HISTORY,
    allows_batches=True,
    label=lambda _key, follow_up: f"{follow_up.kind}: {follow_up.name}",
)


class FollowUps:
    """The open follow-ups, which every node reads. Only the leader writes."""

    def __init__(self, collections: CollectionRegistry, clock: Clock) -> None:
        self._collection = collections.open(FOLLOW_UPS)
        self._clock = clock

    def list_open(self) -> Mapping[str, FollowUp]:
        """Return the follow-ups by ID."""
        now = self._clock.now()
        return {id: follow_up for id, follow_up in self._collection.table.items() if not follow_up.is_expired(now)}

    def list_for_certificate(self, kind: FollowUpKind, certificate: Certificate) -> list[FollowUp]:
        """Return the open follow-ups about a certificate's versions, also from before a rename. The oldest is first."""
        follow_ups = (
            follow_up
            for follow_up in self.list_open().values()
            if follow_up.kind is kind
            and follow_up.certificate_uid is not None
            and resolve_uid(ObjectKind.CERTIFICATE, follow_up.name, follow_up.certificate_uid) == certificate.ref.uid
        )
        return sorted(follow_ups, key=lambda follow_up: follow_up.at)

    async def record(
        self, kind: FollowUpKind, subject: Certificate | str, reason: str, *, expires_at: datetime | None = None
    ) -> None:
        """Open a follow-up, unless the same kind is open for this name or this version of a certificate.

        A failed write is retried, and never interrupts the caller, who may be revoking a certificate. A node that has
        just lost its leadership records nothing, so also log the event.
        """
        if isinstance(subject, str):
            name = subject
            serial = ""
            uid = None
        else:
            name = subject.key
            serial = subject.serial
            uid = subject.uid
        id = _build_id(kind, name, serial)
        follow_up = self._collection.table.get(id) or FollowUp(
            kind=kind,
            name=name,
            reason=truncate_text(reason, _MAX_REASON_CHARACTERS),
            at=self._clock.now(),
            certificate_uid=uid,
            expires_at=expires_at,
        )
        with suppress(Unavailable):
            async with write_batch() as batch:
                batch.put(self._collection, id, follow_up)

    async def resolve(self, kind: FollowUpKind, version: Certificate) -> None:
        """End the follow-up about a version, if there is one, because the server has done the work itself."""
        id = _build_id(kind, version.key, version.serial)
        if self._collection.table.get(id) is not None:
            with suppress(Unavailable):  # a failed write is retried
                await self.dismiss(id)

    async def dismiss(self, id: str) -> None:
        """End a follow-up. Raises Unavailable."""
        async with write_batch() as batch:
            batch.remove(self._collection, id)


def _build_id(kind: FollowUpKind, name: str, serial: str) -> str:
    return compute_truncated_sha256(f"{kind} {name} {serial}")
