"""Only an ACME problem document is the CA's verdict, at every step."""

from __future__ import annotations

import httpx
import pytest
import trio

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import IssuanceFailed, IssuerUnavailable
from acme_manager.domain.orders.causes import classify_issuance_error
from tests.unit.server.issuance.fake_ca import FakeCa, problem
from tests.unit.server.issuance.harness import issue, make_request, open_test_issuer

PAGE = "<title>Blocked</title>"
FOREIGN_RESPONSES = (
    *(httpx.Response(status, html=PAGE) for status in (200, 403, 405, 500)),
    *(httpx.Response(status) for status in (200, 404, 429)),
    httpx.Response(200, json={"status": "ok"}, headers={"Location": "/login"}),
    httpx.Response(302, headers={"Location": "/login"}),
    httpx.Response(404, json={"detail": "Not Found"}),
    httpx.Response(429, json={"type": "https://gateway.test/quota", "title": "Quota exceeded"}),
)
RESOURCES = (
    "dir newNonce newAccount newOrder authz challenge order finalize certificate renewalInfo revokeCert keyChange"
)


def answering(resource, response):
    return lambda request: response if request.url.path.split("/")[1] == resource else None


async def use_every_resource(issuer):
    request = make_request()
    deadline = trio.current_time() + 10
    order = await issuer.place_order(request, deadline)
    challenges = await issuer.get_pending_challenges(order, request, "dns-01", deadline)
    order = await issuer.answer_challenges(order, challenges, deadline)
    order = await issuer.poll_order(order, deadline)
    order = await issuer.finalize_order(order, request, deadline)
    issued = await issuer.download_certificate(order, request, deadline)
    assert await issuer.fetch_renewal_info("a.b") is None
    await issuer.revoke_certificate(issued.chain)
    await issuer.accounts.rotate_account_key()


@pytest.mark.exhaustive
@pytest.mark.parametrize("resource", RESOURCES.split())
async def test_foreign_response_means_that_the_ca_was_not_reached(autojump_clock, resource):
    for response in FOREIGN_RESPONSES:
        ca = FakeCa(always=answering(resource, response), renewal_info=problem("malformed", 404))
        async with open_test_issuer(ca, common=CommonConfig(http_client_retry_max=1)) as issuer:
            with pytest.raises(IssuerUnavailable, match=f"/{resource}.*HTTP {response.status_code}") as caught:
                await use_every_resource(issuer)
            cause = classify_issuance_error(caught.value)
            assert (cause.name, cause.runbook_key, cause.allows_fallback) == ("ca_unavailable", "not ACME", True)
            ca.always = lambda _: None
            await issuer.check_account()
            assert ca.accounts == 1


@pytest.mark.exhaustive
async def test_health_check_fails_if_a_gateway_answers_signed_requests(autojump_clock):
    ca = FakeCa()
    async with open_test_issuer(ca) as issuer:
        await issuer.check_account()
        for response in FOREIGN_RESPONSES:
            ca.always = lambda request, response=response: response if request.method == "POST" else None
            with pytest.raises(IssuerUnavailable, match="no ACME response"):
                await issuer.check_account()


@pytest.mark.parametrize(
    ("error_type", "headers"), [("urn:acme:error:malformed", {}), ("https://ca.test/unpaid", {"Replay-Nonce": "abc"})]
)
async def test_ca_may_use_other_error_types(autojump_clock, error_type, headers):
    response = httpx.Response(403, json={"type": error_type, "detail": "No credit"}, headers=headers)
    async with open_test_issuer(FakeCa(always=answering("newOrder", response))) as issuer:
        with pytest.raises(IssuanceFailed, match=r"new order: No credit$"):
            await issue(issuer)


async def test_ca_that_omits_nonces_from_successful_responses_can_issue(autojump_clock):
    class CaWithoutNonces(FakeCa):
        async def handle_async_request(self, request):
            response = await super().handle_async_request(request)
            if request.method == "POST":
                del response.headers["Replay-Nonce"]
            return response

    async with open_test_issuer(CaWithoutNonces()) as issuer:
        assert (await issue(issuer)).chain
