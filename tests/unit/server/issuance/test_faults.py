"""Tests how an issuer handles a failing CA, in virtual time."""

from __future__ import annotations

import itertools
import json
from datetime import timedelta
from email.utils import format_datetime
from pathlib import Path

import httpx
import pytest
import trio
from cryptography.hazmat.primitives.asymmetric import ec
from josepy import decode_b64jose
from structlog.testing import capture_logs
from trio.testing import MockClock

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import (
    AcmeDirectoryUnavailable,
    AcmeManagerError,
    IssuanceFailed,
    IssuerRateLimited,
    IssuerUnavailable,
)
from acme_manager.domain.certificates.keys import leaf_matches_csr_key, split_chain
from tests.unit.server.issuance.fake_ca import BASE, NOW, FakeCa, Fault, problem
from tests.unit.server.issuance.harness import MemorySolver, issue, make_request, open_test_issuer


def _on(path: str, answer: httpx.Response | Exception) -> Fault:
    return lambda request: answer if request.url.path == path else None


def _connection_refused(request: httpx.Request) -> Exception:
    return httpx.ConnectError("connection refused", request=request)


def _closed(request: httpx.Request) -> Exception:
    return httpx.RemoteProtocolError("Server disconnected without sending a response.", request=request)


async def test_issuance_succeeds_without_faults(tmp_path: Path, autojump_clock: MockClock) -> None:
    ca = FakeCa()
    request = make_request()
    solver = MemorySolver()
    async with open_test_issuer(ca, tmp_path) as issuer:
        issued = await issue(issuer, request, solver)
    assert leaf_matches_csr_key(issued.chain, request.csr)
    assert issued.url == f"{BASE}/certificate/1"
    assert solver.visible == []


async def test_retry_after_in_seconds_is_waited_for(tmp_path: Path, autojump_clock: MockClock) -> None:
    busy = problem("serverInternal", 503, {"Retry-After": "30"})
    async with open_test_issuer(FakeCa(faults=[lambda _: busy]), tmp_path) as issuer:
        start = trio.current_time()
        with trio.fail_after(60):
            await issue(issuer)
    assert 30 <= trio.current_time() - start < 31


async def test_retry_after_as_a_date_counts_from_the_cas_own_clock(tmp_path: Path, autojump_clock: MockClock) -> None:
    dates = {
        "Date": format_datetime(NOW - timedelta(days=400), usegmt=True),
        "Retry-After": format_datetime(NOW - timedelta(days=400) + timedelta(seconds=20), usegmt=True),
    }
    async with open_test_issuer(FakeCa(faults=[lambda _: httpx.Response(503, headers=dates)]), tmp_path) as issuer:
        start = trio.current_time()
        await issue(issuer)
    assert 20 <= trio.current_time() - start < 21


@pytest.mark.parametrize(("code", "error"), [("rateLimited", IssuerRateLimited), ("serverInternal", IssuerUnavailable)])
async def test_retry_after_beyond_deadline_fails_immediately(
    tmp_path: Path, autojump_clock: MockClock, code: str, error: type[IssuerRateLimited]
) -> None:
    status = 429 if code == "rateLimited" else 503
    ca = FakeCa()
    async with open_test_issuer(ca, tmp_path) as issuer:
        await issuer.check_account()
        ca.faults = [lambda _: problem(code, status, {"Retry-After": "3600"}, detail="too many certificates")]
        start = trio.current_time()
        with trio.fail_after(240), pytest.raises(error, match="too many certificates") as caught:
            await issue(issuer)
    assert caught.value.retry_after == 3600
    assert trio.current_time() - start < 1


async def test_retry_after_date_uses_local_clock_without_date_header(autojump_clock: MockClock) -> None:
    later = {"Retry-After": format_datetime(NOW + timedelta(hours=2), usegmt=True)}
    for response in (httpx.Response(503, headers=later), httpx.Response(503, headers=later | {"Date": "today"})):
        async with open_test_issuer(FakeCa(faults=[_on("/dir", response)])) as issuer:
            with pytest.raises(IssuerUnavailable) as caught:
                await issue(issuer)
        assert caught.value.retry_after == 7200


