"""One name never makes the others expire at a CA that reports no error for that name."""

from __future__ import annotations

from contextlib import asynccontextmanager
from datetime import timedelta

import pytest
import trio
from msgspec.structs import replace

from acme_manager.common.errors import OrderInProgress, OrderStalled, ValidationStalled
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.orders.causes import classify_issuance_error
from acme_manager.domain.orders.order import AcmeStatus
from tests.fakes.ca import MemoryCa
from tests.unit.server.services.harness import ALICE, certificate_params, open_harness
from tests.unit.server.services.renewal.harness import DAY, HOUR, MovingClock

pytestmark = pytest.mark.exhaustive

PRIMARY, SECOND = "a.example.com", "b.example.com"
CERTIFICATE_ID = CertificateId("alice", "test", PRIMARY)


class SilentCa(MemoryCa):
    """Leaves the validation of each name open until its time in `validates_at`, and reports no error."""

    def __init__(self):
        super().__init__()
        self.validates_at = {}

    def is_open(self, identifier):
        return trio.current_time() < self.validates_at.get(identifier.value, 0)

    async def get_pending_challenges(self, order, request, challenge_type, deadline):
        challenges = await super().get_pending_challenges(order, request, challenge_type, deadline)
        return [challenge for challenge in challenges if not order.answered or self.is_open(challenge.identifier)]

    async def answer_challenges(self, order, challenges, deadline):
        return await self.poll_order(replace(order, answered=True), deadline)

    async def poll_order(self, order, deadline):
        is_pending = any(map(self.is_open, self.requests[-1].identifiers))
        status = AcmeStatus.PENDING if is_pending else AcmeStatus.READY
        return replace(order, status=status, retry_at=trio.current_time() + DAY)


@asynccontextmanager
async def open_stalled_renewal(days_left, delays):
    """Start the renewal of a certificate whose names the CA validates after these delays."""
    clock = MovingClock()
    ca = SilentCa()
    ca.now = clock.now
    async with open_harness(ca=ca, clock=clock) as harness:
        await harness.certificates.request(ALICE, certificate_params(domain=PRIMARY, san=SECOND))
        clock.ahead = timedelta(days=90 - days_left)
        ca.validates_at = {name: trio.current_time() + delay for name, delay in delays.items()}
        with pytest.raises(OrderInProgress):
            await harness.certificates.renew(CERTIFICATE_ID, "")
        yield harness


@pytest.mark.parametrize(("days_left", "wait_seconds"), [(4, DAY), (1, 240)])
async def test_open_name_is_left_out_at_the_deadline(autojump_clock, days_left, wait_seconds):
    started_at = trio.current_time()
    async with open_stalled_renewal(days_left, {SECOND: 1000 * DAY}) as harness:
        await harness.certificates.wait_for_order(CERTIFICATE_ID)
        assert harness.certificates.get_metadata(CERTIFICATE_ID).missing_names == SECOND
        assert trio.current_time() - started_at == pytest.approx(wait_seconds, abs=30)


async def test_open_name_is_named_and_announced_before_the_deadline(autojump_clock):
    async with open_stalled_renewal(8, {SECOND: 1000 * DAY}) as harness:
        with pytest.raises(ValidationStalled, match=f"has not finished validating {SECOND}") as caught:
            await harness.certificates.wait_for_order(CERTIFICATE_ID)
        cause = classify_issuance_error(caught.value)
        assert (cause.name, cause.allows_fallback) == ("challenge", True)
        certificate = harness.certificates.get_metadata(CERTIFICATE_ID)
        assert certificate.renewal_count == 0
        assert harness.services.orders.omitted_names.find_situation(certificate).announced_names == {SECOND}


@pytest.mark.parametrize(
    ("days_left", "delays"),
    [(4, {SECOND: DAY - 60}), (2, {PRIMARY: HOUR, SECOND: HOUR})],
    ids=["just before the deadline", "all names after the deadline"],
)
async def test_slow_validation_leaves_nothing_out(autojump_clock, days_left, delays):
    async with open_stalled_renewal(days_left, delays) as harness:
        await harness.certificates.wait_for_order(CERTIFICATE_ID)
        certificate = harness.certificates.get_metadata(CERTIFICATE_ID)
        assert (certificate.renewal_count, certificate.missing_names) == (1, "")


async def test_wait_for_all_names_ends_at_the_deadline_and_keeps_the_order(autojump_clock):
    started_at = trio.current_time()
    async with open_stalled_renewal(4, dict.fromkeys((PRIMARY, SECOND), 1000 * DAY)) as harness:
        with pytest.raises(OrderStalled):
            await harness.certificates.wait_for_order(CERTIFICATE_ID)
        assert trio.current_time() - started_at == pytest.approx(DAY, abs=30)
        assert harness.issuing.open_orders.get_record(CERTIFICATE_ID) is not None
