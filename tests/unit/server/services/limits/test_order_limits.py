from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import (
    AcmeProblemDocument,
    CertificateExists,
    IssuanceFailed,
    IssuerRateLimited,
    IssuerUnavailable,
    RateLimited,
    StorageUnavailable,
)
from acme_manager.common.ports.issuance import IssuanceStep
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.server.services.limits.order_limits import OrderRateLimiter
from tests.unit.server.services.harness import ALICE, Harness, MovableClock, open_harness

LIMITED = CommonConfig(rate_limit_enabled=True, rate_limit_window=3600, rate_limit_max_requests=1)
CERTIFICATE = Certificate(owner="alice", issuer="test", domain="example.com")
REJECTION = AcmeProblemDocument("urn:ietf:params:acme:error:rejectedIdentifier", "no")


@attrs.frozen
class _Setting:
    harness: Harness
    clock: MovableClock

    @property
    def limits(self) -> OrderRateLimiter:
        return self.harness.rate_limits

    async def order(
        self, certificate: Certificate = CERTIFICATE, fails: Exception | None = None, *, placed: bool = True
    ) -> None:
        async with self.limits.counting_order(ALICE, certificate):
            if placed:
                self.harness.progress.publish_step(certificate.id, IssuanceStep.PRESENTED)
            if fails is not None:
                raise fails

    def counts(self) -> list[int]:
        return [usage.request_count for usage in self.limits.list()]


@asynccontextmanager
async def _setting(common: CommonConfig = LIMITED) -> AsyncIterator[_Setting]:
    clock = MovableClock()
    async with open_harness(common=common, clock=clock) as harness:
        yield _Setting(harness, clock)


async def test_one_order_too_many_is_refused_until_the_window_ends() -> None:
    async with _setting() as at:
        await at.order()
        at.clock.at += timedelta(seconds=3599.5)
        with pytest.raises(RateLimited, match=r"^rate limit exceeded, retry after 1s$") as refused:
            await at.order()
        assert refused.value.retry_after == 1
        labels = {"issuer": "test", "owner": "alice", "operation": "create"}
        assert at.harness.registry.get_sample_value("acme_manager_rate_limit_blocked_total", labels) == 1
        at.clock.at += timedelta(seconds=1)
        await at.order()
        assert at.counts() == [1]


async def test_nothing_is_counted_while_limits_are_off() -> None:
    async with _setting(CommonConfig()) as at:
        for _ in range(3):
            await at.order()
        assert at.counts() == []


async def test_other_certificates_and_other_owners_have_counts_of_their_own() -> None:
    async with _setting() as at:
        for certificate in (
            CERTIFICATE,
            replace(CERTIFICATE, name="n"),
            replace(CERTIFICATE, domain="b.example"),
            replace(CERTIFICATE, owner="bob"),
        ):
            await at.order(certificate)
        assert at.counts() == [1, 1, 1, 1]
        assert len(at.limits.list(CertificateAccessFilter("alice"))) == 3
        with pytest.raises(RateLimited):
            await at.order(replace(CERTIFICATE, name="n", domain="c.example"))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "error",
    [
        StorageUnavailable("sealed"),
        CertificateExists("x"),
        IssuerUnavailable("away"),
        IssuanceFailed("refused", REJECTION),
        IssuerRateLimited("too many", REJECTION, 60),
    ],
)
async def test_order_that_the_ca_never_accepted_is_not_counted(error: Exception) -> None:
    async with _setting() as at:
        with pytest.raises(type(error)):
            await at.order(fails=error, placed=False)
        assert at.counts() == []
        await at.order()


@pytest.mark.exhaustive
@pytest.mark.parametrize("error", [IssuerUnavailable("no certificate yet"), IssuanceFailed("invalid", REJECTION)])
async def test_order_that_the_ca_accepted_is_counted_regardless_of_outcome(error: Exception) -> None:
    async with _setting() as at:
        with pytest.raises(type(error)):
            await at.order(fails=error, placed=True)
        assert at.counts() == [1]
        with pytest.raises(RateLimited):
            await at.order()


async def test_concurrent_requests_cannot_both_take_the_last_slot() -> None:
    async with _setting() as at, _never_placed(at):
        with pytest.raises(RateLimited):
            await at.order()
    assert at.counts() == []


@asynccontextmanager
async def _never_placed(at: _Setting) -> AsyncIterator[None]:
    async with at.limits.counting_order(ALICE, CERTIFICATE):
        yield


async def test_released_slot_does_not_affect_other_requests_or_later_windows() -> None:
    async with _setting(attrs.evolve(LIMITED, rate_limit_max_requests=2)) as at:
        await at.order()
        async with _never_placed(at):
            pass
        assert at.counts() == [1]
        async with _never_placed(at):
            at.clock.at += timedelta(hours=2)
            await at.order()
        assert at.counts() == [1]


async def test_a_token_may_have_limits_of_its_own() -> None:
    async with _setting() as at:
        caller = attrs.evolve(ALICE, rate_limit_window="24h", rate_limit_max_requests=2)
        for _ in range(2):
            async with at.limits.counting_order(caller, CERTIFICATE):
                at.harness.progress.publish_step(CERTIFICATE.id, IssuanceStep.PRESENTED)
            at.clock.at += timedelta(hours=2)
        with pytest.raises(RateLimited, match="retry after 72000s"):
            async with at.limits.counting_order(caller, CERTIFICATE):
                pass


async def test_slot_stays_taken_if_the_node_loses_leadership() -> None:
    async with _setting() as at:
        async with _never_placed(at):
            at.harness.cluster.leading = False
        assert at.counts() == [1]


async def test_counts_are_removed_when_no_token_window_covers_them() -> None:
    async with _setting() as at:
        at.harness.state.tokens.publish("slow", attrs.evolve(ALICE, id="slow", rate_limit_window="24h"))
        at.harness.state.tokens.publish("odd", attrs.evolve(ALICE, id="odd", rate_limit_window="a while"))
        await at.order()
        await at.order(replace(CERTIFICATE, owner="bob"))
        for hours, left in ((0.5, ["alice", "bob"]), (1, ["alice"]), (23, [])):
            at.clock.at += timedelta(hours=hours)
            await at.limits.remove_expired_counts()
            assert [usage.owner for usage in at.limits.list()] == left
        assert list(at.harness.cluster.items("ratelimit/")) == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("value", [b"{", b"[]", b"7", b'{"owner":"alice"}'])
async def test_unreadable_count_is_ignored(value: bytes) -> None:
    async with _setting() as at:
        at.harness.cluster.put("ratelimit/alice/test/example.com", value)
        assert at.counts() == []
        await at.order()
        assert at.counts() == [1]


async def test_rollback_under_running_nodes_does_not_reset_the_limit() -> None:
    async with _setting() as setting:
        harness = setting.harness
        folder = "certificates/.acme-manager/order-counts"
        await setting.order()
        await harness.base.collections.flush()
        (path,) = await harness.storage.list(folder)
        await harness.storage.purge(path)
        harness.cluster.storage.rolled_back = True
        await harness.base.collections.reconcile(after_rollback=True)
        assert await harness.storage.list(folder)
        with pytest.raises(RateLimited):
            await setting.order()
