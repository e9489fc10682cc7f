"""Random changes to tokens, users, named objects and storage never give a credential more than a model allows.

The issuer is restricted. After every step, each credential that ever existed tries to obtain a key from the issuer.
"""

from __future__ import annotations

import random

import pytest

from tests.support.seeds import split_seeds
from tests.unit.server.access.credential_model import Site
from tests.unit.server.acme_server.harness import open_acme_test_server

STEPS = 25


@pytest.mark.parametrize("seed", split_seeds(range(24), in_ci=2))
async def test_credentials_obtain_exactly_what_the_model_allows(seed):
    site = Site(random.Random(seed))
    steps_left = STEPS
    while steps_left:
        storage = site.storage
        async with open_acme_test_server(serve=False, storage=storage) as acme_site:
            await site.connect(acme_site)
            if steps_left == STEPS:
                for model in (*site.parts, site):
                    await model.prepare()
            else:
                await site.review_restore()
            while steps_left and site.storage is storage:
                await site.check_all_credentials()
                for part in site.parts:
                    await part.take_step()
                    await part.check()
                step = site.rng.choice(site.list_possible_steps())
                print(step.__name__)  # noqa: T201 shown after a failure
                await step()
                steps_left -= 1
