"""Tests the lifecycle of an account and its certificates against the quirks of each known CA."""

from __future__ import annotations

import base64
import re
from typing import Any

import attrs
import pytest
import trio
from cryptography.hazmat.primitives.serialization import Encoding
from structlog.testing import capture_logs
from trio.testing import MockClock

from acme_manager.common.errors import (
    AccountRefused,
    AcmeManagerError,
    IssuanceFailed,
    IssuerRateLimited,
    IssuerUnavailable,
)
from acme_manager.domain.certificates.keys import compute_ari_certificate_id, leaf_matches_csr_key
from acme_manager.domain.limits.ca_rate_limits import get_ca_request_rates
from acme_manager.domain.orders.causes import FailureRecovery, classify_issuance_error
from tests.fakes.csr import for_clients
from tests.fakes.storage import MemoryStorage
from tests.unit.server.issuance.ca_quirks import CAS, CaQuirks
from tests.unit.server.issuance.fake_ca import BASE, HMAC, KID, FakeCa
from tests.unit.server.issuance.harness import FixedClock, MemorySolver, issue, make_request, open_test_issuer

CONTACT: dict[str, object] = {"contact": "ops@example.org"}
BOUND: dict[str, object] = {"eab": True, "kid": KID, "hmac": base64.urlsafe_b64encode(HMAC).decode()}


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", CAS)
async def test_account_and_certificate_lifecycle_at_each_ca(autojump_clock: MockClock, name: str) -> None:
    ca = FakeCa.like(name)
    settings: dict[str, object] = {"ca_dir_url": BASE + ca.quirks.directory, "certificate_timeout": 60.0, **CONTACT}
    settings |= BOUND if "register externalAccountBinding" in ca.quirks.needs else {}
    methods = ("http-01", "dns-01") if ca.quirks.validated else ca.quirks.challenges
    async with open_test_issuer(ca, **settings) as issuer:
        for _ in range(2):  # register, and find the account in order
            await issuer.check_account()

        issued = [
            await issue(issuer, make_request(f"{method}.example.org"), MemorySolver(method)) for method in methods
        ]
        leaf = issued[-1].chain
        assert (await issuer.fetch_renewal_info(compute_ari_certificate_id(leaf)) is not None) is ca.quirks.renewal_info
        renewal = make_request(f"{methods[-1]}.example.org", replaces=leaf)
        issued.append(await issue(issuer, renewal, MemorySolver(methods[-1])))
        assert len({chain.url for chain in issued}) == len(ca.placed) == ca.count("finalize") == len(methods) + 1

        await issuer.revoke_certificate(leaf)
        assert len(ca.revoked) == 1

        if "keyChange" in {*ca.quirks.canned_responses, *ca.quirks.lacks}:
            with pytest.raises(AcmeManagerError):
                await issuer.accounts.rotate_account_key()
        else:
            await issuer.accounts.rotate_account_key()
        await issue(issuer, make_request("later.example.org"), MemorySolver(methods[0]))

        assert ca.accounts == 1
        assert await issuer.accounts.deactivate_account()
        assert ca.accounts == 0


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "settings", "advice"),
    [
        ("ZeroSSL", BOUND, "Set the issuer's 'contact'"),
        ("Google Trust Services", BOUND, "this CA requires a contact email address"),
        ("SSL.com", BOUND, "this CA requires a contact email address"),
        ("HARICA", CONTACT, "set the issuer's 'eab', 'kid' and 'hmac'"),
        ("SSL.com", CONTACT, "set the issuer's 'eab', 'kid' and 'hmac'"),  # its directory says that this is not needed
        ("Sectigo", CONTACT | BOUND | {"kid": "kid-0"}, "get new EAB credentials"),
    ],
)
async def test_a_refused_registration_names_the_setting_and_uses_up_no_binding(
    autojump_clock: MockClock, name: str, settings: dict[str, object], advice: str
) -> None:
    ca = FakeCa.like(name)
    async with open_test_issuer(ca, **settings) as issuer:
        with pytest.raises(AccountRefused, match=advice):
            await issuer.check_account()
    async with open_test_issuer(ca, **BOUND, **CONTACT) as issuer:
        await issuer.check_account()


