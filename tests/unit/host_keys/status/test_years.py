"""A certificate with a host key, left alone for years."""

from __future__ import annotations

from datetime import timedelta

import pytest

from acme_manager.domain.renewal.plan import get_validity_period
from tests.unit.host_keys.status.site import wait_until


@pytest.mark.exhaustive
@pytest.mark.parametrize("years", [1, pytest.param(2, marks=pytest.mark.long)])
async def test_scheduled_renewals_rotate_the_key_for_years(site, years):
    renewal = site.api.harness.services.renewal
    ends_at = site.clock.now() + timedelta(days=365 * years)
    keys = [site.world.read_served_key(site.host)]
    async with site.running_operations():
        while site.clock.now() < ends_at:
            current = site.world.certificate
            due = renewal.plans.plan_renewal(current, site.clock.now()).due
            assert due < get_validity_period(current).end
            site.clock.ahead += due - site.clock.now() + timedelta(minutes=1)
            renewal.scheduler.wakeup.notify()
            await wait_until(lambda current=current: site.world.certificate.serial != current.serial)
            site.host.clock.at = site.clock.now()
            await site.world.run(site.host)
            keys.append(site.world.read_served_key(site.host))
    assert len(set(keys)) == len(keys) > 4 * years
    assert await site.list_alerts() == []
    assert len(list(site.host.certificates.rglob("*.key"))) < len(keys), "the host keeps all its old keys"
