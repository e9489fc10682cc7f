"""Orders under CA rate limit budgets: which are placed, and how CA responses update the budgets."""

from __future__ import annotations

from datetime import timedelta

import pytest
import trio
from trio.testing import MockClock

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import (
    AcmeProblemDocument,
    BudgetSpent,
    DnsFailed,
    InvalidRequest,
    IssuanceFailed,
    IssuerRateLimited,
    IssuerUnavailable,
)
from acme_manager.domain.limits.ca_rate_limits import TokenBucketLimit
from acme_manager.domain.renewal.plan import AriRenewalWindow, RenewalState
from acme_manager.server.services.issuers.issuers import ConfiguredIssuer
from tests.fakes.ca import MemoryCa
from tests.unit.server.services.harness import ALICE, NOW, Harness, certificate_params, open_harness, with_limits
from tests.unit.server.services.limits.nodes import issuance_error, rate_limit_error


def left(harness: Harness) -> dict[str, int]:
    """Return the remaining tokens of each used bucket, by kind."""
    at, limits = harness.base.clock.now(), harness.budgets.get_limits("test")
    remaining = {}
    for key, full_at in harness.budgets.get_ledger("test").items():
        kind = key.partition("/")[0]
        limit = getattr(limits, kind)
        remaining[kind] = limit.count_available_tokens(full_at, at)
    return remaining


@pytest.mark.exhaustive
async def test_order_beyond_a_preset_limit_is_sent_to_the_ca() -> None:
    async with open_harness() as harness:
        with_limits(harness.base.context.settings, "letsencrypt")
        for number in range(6):
            await harness.certificates.request(ALICE, certificate_params(name=f"n{number}"))
        assert len(harness.ca.placed) == 6
        assert left(harness) == {"new_orders": 294, "certificates_per_domain": 44, "certificates_per_set": 0}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "error", [IssuerUnavailable("away"), issuance_error("rejectedIdentifier"), rate_limit_error("busy", 0.0)]
)
async def test_order_that_the_ca_never_accepted_counts_against_no_limit(error: Exception) -> None:
    async def refuse(step: str) -> None:
        if step == "order":
            raise error

    common = CommonConfig(rate_limit_enabled=True, rate_limit_max_requests=1)
    async with open_harness(before=refuse, common=common) as harness:
        with_limits(harness.base.context.settings, "letsencrypt")
        for _ in range(2):
            with pytest.raises(type(error)):
                await harness.certificates.request(ALICE, certificate_params())
        assert [key for key in harness.budgets.get_ledger("test") if "paused/" not in key] == []
        assert list(harness.cluster.items("ratelimit/")) == []


async def test_renewal_uses_only_the_budgets_that_the_ca_counts() -> None:
    async with open_harness() as harness:
        with_limits(harness.base.context.settings, "letsencrypt")
        await harness.certificates.request(ALICE, certificate_params())
        before = left(harness)
        await harness.certificates.renew(next(iter(harness.state.certificates.items()))[1].id, "due")
        assert left(harness) == {**before, "certificates_per_set": before["certificates_per_set"] - 1}


@pytest.mark.exhaustive
async def test_only_exempt_renewals_may_exceed_configured_limits() -> None:
    """Let's Encrypt exempts renewals in the window that it suggests, and others if the names are the same."""
    async with open_harness() as harness:
        with_limits(harness.base.context.settings, "letsencrypt", certificates_per_set=TokenBucketLimit(4, 86400))
        await harness.certificates.request(ALICE, certificate_params())
        before = left(harness)
        await harness.certificates.update(ALICE, certificate_params(san="www.example.com"))
        assert left(harness)["certificates_per_domain"] == before["certificates_per_domain"] - 1

        ((key, certificate),) = harness.state.certificates.items()
        for _ in range(3):
            await harness.certificates.renew(certificate.id, "forced")
        with pytest.raises(BudgetSpent, match="exact set of names"):
            await harness.certificates.renew(certificate.id, "forced")
        ((_, certificate),) = harness.state.certificates.items()
        window = AriRenewalWindow(start=NOW - timedelta(hours=1), end=NOW + timedelta(hours=1))
        harness.state.publish_renewal_state(key, RenewalState(leaf=certificate.fingerprint, ari=window))
        await harness.certificates.renew(certificate.id, "due")


