"""Logging of recurring errors."""

from __future__ import annotations

import structlog
from structlog.testing import capture_logs

from acme_manager.observability.deduplication import Told


def test_a_trouble_is_told_when_its_reason_changes_and_once_it_is_over() -> None:
    with capture_logs() as lines:
        told = Told(structlog.get_logger(), "not read")
        told.over()
        for reason in ("no route", "no route", "denied"):
            told.say(OSError(reason), waiting=1)
        told.over()
        told.over()
        told.say(OSError("denied"))
    assert [(line["log_level"], line["event"], str(line.get("error"))) for line in lines] == [
        ("warning", "not read", "no route"),
        ("warning", "not read", "denied"),
        ("info", "recovered from an earlier failure", "None"),
        ("warning", "not read", "denied"),
    ]