@pytest.mark.exhaustive
@pytest.mark.parametrize("path", ["/newOrder", "/authz/1", "/challenge/1", "/finalize/1", "/certificate/1"])
@pytest.mark.parametrize("code", ["rateLimited", "serverInternal"])
async def test_retry_after_is_reported_at_every_order_step(autojump_clock: MockClock, path: str, code: str) -> None:
    refusal = problem(code, 429 if code == "rateLimited" else 503, {"Retry-After": "3600"})

    def refuse(request: httpx.Request) -> httpx.Response | None:
        ca.faults.append(refuse)
        return refusal if request.url.path == path else None

    ca = FakeCa(faults=[refuse])
    async with open_test_issuer(ca) as issuer:
        with pytest.raises(AcmeManagerError) as caught:
            await issue(issuer)
    error = caught.value  # after placement, the CA still has the order
    assert isinstance(error, IssuerRateLimited if (code, path) == ("rateLimited", "/newOrder") else IssuerUnavailable)
    assert error.retry_after == 3600


async def test_long_retry_after_is_not_awaited_even_without_deadline(tmp_path: Path, autojump_clock: MockClock) -> None:
    busy = httpx.Response(503, headers={"Retry-After": "3600"})
    async with open_test_issuer(FakeCa(faults=[lambda _: busy]), tmp_path) as issuer:
        with pytest.raises(IssuerUnavailable):
            await issue(issuer)


