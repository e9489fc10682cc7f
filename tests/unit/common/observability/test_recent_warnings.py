from __future__ import annotations

import io
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

import msgspec
import pytest
import structlog

from acme_manager.common import errors
from acme_manager.common.observability import logs
from acme_manager.common.observability.recent_warnings import LoggedWarning, RecentLogWarnings, recent_warnings

NOW = datetime(2026, 1, 1, tzinfo=UTC)
MINUTE = timedelta(minutes=1)
DAY = timedelta(days=1)


@pytest.mark.parametrize(
    ("level", "minutes", "counts_for"),
    [
        ("error", [0], DAY),
        ("error", [0, 11], DAY),  # two occurrences are no pattern
        ("error", [0, 5, 10], 15 * MINUTE),
        ("warn", [0], None),
        ("warn", [0, 0, 0, 1], None),  # a short burst
        ("warn", [0, 60, 120], 180 * MINUTE),
        ("warn", [0, 1, 12, 13], 33 * MINUTE),
        ("warn", [0, 1, 180, 181], None),  # two separate bursts
    ],
)
def test_error_is_active_for_a_day_and_warning_while_it_recurs(
    level: str, minutes: Sequence[int], counts_for: timedelta | None
) -> None:
    recent = RecentLogWarnings()
    for minute in minutes:
        recent.record_warning(
            NOW + minute * MINUTE, "dns.writer", level, "TXT record not removed", "", is_alerted_elsewhere=False
        )
    (warning,) = recent.list_newest_first()
    assert warning.until - warning.last == counts_for if counts_for else warning.until < NOW


def test_flood_keeps_latest_warnings_truncated() -> None:
    recent = RecentLogWarnings()
    for number in range(1000):
        recent.record_warning(NOW, "asyncio", "error", f"{number} {'x' * 1000}", "y" * 1000, is_alerted_elsewhere=False)
    latest = recent.list_newest_first()
    assert len(latest) == 50
    assert (latest[0].text[:5], latest[0].text[-2:]) == ("999 x", "x…")
    assert max(len(warning.text + warning.about) for warning in latest) <= 600


def test_warnings_are_sanitized_for_serialization() -> None:
    recent = RecentLogWarnings()
    recent.record_warning(
        NOW, "asyncio", "error", "\x1b[1mnot read", "path: /srv/\udcff.pem", is_alerted_elsewhere=False
    )
    (warning,) = msgspec.json.decode(msgspec.json.encode(recent.list_newest_first()), type=list[LoggedWarning])
    assert (warning.text, warning.about) == ("?[1mnot read", "path: /srv/?.pem")


@pytest.mark.parametrize("level", ["info", "error"])
def test_alerted_warnings_are_flagged_and_resolved_warnings_removed(level: str) -> None:
    out = io.BytesIO()
    logs.configure_logging(level, "logfmt", out)
    log = structlog.get_logger("acme_manager.server.http_server.tls.contexts")
    other = structlog.get_logger("acme_manager.x")
    log.warning("certificate not loaded", token="secret", error=ValueError("a\nb"), request_id=1)
    other.warning("part does not work", alerted_as="part")
    other.error("not stored", error=errors.StorageUnavailable("Vault is sealed"))
    assert [(warning.text, warning.about, warning.known) for warning in recent_warnings.list_newest_first()] == [
        ("not stored", "error: Vault is sealed", True),
        ("part does not work", "", True),
        ("certificate not loaded", "token: ***; error: b", False),
    ]
    log.info("certificate loaded", resolved=True)
    assert {warning.caller for warning in recent_warnings.list_newest_first()} == {"x"}
    written = out.getvalue().decode()
    assert "alerted_as" not in written
    assert "resolved" not in written
    assert written.count("\n") == {"info": 4, "error": 1}[level]


def test_alert_reason_replaces_the_fields_and_is_not_logged() -> None:
    out = io.BytesIO()
    logs.configure_logging("info", "logfmt", out)
    structlog.get_logger("acme_manager.x").error("not sent", id="dd08", alert_reason="Delivery to hook failed")
    assert recent_warnings.list_newest_first()[0].about == "Delivery to hook failed"
    assert b"Delivery" not in out.getvalue()
