"""A clock that was wrong for a minute does harm for a minute: afterwards, renewals go on as if it had been right."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any

import pytest
import trio

from acme_manager.domain.budget import PlannedOrder
from acme_manager.domain.times import parse_go_time
from acme_manager.errors import AcmeProblemDocument, IssuanceFailed, IssuerRateLimited
from acme_manager.ports.issuance import RenewalInfo
from tests.fakes.ca import MemoryCa
from tests.unit.services.renewal.test_renewals import ID, kept
from tests.unit.services.renewing import DAY, HOUR, Renewing, open_renewing
from tests.unit.services.world import ALICE, wish

YEAR = timedelta(days=365)


@asynccontextmanager
async def wrong_for_a_minute(renewing: Renewing, ahead: timedelta) -> AsyncIterator[None]:
    """What rings after a jump is the loop that watches the clock (services/health/monitors.py)."""
    clock = renewing.world.services.clock
    clock.ahead = ahead
    renewing.renewals.wakeup.notify()
    await trio.sleep(60)
    yield
    clock.ahead = timedelta()
    renewing.renewals.wakeup.notify()
    await trio.sleep(1)


@asynccontextmanager
async def running(**options: Any) -> AsyncIterator[Renewing]:
    async with open_renewing(**options) as renewing, trio.open_nursery() as nursery:
        renewing.ca.now = renewing.world.services.clock.certainly_passed_time  # it has a clock of its own
        await renewing.world.certificates.request(ALICE, wish())
        nursery.start_soon(renewing.run)
        await trio.sleep(HOUR)
        yield renewing
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("ahead", [YEAR, timedelta(days=75), -YEAR])
async def test_what_failed_meanwhile_is_forgotten_and_renewed_when_it_is_due(
    ahead: timedelta, autojump_clock: trio.abc.Clock
) -> None:
    def wrong() -> bool:
        return there and bool(there[0].world.services.clock.ahead)

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if step == "order" and wrong():
            raise IssuanceFailed(
                "the name server refuses a signature of next year", AcmeProblemDocument("dns", "BADTIME")
            )

    there: list[Renewing] = []
    async with running(ca=MemoryCa(before)) as renewing:
        there.append(renewing)
        due = renewing.plans.plan_renewal(kept(renewing), renewing.ca.now())
        async with wrong_for_a_minute(renewing, ahead):
            assert bool(renewing.world.state.get_renewal_state(kept(renewing)).failures) is (ahead > timedelta())
        assert renewing.plans.plan_renewal(kept(renewing), renewing.ca.now()) == due
        assert not renewing.world.state.get_renewal_state(kept(renewing)).failures
        await trio.sleep(75 * DAY)
        assert kept(renewing).renewal_count == 1


async def test_a_failure_that_another_leader_noted_in_the_future_is_forgotten_as_well(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with running() as renewing:
        certificate = kept(renewing)
        known = renewing.world.state.get_renewal_state(certificate)
        for noted_at in (renewing.ca.now() + YEAR, None):  # older nodes don't say when it was
            later = renewing.ca.now() + YEAR + timedelta(hours=1)
            failed = type(known)(leaf=certificate.fingerprint, failures=3, error="x", retry_at=later, noted_at=noted_at)
            renewing.world.state.publish_renewal_state(ID.key, failed)
            await trio.sleep(1)
            assert not renewing.world.state.get_renewal_state(certificate).failures


async def test_who_waited_for_a_limit_meanwhile_does_not_wait_until_next_year(autojump_clock: trio.abc.Clock) -> None:
    async with running() as renewing:
        renewing.room.full = (HOUR, "300 new orders per 3h for this account")
        async with wrong_for_a_minute(renewing, YEAR):
            assert renewing.counted("acme_manager_renewals_deferred", issuer="test") == 1
        renewing.room.full = (0.0, "")
        await trio.sleep(75 * DAY)
        assert kept(renewing).renewal_count == 1


async def test_a_ca_is_asked_for_its_windows_as_before(autojump_clock: trio.abc.Clock) -> None:
    asked: list[float] = []

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if step == "renewal info":
            asked.append(trio.current_time())

    async with running(ari=True, ca=MemoryCa(before)) as renewing:
        now = renewing.ca.now()
        window = RenewalInfo(start=now + timedelta(days=60), end=now + timedelta(days=61), ask_again=6 * HOUR)
        renewing.ca.windows[kept(renewing).serial] = window
        await trio.sleep(2 * DAY)
        async with wrong_for_a_minute(renewing, timedelta(days=40)):
            asked.clear()
        await trio.sleep(DAY)
        assert 3 <= len(asked) <= 5


async def test_a_ca_without_windows_is_looked_at_again_as_before(autojump_clock: trio.abc.Clock) -> None:
    looked: list[float] = []

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if step == "facts":
            looked.append(trio.current_time())

    async with running(ca=MemoryCa(before)) as renewing:
        async with wrong_for_a_minute(renewing, timedelta(days=40)):
            await trio.sleep(7 * HOUR)
        looked.clear()
        await trio.sleep(DAY)
        assert len(looked) >= 3


async def test_one_that_is_issued_meanwhile_is_renewed_before_it_expires(autojump_clock: trio.abc.Clock) -> None:
    async with running() as renewing:
        async with wrong_for_a_minute(renewing, YEAR):
            assert kept(renewing).renewal_count == 1  # not again and again, although it has expired by that clock
        ends = parse_go_time(kept(renewing).expires)
        planned = renewing.plans.plan_renewal(kept(renewing), renewing.ca.now())
        assert planned is not None
        assert planned.due < ends - timedelta(days=19)
        await trio.sleep(72 * DAY)
        assert kept(renewing).renewal_count == 2


async def test_after_a_long_sleep_what_is_due_is_renewed_at_once(autojump_clock: trio.abc.Clock) -> None:
    async with running() as renewing:
        renewing.ca.now = renewing.world.services.clock.now
        renewing.world.services.clock.ahead = timedelta(days=75)  # Trio's clock stood still
        renewing.renewals.wakeup.notify()
        await trio.sleep(1)
        assert kept(renewing).renewal_count == 1


async def test_a_pause_that_a_ca_asked_for_meanwhile_ends_with_the_wrong_time(autojump_clock: trio.abc.Clock) -> None:
    def wrong() -> bool:
        return there and bool(there[0].world.services.clock.ahead)

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if step == "order" and wrong():
            raise IssuerRateLimited("too many orders", AcmeProblemDocument("rateLimited", "too many orders"), HOUR)

    there: list[Renewing] = []
    async with running(ca=MemoryCa(before), limits="letsencrypt") as renewing:
        there.append(renewing)
        async with wrong_for_a_minute(renewing, timedelta(days=75)):
            assert (
                renewing.world.budgets.delay_for_order("test", PlannedOrder(identifiers=kept(renewing).identifiers))[0]
                > 1800
            )
        assert renewing.world.budgets.delay_for_order("test", PlannedOrder(identifiers=kept(renewing).identifiers)) == (
            0.0,
            "",
        )
