"""Tests of orders that stay pending although their validation has failed."""

from __future__ import annotations

import math
from typing import Any

import attrs
import httpx
import pytest
import trio
from trio.testing import MockClock

from acme_manager.common.errors import DomainValidationFailed, OrderLost
from acme_manager.common.ports.issuance import PlacedOrder
from acme_manager.domain.orders.causes import CHALLENGE, classify_issuance_error
from acme_manager.domain.renewal.rejected_names import find_rejected_names
from acme_manager.server.acme_server.problems import to_acme_problem
from tests.fakes.clock import elapsed
from tests.unit.server.issuance.ca_quirks import CaQuirks
from tests.unit.server.issuance.fake_ca import BASE, FakeCa
from tests.unit.server.issuance.harness import MemorySolver, issue, make_request, open_test_issuer

SECOND_NAME = {"type": "dns", "value": "shop.example.org"}
MISMATCH = {
    "type": "urn:ietf:params:acme:error:rejectedIdentifier",
    "detail": "The server will not issue certificates for the identifier",
}


@attrs.define
class PendingOrderCa(FakeCa):
    """Shows a failure only in the authorization of its first order, from `fails_at` seconds on."""

    authorization_status: str = "pending"
    challenge_status: str = "invalid"
    fails_at: float = 1.0

    def _authorization(self, number: str, payload: Any) -> httpx.Response:
        document = super()._authorization(number, payload).json()
        if number == "1" and elapsed() >= self.fails_at and document["status"] == "pending":
            document["status"] = self.authorization_status
            document["challenges"][-1] |= {"status": self.challenge_status, "error": MISMATCH}  # dns-01
        return httpx.Response(200, json=document)


@pytest.mark.exhaustive
@pytest.mark.parametrize("timeout", [8, 20, 240])
@pytest.mark.parametrize(
    ("authorization", "challenge"),
    [("pending", "invalid"), ("invalid", "invalid"), ("pending", "processing"), ("pending", "pending")],
)
async def test_caller_gets_the_reason_before_the_timeout(
    autojump_clock: MockClock, authorization: str, challenge: str, timeout: float
) -> None:
    ca = PendingOrderCa(
        quirks=CaQuirks(once=True, challenges=("dns-01",)),
        validates=False,
        authorization_status=authorization,
        challenge_status=challenge,
    )
    async with open_test_issuer(ca) as issuer:
        with pytest.raises(DomainValidationFailed, match="does not match") as caught, trio.fail_after(timeout):
            await issue(issuer)
    cause = classify_issuance_error(caught.value)
    assert (cause.name, cause.allows_fallback, len(ca.placed)) == (CHALLENGE, False, 1)
    assert to_acme_problem(caught.value).status >= 500  # temporary, for a client of the ACME server


async def test_retries_end_if_only_the_authorization_shows_the_error(autojump_clock: MockClock) -> None:
    ca = PendingOrderCa(validates=False, challenge_status="pending")
    async with open_test_issuer(ca) as issuer:
        with pytest.raises(DomainValidationFailed, match="will not issue"), trio.fail_after(240):
            await issue(issuer)
    assert ca.answered == 6


async def test_order_with_an_invalid_challenge_is_not_resumed(autojump_clock: MockClock) -> None:
    ca = PendingOrderCa(fails_at=0)
    async with open_test_issuer(ca) as issuer:
        order = await issuer.place_order(make_request(), math.inf)
        await issue(issuer, resume=PlacedOrder(order.url))
    assert (len(ca.placed), ca.given_up) == (2, ["1"])


async def test_reused_failed_authorization_counts_as_a_rejection_of_its_name(autojump_clock: MockClock) -> None:
    request = make_request()
    async with open_test_issuer(PendingOrderCa(fails_at=0, authorization_status="invalid")) as issuer:
        order = await issuer.place_order(request, math.inf)
        with pytest.raises(OrderLost) as caught:
            await issuer.get_pending_challenges(order, request, "dns-01", math.inf)
    assert list(find_rejected_names(caught.value, request.identifiers)) == [str(request.identifiers[0])]


async def test_invalid_challenge_of_another_type_is_ignored(autojump_clock: MockClock) -> None:
    ca = PendingOrderCa(fails_at=0)
    async with open_test_issuer(ca) as issuer:
        await issue(issuer, solver=MemorySolver(type="http-01"))
    assert len(ca.placed) == 1


async def test_ca_that_retries_the_validation_itself_is_waited_for(autojump_clock: MockClock) -> None:
    ca = PendingOrderCa(quirks=CaQuirks(validating=105), challenge_status="processing")
    async with open_test_issuer(ca) as issuer:
        with trio.fail_after(240):
            await issue(issuer)
    assert (len(ca.placed), ca.answered) == (1, 1)


@pytest.mark.exhaustive
async def test_failure_ends_an_order_that_continues_in_the_background(autojump_clock: MockClock) -> None:
    async def remove_deadline(_seconds: float) -> None:
        scope.deadline = math.inf

    async with open_test_issuer(PendingOrderCa(validates=False, fails_at=600)) as issuer:
        with pytest.raises(DomainValidationFailed), trio.fail_after(900), trio.fail_after(60) as scope:
            await issue(issuer, late=remove_deadline)


@attrs.define
class SecondNameCa(FakeCa):
    """Each order has a second name, whose validation takes `duration` seconds, and needs the response until then."""

    solver: MemorySolver = attrs.field(factory=MemorySolver)
    duration: float = 3.0
    second_status: str = "pending"

    def __attrs_post_init__(self) -> None:
        self.order_overrides = {"authorizations": [f"{BASE}/authz/1", f"{BASE}/authz/second"]}
        self._orders["second"] = {"identifiers": [], "status": "invalid"}  # the fake knows authorizations by order

    def _authorization(self, number: str, payload: Any) -> httpx.Response:
        if number != "second":
            return super()._authorization(number, payload)
        if not self.answered:  # a reused authorization needs no challenge from the fake
            return httpx.Response(200, json={"status": "valid", "identifier": SECOND_NAME, "challenges": []})
        if elapsed() >= self.duration and self.second_status == "pending":
            self.second_status = "valid" if self.solver.visible else "invalid"
        return httpx.Response(200, json={"status": self.second_status, "identifier": SECOND_NAME, "challenges": []})


@pytest.mark.parametrize(("duration", "status"), [(3.0, "valid"), (math.inf, "pending")])
async def test_responses_stay_for_a_while_until_the_other_names_of_a_failed_order_are_validated(
    autojump_clock: MockClock, duration: float, status: str
) -> None:
    ca = SecondNameCa(failures=[MISMATCH], duration=duration)
    async with open_test_issuer(ca) as issuer:
        with pytest.raises(DomainValidationFailed) as caught, trio.fail_after(15):
            await issue(issuer, make_request("www.example.org", SECOND_NAME["value"]), ca.solver)
    assert (ca.second_status, caught.value.problem.identifier) == (status, "www.example.org")
