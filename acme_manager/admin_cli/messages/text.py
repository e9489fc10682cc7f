"""Formats values from the server as text that is safe to print on a terminal."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from datetime import UTC, datetime

# Control characters, line separators, the marks that reorder text, and lone surrogates, which can't be encoded.
_UNSAFE_CHARACTER = re.compile("[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
_DISPLAY_NAME_BY_HTTP_CHALLENGE = {"kvring": "builtin"}
_SECONDS_BY_UNIT = (("day", 86400), ("hour", 3600), ("minute", 60), ("second", 1))


def escape_control_characters(text: str, *, keep_line_breaks: bool = False) -> str:
    r"""Return the text with visible escapes, such as `\x1b`, for all characters that a terminal would act on."""
    if keep_line_breaks:
        return "\n".join(escape_control_characters(line) for line in text.split("\n"))
    if text.isprintable():
        return text
    return _UNSAFE_CHARACTER.sub(lambda match: match[0].encode("unicode_escape").decode(), text)


def format_value(value: object) -> str:
    """Return a JSON value as one line of safe text. An empty value gives an empty string."""
    if value is None:
        return ""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list | tuple):
        return ", ".join(map(format_value, value))
    if isinstance(value, dict):
        return ", ".join(f"{format_value(key)}={format_value(item)}" for key, item in value.items())
    return escape_control_characters(str(value))


def format_command(*arguments: str) -> str:
    """Return a command line of this program that is safe to paste into a shell, whatever the server sent."""
    import shlex

    return shlex.join(["acme-manager", *arguments])


def format_count(count: int, noun: str) -> str:
    """Return a number with a regular noun: `1 host`, `2 hosts`."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def get_current_time() -> datetime:
    """Return the current time in UTC."""
    return datetime.now(UTC)  # noqa: TID251 this program has no clock port


def parse_time(text: str | None) -> datetime | None:
    """Parse a time of the API, in RFC 3339 or as `2027-01-22 08:45:36 +0000 UTC`. Return None for any other text."""
    try:
        time = datetime.fromisoformat((text or "").replace(" +0000 UTC", "Z"))
        return time.astimezone(UTC) if time.tzinfo else time.replace(tzinfo=UTC)
    except (ValueError, OverflowError):
        return None


def format_time(text: str | None) -> str:
    """Return a time of the API as `2027-01-22 08:45 UTC`. Any other text, such as `Never`, stays as it is."""
    time = parse_time(text)
    return f"{time:%Y-%m-%d %H:%M} UTC" if time else text or ""


def format_relative_time(text: str | None) -> str:
    """Return a time of the API as `in 3 days` or `5 minutes ago`. Any other text stays as it is."""
    time = parse_time(text)
    if time is None:
        return text or ""
    seconds = (time - get_current_time()).total_seconds()
    if abs(seconds) < 2:
        return "now"
    return f"in {format_duration(seconds)}" if seconds > 0 else f"{format_duration(-seconds)} ago"


def format_duration(seconds: float, *, round_up: bool = False) -> str:
    """Return a duration in the largest unit that gives at least 2, by default rounded down: `36 hours`, `2 days`."""
    for unit, unit_seconds in _SECONDS_BY_UNIT:
        if seconds >= 2 * unit_seconds:
            count = seconds / unit_seconds
            return format_count(math.ceil(count) if round_up else int(count), unit)
    return "1 second"


def format_time_with_distance(text: str | None) -> str:
    """Return a time of the API as `2027-01-22 08:45 UTC (in 3 days)`."""
    return f"{format_time(text)} ({format_relative_time(text)})" if parse_time(text) else text or ""


def describe_token(token: Mapping[str, str]) -> str:
    """Return a token's name, if it has one, with its ID and its purpose or owner."""
    holder = token["purpose"] or token["owner"]
    name = token.get("token_name")
    return f"'{name}' ({token['id']}, {holder})" if name else f"{token['id']} ({holder})"


def describe_new_key_access(token: Mapping[str, str], keys: str) -> str:
    """Return what a token in the `readers` of a key replacement can do. `keys` is a phrase such as "the new key"."""
    if not token.get("supplies_keys"):
        return f"The token {describe_token(token)} can read {keys}."
    reading = "can read new server keys, and" if token["reads_keys"] else f"can't read {keys}, but"
    return (
        f"The token {describe_token(token)} {reading} sends the CSRs of its host. Revoke the token only if it may "
        "have leaked too: the host then needs a new install command."
    )


def to_display_challenge_name(http_challenge: str) -> str:
    """Return an `http_challenge` as users write it. The API keeps the built-in responder's earlier name."""
    return _DISPLAY_NAME_BY_HTTP_CHALLENGE.get(http_challenge, http_challenge)


def format_challenge(challenge: str) -> str:
    """Return the web UI's label for a certificate's `challenge`, such as "DNS-01 (route53)" for `dns: route53`."""
    challenge_type, _, solver = challenge.partition(": ")
    if challenge_type == "http":
        return f"HTTP-01 ({to_display_challenge_name(solver)})"
    return f"DNS-01 ({solver})" if challenge_type == "dns" else challenge.capitalize()
