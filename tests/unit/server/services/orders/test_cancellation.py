"""Orders that are cancelled, or lose their DNS credentials, at any moment."""

from __future__ import annotations

import random
from contextlib import suppress

import pytest
import trio

from acme_manager.common.errors import AcmeManagerError, Conflict, OrderCancelled
from acme_manager.domain.certificates.certificate import CertificateId
from tests.unit.server.services.harness import ALICE, certificate_params, open_harness
from tests.unit.server.services.orders.dns_zone import PARAMS, Zone

EXAMPLE = CertificateId("alice", "test", "example.com")
ORDERS = "certificates/.acme-manager/orders"


async def wait_until_ca_is_contacted(harness) -> None:
    """Let no time pass until an order has started: the clock would jump while a thread generates the key."""
    request_count = len(harness.ca.requests)
    while len(harness.ca.requests) == request_count:
        await trio.lowlevel.checkpoint()


@pytest.mark.exhaustive
@pytest.mark.parametrize("action", ["cancel", "delete credentials"])
@pytest.mark.parametrize("is_renewal", [False, True])
async def test_no_record_remains_and_no_certificate_is_lost(action, is_renewal, autojump_clock):
    generator = random.Random(f"{action} {is_renewal}")
    # Each of an order's seven steps takes a second. Whole seconds race with the end of a step.
    moments = [second + generator.choice([1, generator.random()]) for second in range(8)]
    outcomes = {await interrupt_order(action, moment, is_renewal=is_renewal) for moment in moments}
    assert {"issued", "OrderCancelled"} <= outcomes


async def interrupt_order(action: str, moment: float, *, is_renewal: bool) -> str:
    zone = Zone(delay=1.0)
    outcome = "issued"

    async def order() -> None:
        nonlocal outcome
        try:
            await (
                harness.certificates.renew(EXAMPLE, "due")
                if is_renewal
                else harness.certificates.request(ALICE, PARAMS)
            )
        except AcmeManagerError as error:
            outcome = type(error).__name__

    async def delay_step(_step: str) -> None:
        await trio.sleep(1)

    async with open_harness(before=delay_step) as harness:
        await zone.connect(harness)
        previous = (await harness.certificates.request(ALICE, PARAMS)).certificate if is_renewal else None
        expected_outcome = "issued"
        async with trio.open_nursery() as nursery:
            nursery.start_soon(order)
            await wait_until_ca_is_contacted(harness)
            await trio.sleep(moment)
            if action == "cancel":
                with suppress(Conflict):
                    await harness.services.orders.cancellation.cancel(EXAMPLE)
                    expected_outcome = "OrderCancelled"
                    assert await harness.storage.list(ORDERS) == [], "the next leader would resume the order"
            else:
                await harness.services.issuer_settings.actions.delete_dns_credentials("zone", force=True)
            assert not zone.records, moment
        assert not zone.records, moment
        assert await harness.storage.list(ORDERS) == []
        has_new_version = harness.state.certificates.get(EXAMPLE.key) != previous
        assert has_new_version == (outcome == "issued")
        assert len(harness.ca.issued) == is_renewal + has_new_version
        if action == "cancel":
            assert outcome == expected_outcome
            if is_renewal:
                await harness.certificates.renew(EXAMPLE, "due")
    return outcome


@pytest.mark.exhaustive
@pytest.mark.parametrize("slow_step", ["validate", "download"])
async def test_resumed_order_can_be_cancelled_unless_the_ca_has_issued(slow_step, autojump_clock):
    async def delay_step(step: str) -> None:
        await trio.sleep(10 if step == slow_step else 0)

    async with open_harness(before=delay_step) as first:
        await first.certificates.begin_request(ALICE, certificate_params())
        await wait_until_ca_is_contacted(first)
        await trio.sleep(5)
    async with open_harness(first.storage, ca=first.ca) as second:
        await trio.sleep(5)
        if slow_step == "download":
            with pytest.raises(Conflict, match="may already be issuing"):
                await second.services.orders.cancellation.cancel(EXAMPLE)
        else:
            await second.services.orders.cancellation.cancel(EXAMPLE)
    async with open_harness(first.storage, ca=first.ca) as third:
        await third.jobs.wait_until_finished(EXAMPLE.key)
        assert len(third.state.certificates) == len(first.ca.issued) == (slow_step == "download")


async def test_order_that_continues_in_the_background_can_be_cancelled(autojump_clock):
    zone = Zone(delay=3600)
    async with open_harness() as harness, trio.open_nursery() as nursery:
        await zone.connect(harness)
        harness.ca.slots = trio.Semaphore(1)  # another task releases the slot
        await harness.certificates.begin_request(ALICE, PARAMS)
        await wait_until_ca_is_contacted(harness)
        await trio.sleep(harness.base.context.settings.common.cert_timeout + 1)
        assert harness.jobs.is_waiting_for_ca(EXAMPLE.key)
        zone.delay = 1
        nursery.start_soon(harness.services.orders.cancellation.cancel, EXAMPLE)
        with pytest.raises(OrderCancelled):
            await harness.certificates.wait_for_order(EXAMPLE)
        assert not zone.records
