"""The Jinja filters and labels that format times, durations, sizes and states.

Times are `<time>` elements in UTC, which the page's script converts to the browser's time zone.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any

from markupsafe import Markup

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.domain.access.patterns import validate_issuer_pattern, validate_name_pattern
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.bulk_operations.operation import BulkOperationKind, BulkOperationState
from acme_manager.domain.certificates.certificate import ADDITIONAL_FIELDS, Certificate
from acme_manager.domain.certificates.key_labels import format_key_type
from acme_manager.domain.certificates.names import domain_to_unicode
from acme_manager.domain.certificates.titles import (
    build_certificate_page_url,
    build_certificate_query_params,
    build_page_url,
    format_certificate_subtitle,
    format_certificate_title,
    reveal_hidden_whitespace,
)
from acme_manager.domain.discovery.discovered import format_source
from acme_manager.domain.health.condition import ConditionCode
from acme_manager.domain.health.condition_traits import CONDITION_TRAITS, get_condition_label
from acme_manager.domain.health.status import describe_health
from acme_manager.domain.orders.http_challenge import format_challenge
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.domain.text.sentences import append_error, split_off_error
from acme_manager.domain.times import (
    format_approximate_duration,
    format_rfc3339,
    parse_timestamp,
)
from acme_manager.server.web.rendering.paging import format_page_cursor

_LEADING_DOMAIN_OR_URL = re.compile(r"\S*[.:/]\S")
_MIN_DISPLAYED_DAYS = 2  # shorter times are shown in hours or minutes


OPERATION_STATE_BADGES: Mapping[BulkOperationState, tuple[Severity, str]] = {
    BulkOperationState.RUNNING: (Severity.BUSY, "In progress"),
    BulkOperationState.PAUSED: (Severity.WARN, "Paused"),
    BulkOperationState.ABORTED: (Severity.WARN, "Aborted"),
    BulkOperationState.DONE: (Severity.GOOD, "Done"),
}
OPERATION_KIND_TEXTS: Mapping[BulkOperationKind, tuple[str, str]] = {
    BulkOperationKind.REPLACE: (
        "Replace",
        "Issue new certificates with new keys, and optionally revoke the old ones. A key that is set to be kept stays, "
        "unless it has leaked or its type changes.",
    ),
    BulkOperationKind.RENEW: ("Renew", "Renew now, in the same way as an automatic renewal."),
    BulkOperationKind.MOVE: ("Move", "Reissue and renew from another CA. Agents need no change."),
    BulkOperationKind.REVOKE: ("Revoke", "Revoke and delete without a replacement. Services that use them will break."),
}
"""The label and description of each kind."""

REVOCATION_REASON_TEXTS: Mapping[RevocationReason, tuple[str, str]] = {
    RevocationReason.unspecified: ("Unspecified", "None of the other reasons applies."),
    RevocationReason.keyCompromise: (
        "Key compromise",
        "The private key has leaked, or may have leaked. The CA may block the key, and revoke every certificate with "
        "that key.",
    ),
    RevocationReason.superseded: ("Superseded", "The certificate has been replaced by another certificate."),
    RevocationReason.cessationOfOperation: (
        "No longer in use",
        "The service was shut down, or you no longer own the domain.",
    ),
    RevocationReason.affiliationChanged: (
        "Affiliation changed",
        "The organisation named in the certificate has changed.",
    ),
}
"""The reasons for subscribers (RFC 5280 section 5.3.1): label, and when to use it. Other codes are for CAs."""


# The rows with these conditions say "Expired on host" once the certificate on the host has expired.
_TAB_LABELS = dict.fromkeys((ConditionCode.OLD_SERVED, ConditionCode.NOT_INSTALLED), "Outdated or expired on host")


def count_conditions_by_label(
    counts: Mapping[ConditionCode, int],
) -> Sequence[tuple[Sequence[ConditionCode], Severity, str, int]]:
    """Return the condition codes, severity, label and certificate count for each label, worst first."""
    codes_by_label: dict[str, list[ConditionCode]] = {}
    for code, traits in CONDITION_TRAITS.items():
        codes_by_label.setdefault(_TAB_LABELS.get(code, traits.label), []).append(code)
    return [
        (codes, CONDITION_TRAITS[codes[0]].severity, label, sum(map(counts.__getitem__, codes)))
        for label, codes in codes_by_label.items()
    ]


def format_absolute_time(value: Any, default: str = "-", *, seconds: bool = False) -> Markup:
    """Format a time as `24 Nov 2026 17:05 UTC`, with the exact time on hover; `seconds` also shows them in the text."""
    timestamp = parse_timestamp(value)
    if timestamp is None:
        is_unparsed_text = isinstance(value, str) and bool(value)
        return Markup("{}").format(value if is_unparsed_text else default)
    return Markup('<time datetime="{}"{} title="{} UTC">{} UTC</time>').format(
        format_rfc3339(timestamp),
        Markup(" data-seconds") if seconds else "",
        timestamp.strftime("%Y-%m-%d %H:%M:%S"),
        timestamp.strftime("%-d %b %Y %H:%M:%S" if seconds else "%-d %b %Y %H:%M"),
    )


def format_time_with_weekday(at: datetime) -> Markup:
    """Format a time for people who plan by it: `Saturday, 26 December, 14:00 UTC`."""
    return Markup('<time datetime="{}" data-appointment>{} UTC</time>').format(
        format_rfc3339(at), f"{at:%A, %-d %B, %H:%M}"
    )


def format_relative_time(value: Any, now: datetime, default: str = "-") -> Markup:
    """Format a time as `in 3 days` or `5 minutes ago`, with the exact time on hover."""
    timestamp = parse_timestamp(value)
    if timestamp is None:
        return Markup("{}").format(default)
    seconds = (timestamp - now).total_seconds()
    text = (
        f"in {format_approximate_duration(seconds)}" if seconds > 0 else f"{format_approximate_duration(-seconds)} ago"
    )
    return _render_relative_time_element(timestamp, "now" if abs(seconds) < 1 else text)


def format_relative_days(value: Any, now: datetime) -> Markup:
    """Format a time like `format_relative_time`, but never in months or years, so that rows can be compared."""
    timestamp = parse_timestamp(value)
    if timestamp is None:
        return format_relative_time(value, now)
    days = (timestamp - now) / timedelta(days=1)
    if abs(days) < _MIN_DISPLAYED_DAYS:
        return format_relative_time(value, now)
    duration = format_count(round(abs(days)), "day")
    return _render_relative_time_element(timestamp, f"in {duration}" if days > 0 else f"{duration} ago")


def format_duration_from_now(value: Any, now: datetime) -> Markup:
    """Format how long something has lasted, or still will: `for 5 minutes`, `for another 3 days`."""
    timestamp = parse_timestamp(value)
    if timestamp is None:
        return Markup("-")
    seconds = (timestamp - now).total_seconds()
    return _render_relative_time_element(
        timestamp,
        f"for another {format_approximate_duration(seconds)}"
        if seconds > 0
        else f"for {format_approximate_duration(-seconds)}",
    )


def _render_relative_time_element(at: datetime, text: str) -> Markup:
    return Markup('<time datetime="{}" data-relative title="{} UTC">{}</time>').format(
        format_rfc3339(at), at.strftime("%Y-%m-%d %H:%M:%S"), text
    )


def format_count(number: float, singular: str, plural: str = "") -> str:
    """Format a number of things: `1 certificate`, `12,000 certificates`."""
    noun = singular
    if number != 1:
        noun = plural or singular + "s"
    return f"{number:,} {noun}"


def format_byte_size(amount: float) -> str:
    """Format a size: `512 B`, `1.5 MB`."""
    for unit in ("B", "kB", "MB"):
        if amount < 1000:
            return f"{amount:.0f} {unit}" if unit == "B" or amount >= 100 else f"{amount:.1f} {unit}"
        amount /= 1000
    return f"{amount:.1f} GB"


def capitalize_sentence(text: str) -> str:
    """Capitalize the first letter, unless the text starts with a domain or URL."""
    return text if _LEADING_DOMAIN_OR_URL.match(text) else text[:1].upper() + text[1:]


def format_fingerprint(text: str) -> str:
    """Format hex digits in pairs: `AB:CD:…`."""
    digits = text.replace(":", "").upper()
    return ":".join(digits[index : index + 2] for index in range(0, len(digits), 2))


def explain_unmatchable_pattern(pattern: str, field: str) -> str:
    """Return why a pattern in a token's field can never match; empty if it can."""
    check_pattern = validate_name_pattern if field == "domains" else validate_issuer_pattern
    try:
        check_pattern(pattern, field)
    except InvalidRequest as error:
        return str(error).removeprefix(f"invalid '{field}' parameter: ")
    return ""


