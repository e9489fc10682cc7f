"""Declares the record of the notifications that each receiver has been sent."""

from __future__ import annotations

import msgspec
import structlog

from acme_manager.common.storage import keys
from acme_manager.domain.notifications.state import NotificationState
from acme_manager.domain.relations import HISTORY
from acme_manager.server.services.collections.declaration import Codec, Declaration, Retention
from acme_manager.server.services.collections.layouts import RecordPerKey

_log = structlog.get_logger(__name__)

StatesByReceiver = dict[str, NotificationState]
"""The notification state of each receiver, by name."""


def decode_notification_states(encoded: bytes) -> StatesByReceiver:
    """Parse the states. Unreadable states count as empty, because repeated notifications are better than none."""
    try:
        return msgspec.json.decode(encoded, type=StatesByReceiver)
    except msgspec.DecodeError as error:  # written by a node of another version
        _log.warning(
            "notification history can't be read; some notifications may be repeated. If this recurs, check that all "
            "nodes run the same release",
            error=str(error),
        )
        return {}


SENT_NOTIFICATIONS = Declaration[StatesByReceiver](
    kind=keys.NOTIFICATIONS,
    title="Sent notifications",
    entry_type=Codec(lambda _key, encoded: decode_notification_states(encoded)),
    layout=RecordPerKey("ledgers"),
    sharing=None,
    retention=Retention("while the alert is tracked and the receiver exists"),
    references=HISTORY,
    is_optional=True,
)