@pytest.mark.parametrize(
    ("name", "request_", "message", "cause", "recovery"),
    [
        ("Let's Encrypt", {"days": 30}, "Request no lifetime", "rejected", FailureRecovery.PERSON),
        ("step-ca", {"days": 30}, "request no lifetime", "rejected", FailureRecovery.PERSON),
        (
            "Let's Encrypt",
            {"profile": "tlsclient"},
            "choose one of: classic, shortlived, tlsserver",
            "rejected",
            FailureRecovery.PERSON,
        ),
        ("Let's Encrypt", {}, "Please visit: https://ca.test/sfe/v1/unpause?jwt=x", "paused", FailureRecovery.PERSON),
    ],
)
async def test_rejected_order_has_advice_and_recovery(
    autojump_clock: MockClock, name: str, request_: dict[str, Any], message: str, cause: str, recovery: FailureRecovery
) -> None:
    ca = FakeCa.like(name)
    ca.paused = {"www.example.org": f"{BASE}/sfe/v1/unpause?jwt=x"}
    async with open_test_issuer(ca, **CONTACT) as issuer:
        with pytest.raises(AcmeManagerError, match=re.escape(message)) as caught:
            await issue(issuer, make_request(**request_))
    classified = classify_issuance_error(caught.value)
    assert (classified.name, classified.cure) == (cause, recovery)
    assert ca.count("newOrder") <= 1
    assert ca.count("finalize") <= 2


@pytest.mark.parametrize("name", [name for name, quirks in CAS.items() if quirks.binding_used])
async def test_nodes_that_start_together_share_an_account_although_its_binding_is_accepted_once(
    autojump_clock: MockClock, name: str
) -> None:
    ca = FakeCa.like(name)
    storage = MemoryStorage(FixedClock())
    used = set()

    async def node() -> None:
        async with open_test_issuer(ca, storage=storage, **BOUND, **CONTACT) as issuer:
            await issuer.check_account()
            used.add((await issuer.fetch_metadata()).account)

    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(node)
    assert len(used) == ca.accounts == 1


async def test_account_is_used_even_if_contact_update_fails(autojump_clock: MockClock) -> None:
    ca = FakeCa.like("SSL.com")
    storage = MemoryStorage(FixedClock())
    ca.depth = 2
    for contact in ("old@example.org", "new@example.org"):
        with capture_logs() as logs:
            async with open_test_issuer(ca, storage=storage, **BOUND, contact=contact) as issuer:
                await issue(issuer)
    assert [line["event"].partition(";")[0] for line in logs if line["log_level"] == "error"] == [
        "can't update the ACME account's contact at the CA"
    ]
    assert ca.accounts == 1


async def test_urls_in_headers_may_be_relative(autojump_clock: MockClock) -> None:
    ca = FakeCa(relative=True)
    async with open_test_issuer(ca) as issuer:
        assert (await issuer.fetch_metadata()).account.startswith(f"{BASE}/account/")
        await issue(issuer)


@pytest.mark.exhaustive
async def test_lets_encrypt_rate_limit_is_reported_with_retry_after(autojump_clock: MockClock) -> None:
    ca = FakeCa.like("Let's Encrypt")
    async with open_test_issuer(ca, **CONTACT) as issuer:
        for _ in range(5):
            await issue(issuer)
        with pytest.raises(IssuerRateLimited, match="exact set of identifiers") as caught:
            await issue(issuer)
        assert classify_issuance_error(caught.value).name == "rate_limit"
        assert caught.value.retry_after == pytest.approx(7 * 86400 / 5, rel=0.01)
        await issue(issuer, make_request("other.example.org"))


