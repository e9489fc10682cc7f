from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs

from acme_manager.common.config.model import Plugin
from acme_manager.common.plugin_runner import PluginFailed, PluginMetrics, PluginRunner
from tests.fakes.plugins import plugin
from tests.unit.server.services.harness import FixedClock


class PluginHarness:
    """A runner, and plugins for it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.registry = CollectorRegistry()
        self.runner = PluginRunner(PluginMetrics(self.registry), FixedClock())

    def plugin(self, body: str, **settings: Any) -> Plugin:
        return plugin(self.folder, body, **settings)

    def runs(self, exit_code: str) -> float | None:
        labels = {"plugin": "p", "action": "present", "exit_code": exit_code}
        return self.registry.get_sample_value("acme_manager_plugin_runs_total", labels)


@pytest.fixture
def harness(tmp_path: Path) -> PluginHarness:
    return PluginHarness(tmp_path)


async def test_a_run_is_counted_by_its_exit_code_timed_and_remembered(harness: PluginHarness) -> None:
    result = await harness.runner.run(harness.plugin("exit 7"), "present", [])
    assert result.returncode == 7
    assert harness.runs("7") == 1
    labels = {"plugin": "p", "action": "present"}
    assert harness.registry.get_sample_value("acme_manager_plugin_run_seconds_count", labels) == 1
    last = harness.runner.last_runs["p"]
    assert (last.action, last.outcome, last.at) == ("present", "7", FixedClock().now())


@pytest.mark.parametrize(
    ("body", "settings", "outcome", "message"),
    [
        ("exec sleep 100", {"timeout": 0.1}, "timeout", r"plugin 'p' did not finish within 0\.1 s \(timeout\)"),
        ("true", {"checksum": "0" * 64}, "refused", "plugin 'p' was not run: .* does not match its checksum"),
        ("exec yes planted", {}, "output", "plugin 'p' wrote too much output, and was terminated"),
    ],
)
async def test_aborted_run_is_reported_and_counted(
    harness: PluginHarness, body: str, settings: dict[str, Any], outcome: str, message: str
) -> None:
    with pytest.raises(PluginFailed, match=message) as caught:
        await harness.runner.run(harness.plugin(body, **settings), "present", [])
    assert "planted" not in str(caught.value)
    assert harness.runs(outcome) == 1
    assert harness.runner.last_runs["p"].outcome == outcome


async def test_cancelled_run_is_counted(harness: PluginHarness) -> None:
    with trio.move_on_after(0.1):
        await harness.runner.run(harness.plugin("exec sleep 100"), "present", [])
    assert harness.runs("cancelled") == 1


async def test_plugin_output_is_logged_with_variable_values_masked(harness: PluginHarness) -> None:
    env = {"TOKEN": "planted-secret", "KEY": "-----BEGIN-----\nplanted-line\n", "DEBUG": "1"}
    body = 'echo "out $TOKEN"; echo "$KEY" | tail -n 2 >&2; echo "1 error: $TOKEN" >&2; exit 1'
    with capture_logs() as logs:
        await harness.runner.run(harness.plugin(body, env=env), "present", [])
    (line,) = logs
    assert line == {
        "event": "plugin ended",
        "log_level": "warning",
        "plugin": "p",
        "action": "present",
        "exit_code": 1,
        "stdout": "out ****",
        "stderr": "****\n\n1 error: ****",
        "alerted_as": "plugin …",
    }


async def test_truncated_output_does_not_leak_part_of_a_secret(harness: PluginHarness) -> None:
    body = 'i=0; while [ $i -lt 700 ]; do echo "$i: $TOKEN" >&2; i=$((i+1)); done'
    with capture_logs() as logs:
        await harness.runner.run(harness.plugin(body, env={"TOKEN": "planted-secret"}), "present", [])
    first, *_, last = logs[0]["stderr"].splitlines()
    assert last == "699: ****"
    assert first.endswith(": ****")
    assert first.removesuffix(": ****").isdecimal()


async def test_plugin_without_checksum_logs_warning_on_each_run(harness: PluginHarness) -> None:
    unverified = harness.plugin("true", checksum="")
    with capture_logs() as logs:
        for _ in range(2):
            await harness.runner.run(unverified, "present", [])
    warned = [line["plugin"] for line in logs if "plugin without a checksum" in line["event"]]
    assert warned == ["p", "p"]
