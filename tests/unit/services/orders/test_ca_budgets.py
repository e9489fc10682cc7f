"""Orders under CA rate limit budgets: which are placed, and how CA responses update the budgets."""

from __future__ import annotations

from datetime import timedelta

import pytest
import trio
from trio.testing import MockClock

from acme_manager.config.model import CommonConfig
from acme_manager.domain.limits.ca_rate_limits import TokenBucketLimit
from acme_manager.domain.renewal.plan import AriRenewalWindow, RenewalState
from acme_manager.errors import (
    AcmeProblemDocument,
    BudgetSpent,
    DnsFailed,
    InvalidRequest,
    IssuanceFailed,
    IssuerRateLimited,
    IssuerUnavailable,
)
from acme_manager.services.issuers.issuers import ConfiguredIssuer
from tests.fakes.ca import MemoryCa
from tests.unit.services.harness import ALICE, NOW, World, certificate_params, open_world, with_limits
from tests.unit.services.limits.nodes import issuance_error, rate_limit_error


def left(world: World) -> dict[str, int]:
    """Return the remaining tokens of each used bucket, by kind."""
    at, limits = world.base.clock.now(), world.budgets.get_limits("test")
    remaining = {}
    for key, full_at in world.budgets.get_ledger("test").items():
        kind = key.partition("/")[0]
        limit = getattr(limits, kind)
        remaining[kind] = limit.count_available_tokens(full_at, at)
    return remaining


async def test_order_beyond_a_preset_limit_is_sent_to_the_ca() -> None:
    async with open_world() as world:
        with_limits(world.base.context.settings, "letsencrypt")
        for number in range(6):
            await world.certificates.request(ALICE, certificate_params(name=f"n{number}"))
        assert len(world.ca.placed) == 6
        assert left(world) == {"new_orders": 294, "certificates_per_domain": 44, "certificates_per_set": 0}


@pytest.mark.parametrize(
    "error", [IssuerUnavailable("away"), issuance_error("rejectedIdentifier"), rate_limit_error("busy", 0.0)]
)
async def test_order_that_the_ca_never_accepted_counts_against_no_limit(error: Exception) -> None:
    async def refuse(step: str) -> None:
        if step == "order":
            raise error

    common = CommonConfig(rate_limit_enabled=True, rate_limit_max_requests=1)
    async with open_world(before=refuse, common=common) as world:
        with_limits(world.base.context.settings, "letsencrypt")
        for _ in range(2):
            with pytest.raises(type(error)):
                await world.certificates.request(ALICE, certificate_params())
        assert [key for key in world.budgets.get_ledger("test") if "paused/" not in key] == []
        assert list(world.cluster.items("ratelimit/")) == []


async def test_renewal_uses_only_the_budgets_that_the_ca_counts() -> None:
    async with open_world() as world:
        with_limits(world.base.context.settings, "letsencrypt")
        await world.certificates.request(ALICE, certificate_params())
        before = left(world)
        await world.certificates.renew(next(iter(world.state.certificates.items()))[1].id, "due")
        assert left(world) == {**before, "certificates_per_set": before["certificates_per_set"] - 1}


async def test_only_exempt_renewals_may_exceed_configured_limits() -> None:
    """Let's Encrypt exempts renewals in the window that it suggests, and others if the names are the same."""
    async with open_world() as world:
        with_limits(world.base.context.settings, "letsencrypt", certificates_per_set=TokenBucketLimit(4, 86400))
        await world.certificates.request(ALICE, certificate_params())
        before = left(world)
        await world.certificates.update(ALICE, certificate_params(san="www.example.com"))
        assert left(world)["certificates_per_domain"] == before["certificates_per_domain"] - 1

        ((key, certificate),) = world.state.certificates.items()
        for _ in range(3):
            await world.certificates.renew(certificate.id, "forced")
        with pytest.raises(BudgetSpent, match="exact set of names"):
            await world.certificates.renew(certificate.id, "forced")
        ((_, certificate),) = world.state.certificates.items()
        window = AriRenewalWindow(start=NOW - timedelta(hours=1), end=NOW + timedelta(hours=1))
        world.state.publish_renewal_state(key, RenewalState(leaf=certificate.fingerprint, ari=window))
        await world.certificates.renew(certificate.id, "due")


