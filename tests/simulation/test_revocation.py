from __future__ import annotations

import re

import pytest

from tests.simulation.revocation import main, simulate


def test_mass_revocation_replaces_fleet_within_rate_limits(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--certificates", "100"]) == 0
    report = capsys.readouterr().out
    assert "orders refused for rate limits       0" in report
    assert re.search(r"minutes until the last was replaced +[0-4]\.\d", report)


@pytest.mark.long
def test_a_large_fleet_is_replaced_at_a_steady_pace_of_more_than_fourteen_a_second() -> None:
    outcome = simulate(8000)
    assert (outcome.refusals, outcome.refused) == ([], 0)
    steady = outcome.paces[5:-1]  # the first minutes show how much the CA takes, the last ones have the slowest orders
    assert min(steady) > 14
    assert min(steady) > 0.7 * max(steady)
