"""The Jinja filters and labels that format times, durations, sizes and states.

Times are `<time>` elements in UTC, which the page's script converts to the browser's time zone.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime, tzinfo
from typing import Any

from markupsafe import Markup

from acme_manager.domain.bulk_operation import OperationKind, OperationState
from acme_manager.domain.certificate import FURTHER
from acme_manager.domain.condition import Code, Tone
from acme_manager.domain.host_report import HostUse
from acme_manager.domain.http_challenge import CHALLENGE_LABELS
from acme_manager.domain.names import unicode_name
from acme_manager.domain.patterns import check_issuer_pattern, check_name_pattern
from acme_manager.domain.request import Reason
from acme_manager.domain.times import from_milliseconds, parse_time, rfc3339, span
from acme_manager.domain.titles import address, identity, of_certificate, subtitle_of, title_of, with_blanks
from acme_manager.errors import InvalidRequest

_NAME = re.compile(r"\S*[.:/]\S")

CONDITIONS: Mapping[Code, tuple[Tone, str]] = {
    Code.EXPIRED: (Tone.BAD, "Expired"),
    Code.REVOKED: (Tone.BAD, "Revoked"),
    Code.FAILING: (Tone.BAD, "Renewal failed"),
    Code.LATE: (Tone.BAD, "Renewal overdue"),
    Code.KEY_DISCLOSED: (Tone.BAD, "Key exposed"),
    Code.NO_ISSUER: (Tone.WARN, "Issuer missing"),
    Code.NOT_SERVED: (Tone.WARN, "Not deployed"),
    Code.OLD_SERVED: (Tone.WARN, "Outdated on host"),
    Code.NOT_INSTALLED: (Tone.WARN, "Outdated on host"),
    Code.REQUEST_FAILED: (Tone.WARN, "Request failed"),
    Code.REMOVED: (Tone.WARN, "Removed from storage"),
    Code.HELD: (Tone.WARN, "Renewal on hold"),
    Code.UNKNOWN: (Tone.WARN, "Unknown expiry"),
    Code.WAITING: (Tone.BUSY, "Renewal waiting"),
    Code.DUE: (Tone.BUSY, "Renewal due"),
    Code.RENEWING: (Tone.BUSY, "In progress"),
    Code.ARRIVING: (Tone.BUSY, "Deploying"),
    Code.ISSUED: (Tone.QUIET, "Issued"),
    Code.UNSEEN: (Tone.QUIET, "Not verified"),
    Code.FINE: (Tone.GOOD, "Deployed"),
}
"""The label of each condition, and its severity in summaries of many certificates."""

USES: Mapping[HostUse, str] = {
    **dict.fromkeys((HostUse.REFUSED, HostUse.OLD_SERVED, HostUse.NOT_INSTALLED), "Outdated on host"),
    HostUse.NOT_SERVED: "Not deployed",
    HostUse.DELETED: "Deleted, still in use",
    **dict.fromkeys((HostUse.UNSEEN, HostUse.INSTALLED), "Not verified"),
    HostUse.ARRIVING: "Deploying",
    HostUse.GONE: "Deleted",
    HostUse.CURRENT: "Deployed",
}
"""The label of a certificate's state on one host. It matches the certificate's label if all hosts agree."""


STATES: Mapping[OperationState, tuple[Tone, str]] = {
    OperationState.RUNNING: (Tone.BUSY, "In progress"),
    OperationState.PAUSED: (Tone.WARN, "Paused"),
    OperationState.ABORTED: (Tone.WARN, "Aborted"),
    OperationState.DONE: (Tone.GOOD, "Done"),
}
KINDS: Mapping[OperationKind, tuple[str, str]] = {
    OperationKind.REPLACE: (
        "Replace",
        "Issue new certificates with new keys, and optionally revoke the old certificates. Use this for compromised or"
        " weak keys, or when a CA is about to revoke your certificates.",
    ),
    OperationKind.RENEW: (
        "Renew",
        "Renew the certificates now, in the same way as an automatic renewal. Hosts that generate their own key keep"
        " that key. Use this, for example, after changing the settings of an issuer.",
    ),
    OperationKind.MOVE: (
        "Move",
        "Reissue the certificates from another CA, which also handles all later renewals. API paths keep the old"
        " issuer's name, so agents need no change. Use this to migrate away from a CA.",
    ),
    OperationKind.REVOKE: (
        "Revoke",
        "Revoke and delete certificates without replacing them. Services that still use them will break. Use this"
        " for domains that are no longer in use.",
    ),
}
"""The label of each kind, and when to choose it."""

REASONS: Mapping[Reason, tuple[str, str]] = {
    Reason.unspecified: ("Unspecified", "None of the other reasons applies."),
    Reason.keyCompromise: (
        "Key compromise",
        "The private key has leaked, or may have leaked. Public CAs will not issue certificates for this key again.",
    ),
    Reason.superseded: ("Superseded", "The certificate has been replaced by another certificate."),
    Reason.cessationOfOperation: ("No longer in use", "The service was shut down, or you no longer own the domain."),
    Reason.affiliationChanged: ("Affiliation changed", "The organisation named in the certificate has changed."),
}
"""The reasons for subscribers (RFC 5280 section 5.3.1): label, and when to use it. Other codes are for CAs."""


def by_label(counts: Mapping[Code, int]) -> Sequence[tuple[Sequence[Code], Tone, str, int]]:
    """Return the condition codes, severity, label and certificate count for each label, worst first."""
    codes_by_label: dict[str, list[Code]] = {}
    for code, (_, label) in CONDITIONS.items():
        codes_by_label.setdefault(label, []).append(code)
    return [
        (codes, CONDITIONS[codes[0]][0], label, sum(map(counts.__getitem__, codes)))
        for label, codes in codes_by_label.items()
    ]


def condition(code: Code) -> str:
    """Return the label of a condition, one or two words."""
    return CONDITIONS[code][1]


def moment(value: datetime | str | int | float | None, zone: tzinfo = UTC) -> datetime | None:
    """Convert an aware datetime, RFC 3339, Go's time format or Unix milliseconds to UTC; else return None.

    `zone` applies to text without a time zone, such as a date.
    """
    if value is None or value in {"", 0}:
        return None
    if isinstance(value, datetime):
        return value.astimezone(UTC)
    if isinstance(value, int | float):
        return from_milliseconds(value)
    for parse in (datetime.fromisoformat, parse_time):
        try:
            parsed = parse(value)
            return (parsed if parsed.tzinfo else parsed.replace(tzinfo=zone)).astimezone(UTC)
        except (ValueError, OverflowError):  # the latter if the year is out of range in UTC
            continue
    return None


def instant(value: Any, otherwise: str = "-", *, seconds: bool = False) -> Markup:
    """Format a time as `24 Nov 2026 17:05 UTC`, with the exact time on hover; `seconds` also shows them in the text."""
    timestamp = moment(value)
    if timestamp is None:
        is_unparsed_text = isinstance(value, str) and bool(value)
        return Markup("{}").format(value if is_unparsed_text else otherwise)
    return Markup('<time datetime="{}"{} title="{} UTC">{} UTC</time>').format(
        rfc3339(timestamp),
        Markup(" data-seconds") if seconds else "",
        timestamp.strftime("%Y-%m-%d %H:%M:%S"),
        timestamp.strftime("%-d %b %Y %H:%M:%S" if seconds else "%-d %b %Y %H:%M"),
    )


def appointment(at: datetime) -> Markup:
    """Format a time for people who plan by it: `Saturday, 26 December, 14:00 UTC`."""
    return Markup('<time datetime="{}" data-appointment>{} UTC</time>').format(rfc3339(at), f"{at:%A, %-d %B, %H:%M}")


def relative(value: Any, now: datetime, otherwise: str = "-") -> Markup:
    """Format a time as `in 3 days` or `5 minutes ago`, with the exact time on hover."""
    timestamp = moment(value)
    if timestamp is None:
        return Markup("{}").format(otherwise)
    seconds = (timestamp - now).total_seconds()
    text = f"in {span(seconds)}" if seconds > 0 else f"{span(-seconds)} ago"
    return _seen_from_now(timestamp, "now" if abs(seconds) < 1 else text)


def lasting(value: Any, now: datetime) -> Markup:
    """Format how long something has lasted, or still will: `for 5 minutes`, `for another 3 days`."""
    timestamp = moment(value)
    if timestamp is None:
        return Markup("-")
    seconds = (timestamp - now).total_seconds()
    return _seen_from_now(timestamp, f"for another {span(seconds)}" if seconds > 0 else f"for {span(-seconds)}")


def _seen_from_now(at: datetime, words: str) -> Markup:
    return Markup('<time datetime="{}" data-relative title="{} UTC">{}</time>').format(
        rfc3339(at), at.strftime("%Y-%m-%d %H:%M:%S"), words
    )


def count(number: float, one: str, many: str = "") -> str:
    """Format a number of things: `1 certificate`, `12,000 certificates`."""
    noun = one
    if number != 1:
        noun = many or one + "s"
    return f"{number:,} {noun}"


def size(octets: float) -> str:
    """Format a size: `512 B`, `1.5 MB`."""
    for unit in ("B", "kB", "MB"):
        if octets < 1000:
            return f"{octets:.0f} {unit}" if unit == "B" or octets >= 100 else f"{octets:.1f} {unit}"
        octets /= 1000
    return f"{octets:.1f} GB"


def capital(text: str) -> str:
    """Capitalize the first letter, unless the text starts with a domain or URL."""
    return text if _NAME.match(text) else text[:1].upper() + text[1:]


def fingerprint(text: str) -> str:
    """Format hex digits in pairs: `AB:CD:…`."""
    digits = text.replace(":", "").upper()
    return ":".join(digits[index : index + 2] for index in range(0, len(digits), 2))


def why_useless(pattern: str, field: str) -> str:
    """Return why a pattern in a token's field can never match; empty if it can."""
    check_pattern = check_name_pattern if field == "domains" else check_issuer_pattern
    try:
        check_pattern(pattern, field)
    except InvalidRequest as error:
        return str(error).removeprefix(f"invalid '{field}' parameter: ")
    return ""


def split_names(san: str) -> list[str]:
    """Return the names in a comma-separated list."""
    return [part.strip() for part in san.split(",") if part.strip()]


FILTERS: Mapping[str, Callable[..., Any]] = {
    "instant": instant, "condition": condition, "use": USES.__getitem__, "span": span, "size": size, "capital": capital,
    "fingerprint": fingerprint, "title_of": title_of, "subtitle_of": subtitle_of, "moment": moment,
    "unicode": unicode_name, "split_names": split_names, "owner": with_blanks, "why_useless": why_useless,
    "challenge": lambda challenge: CHALLENGE_LABELS.get(challenge, challenge),
    "identity": identity, "key_type": lambda key: key.replace("ECDSA-", "ec").replace("RSA-", "rsa"),
}  # fmt: skip
GLOBALS: Mapping[str, Any] = {
    "kinds": KINDS, "states": STATES, "reasons": REASONS, "appointment": appointment, "further": FURTHER,
    "relative": relative, "lasting": lasting, "count": count, "address": address, "of_certificate": of_certificate,
}  # fmt: skip
