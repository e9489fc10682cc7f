"""A short campaign of faults; scripts/campaign runs longer ones."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from tests.integration.cluster.campaign import LEAST, run
from tests.integration.cluster.history import Outcome


# The first seed has storage sealed, all nodes killed, and two leaders killed or frozen in so short a time.
@pytest.mark.usefixtures("hosts_can_be_made")
@pytest.mark.parametrize(("seconds", "seed"), [(25, 3527), pytest.param(180, 9, marks=pytest.mark.long)])
async def test_faults_lose_no_acknowledged_write_and_duplicate_no_order(
    tmp_path: Path, seconds: float, seed: int
) -> None:
    output: list[str] = []
    report = await run(tmp_path, seconds, seed, output.append)
    assert not report.violations, "\n".join([*output, str(report)])
    assert report.faults >= 5
    outcomes = Counter(write.outcome for write in report.writes)
    assert outcomes[Outcome.DONE] >= LEAST
    assert report.orders > 5
    assert report.reads > 100
