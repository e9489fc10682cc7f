from __future__ import annotations

import re

import pytest

from tests.simulation.revocation import main, simulate

pytestmark = pytest.mark.starts_first


@pytest.mark.parametrize("certificates", [20, pytest.param(100, marks=pytest.mark.long)])
def test_mass_revocation_replaces_fleet_within_rate_limits(
    certificates: int, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["--certificates", str(certificates)]) == 0
    report = capsys.readouterr().out
    assert "orders refused for rate limits       0" in report
    assert re.search(r"minutes until the last was replaced +[0-4]\.\d", report)


@pytest.mark.parametrize(
    ("certificates", "ramp_up_twelfths", "min_share_of_peak"),
    [
        (500, 10, 0.25),
        pytest.param(1000, 8, 0.25, marks=pytest.mark.long),
        pytest.param(8000, 5, 0.7, marks=pytest.mark.long),
    ],
)
def test_fleet_is_replaced_at_more_than_fourteen_certificates_a_second(
    certificates: int, ramp_up_twelfths: int, min_share_of_peak: float
) -> None:
    outcome = simulate(certificates)
    assert (outcome.refusals, outcome.refused) == ([], 0)
    # The client first learns how many requests the CA accepts. The last twelfth has the slowest orders.
    paces = outcome.paces[ramp_up_twelfths:-1]
    assert min(paces) > 14
    assert min(paces) > min_share_of_peak * max(paces)