def list_alternative_names(certificate: Certificate) -> list[str]:
    """Return each name other than the primary name once. `san` may repeat the primary name."""
    names = dict.fromkeys(split_comma_list(certificate.san))
    return [name for name in names if name.lower() != certificate.domain.lower()]


FILTERS: Mapping[str, Callable[..., Any]] = {
    "short_id": shorten_id,
    "instant": format_absolute_time,
    "condition": get_condition_label,
    "status": describe_health,
    "span": format_approximate_duration,
    "size": format_byte_size,
    "append_error": append_error,
    "split_off_error": split_off_error,
    "capital": capitalize_sentence,
    "fingerprint": format_fingerprint,
    "title_of": format_certificate_title,
    "subtitle_of": format_certificate_subtitle,
    "moment": parse_timestamp,
    "unicode": domain_to_unicode,
    "split_names": split_comma_list,
    "alternative_names": list_alternative_names,
    "owner": reveal_hidden_whitespace,
    "why_useless": explain_unmatchable_pattern,
    "discovery_source": format_source,
    "challenge": format_challenge,
    "identity": build_certificate_query_params,
    "key_label": format_key_type,
}
GLOBALS: Mapping[str, Any] = {
    "kinds": OPERATION_KIND_TEXTS,
    "states": OPERATION_STATE_BADGES,
    "reasons": REVOCATION_REASON_TEXTS,
    "appointment": format_time_with_weekday,
    "further": ADDITIONAL_FIELDS,
    "relative": format_relative_time,
    "relative_days": format_relative_days,
    "lasting": format_duration_from_now,
    "count": format_count,
    "address": build_page_url,
    "page_cursor": format_page_cursor,
    "of_certificate": build_certificate_page_url,
}
