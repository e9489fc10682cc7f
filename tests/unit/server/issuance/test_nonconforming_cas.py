"""Tests that no order or certificate is lost at CAs that are slow, have lagging replicas, or violate the RFC."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from email.utils import format_datetime
from pathlib import Path

import httpx
import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs
from trio.testing import MockClock

from acme_manager.common.errors import IssuanceFailed, IssuerUnavailable
from acme_manager.common.ports.issuance import PlacedOrder
from acme_manager.domain.certificates.keys import KeyType, generate_private_key, leaf_matches_csr_key, split_chain
from tests.fakes.clock import elapsed
from tests.unit.server.issuance.ca_quirks import CAS, CaQuirks
from tests.unit.server.issuance.fake_ca import BASE, NOW, FakeCa, problem
from tests.unit.server.issuance.harness import MemorySolver, issue, make_request, open_test_issuer

HTML = httpx.Response(500, html="<html>Sorry</html>")


def respond_with(
    path: str, answer: httpx.Response, times: int = 10**6
) -> Callable[[httpx.Request], httpx.Response | None]:
    """Return a fault that responds to the first `times` requests for a path."""
    left = [times]

    def fault(request: httpx.Request) -> httpx.Response | None:
        if not request.url.path.startswith(path) or not left[0]:
            return None
        left[0] -= 1
        return answer

    return fault


def finalized(ca: FakeCa) -> int:
    return [path for _, path in ca.requests].count("/finalize/1")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "response",
    [
        problem("malformed", 404, detail="Certificate not found"),
        problem("unauthorized", 403),
        httpx.Response(200, html="<html>Sorry</html>"),
        HTML,
    ],
)
async def test_a_broken_alternate_chain_costs_no_certificate(
    autojump_clock: MockClock, response: httpx.Response
) -> None:
    ca = FakeCa()
    request = make_request()
    ca.certificate_headers = {"Link": f'<{BASE}/alternate/1>;rel="alternate"'}
    ca.always = respond_with("/alternate", response)
    async with open_test_issuer(ca, preferred_chain="Another Root") as issuer:
        with capture_logs() as logs, trio.fail_after(20):
            issued = await issue(issuer, request)
    assert leaf_matches_csr_key(issued.chain, request.csr)
    assert issued.url == f"{BASE}/certificate/1"
    assert (len(ca.placed), finalized(ca)) == (1, 1)
    assert any("does not offer the preferred chain" in line["event"] for line in logs)


async def test_an_alternate_chain_may_have_a_relative_url(autojump_clock: MockClock) -> None:
    ca = FakeCa(certificate_headers={"Link": '</certificate/1>;rel="alternate"'})
    async with open_test_issuer(ca, preferred_chain="Another Root") as issuer:
        await issue(issuer)
    assert [path for _, path in ca.requests].count("/certificate/1") == 2


@pytest.mark.parametrize("turn", [lambda blocks: blocks[::-1], lambda blocks: [blocks[0], *blocks[:0:-1]]])
async def test_a_chain_in_another_order_is_put_in_order(
    autojump_clock: MockClock, turn: Callable[[list[str]], list[str]]
) -> None:
    ca = FakeCa(depth=3)
    request = make_request()
    async with open_test_issuer(ca) as issuer:
        straight = (await issue(issuer, request)).chain
        ca.turn = turn
        issued = await issue(issuer, request, resume=PlacedOrder(f"{BASE}/order/1"))
    assert issued.chain == straight
    assert split_chain(straight)[1].count("BEGIN") == 2


async def test_missing_intermediates_and_scts_are_logged_and_counted(autojump_clock: MockClock, tmp_path: Path) -> None:
    key = generate_private_key(KeyType.EC256)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "Fake Root")])
    root = x509.CertificateBuilder(name, name, key.public_key(), 1, NOW, NOW + timedelta(days=90))
    root = root.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
    bundle = tmp_path / "root.pem"
    bundle.write_bytes(root.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM))
    for depth, public, ca_bundle, missing in (
        (1, False, None, ["CN=Fake Root"]),
        (1, False, bundle, []),
        (2, False, None, []),
        (2, True, None, ["Certificate Transparency timestamps (SCTs)"]),
    ):
        registry = CollectorRegistry()
        async with open_test_issuer(
            FakeCa(depth=depth, public=public), registry=registry, ca_bundle=ca_bundle
        ) as issuer:
            with capture_logs() as logs:
                await issue(issuer)
        assert registry.get_sample_value("acme_manager_issuer_incomplete_chains_total", {"issuer": "ca"}) == len(
            missing
        )
        logged = [line["missing"] for line in logs if "missing" in line]
        assert all(part in sentence for part, sentence in zip(missing, logged, strict=True))


@pytest.mark.exhaustive
@pytest.mark.parametrize("path", ["/authz/1", "/challenge/1", "/order/1", "/finalize/1", "/certificate/1"])
@pytest.mark.parametrize(
    "response",
    [
        problem("malformed", 404, detail="not found"),
        httpx.Response(404, html="<html>Not Found</html>"),
        httpx.Response(429, html="<html>Too Many Requests</html>"),
        problem("serverInternal", 500),
    ],
)
async def test_transient_error_is_retried(autojump_clock: MockClock, path: str, response: httpx.Response) -> None:
    ca = FakeCa()
    request = make_request()
    ca.always = respond_with(path, response, times=3)
    async with open_test_issuer(ca) as issuer:
        with trio.fail_after(60):
            issued = await issue(issuer, request)
    assert leaf_matches_csr_key(issued.chain, request.csr)
    assert len(ca.placed) == 1
    assert finalized(ca) == (4 if path == "/finalize/1" else 1)


async def test_a_replica_that_has_not_seen_the_validation_yet_costs_no_order(autojump_clock: MockClock) -> None:
    ca = FakeCa()
    request = make_request()
    ca.always = respond_with("/finalize/1", problem("orderNotReady", 403), times=2)  # dogtagpki/pki pull request 4562
    async with open_test_issuer(ca) as issuer:
        issued = await issue(issuer, request)
    assert leaf_matches_csr_key(issued.chain, request.csr)
    assert (len(ca.placed), finalized(ca)) == (1, 3)


async def test_an_order_is_not_given_up_because_a_replica_does_not_know_it(autojump_clock: MockClock) -> None:
    ca = FakeCa()
    request = make_request()
    placed = list[PlacedOrder]()
    async with open_test_issuer(ca) as issuer:
        await issue(issuer, request, placed=placed)
        ca.always = respond_with("/order/1", problem("malformed", 404), times=2)
        await issue(issuer, request, resume=placed[0])
    assert len(ca.placed) == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "refusal",
    [
        HTML,
        httpx.Response(400, html="<html>Bad Request</html>"),
        problem("malformed", 400, detail="Invalid Nonce"),
        problem("badNonce", 403),
    ],
)
async def test_old_nonces_are_replaced_however_the_ca_refuses_them(
    autojump_clock: MockClock, refusal: httpx.Response
) -> None:
    ca = FakeCa(quirks=CAS["Dogtag"], old_nonce=refusal)
    async with open_test_issuer(ca) as issuer:
        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(issue, issuer)
        await trio.sleep(61)
        start = trio.current_time()
        await issue(issuer)
    assert trio.current_time() - start < 1


async def test_a_ca_that_is_busy_when_asked_for_a_nonce_is_asked_again(autojump_clock: MockClock) -> None:
    ca = FakeCa()
    ca.always = respond_with("/newNonce", httpx.Response(503, headers={"Retry-After": "3"}), times=2)
    async with open_test_issuer(ca) as issuer:
        start = trio.current_time()
        await issue(issuer)
    assert 6 <= trio.current_time() - start < 7


@pytest.mark.exhaustive
@pytest.mark.parametrize("takes", [8.0, 22.0, 7 * 3600.0])
@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"Retry-After": "15"},
        {"Retry-After": "86400"},
        {"Retry-After": "99999999999999999999"},
        {"Retry-After": "-1"},
        {"Retry-After": "soon"},
        {"Retry-After": format_datetime(NOW + timedelta(hours=2), usegmt=True)},
        {"Retry-After": format_datetime(NOW - timedelta(days=2), usegmt=True)},
    ],
)
async def test_slow_ca_is_polled_and_finalized_once(
    autojump_clock: MockClock, takes: float, headers: dict[str, str]
) -> None:
    ca = FakeCa(order_headers=headers)
    request = make_request()
    delays = list[tuple[float, float]]()
    ca.quirks = CaQuirks(validating=8, processing=takes)
    ca.lost = ["/finalize/1"]
    start = trio.current_time()

    async def late(wait: float) -> None:
        delays.append((trio.current_time(), wait))

    async with open_test_issuer(ca) as issuer:
        issued = await issue(issuer, request, late=late)
    assert leaf_matches_csr_key(issued.chain, request.csr)
    assert (len(ca.placed), finalized(ca)) == (1, 1)
    assert trio.current_time() - start <= takes + 3601
    assert bool(delays) == (takes > 30) or (headers and takes > 9)
    assert all(0 < wait <= 3600 for _, wait in delays)
    if delays:
        assert delays[0][0] - (ca._orders["1"]["issued"] - takes) <= 31
    polls = [path for _, path in ca.requests].count("/order/1")
    assert polls <= 100


@pytest.mark.exhaustive
async def test_an_hour_of_errors_ends_polling_but_keeps_the_order(autojump_clock: MockClock) -> None:
    ca = FakeCa(quirks=CaQuirks(processing=10**9))
    placed = list[PlacedOrder]()

    async def late(_wait: float) -> None:
        ca.always = respond_with("/", HTML)

    async with open_test_issuer(ca) as issuer:
        with capture_logs() as logs, pytest.raises(IssuerUnavailable):
            await issue(issuer, late=late, placed=placed)
    assert any("the order stays open" in line["event"] for line in logs)
    assert 3600 < elapsed() < 2 * 3600
    assert len(placed) == 1


MISSING = {"type": "urn:ietf:params:acme:error:dns", "detail": "error looking up TXT records"}


async def test_prematurely_validated_challenge_is_retried(autojump_clock: MockClock) -> None:
    ca = FakeCa(quirks=CAS["step-ca"], failures=[MISSING] * 2)
    solver = MemorySolver()
    async with open_test_issuer(ca) as issuer:
        with capture_logs() as logs:
            await issue(issuer, solver=solver)
    assert elapsed() < 8
    assert ca.answered == 3
    reasons = [line["reason"] for line in logs if "has not validated the name yet" in line["event"]]
    assert len(reasons) == 2
    assert "error looking up TXT records" in reasons[0]


@pytest.mark.parametrize(("kind", "timeout"), [("dns-01", 61), ("http-01", 7)])
async def test_validation_failure_is_blamed_on_the_name(autojump_clock: MockClock, kind: str, timeout: float) -> None:
    ca = FakeCa(quirks=CAS["step-ca"], failures=[MISSING] * 99)
    async with open_test_issuer(ca) as issuer:
        with pytest.raises(IssuanceFailed, match="error looking up TXT records") as caught, trio.fail_after(timeout):
            await issue(issuer, solver=MemorySolver(type=kind))
    assert caught.value.problem is not None
    assert (caught.value.problem.code, caught.value.problem.identifier) == ("dns", "www.example.org")
    assert ca.given_up == ["1"]


async def test_validation_failure_without_reason_is_reported(autojump_clock: MockClock) -> None:
    async with open_test_issuer(FakeCa(failures=[{}])) as issuer:
        with pytest.raises(IssuanceFailed, match=r"www\.example\.org: .* the CA gave no reason"):
            await issue(issuer)


@pytest.mark.parametrize("left", [None, [f"{BASE}/authz/1"]])
async def test_failure_reason_is_found_if_order_omits_failed_authorizations(
    autojump_clock: MockClock, left: list[str] | None
) -> None:
    ca = FakeCa(failed_order_overrides={"authorizations": left})  # OpenBao, builtin/logical/pki/path_acme_order.go
    async with open_test_issuer(ca) as issuer:
        await issue(issuer)
        ca.failures = [MISSING]
        with pytest.raises(IssuanceFailed, match="error looking up TXT records"):
            await issue(issuer)


@pytest.mark.exhaustive
async def test_request_rate_adapts_to_ca_without_failing_orders(autojump_clock: MockClock) -> None:
    ca = FakeCa(quirks=CaQuirks(rate=7))
    async with open_test_issuer(ca, overall_request_limit=0) as issuer:

        async def order() -> None:
            async with issuer.acquire_order_slot():
                await issue(issuer)

        async with trio.open_nursery() as nursery:
            for _ in range(40):
                nursery.start_soon(order)
    assert len(ca.placed) == finalized(ca) * 40 == 40
    assert 280 / 7 < elapsed() < 2 * 280 / 7


async def test_rate_limited_with_status_503_counts_as_unavailable(autojump_clock: MockClock) -> None:
    ca = FakeCa()  # https://community.letsencrypt.org/t/184174
    ca.always = respond_with("/newOrder", problem("rateLimited", 503, {"Retry-After": "600"}, detail="Service busy"))
    async with open_test_issuer(ca) as issuer:
        with pytest.raises(IssuerUnavailable, match="Service busy"):
            await issue(issuer)


@pytest.mark.parametrize("unanswered", ["pending", "", "new"])
async def test_null_members_and_nonstandard_pending_status_are_accepted(
    autojump_clock: MockClock, unanswered: str
) -> None:
    ca = FakeCa(missing=("certificate", "error", "validated", "status"), unanswered=unanswered)
    async with open_test_issuer(ca) as issuer:
        with trio.fail_after(60):
            await issue(issuer)
    assert ca.answered == 1


async def test_empty_challenge_response_is_accepted(autojump_clock: MockClock) -> None:
    ca = FakeCa(quirks=CaQuirks(silent=True, validating=1))
    async with open_test_issuer(ca) as issuer:
        await issue(issuer)
    assert ca.answered == 1


async def test_nonstandard_order_status_is_reported(autojump_clock: MockClock) -> None:
    async with open_test_issuer(FakeCa(order_overrides={"status": "on hold"})) as issuer:
        with pytest.raises(IssuanceFailed, match="the order is in a state that RFC 8555 does not define"):
            await issue(issuer)


async def test_directory_meta_may_be_null(autojump_clock: MockClock) -> None:
    async with open_test_issuer(FakeCa(meta=None)) as issuer:  # type: ignore[arg-type]
        await issuer.check_account()
        await issue(issuer)


async def test_nonce_request_falls_back_to_get_if_head_is_rejected(autojump_clock: MockClock) -> None:
    ca = FakeCa()
    ca.always = lambda request: httpx.Response(404) if request.method == "HEAD" else None
    async with open_test_issuer(ca) as issuer:
        await issue(issuer)
    methods = [method for method, path in ca.requests if path == "/newNonce"]
    assert methods[:2] == ["HEAD", "GET"]
    assert methods.count("HEAD") == 1
