from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs

from acme_manager.config.model import Plugin
from acme_manager.plugin_runner import PluginFailed, PluginMetrics, PluginRunner
from tests.fakes.plugins import plugin
from tests.unit.services.world import FixedClock


class Stage:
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
def stage(tmp_path: Path) -> Stage:
    return Stage(tmp_path)


async def test_a_run_is_counted_by_its_exit_code_timed_and_remembered(stage: Stage) -> None:
    result = await stage.runner.run(stage.plugin("exit 7"), "present", [])
    assert result.returncode == 7
    assert stage.runs("7") == 1
    labels = {"plugin": "p", "action": "present"}
    assert stage.registry.get_sample_value("acme_manager_plugin_run_seconds_count", labels) == 1
    last = stage.runner.last_runs["p"]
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
    stage: Stage, body: str, settings: dict[str, Any], outcome: str, message: str
) -> None:
    with pytest.raises(PluginFailed, match=message) as caught:
        await stage.runner.run(stage.plugin(body, **settings), "present", [])
    assert "planted" not in str(caught.value)
    assert stage.runs(outcome) == 1
    assert stage.runner.last_runs["p"].outcome == outcome


async def test_cancelled_run_is_counted(stage: Stage) -> None:
    with trio.move_on_after(0.1):
        await stage.runner.run(stage.plugin("exec sleep 100"), "present", [])
    assert stage.runs("cancelled") == 1


async def test_plugin_output_is_logged_with_variable_values_masked(stage: Stage) -> None:
    env = {"TOKEN": "planted-secret", "KEY": "-----BEGIN-----\nplanted-line\n", "DEBUG": "1"}
    body = 'echo "out $TOKEN"; echo "$KEY" | tail -n 2 >&2; echo "1 error: $TOKEN" >&2; exit 1'
    with capture_logs() as logs:
        await stage.runner.run(stage.plugin(body, env=env), "present", [])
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


async def test_truncated_output_does_not_leak_part_of_a_secret(stage: Stage) -> None:
    body = 'i=0; while [ $i -lt 700 ]; do echo "$i: $TOKEN" >&2; i=$((i+1)); done'
    with capture_logs() as logs:
        await stage.runner.run(stage.plugin(body, env={"TOKEN": "planted-secret"}), "present", [])
    first, *_, last = logs[0]["stderr"].splitlines()
    assert last == "699: ****"
    assert first.endswith(": ****")
    assert first.removesuffix(": ****").isdecimal()


async def test_plugin_without_checksum_logs_warning_on_each_run(stage: Stage) -> None:
    unverified = stage.plugin("true", checksum="")
    with capture_logs() as logs:
        for _ in range(2):
            await stage.runner.run(unverified, "present", [])
    warned = [line["plugin"] for line in logs if "plugin without a checksum" in line["event"]]
    assert warned == ["p", "p"]
