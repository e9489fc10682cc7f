"""Short fault campaigns that inject every kind of fault once. scripts/campaign runs longer campaigns."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.consistency import history as consistency
from tests.integration.cluster.campaign import (
    FULL_LOAD,
    LEAST,
    LIGHT_LOAD,
    MIN_ORDERS,
    MIN_READS,
    SPARSE_LOAD,
    Load,
    run,
)
from tests.integration.cluster.history import Outcome
from tests.integration.cluster.nemesis import (
    FAULTS,
    RANDOMLY_TIMED_FAULTS,
    TARGETED_CRASHES,
    TARGETED_FAULTS,
    TARGETED_STALLS,
)


@pytest.mark.usefixtures("hosts_can_be_made")
@pytest.mark.parametrize(
    ("faults", "seconds", "seed", "load"),
    [
        pytest.param(TARGETED_FAULTS, 0, 1, SPARSE_LOAD, id="targeted-sparse"),
        pytest.param(RANDOMLY_TIMED_FAULTS, 0, 3527, SPARSE_LOAD, id="randomly-timed-sparse"),
        pytest.param(TARGETED_CRASHES, 0, 1, FULL_LOAD, id="targeted-crashes-full", marks=pytest.mark.long),
        pytest.param(TARGETED_STALLS, 0, 1, FULL_LOAD, id="targeted-stalls-full", marks=pytest.mark.long),
        pytest.param(RANDOMLY_TIMED_FAULTS, 0, 3527, FULL_LOAD, id="randomly-timed-full", marks=pytest.mark.long),
        pytest.param(FAULTS, 300, 9, LIGHT_LOAD, id="mixed-light", marks=pytest.mark.long),
        pytest.param(FAULTS, 300, 9, FULL_LOAD, id="mixed-full", marks=pytest.mark.long),
    ],
)
async def test_faults_break_no_guarantee_and_duplicate_no_order(
    tmp_path: Path, faults: Sequence[str], seconds: float, seed: int, load: Load
) -> None:
    output: list[str] = []
    report = await run(tmp_path, faults, seconds, seed, output.append, load)
    assert not report.violations, "\n".join([*output, str(report)])
    outcomes = Counter(write.outcome for write in report.writes)
    assert outcomes[Outcome.DONE] >= LEAST
    assert report.orders >= MIN_ORDERS
    assert report.reads >= MIN_READS
    # A cluster that answers everything with 503 would violate no guarantee.
    successes = Counter(
        operation.action for operation in report.operations if operation.outcome is consistency.Outcome.ACKNOWLEDGED
    )
    assert sum(successes[action] for action in consistency.CHANGES) >= LEAST
    assert successes.keys() >= set(consistency.Action) - consistency.CHANGES
