"""The one syntax for durations in options, such as `90s`, `12h` or `1d12h`. The API uses it for tokens too."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Literal

import click

_SECONDS_BY_SUFFIX = {"y": 365 * 86400, "w": 7 * 86400, "d": 86400, "h": 3600, "m": 60, "s": 1}
_SECONDS_BY_UNIT = {"seconds": 1, "days": 86400}
_DURATION = re.compile("".join(f"(?:([0-9]{{1,10}}){suffix})?" for suffix in _SECONDS_BY_SUFFIX))


def parse_duration(text: str) -> int | None:
    """Return the seconds of a duration, or None for any other text."""
    match = _DURATION.fullmatch(text)
    if match is None or not text:
        return None
    parts = zip(match.groups("0"), _SECONDS_BY_SUFFIX.values(), strict=True)
    return sum(int(number) * seconds for number, seconds in parts)


class Duration(click.ParamType[int]):
    """Converts a duration to a whole number of seconds or days, which is also the unit of the limits.

    With `allows_number`, a number without a suffix has that unit.
    """

    name = "duration"

    def __init__(
        self,
        unit: Literal["seconds", "days"] = "seconds",
        *,
        allows_number: bool = False,
        minimum: int = 1,
        maximum: int | None = None,
    ) -> None:
        self._unit = unit
        self._allows_number = allows_number
        self._minimum = minimum
        self._maximum = maximum

    def convert(self, value: str | int, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Return the number of units. Raises BadParameter."""
        count = value if isinstance(value, int) else self._parse(value)
        suffix = self._unit[0]
        if count < self._minimum:
            self.fail(f"{value!r} is too short: the minimum is {self._minimum}{suffix}", param, ctx)
        if self._maximum is not None and count > self._maximum:
            self.fail(f"{value!r} is too long: the maximum is {self._maximum}{suffix}", param, ctx)
        return count

    def _parse(self, text: str) -> int:
        if self._allows_number:
            with suppress(ValueError):
                return int(text)
        seconds = parse_duration(text)
        if seconds is None:
            self.fail(f"{text!r} is not a duration: use whole numbers with the units y, w, d, h, m or s, such as 30d")
        count, remainder = divmod(seconds, _SECONDS_BY_UNIT[self._unit])
        if remainder:
            self.fail(f"{text!r} is not a whole number of days: use a duration such as 30d or 2w (m means minutes)")
        return count


DAYS = Duration("days", allows_number=True)


def convert_day_range(text: str) -> str:
    """Convert `30d` or `2w-30d` to the API's `30` or `14-30`. The server validates any other text."""
    return "-".join(str(DAYS(bound)) if parse_duration(bound) else bound for bound in text.split("-"))
