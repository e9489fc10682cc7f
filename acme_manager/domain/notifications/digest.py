"""Decides when the monthly digest is due, and builds its notification."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime, tzinfo

from msgspec.structs import replace

from acme_manager.domain.notifications.messages import (
    Notification,
    derive_notification_id,
    format_notification_footer,
)
from acme_manager.domain.notifications.state import (
    NotificationState,
)

_DIGEST_HOUR = 8


def find_due_digest_month(state: NotificationState, now: datetime, zone: tzinfo) -> str:
    """Return the month for which a digest is due, or an empty string.

    A digest is due at 8:00 on the first day of the next month, in the receiver's time zone. A new receiver gets its
    first digest after its first month.
    """
    local = now.astimezone(zone)
    is_too_early = local.day == 1 and local.hour < _DIGEST_HOUR
    return (
        _format_previous_month(local)
        if state.digest and state.digest < _format_previous_month(local) and not is_too_early
        else ""
    )


def initialize_digest_month(state: NotificationState, now: datetime, zone: tzinfo) -> NotificationState:
    """Return the state with the previous month as its last digest, if it has no valid digest month yet.

    A later month is invalid: that digest was sent while the clock was ahead.
    """
    previous_month = _format_previous_month(now.astimezone(zone))
    return state if "" < state.digest <= previous_month else replace(state, digest=previous_month)


def _format_previous_month(local_time: datetime) -> str:
    return f"{local_time.year - 1}-12" if local_time.month == 1 else f"{local_time.year}-{local_time.month - 1:02d}"


def build_digest_notification(month: str, lines: Iterable[str], receiver: str) -> Notification:
    """Return the digest for a month."""
    notification_id = derive_notification_id(f"digest {receiver}", month)
    return Notification(
        id=notification_id,
        title=f"Certificate summary for {month}",
        text="\n".join((*lines, "", format_notification_footer(notification_id))),
        digest=month,
    )
