"""An order's error names the real failure of each CA, in separate sentences."""

from __future__ import annotations

import httpx
import pytest
import trio

from acme_manager.common.errors import (
    AcmeProblemDocument,
    IssuanceFailed,
    IssuerRateLimited,
    IssuerUnavailable,
    OrderInProgress,
)
from tests.fakes.dns import MemoryLookup
from tests.unit.server.issuance.fake_ca import FakeCa
from tests.unit.server.issuance.harness import open_test_issuer
from tests.unit.server.services.harness import ALICE, certificate_params, open_harness
from tests.unit.server.services.orders.fallback_ca import failing, second_ca


@pytest.mark.exhaustive
@pytest.mark.parametrize("failure", ["HTTP 503", "HTTP 200", "connection reset"])
async def test_failing_download_is_reported_and_retried(autojump_clock, failure):
    is_broken = True

    class BrokenDownload(FakeCa):
        async def handle_async_request(self, request):
            if not is_broken or not request.url.path.startswith("/certificate"):
                return await super().handle_async_request(request)
            if failure == "HTTP 503":
                return httpx.Response(503, headers={"Retry-After": "60"})
            if failure == "HTTP 200":
                return httpx.Response(200, html="<html><title>Login</title></html>")
            raise httpx.ReadError(failure)

    ca = BrokenDownload()
    async with open_test_issuer(ca) as issuer, open_harness(ca=issuer) as harness:
        with pytest.raises(OrderInProgress, match=f"has issued the certificate, but .*{failure}"):
            await harness.certificates.request(ALICE, certificate_params())
        is_broken = False
        await trio.sleep(90)
        assert harness.state.certificates.get("alice/test/example.com") is not None
    assert len(ca.placed) == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("message", "start"),
    [("down", "down."), ("It is down.", "It is down."), ("see https://ca.test/a", "see https://ca.test/a -")],
)
async def test_refusal_of_the_fallback_follows_the_first_error(message, start):
    second = second_ca(failing(IssuanceFailed("issuer 'second': name is blocked")))
    async with open_harness(before=failing(IssuerUnavailable(message)), fallback={"second": second}) as harness:
        with pytest.raises(IssuerUnavailable) as caught:
            await harness.certificates.request(ALICE, certificate_params())
    assert str(caught.value) == f"{start} Failover to 'second' failed: name is blocked"


async def test_skipped_fallback_is_explained_and_the_unpause_link_stays_whole():
    link = f"https://ca.test/unpause?jwt={'a' * 600}"
    paused = IssuerRateLimited(f"visit {link}", AcmeProblemDocument("urn:ietf:params:acme:error:rateLimited", link))
    lookup = MemoryLookup({"example.com CAA": ('0 issue "test.test"',)})
    async with open_harness(before=failing(paused), fallback={"second": second_ca()}, lookup=lookup) as harness:
        with pytest.raises(IssuerRateLimited, match="'second' was skipped: the CAA check") as caught:
            await harness.certificates.request(ALICE, certificate_params())
    assert str(caught.value).endswith(link)