async def test_a_certificate_for_other_names_is_no_renewal_for_the_ca() -> None:
    async with open_world() as world:
        with_limits(world.base.context.settings, "letsencrypt")
        stored = await world.certificates.request(ALICE, certificate_params(name="n"))
        window = AriRenewalWindow(start=NOW - timedelta(hours=1), end=NOW + timedelta(hours=1))
        state = RenewalState(leaf=stored.certificate.fingerprint, ari=window)
        world.state.publish_renewal_state(stored.certificate.key, state)
        await world.certificates.update(ALICE, certificate_params(name="n", domain="other.example"))
        assert left(world)["new_orders"] == 298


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

    async with open_world(before=fail) as world:
        with_limits(world.base.context.settings, "letsencrypt")
        with pytest.raises(type(error)):
            await world.certificates.request(ALICE, certificate_params())
        assert left(world) == costs


async def test_resumed_order_is_not_counted_again() -> None:
    down = [True]

    async def away(step: str) -> None:
        if step == "finalize" and down[0]:
            raise IssuerUnavailable("away")

    async with open_world(before=away) as world:
        with_limits(world.base.context.settings, "letsencrypt")
        with pytest.raises(IssuerUnavailable):
            await world.certificates.request(ALICE, certificate_params())
        down[0] = False
        await world.certificates.request(ALICE, certificate_params())
        assert len(world.ca.resumed) == 1
        assert left(world) == {"new_orders": 299, "certificates_per_domain": 49, "certificates_per_set": 4}


async def test_ca_retry_after_is_respected() -> None:
    async def refuse(step: str) -> None:
        if step == "order":
            raise IssuerRateLimited("slow down", AcmeProblemDocument("urn:ietf:params:acme:error:rateLimited"), 60.0)

    async with open_world(before=refuse) as world:
        with pytest.raises(IssuerRateLimited, match="slow down"):
            await world.certificates.request(ALICE, certificate_params())
        with pytest.raises(BudgetSpent, match="the CA asked this server to wait before ordering again") as caught:
            await world.certificates.request(ALICE, certificate_params())
        assert caught.value.retry_after == 60.0
        with pytest.raises(IssuerRateLimited, match="slow down"):  # the CA is asked about other names
            await world.certificates.request(ALICE, certificate_params(domain="other.example"))


async def test_waiting_for_a_free_slot_takes_neither_time_nor_budget(autojump_clock: MockClock) -> None:
    async def take_long(step: str) -> None:
        if step == "finalize":
            await trio.sleep(50)

    async with open_world(before=take_long, common=CommonConfig(cert_timeout=60.0)) as world:
        with_limits(world.base.context.settings, "letsencrypt")
        world.ca.slots.total_tokens = 1
        async with trio.open_nursery() as nursery:
            for number in range(4):
                params = certificate_params(domain=f"{number}.example.com")
                nursery.start_soon(world.certificates.request, ALICE, params)
            await trio.sleep(60)
            assert left(world)["new_orders"] == 298
        assert len(world.state.certificates) == 4


async def test_an_order_that_waited_for_a_slot_uses_the_issuer_that_is_configured_by_then(
    autojump_clock: MockClock,
) -> None:
    async def before_step(_step: str) -> None:
        held.add(world.ca.slots.borrowed_tokens)

    held = set[int]()
    async with open_world() as world:
        issuers, later = world.base.issuers, MemoryCa(before_step)
        present = {name: issuers.get(name) for name in issuers.names()}
        config = world.base.context.settings.issuers["test"]
        await world.ca.slots.acquire_on_behalf_of(borrower := object())
        world.ca.slots.total_tokens = 1
        errors = []

        async def request(domain: str) -> None:
            try:
                await world.certificates.request(ALICE, certificate_params(domain=domain))
            except InvalidRequest as error:
                errors.append(str(error))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(request, "a.example.com")
            await trio.sleep(1)
            issuers.replace_all({"test": ConfiguredIssuer(config, later)})
            world.ca.slots.release_on_behalf_of(borrower)
        assert (len(world.ca.placed), len(later.placed), errors, held) == (0, 1, [], {0})
        await later.slots.acquire_on_behalf_of(borrower)
        later.slots.total_tokens = 1
        async with trio.open_nursery() as nursery:
            nursery.start_soon(request, "b.example.com")
            await trio.sleep(1)
            issuers.replace_all({"bare": ConfiguredIssuer(config, present["bare"])})
            later.slots.release_on_behalf_of(borrower)
        assert len(later.placed) == 1
        assert "invalid issuer 'test'" in errors[0]
