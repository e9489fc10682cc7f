"""Remembers the recent warnings and errors in this process's log, because some problems appear only there.

An error raises an alert for a day. A single warning raises none; a recurring warning raises an alert until it stops
recurring. A line that another alert covers never raises its own.

These alerts are only a safety net: a reload or a restart ends them, and only a recurring line is notified. So a line
may rely on them only if forgetting it is harmless: the line is logged again whenever the cause has an effect, or the
server recovers without help, or the line reports a bug. Anything that needs a person even if it never recurs needs an
alert from state, and `alerted_as`. If the server can't observe the fix, record a follow-up (`FollowUps`).
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from functools import cached_property
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from prometheus_client import Counter

_MAX_REMEMBERED_WARNINGS = 50
_MAX_TEXT_CHARS = 300
_MIN_RECURRING_DURATION = timedelta(minutes=10)
_RESET_AFTER_SILENCE = timedelta(hours=2)
_ERROR_ALERT_DURATION = timedelta(days=1)
_NEVER = datetime.min.replace(tzinfo=UTC)


class LoggedWarning(msgspec.Struct, kw_only=True):
    """A logged warning or error, with the number of its occurrences.

    `about` has the fields of the latest occurrence as text. `pause` is the longest interval between two occurrences, in
    seconds. `known` means that another alert covers the warning. `row` is the runbook key.
    """

    caller: str
    level: str
    text: str
    first: datetime
    last: datetime
    times: int = 0
    pause: float = 0.0
    about: str = ""
    known: bool = False
    row: str = "log"

    @property
    def is_recurring(self) -> bool:
        """Whether the warning recurs regularly, so that its absence shows that the problem is resolved."""
        return self.times > 2 and self.last - self.first >= _MIN_RECURRING_DURATION

    @property
    def until(self) -> datetime:
        """The time at which the alert for this warning ends, unless the warning recurs."""
        if self.known or not (self.is_recurring or self.level == "error"):
            return _NEVER
        if self.is_recurring:
            return self.last + max(_MIN_RECURRING_DURATION, timedelta(seconds=3 * self.pause))
        return self.last + _ERROR_ALERT_DURATION


class RecentLogWarnings:
    """The recent warnings and errors of this process. Threads may log too, so methods iterate only over copies."""

    def __init__(self) -> None:
        self._warnings: dict[tuple[str, str], LoggedWarning] = {}

    @cached_property
    def warning_counter(self) -> Counter:
        """The metric of the warnings."""
        from prometheus_client import Counter  # noqa: PLC0415 most commands have neither metrics nor warnings

        help_text = "Warnings and errors in the log that no other alert covers, by level and source"
        return Counter("acme_manager_log_warnings", help_text, ["level", "caller"], registry=None)

    def list_newest_first(self) -> Sequence[LoggedWarning]:
        """Return the remembered warnings, newest first."""
        return tuple(self._warnings.values())[::-1]

    def clear(self, caller: str = "") -> None:
        """Forget all warnings, or those of one caller. A problem that persists will be logged again."""
        for key in list(self._warnings):
            if caller in {"", key[0]}:
                self._warnings.pop(key, None)

    def record_warning(
        self,
        logged_at: datetime,
        caller: str,
        level: str,
        text: str,
        details: str,
        *,
        is_alerted_elsewhere: bool,
        runbook_key: str = "log",
    ) -> None:
        """Record a log line. After two hours without an occurrence, its count restarts."""
        key = caller, _truncate_and_sanitize(text)
        warning = self._warnings.pop(key, None)
        if warning is None or logged_at - warning.last > _RESET_AFTER_SILENCE:
            warning = LoggedWarning(caller=caller, level=level, text=key[1], first=logged_at, last=logged_at)
        warning.pause = max(warning.pause, (logged_at - warning.last).total_seconds())
        warning.last = logged_at
        warning.times += 1
        warning.about = _truncate_and_sanitize(details)
        warning.known = is_alerted_elsewhere
        warning.row = runbook_key
        self._warnings[key] = warning  # inserted last, as the newest
        if not is_alerted_elsewhere:
            self.warning_counter.labels(level, caller).inc()
        for oldest in list(self._warnings)[:-_MAX_REMEMBERED_WARNINGS]:
            self._warnings.pop(oldest, None)


def _truncate_and_sanitize(text: str) -> str:
    """Truncate a text, and replace characters that can't be sent to other nodes, such as raw bytes of a file name."""
    truncated = text if len(text) <= _MAX_TEXT_CHARS else f"{text[: _MAX_TEXT_CHARS - 1]}…"
    return "".join(character if character.isprintable() else "?" for character in truncated)


recent_warnings = RecentLogWarnings()
