"""Stores the last attempt to notify each receiver. Pages show the attempt, and a failed attempt is an alert."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime

import msgspec

from acme_manager.common.storage import keys
from acme_manager.domain.relations import HISTORY
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues, Writes
from acme_manager.server.services.collections.layouts import GrowingShards


class NotificationAttempt(msgspec.Struct, frozen=True):
    """The last attempt to notify a receiver. `failures` are consecutive.

    If any recipient accepted the message, there is no `error`. A `warning` means that not all recipients did, or that
    the transport was insecure. `errors_by_target` includes the earlier errors of targets that the attempt has skipped.
    """

    at: datetime
    title: str
    error: str = ""
    failures: int = 0
    warning: str = ""
    reached_all: bool = True
    errors_by_target: Mapping[str, str] = {}

    @property
    def failure(self) -> str:
        """Why some or all recipients did not get the message; empty if all did."""
        return self.error if self.reached_all else self.warning


NOTIFICATION_ATTEMPTS = Declaration[NotificationAttempt](
    kind=keys.NOTIFICATION_ATTEMPTS,
    title="Last deliveries to receivers",
    entry_type=NotificationAttempt,
    layout=GrowingShards(),
    sharing=ShareValues("notification-attempt/"),
    retention=Retention("Until the receiver gets another address, or is paused or deleted"),
    references=HISTORY,
    writes=Writes.PERIODIC,
    merge=lambda stored, shared: shared if shared.at >= stored.at else stored,
)
