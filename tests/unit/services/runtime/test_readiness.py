"""What `/ready` says of parts that work, fail, or never answer."""

from __future__ import annotations

import trio
import trio.testing
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs

from acme_manager.services.runtime.readiness import Dependencies, Findings, Health, in_time


async def test_a_part_that_never_answers_is_reported_as_such_and_holds_nobody_up(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async def never() -> str | None:
        await trio.sleep_forever()
        raise AssertionError

    async def wrong() -> str | None:
        await trio.sleep(2.9)
        return "sealed"

    with trio.fail_after(3.5):
        assert await in_time(never) == "no response within 3 s"
    assert await in_time(wrong) == "sealed"


async def _fine() -> str | None:
    return None


async def test_a_look_is_kept_for_pages_and_says_whether_it_is_news() -> None:
    wrong: list[str | None] = [None, "sealed", "sealed"]

    async def storage() -> Findings:
        return {"storage": wrong.pop(0)}

    health = Health({"state": _fine}, [storage])
    assert health.latest == {}
    assert [await health.look() for _ in range(3)] == [True, True, False]
    assert health.latest == {"state": None, "storage": "sealed"}


async def test_each_change_is_logged_once_and_the_metric_shows_what_does_not_work() -> None:
    registry = CollectorRegistry()
    dependencies = Dependencies(registry)
    found: list[Findings] = [
        {"clock": None, "tls": "gone"},
        {"clock": None, "tls": "gone"},
        {"clock": "late", "tls": None},
        {"tls": None},
    ]

    async def look() -> Findings:
        return found.pop(0)

    async def elsewhere() -> Findings:
        return {"members": None}

    def shown(part: str) -> float | None:
        return registry.get_sample_value("acme_manager_dependency_error", {"part": part})

    with capture_logs() as logs:
        await dependencies.look(elsewhere)
        await dependencies.look(look)
        await dependencies.look(look)
        assert dependencies.all() == {"clock": None, "tls": "gone", "members": None}
        assert [shown(part) for part in ("clock", "tls", "members")] == [0, 1, 0]
        await dependencies.look(look)
        await dependencies.look(look)
    assert dependencies.all() == {"tls": None, "members": None}
    assert [shown(part) for part in ("clock", "tls", "members")] == [None, 0, 0]
    assert [(line["log_level"], line["part"], line.get("error")) for line in logs] == [
        ("warning", "tls", "gone"),
        ("warning", "clock", "late"),
        ("info", "tls", None),
    ]
