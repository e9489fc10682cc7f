"""Tests order flows that Pebble can't produce, in virtual time: failing solvers, crashes, resumption and CA quirks."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs
from trio.testing import MockClock

from acme_manager.common.errors import AccountRefused, DnsFailed, IssuanceFailed, IssuerRateLimited, IssuerUnavailable
from acme_manager.common.ports.issuance import IssuerMetadata, PlacedOrder
from acme_manager.domain.certificates.keys import KeyType, generate_private_key, key_to_pem, leaf_matches_csr_key
from tests.unit.server.issuance.ca_quirks import Answer, CaQuirks, refusal
from tests.unit.server.issuance.fake_ca import BASE, FakeCa, as_response, problem
from tests.unit.server.issuance.harness import MemorySolver, issue, make_request, open_test_issuer

OLD = {"name": "www.example.org", "value": "from an earlier process"}


@pytest.mark.parametrize("how", ["fails_to_plan", "fails_to_present"])
async def test_solver_failure_deactivates_the_authorization(
    tmp_path: Path, autojump_clock: MockClock, how: str
) -> None:
    ca = FakeCa()
    solver = MemorySolver()
    setattr(solver, how, True)
    async with open_test_issuer(ca, tmp_path) as issuer:
        with pytest.raises(DnsFailed):
            await issue(issuer, solver=solver)
    assert ca.given_up == ["1"]
    assert ca.answered == 0


async def test_an_order_that_is_cancelled_stays_resumable(tmp_path: Path, autojump_clock: MockClock) -> None:
    ca = FakeCa(validates=False)
    solver = MemorySolver()
    placed = list[PlacedOrder]()
    async with open_test_issuer(ca, tmp_path) as issuer:
        request = make_request()
        with trio.move_on_after(10) as scope:
            with trio.CancelScope() as stop:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(lambda: issue(issuer, request, solver, placed=placed))
                    await trio.sleep(3)
                    stop.cancel()
        assert not scope.cancelled_caught
        assert solver.visible == []
        assert ca.given_up == []
        ca.validates = True
        issued = await issue(issuer, request, solver, resume=placed[0])
    assert leaf_matches_csr_key(issued.chain, request.csr)
    assert len(ca.placed) == 1


async def test_unremoved_challenge_records_are_stored_with_new_order(tmp_path: Path, autojump_clock: MockClock) -> None:
    ca = FakeCa()
    solver = MemorySolver(fails_to_remove=True)
    placed = list[PlacedOrder]()
    async with open_test_issuer(ca, tmp_path) as issuer:
        with capture_logs() as logs:
            resume = PlacedOrder(f"{BASE}/order/unknown", (OLD,))
            await issuer.check_account()
            ca.faults = [lambda _: problem("malformed", 404)]
            await issue(issuer, solver=solver, placed=placed, resume=resume)
    assert OLD in placed[0].traces
    assert any("interrupted order could not be removed" in line["event"] for line in logs)


async def test_old_challenge_records_are_removed_even_if_new_order_fails(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    ca = FakeCa()
    solver = MemorySolver(visible=[OLD])
    async with open_test_issuer(ca, tmp_path) as issuer:
        await issuer.check_account()
        ca.faults = [lambda _: problem("malformed", 404), lambda _: problem("rejectedIdentifier", 400)]
        with pytest.raises(IssuanceFailed, match="rejectedIdentifier"):
            await issue(issuer, solver=solver, resume=PlacedOrder(f"{BASE}/order/9", (OLD,)))
    assert solver.visible == []


@pytest.mark.exhaustive
async def test_the_account_is_registered_once_more_when_the_ca_has_forgotten_it(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    ca = FakeCa()
    async with open_test_issuer(ca, tmp_path, max_orders=8) as issuer:
        await issue(issuer)
        ca.forget_accounts()
        before = len(ca.requests)
        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(issue, issuer)
    assert [path for _, path in ca.requests[before:]].count("/newAccount") == 2  # looked for, then registered


@pytest.mark.exhaustive
@pytest.mark.parametrize("rejection", [(500, {}), refusal("unauthorized", "", 401)])
async def test_account_is_registered_again_if_lookup_by_key_finds_none(
    autojump_clock: MockClock, rejection: Answer
) -> None:
    ca = FakeCa(quirks=CaQuirks(canned_responses={"unknown account": rejection}))
    async with open_test_issuer(ca) as issuer:
        for use in (issuer.check_account, partial(issue, issuer)):
            await issue(issuer)
            ca.forget_accounts()
            await use()
        before = len(ca.requests)
        response = as_response(rejection)
        response.headers["Replay-Nonce"] = "abc"
        ca.always = lambda request: response if request.url.path in {"/newOrder", "/newAccount"} else None
        with pytest.raises(AccountRefused if rejection[0] == 401 else IssuerUnavailable, match="new order"):
            await issue(issuer)  # disabled, or the CA is broken
    assert ("POST", "/newAccount") in ca.requests[before:]


async def test_a_profile_is_passed_on_or_refused_by_what_the_ca_offers(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    ca = FakeCa(meta={"profiles": {"classic": "", "shortlived": ""}})
    async with open_test_issuer(ca, tmp_path) as issuer:
        await issue(issuer, make_request(profile="shortlived", days=10))
        with pytest.raises(
            IssuanceFailed, match="does not offer the profile 'tls'; choose one of: classic, shortlived"
        ):
            await issue(issuer, make_request(profile="tls"))
    assert ca.placed[0]["profile"] == "shortlived"
    assert ca.placed[0]["notAfter"] == "2026-01-12T00:00:00Z"
    assert len(ca.placed) == 1


@pytest.mark.parametrize(
    ("meta", "message"),
    [({"externalAccountRequired": True}, "set the issuer's 'eab', 'kid' and 'hmac'"), ({"profiles": 7}, "profiles")],
)
async def test_directory_meta_requires_eab_and_tolerates_invalid_profiles(
    tmp_path: Path, autojump_clock: MockClock, meta: dict[str, Any], message: str
) -> None:
    async with open_test_issuer(FakeCa(meta=meta), tmp_path) as issuer:
        if "profiles" in meta:
            await issue(issuer)  # invalid members that are not used are ignored
            return
        with pytest.raises(IssuanceFailed, match=message):
            await issuer.check_account()


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("response", "outcome"),
    [
        (None, "issued"),
        (problem("rateLimited", 429, {"Retry-After": "999"}), "rate_limited"),
        (problem("badCSR"), "failed"),
        (httpx.Response(503, headers={"Retry-After": "999"}), "unavailable"),
    ],
)
async def test_every_order_is_counted_by_its_outcome(
    tmp_path: Path, autojump_clock: MockClock, response: httpx.Response | None, outcome: str
) -> None:
    ca = FakeCa()
    registry = CollectorRegistry()
    labels = {"issuer": "ca", "outcome": outcome}
    async with open_test_issuer(ca, tmp_path, registry=registry) as issuer:
        assert registry.get_sample_value("acme_manager_issuer_orders_total", labels) == 0
        await issuer.check_account()
        ca.faults = [lambda _: response]
        if response is None:
            await issue(issuer)
        else:
            with pytest.raises(Exception, match="issuer 'ca'"):
                await issue(issuer)
    assert registry.get_sample_value("acme_manager_issuer_orders_total", labels) == 1
    assert registry.get_sample_value("acme_manager_issuer_requests_total", {"issuer": "ca", "status": "201"})


async def test_a_rate_limit_met_while_validating_keeps_its_kind(tmp_path: Path, autojump_clock: MockClock) -> None:
    overrides = {"status": "invalid", "error": {"type": "urn:ietf:params:acme:error:rateLimited", "detail": "too many"}}
    for headers, retry_after in ({"Retry-After": "3600"}, 3600), ({}, None):
        async with open_test_issuer(FakeCa(order_overrides=overrides, order_headers=headers), tmp_path) as issuer:
            with pytest.raises(IssuerRateLimited, match="too many") as caught:
                await issue(issuer)
        assert caught.value.retry_after == retry_after


async def test_an_expired_certificate_is_not_revoked_again(tmp_path: Path, autojump_clock: MockClock) -> None:
    ca = FakeCa()
    async with open_test_issuer(ca, tmp_path) as issuer:
        issued = await issue(issuer)
        ca.faults = [lambda _: problem("badRevocationReason"), lambda _: problem("alreadyRevoked")]
        await issuer.revoke_certificate(issued.chain, 4)
        assert ca.faults == []
        ca.faults = [lambda _: problem("badRevocationReason")]
        with pytest.raises(IssuanceFailed, match="revoke"):
            await issuer.revoke_certificate(issued.chain)


async def test_a_certificate_can_be_revoked_with_its_own_key_and_then_needs_no_account(
    autojump_clock: MockClock,
) -> None:
    ca = FakeCa()
    key = generate_private_key(KeyType.EC256)
    async with open_test_issuer(ca) as issuer:
        issued = await issue(issuer, make_request(key=key))
        await issuer.revoke_certificate(issued.chain, 1)
    async with open_test_issuer(ca, unregister=True) as issuer:
        await issuer.revoke_certificate(issued.chain, 1, private_key=key_to_pem(key))
        ca.faults = [lambda _: problem("badPublicKey", detail="public key is forbidden")]
        with pytest.raises(IssuanceFailed, match=r"public key is forbidden$"):
            await issuer.revoke_certificate(issued.chain, 1, private_key=key_to_pem(key))
        with pytest.raises(IssuanceFailed, match="does not belong to the certificate"):
            await issuer.revoke_certificate(
                issued.chain, 1, private_key=key_to_pem(generate_private_key(KeyType.EC256))
            )
        with pytest.raises(IssuanceFailed, match="not revoked") as caught:
            await issuer.revoke_certificate(issued.chain, 1, private_key="precious")
        assert "precious" not in str(caught.value)
    by_account, by_key = ca.revoked
    assert by_account["kid"].startswith(f"{BASE}/account/")
    assert by_key == {**by_account, "kid": ""}


async def test_ca_metadata_ignores_invalid_members(autojump_clock: MockClock) -> None:
    meta = {"caaIdentities": ["ca.test", 7], "profiles": {"classic": "https://ca.test/classic", "short": None}}
    async with open_test_issuer(FakeCa(meta=meta, renewal_info=httpx.Response(404))) as issuer:
        metadata = await issuer.fetch_metadata()
    assert metadata.account.startswith(f"{BASE}/account/")
    assert metadata == IssuerMetadata(
        caa_identities=("ca.test",),
        profiles={"classic": "https://ca.test/classic", "short": ""},
        renewal_info=True,
        account=metadata.account,
    )
    async with open_test_issuer(FakeCa(meta={"caaIdentities": 7, "profiles": []}), unregister=True) as issuer:
        assert await issuer.fetch_metadata() == IssuerMetadata()
