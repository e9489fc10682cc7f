"""The bar that shows a certificate's lifetime and renewal window."""

from __future__ import annotations

from datetime import datetime

from acme_manager.domain.times import format_utc_time_with_month_name
from acme_manager.server.services.monitoring.catalogue.views import CertificateTimeline

TIMELINE_LENGTH = 1000  # the same for every lifetime, so that renewal windows can be compared
_TIMELINE_STATE_DESCRIPTIONS = {
    "early": "the renewal window has not opened yet",
    "open": "the renewal window is open",
    "late": "the renewal window has passed",
    "over": "the certificate has expired",
    "forced": "a renewal has been requested",
    "unplanned": "no renewal is planned",
}


class CertificateLifetimeBar:
    """The bar that visualizes a certificate's lifetime. Positions run from 0 (issued) to TIMELINE_LENGTH (expired).

    `state` is a key of _TIMELINE_STATE_DESCRIPTIONS. It depends on the renewal window, not on a number of days.
    """

    def __init__(self, title: str, timeline: CertificateTimeline) -> None:
        def to_bar_position(at: datetime) -> int:
            return round(TIMELINE_LENGTH * timeline.get_relative_position(at))

        self.now = to_bar_position(timeline.now)
        self.window = tuple(map(to_bar_position, timeline.window)) if timeline.window else None
        self.planned = to_bar_position(timeline.planned) if timeline.planned else None
        if timeline.now >= timeline.expiry:
            self.state = "over"
        elif timeline.window is None:
            self.state = "unplanned" if timeline.planned is None else "forced"
        else:
            start, end = timeline.window
            if timeline.now >= end:
                self.state = "late"
            elif timeline.now >= start:
                self.state = "open"
            else:
                self.state = "early"
        self.description = _describe_certificate_timeline(title, timeline, self.state)


def _describe_certificate_timeline(title: str, timeline: CertificateTimeline, state: str) -> str:
    window = (
        ""
        if timeline.window is None
        else (
            f" Its renewal window is from {format_utc_time_with_month_name(timeline.window[0])} to "
            f"{format_utc_time_with_month_name(timeline.window[1])}."
        )
    )
    planned = (
        ""
        if timeline.planned is None
        else f" Renewal is planned for {format_utc_time_with_month_name(timeline.planned)}."
    )
    elapsed = f"{timeline.get_relative_position(timeline.now):.0%} of its lifetime has passed"
    return (
        f"{title} is valid from {format_utc_time_with_month_name(timeline.issued)} to "
        f"{format_utc_time_with_month_name(timeline.expiry)}.{window}{planned} {elapsed}; "
        f"{_TIMELINE_STATE_DESCRIPTIONS[state]}."
    )
