"""The record of the notifications that one receiver has been sent, and its forms for earlier storage formats.

The leader writes the state to storage before it sends a notification, and again after delivery. The next leader
therefore repeats any notification that may have been lost. The repetition has the same ID, because IDs are derived from
the state.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from acme_manager.domain.alerts.level import WARNING_RANK, Level

DIGEST_KEY = "digest"  # represents the monthly digest among the alert keys


class TrackedAlert(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The notification history of one alert at one receiver. Times are in Unix seconds; 0 means not yet."""

    id: str  # of the alert's notification
    title: str
    since: float  # when the alert started, as far as known
    # when the alert ends automatically, which causes no notification but closes an incident
    ends_at: float = msgspec.field(default=0.0, name="ends")
    inactive_since: float = msgspec.field(default=0.0, name="gone")  # since when the alert has been inactive
    tried: float = 0.0  # when the notification was first sent; it may have been lost
    delivered: float = msgspec.field(default=0.0, name="told")  # when the notification was delivered
    over: float = 0.0  # when the receiver was notified of the resolution
    returns: int = 0  # how often the alert has recurred since the notification was sent
    # the ID of the merged notification that included the alert, if any
    merged_into: str = msgspec.field(default="", name="within")
    worse: float = 0.0  # the time of the last escalation that the receiver was notified of
    parts: str = ""  # digests of the `Alert.parts` that the receiver was notified of, separated by spaces
    additions: int = 0  # how often new parts, a worse level or a reminder have caused another notification
    rank: int | None = None  # the highest rank that the receiver was notified of; None if unknown
    cause: str = ""  # a digest of the `Alert.cause` that the receiver was notified of
    outages: tuple[str, ...] = ()  # digests of the `Alert.outages` that the receiver was notified of, the latest first
    reminder_for: float = 0.0  # if the latest notification is a reminder: the time of the predicted outage

    @property
    def level(self) -> Level:
        """The worst level that the receiver was notified of; for an unsent alert, the present level."""
        return Level(self.rank or WARNING_RANK, int(self.worse))

    @property
    def incident_id(self) -> str:
        """The ID of the incident that the alert's notification opens, if the receiver tracks incidents."""
        return self.merged_into or self.id

    @property
    def has_ended_as_planned(self) -> bool:
        """Whether the alert has lasted until its automatic end, so that nothing suggests a fix."""
        return 0 < self.ends_at <= self.inactive_since


class FailedSendAttempts(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The failed attempts to send a notification. `unsure` counts attempts that may have delivered it nevertheless."""

    number: int = 0
    unsure: int = 0
    again: float = 0.0  # when the next attempt is due, in Unix seconds


class NotificationState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The notifications that one receiver has been sent.

    `problems` and `attempts` are indexed by alert key. `digest` is the month of the last digest, such as `2026-12`. An
    address can have several targets: `lagging_targets` has a state for each target that missed notifications which
    the other targets received. `address` identifies the receiver's address.
    """

    problems: Mapping[str, TrackedAlert] = {}
    digest: str = ""
    attempts: Mapping[str, FailedSendAttempts] = {}
    lagging_targets: Mapping[str, NotificationState] = msgspec.field(default={}, name="apart")
    address: str = ""  # empty if unknown
    reminders_since: float = 0.0  # reminders that were due earlier, such as before an upgrade, are not sent

    def for_address(self, address: str) -> NotificationState:
        """Return the state for an address. If the address has changed, no alert counts as notified."""
        return replace(
            self if self.address in {"", address} else NotificationState(digest=self.digest), address=address
        )


def filter_state_by_alert(state: NotificationState, alert_key: str) -> NotificationState:
    """Return the part of a state that concerns one alert."""
    return NotificationState(
        problems={tracked_key: tracked for tracked_key, tracked in state.problems.items() if tracked_key == alert_key},
        attempts={
            tracked_key: failures for tracked_key, failures in state.attempts.items() if tracked_key == alert_key
        },
        lagging_targets={
            target: filter_state_by_alert(target_state, alert_key)
            for target, target_state in state.lagging_targets.items()
        },
    )


def reduce_state(state: NotificationState) -> NotificationState:
    """Return only what prevents repeated notifications, for places where the whole state is too large."""
    problems = {
        key: replace(tracked, merged_into="", parts="", additions=0, rank=None, cause="", outages=(), reminder_for=0.0)
        for key, tracked in state.problems.items()
    }
    return replace(state, problems=problems, attempts={}, lagging_targets={}, address="", reminders_since=0.0)
