"""Logging of recurring errors."""

from __future__ import annotations

import structlog
from structlog.testing import capture_logs

from acme_manager.common.observability.deduplication import DeduplicatingErrorLogger


def test_error_is_logged_when_reason_changes_and_on_recovery() -> None:
    with capture_logs() as lines:
        error_logger = DeduplicatingErrorLogger(structlog.get_logger(), "not read")
        error_logger.log_recovery()
        for reason in ("no route", "no route", "denied"):
            error_logger.log_failure(OSError(reason), waiting=1)
        error_logger.log_recovery()
        error_logger.log_recovery()
        error_logger.log_failure(OSError("denied"))
    assert [(line["log_level"], line["event"], str(line.get("error"))) for line in lines] == [
        ("warning", "not read", "no route"),
        ("warning", "not read", "denied"),
        ("info", "recovered from an earlier failure", "None"),
        ("warning", "not read", "denied"),
    ]
