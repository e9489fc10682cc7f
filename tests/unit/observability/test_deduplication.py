"""Logging of recurring errors."""

from __future__ import annotations

import structlog
from structlog.testing import capture_logs

from acme_manager.observability.deduplication import DeduplicatingErrorLogger


def test_a_trouble_is_told_when_its_reason_changes_and_once_it_is_over() -> None:
    with capture_logs() as lines:
        told = DeduplicatingErrorLogger(structlog.get_logger(), "not read")
        told.log_recovery()
        for reason in ("no route", "no route", "denied"):
            told.log_failure(OSError(reason), waiting=1)
        told.log_recovery()
        told.log_recovery()
        told.log_failure(OSError("denied"))
    assert [(line["log_level"], line["event"], str(line.get("error"))) for line in lines] == [
        ("warning", "not read", "no route"),
        ("warning", "not read", "denied"),
        ("info", "recovered from an earlier failure", "None"),
        ("warning", "not read", "denied"),
    ]
