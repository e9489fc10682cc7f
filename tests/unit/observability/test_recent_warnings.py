from __future__ import annotations

import io
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

import msgspec
import pytest
import structlog

from acme_manager import errors
from acme_manager.observability import logs
from acme_manager.observability.recent_warnings import Memory, Warned, memory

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
    said = Memory()
    for minute in minutes:
        said.note(NOW + minute * MINUTE, "dns.writer", level, "TXT record not removed", "", known=False)
    (one,) = said.latest()
    assert one.until - one.last == counts_for if counts_for else one.until < NOW


def test_of_a_flood_the_latest_lines_are_kept_in_short() -> None:
    said = Memory()
    for number in range(1000):
        said.note(NOW, "asyncio", "error", f"{number} {'x' * 1000}", "y" * 1000, known=False)
    found = said.latest()
    assert len(found) == 50
    assert (found[0].text[:5], found[0].text[-2:]) == ("999 x", "x…")
    assert max(len(one.text + one.about) for one in found) <= 600


def test_other_nodes_can_be_told_whatever_was_logged() -> None:
    said = Memory()
    said.note(NOW, "asyncio", "error", "\x1b[1mnot read", "path: /srv/\udcff.pem", known=False)
    (one,) = msgspec.json.decode(msgspec.json.encode(said.latest()), type=list[Warned])
    assert (one.text, one.about) == ("?[1mnot read", "path: /srv/?.pem")


@pytest.mark.parametrize("level", ["info", "error"])
def test_what_is_told_elsewhere_does_not_count_and_what_is_over_is_forgotten(level: str) -> None:
    out = io.BytesIO()
    logs.configure(level, "logfmt", out)
    log, other = structlog.get_logger("acme_manager.api.tls"), structlog.get_logger("acme_manager.x")
    log.warning("certificate not loaded", token="secret", error=ValueError("a\nb"), request_id=1)
    other.warning("part does not work", told="part")
    other.error("not stored", error=errors.StorageUnavailable("Vault is sealed"))
    assert [(one.text, one.about, one.known) for one in memory.latest()] == [
        ("not stored", "error: Vault is sealed", True),
        ("part does not work", "", True),
        ("certificate not loaded", "token: ***; error: b", False),
    ]
    log.info("certificate loaded", over=True)
    assert {one.caller for one in memory.latest()} == {"x"}
    written = out.getvalue().decode()
    assert "told" not in written
    assert "over" not in written
    assert written.count("\n") == {"info": 4, "error": 1}[level]
