"""A clock that was wrong for a minute does harm for a minute: afterwards, renewals go on as if it had been right."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any

import pytest
import trio

from acme_manager.common.errors import AcmeProblemDocument, IssuanceFailed, IssuerRateLimited
from acme_manager.common.ports.issuance import RenewalInfo
from acme_manager.domain.limits.ca_budget import PlannedOrder
from acme_manager.domain.times import parse_go_time
from tests.fakes.ca import MemoryCa
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.services.renewal.harness import DAY, HOUR, Renewing, open_renewing
from tests.unit.server.services.renewal.sample_certificate import ID, current_certificate

YEAR = timedelta(days=365)


@asynccontextmanager
async def wrong_for_a_minute(renewing: Renewing, ahead: timedelta) -> AsyncIterator[None]:
    """Set the clock wrong for a minute, and wake the scheduler as the clock monitor does after a jump."""
    clock = renewing.harness.services.clock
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
        renewing.ca.now = renewing.harness.services.clock.certainly_passed_time  # it has a clock of its own
        await renewing.harness.certificates.request(ALICE, certificate_params())
        nursery.start_soon(renewing.run)
        await trio.sleep(HOUR)
        yield renewing
        nursery.cancel_scope.cancel()


@pytest.mark.exhaustive
@pytest.mark.parametrize("ahead", [YEAR, timedelta(days=75), -YEAR])
async def test_failure_during_clock_error_is_cleared_and_renewal_runs_when_due(
    ahead: timedelta, autojump_clock: trio.abc.Clock
) -> None:
    def is_clock_wrong() -> bool:
        return there and bool(there[0].harness.services.clock.ahead)

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if step == "order" and is_clock_wrong():
            raise IssuanceFailed(
                "the name server refuses a signature of next year", AcmeProblemDocument("dns", "BADTIME")
            )

    there: list[Renewing] = []
    async with running(ca=MemoryCa(before)) as renewing:
        there.append(renewing)
        due = renewing.plans.plan_renewal(current_certificate(renewing), renewing.ca.now())
        async with wrong_for_a_minute(renewing, ahead):
            assert bool(renewing.harness.state.get_renewal_state(current_certificate(renewing)).failures) is (
                ahead > timedelta()
            )
        assert renewing.plans.plan_renewal(current_certificate(renewing), renewing.ca.now()) == due
        assert not renewing.harness.state.get_renewal_state(current_certificate(renewing)).failures
        await trio.sleep(75 * DAY)
        assert current_certificate(renewing).renewal_count == 1


async def test_future_failure_recorded_by_another_leader_is_cleared(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with running() as renewing:
        certificate = current_certificate(renewing)
        renewal_state = renewing.harness.state.get_renewal_state(certificate)
        for noted_at in (renewing.ca.now() + YEAR, None):  # older nodes don't report the time
            later = renewing.ca.now() + YEAR + timedelta(hours=1)
            failed = type(renewal_state)(
                leaf=certificate.fingerprint, failures=3, error="x", retry_at=later, noted_at=noted_at
            )
            renewing.harness.state.publish_renewal_state(ID.key, failed)
            await trio.sleep(1)
            assert not renewing.harness.state.get_renewal_state(certificate).failures


@pytest.mark.exhaustive
async def test_budget_wait_during_clock_error_does_not_last_a_year(autojump_clock: trio.abc.Clock) -> None:
    async with running() as renewing:
        renewing.budget.full = (HOUR, "300 new orders per 3h for this account")
        async with wrong_for_a_minute(renewing, YEAR):
            assert renewing.counted("acme_manager_renewals_deferred", issuer="test") == 1
        renewing.budget.full = (0.0, "")
        await trio.sleep(75 * DAY)
        assert current_certificate(renewing).renewal_count == 1


async def test_ari_polling_continues_after_a_clock_error(autojump_clock: trio.abc.Clock) -> None:
    request_times: list[float] = []

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if step == "renewal info":
            request_times.append(trio.current_time())

    async with running(ari=True, ca=MemoryCa(before)) as renewing:
        now = renewing.ca.now()
        window = RenewalInfo(start=now + timedelta(days=60), end=now + timedelta(days=61), ask_again=6 * HOUR)
        renewing.ca.windows[current_certificate(renewing).serial] = window
        await trio.sleep(2 * DAY)
        async with wrong_for_a_minute(renewing, timedelta(days=40)):
            request_times.clear()
        await trio.sleep(DAY)
        assert 3 <= len(request_times) <= 5


async def test_ca_without_ari_is_rechecked_after_a_clock_error(autojump_clock: trio.abc.Clock) -> None:
    check_times: list[float] = []

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if step == "facts":
            check_times.append(trio.current_time())

    async with running(ca=MemoryCa(before)) as renewing:
        async with wrong_for_a_minute(renewing, timedelta(days=40)):
            await trio.sleep(7 * HOUR)
        check_times.clear()
        await trio.sleep(DAY)
        assert len(check_times) >= 3


@pytest.mark.exhaustive
async def test_certificate_issued_during_clock_error_is_renewed_before_expiry(autojump_clock: trio.abc.Clock) -> None:
    async with running() as renewing:
        async with wrong_for_a_minute(renewing, YEAR):
            # The certificate is renewed only once, although it has expired by that clock.
            assert current_certificate(renewing).renewal_count == 1
        ends = parse_go_time(current_certificate(renewing).expires)
        planned = renewing.plans.plan_renewal(current_certificate(renewing), renewing.ca.now())
        assert planned is not None
        assert planned.due < ends - timedelta(days=19)
        await trio.sleep(72 * DAY)
        assert current_certificate(renewing).renewal_count == 2


async def test_due_certificates_are_renewed_immediately_after_a_long_suspend(autojump_clock: trio.abc.Clock) -> None:
    async with running() as renewing:
        renewing.ca.now = renewing.harness.services.clock.now
        renewing.harness.services.clock.ahead = timedelta(days=75)  # Trio's clock stood still
        renewing.renewals.wakeup.notify()
        await trio.sleep(1)
        assert current_certificate(renewing).renewal_count == 1


async def test_ca_pause_recorded_during_clock_error_ends_after_correction(autojump_clock: trio.abc.Clock) -> None:
    def is_clock_wrong() -> bool:
        return there and bool(there[0].harness.services.clock.ahead)

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if step == "order" and is_clock_wrong():
            raise IssuerRateLimited("too many orders", AcmeProblemDocument("rateLimited", "too many orders"), HOUR)

    there: list[Renewing] = []
    async with running(ca=MemoryCa(before), limits="letsencrypt") as renewing:
        there.append(renewing)
        async with wrong_for_a_minute(renewing, timedelta(days=75)):
            assert (
                renewing.harness.budgets.forecast_delay(
                    "test", PlannedOrder(identifiers=current_certificate(renewing).identifiers)
                )[0]
                > 1800
            )
        assert renewing.harness.budgets.forecast_delay(
            "test", PlannedOrder(identifiers=current_certificate(renewing).identifiers)
        ) == (
            0.0,
            "",
        )
