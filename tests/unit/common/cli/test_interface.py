"""Flags and metrics keep their names, kinds and defaults: unit files, dashboards and alerts rely on them."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

from acme_manager.agent.cli.setup_flags import SetupFlags
from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.monitoring.metrics import AgentMetrics
from acme_manager.common.cli.goflags import format_flag_value
from acme_manager.common.config.flag_types import list_declared_flags
from acme_manager.common.config.model import Flags
from acme_manager.server.cli.installation.api_key import ApiKeyFlags
from acme_manager.server.cli.installation.init_questions import InitFlags
from acme_manager.server.cli.installation.invite import InviteFlags
from acme_manager.server.cli.installation.join import JoinFlags

DATA = Path(__file__).parents[3] / "data"


def listed(file: str, program: str) -> list[str]:
    """Return a program's lines from a list in tests/data. Add a line there for each new flag or metric."""
    lines = (DATA / file).read_text().splitlines()
    return [line.removeprefix(f"{program} ") for line in lines if line.startswith(f"{program} ")]


@pytest.mark.parametrize(
    ("program", "flags"),
    [
        ("acme-manager-server", Flags),
        ("acme-manager-server api-key", ApiKeyFlags),
        ("acme-manager-server init", InitFlags),
        ("acme-manager-server invite", InviteFlags),
        ("acme-manager-server join", JoinFlags),
        ("acme-manager-client", AgentFlags),
        ("acme-manager-client setup", SetupFlags),
    ],
)
def test_flags_match_the_recorded_list(program: str, flags: type[Any]) -> None:
    declared = [
        f"-{flag.name} {flag.kind.value} {format_flag_value(flag.kind, flag.default)}"
        for flag in list_declared_flags(flags)
    ]
    assert sorted(line.rstrip() for line in declared) == [
        line for line in listed("flags.txt", program) if line.startswith("-")
    ]


def test_agent_metrics_match_the_recorded_list() -> None:
    registry = CollectorRegistry()
    AgentMetrics(registry, lambda: datetime(2026, 1, 1, tzinfo=UTC))
    families = [
        (f"{metric.name}_total" if metric.type == "counter" else metric.name, metric.type)
        for metric in registry.collect()
    ]
    assert sorted(f"{name} {type}" for name, type in families) == listed("metrics.txt", "acme-manager-client")