async def test_backoff_doubles_up_to_maximum_and_ends_after_last_retry(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    ca = FakeCa(faults=[_connection_refused] * 99)
    async with open_test_issuer(ca, tmp_path) as issuer:
        start = trio.current_time()
        with pytest.raises(IssuerUnavailable, match=r"GET https://ca\.test/dir: connection refused"):
            await issuer.check_account()
    assert len(ca.requests) == 6
    assert trio.current_time() - start == pytest.approx(1 + 2 + 4 + 8 + 10)


async def test_closed_connection_is_retried_without_backoff(tmp_path: Path, autojump_clock: MockClock) -> None:
    ca = FakeCa(faults=[_closed])
    async with open_test_issuer(ca, tmp_path) as issuer:
        start = trio.current_time()
        await issuer.check_account()
        assert trio.current_time() == start


async def test_a_configured_status_is_retried_too(tmp_path: Path, autojump_clock: MockClock) -> None:
    common = CommonConfig(rootpath_account=tmp_path, http_client_retry_status_code=(418,))
    ca = FakeCa(faults=[lambda _: httpx.Response(418)])
    async with open_test_issuer(ca, tmp_path, common=common) as issuer:
        await issuer.check_account()
    async with open_test_issuer(FakeCa(faults=[lambda _: httpx.Response(418)]), tmp_path) as issuer:
        with pytest.raises(AcmeDirectoryUnavailable, match="418"):
            await issuer.check_account()


async def test_each_retry_is_signed_again(tmp_path: Path, autojump_clock: MockClock) -> None:
    bodies: list[bytes] = []

    def busy(request: httpx.Request) -> httpx.Response | None:
        if request.url.path != "/newOrder":
            return None
        bodies.append(request.content)
        return httpx.Response(503)

    ca = FakeCa()
    async with open_test_issuer(ca, tmp_path) as issuer:
        await issuer.check_account()
        ca.faults = [busy, busy]
        await issue(issuer)
    assert len(set(bodies)) == 2


async def test_a_refused_nonce_is_replaced_by_the_one_that_comes_with_the_refusal(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    ca = FakeCa()
    async with open_test_issuer(ca, tmp_path) as issuer:
        await issuer.check_account()
        before = len(ca.requests)
        ca.faults = [lambda _: problem("badNonce")] * 10
        await issue(issuer)
    assert [path for _, path in ca.requests[before:]].count("/newOrder") == 11
    assert ("HEAD", "/newNonce") not in ca.requests[before:]


@pytest.mark.exhaustive
@pytest.mark.parametrize("path", ["/newOrder", "/challenge", "/finalize", "/certificate", "/authz", "/newAccount"])
async def test_issuance_survives_a_lost_response(tmp_path: Path, autojump_clock: MockClock, path: str) -> None:
    ca = FakeCa(lost=[path])
    request = make_request()
    async with open_test_issuer(ca, tmp_path) as issuer:
        issued = await issue(issuer, request)
    assert ca.lost == []
    assert leaf_matches_csr_key(issued.chain, request.csr)


async def test_a_certificate_that_does_not_come_in_time_names_the_setting(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    ca = FakeCa(order_overrides={})

    def processing(request: httpx.Request) -> httpx.Response | None:
        if request.url.path.startswith("/finalize"):
            ca.order_overrides = {"status": "processing"}
        ca.faults.append(processing)
        return None

    ca.faults = [processing]
    async with open_test_issuer(ca, tmp_path, certificate_timeout=7) as issuer:
        start = trio.current_time()
        with pytest.raises(IssuerUnavailable, match=r"still processing|certificate_timeout"):
            await issue(issuer)
    assert trio.current_time() - start <= 8


async def test_polls_start_small_and_grow(tmp_path: Path, autojump_clock: MockClock) -> None:
    ca = FakeCa(validates=False)
    times: list[float] = []

    def note(request: httpx.Request) -> None:
        if request.url.path.startswith("/order"):
            times.append(trio.current_time())
        ca.faults.append(note)

    ca.faults = [note]
    async with open_test_issuer(ca, tmp_path) as issuer:
        with pytest.raises(IssuerUnavailable, match="the order is still pending"), trio.fail_after(30):
            await issue(issuer)
    gaps = [later - earlier for earlier, later in itertools.pairwise(times)]
    assert gaps[:3] == pytest.approx([0.1, 0.15, 0.225])
    assert max(gaps) == pytest.approx(5.0)
    assert gaps[:11] == sorted(gaps[:11])


async def test_a_poll_waits_as_long_as_the_ca_asks_for(tmp_path: Path, autojump_clock: MockClock) -> None:
    ca = FakeCa(validates=False, order_headers={"Retry-After": "9"})
    async with open_test_issuer(ca, tmp_path) as issuer:
        with pytest.raises(IssuerUnavailable, match="next check is due in 9 s"), trio.fail_after(20):
            await issue(issuer)
    assert [path for _, path in ca.requests].count("/order/1") == 2


async def test_rejected_order_reports_subproblem_for_each_name(tmp_path: Path, autojump_clock: MockClock) -> None:
    below = [
        {
            "type": "urn:ietf:params:acme:error:rejectedIdentifier",
            "detail": "high risk",
            "identifier": {"type": "dns", "value": "bank.example"},
        },
        {
            "type": "urn:ietf:params:acme:error:caa",
            "detail": "CAA says no",
            "identifier": {"type": "dns", "value": "b.example"},
        },
    ]
    ca = FakeCa()
    async with open_test_issuer(ca, tmp_path) as issuer:
        await issuer.check_account()
        ca.faults = [lambda _: problem("compound", 400, detail="2 names", subproblems=below)]
        with pytest.raises(IssuanceFailed, match=r"bank\.example: .*high risk; b\.example: CAA says no") as caught:
            await issue(issuer)
    document = caught.value.problem
    assert document is not None
    assert [(subproblem.code, subproblem.identifier) for subproblem in document.subproblems] == [
        ("rejectedIdentifier", "bank.example"),
        ("caa", "b.example"),
    ]


async def test_non_https_urls_from_ca_are_rejected(tmp_path: Path, autojump_clock: MockClock) -> None:
    for url in ("http://127.0.0.1:80/finalize", "ftp://ca.test/x", "http://169.254.169.254/latest", "https:///x"):
        ca = FakeCa(order_overrides={"finalize": url})
        async with open_test_issuer(ca, tmp_path) as issuer:
            with pytest.raises(IssuanceFailed, match="must start with https"):
                await issue(issuer)
        assert all("latest" not in path for _, path in ca.requests)


async def test_redirect_is_reported_and_not_followed(tmp_path: Path, autojump_clock: MockClock) -> None:
    moved = httpx.Response(301, headers={"Location": "https://elsewhere.test/dir"})
    async with open_test_issuer(FakeCa(faults=[lambda _: moved]), tmp_path) as issuer:
        with pytest.raises(AcmeDirectoryUnavailable, match=r"redirects to https://elsewhere\.test/dir"):
            await issuer.check_account()


@pytest.mark.exhaustive
@pytest.mark.parametrize("body", [b"", b"<html>", b"[]", b"{", b"[" * 100_000, b'{"status": 7}', b"\xff"])
async def test_invalid_response_body_is_a_ca_error(tmp_path: Path, autojump_clock: MockClock, body: bytes) -> None:
    ca = FakeCa()
    async with open_test_issuer(ca, tmp_path) as issuer:
        await issuer.check_account()
        ca.faults = [_on("/newOrder", httpx.Response(201, content=body, headers={"Location": f"{BASE}/order/1"}))]
        with pytest.raises(IssuerUnavailable, match=r"no ACME response|response can't be read"):
            await issue(issuer)


async def test_oversized_response_is_rejected(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with open_test_issuer(
        FakeCa(faults=[lambda _: httpx.Response(200, content=b" " * 2_000_000)]), tmp_path
    ) as issuer:
        with pytest.raises(IssuerUnavailable, match="more than 1048576 bytes"):
            await issuer.check_account()


async def test_a_page_that_is_no_directory_points_at_the_setting(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with open_test_issuer(FakeCa(faults=[lambda _: httpx.Response(200, json={"hello": 1})]), tmp_path) as issuer:
        with pytest.raises(AcmeDirectoryUnavailable, match="ca_dir_url"):
            await issuer.check_account()


async def test_a_ca_gets_no_private_key(tmp_path: Path, autojump_clock: MockClock) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    sent = list[bytes]()
    async with open_test_issuer(FakeCa(always=lambda request: sent.append(request.content)), tmp_path) as issuer:
        await issue(issuer, make_request(key=key))
    payloads = [decode_b64jose(json.loads(body)["payload"]) for body in sent if body]
    (csr,) = [decode_b64jose(json.loads(payload)["csr"]) for payload in payloads if b'"csr"' in payload]
    numbers = key.private_numbers()
    assert numbers.public_numbers.x.to_bytes(32, "big") in csr
    for content in (csr, *payloads):
        assert numbers.private_value.to_bytes(32, "big") not in content
        assert b"PRIVATE" not in content


async def test_a_certificate_for_another_key_is_not_taken(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with open_test_issuer(FakeCa(foreign_key=True), tmp_path) as issuer:
        with pytest.raises(IssuanceFailed, match="for a different key"):
            await issue(issuer)


async def test_renewal_returning_old_certificate_is_retried_once(tmp_path: Path, autojump_clock: MockClock) -> None:
    ca = FakeCa()
    key = ec.generate_private_key(ec.SECP256R1())
    async with open_test_issuer(ca, tmp_path) as issuer:
        old = (await issue(issuer, make_request(key=key))).chain
        renewal = make_request(key=key, replaces=split_chain(old)[0])
        stale = {f"/certificate/{number}": httpx.Response(200, text=old) for number in (2, 4, 5)}
        ca.always = lambda request: stale.get(request.url.path)
        assert split_chain((await issue(issuer, renewal)).chain)[0] != renewal.replaces
        with pytest.raises(IssuanceFailed, match="instead of issuing a new certificate"):
            await issue(issuer, renewal)
    assert len(ca.placed) == 5


async def test_a_token_goes_into_the_key_authorization_as_it_came(tmp_path: Path, autojump_clock: MockClock) -> None:
    # Decoding this one and encoding it again gives another last character.
    ca = FakeCa(token="abcdefghijklmnopqrstuvwxyzabcdefghijklmnopq")
    solver = MemorySolver()
    async with open_test_issuer(ca, tmp_path) as issuer:
        await issue(issuer, solver=solver)
    assert solver.seen[0].startswith("abcdefghijklmnopqrstuvwxyzabcdefghijklmnopq.")


async def test_requests_keep_to_the_limit_per_second(tmp_path: Path, autojump_clock: MockClock) -> None:
    ca = FakeCa()
    async with open_test_issuer(ca, tmp_path, overall_request_limit=2, max_orders=50) as issuer:
        start = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(issue, issuer)
    assert trio.current_time() - start >= (len(ca.requests) - 2) / 2 - 0.01


async def test_the_debug_log_has_the_exchange_and_no_secret(tmp_path: Path, autojump_clock: MockClock) -> None:
    ca = FakeCa()
    common = CommonConfig(rootpath_account=tmp_path, http_client_debug=True)
    with capture_logs() as logs:
        async with open_test_issuer(
            ca, tmp_path, common=common, eab=True, kid="k", hmac="c2VjcmV0LXNlY3JldC1zZWNyZXQ"
        ) as issuer:
            await issue(issuer)
    exchanges = [line for line in logs if line["event"] == "ACME request and response"]
    assert len(exchanges) == len(ca.requests)
    assert any(line["url"] == f"{BASE}/newOrder" and line["sent"]["identifiers"] for line in exchanges)
    text = repr(logs)
    assert ca.token not in text
    assert "c2VjcmV0" not in text
    assert "'externalAccountBinding': '***'" in text
    assert "BEGIN" not in text
