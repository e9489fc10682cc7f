"""Remembers the recent warnings and errors in this process's log, because some problems appear only there.

An error raises an alert for a day. A single warning raises none; a recurring warning raises an alert until it stops
recurring. A line that another alert covers never raises its own.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

import msgspec
from prometheus_client import Counter

_MOST = 50
_LONGEST = 300
_LASTING = timedelta(minutes=10)
_APART = timedelta(hours=2)
_DAY = timedelta(days=1)
_NEVER = datetime.min.replace(tzinfo=UTC)


class Warned(msgspec.Struct, kw_only=True):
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
    def goes_on(self) -> bool:
        """Whether the warning recurs regularly, so that its absence shows that the problem is resolved."""
        return self.times > 2 and self.last - self.first >= _LASTING

    @property
    def until(self) -> datetime:
        """The time at which the alert for this warning ends, unless the warning recurs."""
        if self.known or not (self.goes_on or self.level == "error"):
            return _NEVER
        if self.goes_on:
            return self.last + max(_LASTING, timedelta(seconds=3 * self.pause))
        return self.last + _DAY


class Memory:
    """The recent warnings and errors of this process. Threads may log too, so methods iterate only over copies."""

    def __init__(self) -> None:
        help_text = "Warnings and errors in the log that no other alert covers, by level and source"
        self.lines = Counter("acme_manager_log_warnings", help_text, ["level", "caller"], registry=None)
        self._known: dict[tuple[str, str], Warned] = {}

    def latest(self) -> Sequence[Warned]:
        """Return the remembered warnings, newest first."""
        return tuple(self._known.values())[::-1]

    def forget(self, caller: str = "") -> None:
        """Forget all warnings, or those of one caller. A problem that persists will be logged again."""
        for key in list(self._known):
            if caller in {"", key[0]}:
                self._known.pop(key, None)

    def note(
        self, at: datetime, caller: str, level: str, text: str, about: str, *, known: bool, row: str = "log"
    ) -> None:
        """Record a log line. After two hours without an occurrence, its count restarts."""
        key = caller, _brief(text)
        warning = self._known.pop(key, None)
        if warning is None or at - warning.last > _APART:
            warning = Warned(caller=caller, level=level, text=key[1], first=at, last=at)
        warning.pause = max(warning.pause, (at - warning.last).total_seconds())
        warning.last = at
        warning.times += 1
        warning.about = _brief(about)
        warning.known = known
        warning.row = row
        self._known[key] = warning  # inserted last, as the newest
        if not known:
            self.lines.labels(level, caller).inc()
        for oldest in list(self._known)[:-_MOST]:
            self._known.pop(oldest, None)


def _brief(text: str) -> str:
    """Truncate a text, and replace characters that can't be sent to other nodes, such as raw bytes of a file name."""
    truncated = text if len(text) <= _LONGEST else f"{text[: _LONGEST - 1]}…"
    return "".join(character if character.isprintable() else "?" for character in truncated)


memory = Memory()
