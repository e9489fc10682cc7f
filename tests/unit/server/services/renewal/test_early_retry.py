"""A passed renewal test starts one attempt after a failed validation, even if no test has failed."""

from __future__ import annotations

from datetime import timedelta

import pytest

from tests.unit.server.services.renewal.tested_world import CLOSED, DAY, HOST, HOUR, WORKS, open_world
from tests.unit.server.web.hosts.site_host import SHOP

pytestmark = pytest.mark.exhaustive

MINUTE = timedelta(minutes=1)


@pytest.fixture
async def world():
    async with open_world() as opened:
        await opened.wait(HOUR)
        await opened.wait(100 * DAY)
        opened.host.report([SHOP])
        yield opened


def fail_renewals(world):
    world.clock.at += MINUTE
    for _ in range(4):
        world.record_failed_validation(world.host.certificate)


def is_due(world):
    now = world.clock.now()
    return world.api.services.renewal.plans.plan_renewal(world.host.certificate, now).due <= now


async def test_renewal_is_retried_each_time_that_its_host_returns(world):
    for _ in range(2):
        world.disconnect_host()
        world.answers[HOST] = CLOSED
        fail_renewals(world)
        assert await world.wait(MINUTE) == 1
        assert world.result.outcome == "unknown"
        assert not is_due(world)

        world.answers[HOST] = WORKS
        world.host.report([SHOP])
        assert await world.wait(MINUTE) == 1
        assert is_due(world)


async def test_passing_tests_start_only_one_retry_while_the_ca_keeps_failing(world):
    retries = []
    for _ in range(4):
        fail_renewals(world)
        assert await world.wait(MINUTE) == 1
        retries.append(is_due(world))
    assert retries == [True, False, False, False]
