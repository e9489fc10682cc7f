from __future__ import annotations

import io
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

import msgspec
import pytest
import structlog

from acme_manager import errors
from acme_manager.observability import logs
from acme_manager.observability.recent_warnings import LoggedWarning, RecentLogWarnings, recent_warnings

NOW = datetime(2026, 1, 1, tzinfo=UTC)
MINUTE, DAY = timedelta(minutes=1), timedelta(days=1)


@pytest.mark.parametrize(
    ("level", "minutes", "counts_for"),
    [
        ("error", [0], DAY),
        ("error", [0, 11], DAY),  # twice is no rhythm
        ("error", [0, 5, 10], 15 * MINUTE),
        ("warn", [0], None),
        ("warn", [0, 0, 0, 1], None),  # a moment that has passed
        ("warn", [0, 60, 120], 180 * MINUTE),
        ("warn", [0, 1, 12, 13], 33 * MINUTE),
        ("warn", [0, 1, 180, 181], None),  # another time
    ],
)
def test_an_error_counts_for_a_day_and_a_warning_while_it_comes_again(
    level: str, minutes: Sequence[int], counts_for: timedelta | None
) -> None:
    said = RecentLogWarnings()
    for minute in minutes:
        said.record_warning(
            NOW + minute * MINUTE, "dns.writer", level, "TXT record not removed", "", is_alerted_elsewhere=False
        )
    (one,) = said.list_newest_first()
    assert one.until - one.last == counts_for if counts_for else one.until < NOW


def test_of_a_flood_the_latest_lines_are_kept_in_short() -> None:
    said = RecentLogWarnings()
    for number in range(1000):
        said.record_warning(NOW, "asyncio", "error", f"{number} {'x' * 1000}", "y" * 1000, is_alerted_elsewhere=False)
    found = said.list_newest_first()
    assert len(found) == 50
    assert (found[0].text[:5], found[0].text[-2:]) == ("999 x", "x…")
    assert max(len(one.text + one.about) for one in found) <= 600


def test_other_nodes_can_be_told_whatever_was_logged() -> None:
    said = RecentLogWarnings()
    said.record_warning(NOW, "asyncio", "error", "\x1b[1mnot read", "path: /srv/\udcff.pem", is_alerted_elsewhere=False)
    (one,) = msgspec.json.decode(msgspec.json.encode(said.list_newest_first()), type=list[LoggedWarning])
    assert (one.text, one.about) == ("?[1mnot read", "path: /srv/?.pem")


@pytest.mark.parametrize("level", ["info", "error"])
def test_what_is_told_elsewhere_does_not_count_and_what_is_over_is_forgotten(level: str) -> None:
    out = io.BytesIO()
    logs.configure_logging(level, "logfmt", out)
    log, other = structlog.get_logger("acme_manager.api.tls"), structlog.get_logger("acme_manager.x")
    log.warning("certificate not loaded", token="secret", error=ValueError("a\nb"), request_id=1)
    other.warning("part does not work", alerted_as="part")
    other.error("not stored", error=errors.StorageUnavailable("Vault is sealed"))
    assert [(one.text, one.about, one.known) for one in recent_warnings.list_newest_first()] == [
        ("not stored", "error: Vault is sealed", True),
        ("part does not work", "", True),
        ("certificate not loaded", "token: ***; error: b", False),
    ]
    log.info("certificate loaded", resolved=True)
    assert {one.caller for one in recent_warnings.list_newest_first()} == {"x"}
    written = out.getvalue().decode()
    assert "alerted_as" not in written
    assert "resolved" not in written
    assert written.count("\n") == {"info": 4, "error": 1}[level]
