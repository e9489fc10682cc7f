"""No grant or approval passes to the successor of a team or an issuer unasked, also after a restart or a restore."""

from __future__ import annotations

import random

import pytest

from tests.unit.server.access.named_object_model import NamedObjectSite
from tests.unit.server.api.harness import open_api


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 6))])
async def test_successors_inherit_exactly_what_the_model_allows(seed):
    site = NamedObjectSite(random.Random(seed))
    for start in ("first", "restart", "restore"):
        if start == "restart":
            await site.back_up()
        elif start == "restore":
            await site.restore()
        async with open_api(storage=site.storage) as site.api:
            await site.api.services.issuer_settings.store.refresh()
            if start == "first":
                await site.prepare()
            await site.check()
            steps = site.list_steps()
            site.rng.shuffle(steps)
            for step in steps:
                print(step.__name__)  # noqa: T201 shown after a failure
                await step()
                await site.check()