async def test_a_certificate_for_other_names_is_no_renewal_for_the_ca() -> None:
    async with open_harness() as harness:
        with_limits(harness.base.context.settings, "letsencrypt")
        stored = await harness.certificates.request(ALICE, certificate_params(name="n"))
        window = AriRenewalWindow(start=NOW - timedelta(hours=1), end=NOW + timedelta(hours=1))
        state = RenewalState(leaf=stored.certificate.fingerprint, ari=window)
        harness.state.publish_renewal_state(stored.certificate.key, state)
        await harness.certificates.update(ALICE, certificate_params(name="n", domain="other.example"))
        assert left(harness)["new_orders"] == 298


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("error", "costs"),
    [
        (DnsFailed("no such zone"), {"new_orders": 299}),
        (
            IssuanceFailed("failed", AcmeProblemDocument("urn:ietf:params:acme:error:dns", "", 400, "example.com")),
            {
                "new_orders": 299,
                "failed_authorizations": 4,
                "consecutive_failures": 1151,
            },
        ),
        (IssuerUnavailable("away"), {"new_orders": 299}),
    ],
)
async def test_failed_order_uses_no_certificate_budget(error: Exception, costs: dict[str, int]) -> None:
    async def fail(step: str) -> None:
        if step == "validate":
            raise error

    async with open_harness(before=fail) as harness:
        with_limits(harness.base.context.settings, "letsencrypt")
        with pytest.raises(type(error)):
            await harness.certificates.request(ALICE, certificate_params())
        assert left(harness) == costs


async def test_resumed_order_is_not_counted_again() -> None:
    down = [True]

    async def away(step: str) -> None:
        if step == "finalize" and down[0]:
            raise IssuerUnavailable("away")

    async with open_harness(before=away) as harness:
        with_limits(harness.base.context.settings, "letsencrypt")
        with pytest.raises(IssuerUnavailable):
            await harness.certificates.request(ALICE, certificate_params())
        down[0] = False
        await harness.certificates.request(ALICE, certificate_params())
        assert len(harness.ca.resumed) == 1
        assert left(harness) == {"new_orders": 299, "certificates_per_domain": 49, "certificates_per_set": 4}


async def test_ca_retry_after_is_respected() -> None:
    async def refuse(step: str) -> None:
        if step == "order":
            raise IssuerRateLimited("slow down", AcmeProblemDocument("urn:ietf:params:acme:error:rateLimited"), 60.0)

    async with open_harness(before=refuse) as harness:
        with pytest.raises(IssuerRateLimited, match="slow down"):
            await harness.certificates.request(ALICE, certificate_params())
        with pytest.raises(BudgetSpent, match="the CA asked this server to wait before ordering again") as caught:
            await harness.certificates.request(ALICE, certificate_params())
        assert caught.value.retry_after == 60.0
        with pytest.raises(IssuerRateLimited, match="slow down"):  # the CA is asked about other names
            await harness.certificates.request(ALICE, certificate_params(domain="other.example"))


async def test_waiting_for_a_free_slot_takes_neither_time_nor_budget(autojump_clock: MockClock) -> None:
    async def take_long(step: str) -> None:
        if step == "finalize":
            await trio.sleep(50)

    async with open_harness(before=take_long, common=CommonConfig(cert_timeout=60.0)) as harness:
        with_limits(harness.base.context.settings, "letsencrypt")
        harness.ca.slots.total_tokens = 1
        async with trio.open_nursery() as nursery:
            for number in range(4):
                params = certificate_params(domain=f"{number}.example.com")
                nursery.start_soon(harness.certificates.request, ALICE, params)
            await trio.sleep(60)
            assert left(harness)["new_orders"] == 298
        assert len(harness.state.certificates) == 4


async def test_an_order_that_waited_for_a_slot_uses_the_issuer_that_is_configured_by_then(
    autojump_clock: MockClock,
) -> None:
    async def before_step(_step: str) -> None:
        held.add(harness.ca.slots.borrowed_tokens)

    held = set[int]()
    async with open_harness() as harness:
        issuers, later = harness.base.issuers, MemoryCa(before_step)
        present = {name: issuers.get(name) for name in issuers.names()}
        config = harness.base.context.settings.issuers["test"]
        await harness.ca.slots.acquire_on_behalf_of(borrower := object())
        harness.ca.slots.total_tokens = 1
        errors = []

        async def request(domain: str) -> None:
            try:
                await harness.certificates.request(ALICE, certificate_params(domain=domain))
            except InvalidRequest as error:
                errors.append(str(error))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(request, "a.example.com")
            await trio.sleep(1)
            issuers.replace_all({"test": ConfiguredIssuer(config, later)})
            harness.ca.slots.release_on_behalf_of(borrower)
        assert (len(harness.ca.placed), len(later.placed), errors, held) == (0, 1, [], {0})
        await later.slots.acquire_on_behalf_of(borrower)
        later.slots.total_tokens = 1
        async with trio.open_nursery() as nursery:
            nursery.start_soon(request, "b.example.com")
            await trio.sleep(1)
            issuers.replace_all({"bare": ConfiguredIssuer(config, present["bare"])})
            later.slots.release_on_behalf_of(borrower)
        assert len(later.placed) == 1
        assert "invalid issuer 'test'" in errors[0]
