"""Tests per-endpoint request limits of a CA: such requests wait for each other, but don't delay orders."""

from __future__ import annotations

from collections import Counter

import httpx
import pytest
import trio
from trio.testing import MockClock

from acme_manager.domain.limits import ca_rate_limits as rate_limits
from acme_manager.domain.limits.ca_rate_limits import CaRequestRates, get_ca_request_rates
from tests.unit.server.issuance.fake_ca import FakeCa
from tests.unit.server.issuance.harness import issue, make_request, open_test_issuer


@pytest.fixture
def few_revocations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(rate_limits._REQUEST_RATES_BY_HOST, "ca.test", CaRequestRates(100, 100, {"revokeCert": 2}))


@pytest.mark.exhaustive
@pytest.mark.usefixtures("few_revocations")
async def test_revocations_keep_to_their_limit_and_orders_go_on_meanwhile(autojump_clock: MockClock) -> None:
    ca = FakeCa()
    async with open_test_issuer(ca, overall_request_limit=0) as issuer:
        leaf = (await issue(issuer)).chain
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(40):
                nursery.start_soon(issuer.revoke_certificate, leaf)
            await trio.testing.wait_all_tasks_blocked()
            await issue(issuer)
            assert trio.current_time() - began < 2
        assert trio.current_time() - began == pytest.approx(20, abs=2)


@pytest.mark.parametrize("path", ["/revokeCert", "/renewalInfo/id"])
@pytest.mark.usefixtures("few_revocations")
async def test_throttled_revocation_or_ari_request_does_not_slow_down_orders(
    path: str, autojump_clock: MockClock
) -> None:
    ca = FakeCa.like("Let's Encrypt")
    async with open_test_issuer(ca, overall_request_limit=0) as issuer:
        leaf = (await issue(issuer)).chain
        left = [1]

        def busy(request: httpx.Request) -> httpx.Response | None:
            if request.url.path != path or not left[0]:
                return None
            left[0] -= 1
            return httpx.Response(503, headers={"Retry-After": "1"})

        ca.always = busy
        before = issuer._client.transport._overall_group.limiter.rate
        assert await (issuer.revoke_certificate(leaf) if path == "/revokeCert" else issuer.fetch_renewal_info("id"))
        assert left == [0]
        assert issuer._client.transport._overall_group.limiter.rate >= before


@pytest.mark.exhaustive
async def test_concurrent_orders_respect_lets_encrypt_nonce_limit(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    rates = get_ca_request_rates("acme-v02.api.letsencrypt.org")
    monkeypatch.setitem(
        rate_limits._REQUEST_RATES_BY_HOST,
        "ca.test",
        CaRequestRates(rates.max_rate, rates.max_rate, rates.max_by_resource),
    )
    ca = FakeCa()
    nonces_per_second = Counter[int]()

    def count(request: httpx.Request) -> None:
        nonces_per_second[int(trio.current_time())] += request.url.path == "/newNonce"

    ca.always = count
    async with open_test_issuer(ca, overall_request_limit=0, max_orders=60) as issuer, trio.open_nursery() as nursery:
        for number in range(60):
            nursery.start_soon(issue, issuer, make_request(f"www{number}.example.org"))
    assert max(nonces_per_second.values()) <= 20 < nonces_per_second.total()
