"""What a process has warned of lately in its log: nobody reads all logs, and some things are only there.

An error counts for a day. A warning that comes once has passed; if it comes again and again, it counts until it stays
away. What people learn of elsewhere never does.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

import msgspec
from prometheus_client import Counter

_MOST = 50  # lines that are remembered
_LONGEST = 300  # characters of each text
_LASTING, _APART, _DAY = timedelta(minutes=10), timedelta(hours=2), timedelta(days=1)
_NEVER = datetime.min.replace(tzinfo=UTC)


class Warned(msgspec.Struct, kw_only=True):
    """A warning or an error, with its latest fields in words.

    `pause` is the longest time between two, in seconds. With `known`, people learn of it elsewhere. `row` is its key
    in the runbook.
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
        """Whether it comes again and again, so that its absence shows when it is over."""
        return self.times > 2 and self.last - self.first >= _LASTING

    @property
    def until(self) -> datetime:
        """Until when it counts, if it doesn't come again."""
        if self.known or not (self.goes_on or self.level == "error"):
            return _NEVER
        return self.last + (max(_LASTING, timedelta(seconds=3 * self.pause)) if self.goes_on else _DAY)


class Memory:
    """All of it. Threads may log, too: so nothing iterates over what they change."""

    def __init__(self) -> None:
        help = "Warnings and errors in the log that no other alert covers, by level and source"
        self.lines = Counter("acme_manager_log_warnings", help, ["level", "caller"], registry=None)
        self._known: dict[tuple[str, str], Warned] = {}

    def latest(self) -> Sequence[Warned]:
        """Return what it was, the latest first."""
        return tuple(self._known.values())[::-1]

    def forget(self, caller: str = "") -> None:
        """Forget all of it, or that of one caller: what is still wrong will be said again."""
        for key in list(self._known):
            if caller in {"", key[0]}:
                self._known.pop(key, None)

    def note(
        self, at: datetime, caller: str, level: str, text: str, about: str, *, known: bool, row: str = "log"
    ) -> None:
        """Remember a line. After hours of silence, it begins anew."""
        key = caller, _brief(text)
        one = self._known.pop(key, None)
        if one is None or at - one.last > _APART:
            one = Warned(caller=caller, level=level, text=key[1], first=at, last=at)
        one.pause, one.last, one.times = max(one.pause, (at - one.last).total_seconds()), at, one.times + 1
        one.about, one.known, one.row = _brief(about), known, row
        self._known[key] = one  # as the last
        if not known:
            self.lines.labels(level, caller).inc()
        for oldest in list(self._known)[:-_MOST]:
            self._known.pop(oldest, None)


def _brief(text: str) -> str:
    """Return the beginning of a text, without what can't be sent to other nodes, such as bytes of a file's name."""
    shown = text if len(text) <= _LONGEST else f"{text[: _LONGEST - 1]}…"
    return "".join(one if one.isprintable() else "?" for one in shown)


memory = Memory()
