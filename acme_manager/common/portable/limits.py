"""Recognizes values that look like the strictest limit, but would lift the limit."""

from __future__ import annotations

import re

_ZERO_DURATION = re.compile(r"\+?[0.][0.a-zµμ]*")


def is_zero_or_negative_duration(text: str) -> bool:
    """Return True for a Go duration such as `0`, `0h0m` or `-1h`. A rate limit with such a window counts nothing."""
    return text.startswith("-") or _ZERO_DURATION.fullmatch(text) is not None
