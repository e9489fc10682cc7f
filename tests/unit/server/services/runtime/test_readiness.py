"""`/ready` with components that work, fail or never respond."""

from __future__ import annotations

import trio
import trio.testing
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs

from acme_manager.server.services.runtime.readiness import (
    DependencyHealthTracker,
    HealthResults,
    NodeHealthChecker,
    run_check_with_timeout,
)


async def test_unresponsive_component_is_reported_without_blocking_others(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async def never() -> str | None:
        await trio.sleep_forever()
        raise AssertionError

    async def failing() -> str | None:
        await trio.sleep(2.9)
        return "sealed"

    with trio.fail_after(3.5):
        assert await run_check_with_timeout(never) == "no response within 3 s"
    assert await run_check_with_timeout(failing) == "sealed"


async def _fine() -> str | None:
    return None


async def test_probe_result_is_cached_and_reports_whether_it_changed() -> None:
    errors: list[str | None] = [None, "sealed", "sealed"]

    async def storage() -> HealthResults:
        return {"storage": errors.pop(0)}

    health = NodeHealthChecker({"state": _fine}, [storage])
    assert health.latest == {}
    assert [await health.refresh() for _ in range(3)] == [True, True, False]
    assert health.latest == {"state": None, "storage": "sealed"}


async def test_each_change_is_logged_once_and_the_metric_shows_failed_components() -> None:
    registry = CollectorRegistry()
    dependencies = DependencyHealthTracker(registry)
    results: list[HealthResults] = [
        {"clock": None, "tls": "gone"},
        {"clock": None, "tls": "gone"},
        {"clock": "late", "tls": None},
        {"tls": None},
    ]

    async def check() -> HealthResults:
        return results.pop(0)

    async def elsewhere() -> HealthResults:
        return {"members": None}

    def read_metric(part: str) -> float | None:
        return registry.get_sample_value("acme_manager_dependency_error", {"part": part})

    with capture_logs() as logs:
        await dependencies.run_probe(elsewhere)
        await dependencies.run_probe(check)
        await dependencies.run_probe(check)
        assert dependencies.latest_results() == {"clock": None, "tls": "gone", "members": None}
        assert [read_metric(part) for part in ("clock", "tls", "members")] == [0, 1, 0]
        await dependencies.run_probe(check)
        await dependencies.run_probe(check)
    assert dependencies.latest_results() == {"tls": None, "members": None}
    assert [read_metric(part) for part in ("clock", "tls", "members")] == [None, 0, 0]
    assert [(line["log_level"], line["part"], line.get("error")) for line in logs] == [
        ("warning", "tls", "gone"),
        ("warning", "clock", "late"),
        ("info", "tls", None),
    ]