@pytest.mark.exhaustive
async def test_concurrent_orders_respect_ca_request_rate(autojump_clock: MockClock) -> None:
    ca = FakeCa.like("ZeroSSL")
    issued = []
    limit = get_ca_request_rates("acme.zerossl.com").max_rate
    async with open_test_issuer(ca, **BOUND, **CONTACT, overall_request_limit=limit) as issuer:

        async def order(number: int) -> None:
            issued.append(await issue(issuer, make_request(f"{number}.example.org")))

        with trio.fail_after(240):
            async with trio.open_nursery() as nursery:
                for number in range(8):
                    nursery.start_soon(order, number)
    assert len(issued) == ca.accounts * 8
    assert ca.too_many == 0


async def test_same_names_with_different_keys_are_issued_concurrently(autojump_clock: MockClock) -> None:
    ca = FakeCa.like("Let's Encrypt")
    requests = [make_request() for _ in range(3)]
    issued = dict[int, str]()
    async with open_test_issuer(ca, **CONTACT) as issuer, trio.open_nursery() as nursery:

        async def order(number: int) -> None:
            issued[number] = (await issue(issuer, requests[number])).chain

        for number in range(3):
            nursery.start_soon(order, number)
    assert [leaf_matches_csr_key(issued[number], request.csr) for number, request in enumerate(requests)] == [True] * 3
    assert len(ca.placed) == ca.count("finalize") == 3


async def test_order_waiting_for_csr_yields_to_request_with_csr(
    autojump_clock: MockClock,
) -> None:
    ca = FakeCa.like("Let's Encrypt")
    async with open_test_issuer(ca, **CONTACT) as issuer, trio.open_nursery() as nursery:

        async def order() -> None:
            with pytest.raises(IssuanceFailed, match="released to another request for the same domains"):
                await issue(issuer, late=trio.sleep, client_lost=True)

        nursery.start_soon(order)
        await trio.sleep(60)
        assert ca.count("finalize") == 0
        await issue(issuer)
    assert ca.count("finalize") == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["", *(name for name, quirks in CAS.items() if quirks.reuses or quirks.lists)])
@pytest.mark.parametrize("lost", [1, 2])
async def test_order_is_recovered_after_lost_response(autojump_clock: MockClock, name: str, lost: int) -> None:
    ca = FakeCa.like(name) if name else FakeCa(quirks=CaQuirks(lists="object"))
    ca.lost = ["/newOrder"] * lost
    async with open_test_issuer(ca, **CONTACT) as issuer:
        await issue(issuer)
        await issue(issuer, make_request("other.example.org"))
    assert not ca.lost
    assert len(ca.placed) == ca.count("finalize") == 2


@pytest.mark.exhaustive
@pytest.mark.parametrize("lists", ["array", "object"])
async def test_unrelated_order_is_not_mistaken_for_lost_order(autojump_clock: MockClock, lists: str) -> None:
    ca = FakeCa(quirks=CaQuirks(lists=lists))
    ca.validates = False
    async with open_test_issuer(ca, **CONTACT) as issuer, trio.open_nursery() as nursery:
        nursery.start_soon(issue, issuer)  # the same names, for another certificate
        await trio.sleep(3)
        with pytest.raises(IssuerUnavailable), trio.fail_after(60):
            await issue(issuer, make_request("other.example.org"))
        ca.validates = True
        ca.lost = ["/newOrder"]
        await issue(issuer)
        nursery.cancel_scope.cancel()
    assert len(ca.placed) == 3
    assert ca.count("finalize") == 1


async def test_client_auth_csr_is_rejected_early_if_ca_forbids_it(
    autojump_clock: MockClock,
) -> None:
    request = attrs.evolve(make_request("example.com"), csr=for_clients().public_bytes(Encoding.DER))
    ca = FakeCa(meta={"caaIdentities": ["pki.goog"]})
    async with open_test_issuer(ca, **CONTACT) as issuer:
        with pytest.raises(IssuanceFailed, match="the CSR requests clientAuth"):
            await issue(issuer, request)
    assert ca.placed == []
