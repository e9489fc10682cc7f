"""No mix of commands, kills and changed site files leaves a certificate without renewal, or breaks the undo."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.commands.sites import APACHE, NGINX
from tests.integration.commands.steps import deal_steps
from tests.integration.commands.trial import open_trial
from tests.integration.site import case
from tests.support.mounts import MOUNTS
from tests.support.namespace_hosts import why_no_hosts
from tests.support.seeds import split_seeds

pytestmark = [
    pytest.mark.skipif(bool(why_no_hosts()), reason="the web servers need ports 80 and 443 of an isolated network"),
    MOUNTS,
]

STEPS_ON_APACHE_IN_CI = 7  # nginx gets every action


@pytest.mark.parametrize("seed", split_seeds(range(40), in_ci=2))
async def test_served_certificates_are_renewed_and_the_undo_restores_the_sites(
    tmp_path: Path, seed: int, pytestconfig: pytest.Config
) -> None:
    web_server = APACHE if seed % 2 else NGINX
    steps = deal_steps(seed)
    if web_server is APACHE and not pytestconfig.getoption("--long"):
        steps = steps[:STEPS_ON_APACHE_IN_CI]
    with case(f"seed {seed}"):
        async with open_trial(tmp_path, web_server) as trial:
            await trial.run(steps)
