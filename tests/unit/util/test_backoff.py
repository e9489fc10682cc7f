from __future__ import annotations

from itertools import islice

import structlog
from structlog.testing import capture_logs

from acme_manager.observability.deduplication import Told
from acme_manager.util.backoff import Pauses


def test_pauses_grow_up_to_the_longest_one_and_stay_there() -> None:
    assert list(islice(Pauses(2.0, 300.0, growth=5.0), 6)) == [2.0, 10.0, 50.0, 250.0, 300.0, 300.0]
    assert Pauses(0.1, 30.0).after(10**9) == 30.0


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
