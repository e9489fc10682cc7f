from __future__ import annotations

import attrs
import pytest
import trio
from trio.testing import MockClock

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import (
    CertificateExists,
    IssuerUnavailable,
    OperationInProgress,
    RateLimited,
    StorageUnavailable,
)
from acme_manager.domain.request_bodies import RenewParams
from tests.unit.server.services.harness import ALICE, Harness, certificate_params, open_harness

LIMITED = CommonConfig(rate_limit_enabled=True, rate_limit_window=3600, rate_limit_max_requests=1)


def _counts(harness: Harness) -> list[int]:
    return [usage.request_count for usage in harness.rate_limits.list()]


@pytest.mark.exhaustive
async def test_create_and_recreate_share_a_window_and_other_actions_are_not_counted() -> None:
    async with open_harness(common=LIMITED) as harness:
        first = await harness.certificates.request(ALICE, certificate_params())
        with pytest.raises(CertificateExists):
            await harness.certificates.request(ALICE, certificate_params())
        await harness.certificates.update(ALICE, certificate_params(labels="a=b"))
        await harness.certificates.renew(first.certificate.id, "it is time")
        with pytest.raises(RateLimited):
            await harness.certificates.update(ALICE, certificate_params(san="b.example.com"))
        with pytest.raises(RateLimited):
            await harness.certificates.renew_for_caller(ALICE, RenewParams(issuer="test", domain="example.com"))
        await harness.removal.delete(first.certificate.id, revoke=True)
        with pytest.raises(RateLimited):
            await harness.certificates.request(ALICE, certificate_params())
        labels = {"issuer": "test", "owner": "alice"}
        for operation, times in (("create", 1), ("update", 2)):
            blocked = harness.registry.get_sample_value(
                "acme_manager_rate_limit_blocked_total", {**labels, "operation": operation}
            )
            assert blocked == times


async def test_identical_concurrent_requests_share_one_slot_and_others_are_refused(
    autojump_clock: MockClock,
) -> None:
    async def slowly(_step: str) -> None:
        await trio.sleep(0.01)

    results: list[str] = []
    async with open_harness(common=LIMITED, before=slowly) as harness, trio.open_nursery() as nursery:

        async def ask(san: str) -> None:
            try:
                await harness.certificates.request(ALICE, certificate_params(san=san))
                results.append("issued")
            except (OperationInProgress, RateLimited) as error:
                results.append(type(error).__name__)

        nursery.start_soon(ask, "")
        await trio.sleep(0.001)
        for san in ("", "", "b.example.com"):
            nursery.start_soon(ask, san)
    assert sorted(results) == ["OperationInProgress", "issued", "issued", "issued"]
    assert len(harness.ca.placed) == 1
    assert _counts(harness) == [1]


async def test_a_request_that_reaches_no_ca_costs_nothing() -> None:
    async def away(step: str) -> None:
        if step == "order":
            raise IssuerUnavailable("away")

    async with open_harness(common=LIMITED, before=away) as harness:
        for _ in range(2):
            with pytest.raises(IssuerUnavailable):
                await harness.certificates.request(ALICE, certificate_params())
        assert _counts(harness) == []


async def test_request_during_a_storage_outage_is_not_counted() -> None:
    async with open_harness(common=attrs.evolve(LIMITED, rate_limit_max_requests=2)) as harness:
        await harness.certificates.request(ALICE, certificate_params(name="n"))
        harness.storage.down = StorageUnavailable("sealed")
        for _ in range(2):
            with pytest.raises(StorageUnavailable):
                await harness.certificates.update(ALICE, certificate_params(name="n", san="b.example.com"))
        assert _counts(harness) == [1]


async def test_retry_for_a_running_order_is_not_rate_limited() -> None:
    failing = True

    async def before(step: str) -> None:
        if step == "finalize" and failing:
            raise IssuerUnavailable("busy")

    async with open_harness(common=LIMITED, before=before) as harness:
        with pytest.raises(IssuerUnavailable):
            await harness.certificates.request(ALICE, certificate_params())
        failing = False
        with pytest.raises(RateLimited):
            await harness.certificates.request(ALICE, certificate_params(san="b.example.com"))
        await harness.certificates.request(ALICE, certificate_params())
        assert len(harness.ca.resumed) == 1
        assert _counts(harness) == [1]
