"""Tests renewal information (ARI, RFC 9773): certificate IDs and parsing of responses."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import httpx
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from structlog.testing import capture_logs
from trio.testing import MockClock

from acme_manager.common.errors import IssuanceFailed, IssuerRateLimited, IssuerUnavailable
from acme_manager.common.ports.issuance import RenewalInfo
from acme_manager.domain.certificates.keys import compute_ari_certificate_id
from acme_manager.server.issuance.documents import UnreadableResponse, parse_renewal_info
from tests.unit.server.issuance.ca_quirks import Answer, CaQuirks, refusal
from tests.unit.server.issuance.fake_ca import FakeCa, problem
from tests.unit.server.issuance.harness import issue, make_request, open_test_issuer

# RFC 9773 appendix A
LEAF = """-----BEGIN CERTIFICATE-----
MIIBQzCB66ADAgECAgUAh2VDITAKBggqhkjOPQQDAjAVMRMwEQYDVQQDEwpFeGFt
cGxlIENBMCIYDzAwMDEwMTAxMDAwMDAwWhgPMDAwMTAxMDEwMDAwMDBaMBYxFDAS
BgNVBAMTC2V4YW1wbGUuY29tMFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEeBZu
7cbpAYNXZLbbh8rNIzuOoqOOtmxA1v7cRm//AwyMwWxyHz4zfwmBhcSrf47NUAFf
qzLQ2PPQxdTXREYEnKMjMCEwHwYDVR0jBBgwFoAUaYhba4dGQEHhs3uEe6CuLN4B
yNQwCgYIKoZIzj0EAwIDRwAwRAIge09+S5TZAlw5tgtiVvuERV6cT4mfutXIlwTb
+FYN/8oCIClDsqBklhB9KAelFiYt9+6FDj3z4KGVelYM5MdsO3pK
-----END CERTIFICATE-----
"""
NAME = "aYhba4dGQEHhs3uEe6CuLN4ByNQ.AIdlQyE"
START = datetime(2025, 1, 2, 4, tzinfo=UTC)
END = datetime(2025, 1, 3, 4, tzinfo=UTC)
RENEWAL_INFO = {
    "suggestedWindow": {"start": "2025-01-02T04:00:00Z", "end": "2025-01-03T04:00:00Z"},
    "explanationURL": "https://acme.example.com/docs/ari",
}


def _leaf(serial: int, extension: x509.ExtensionType | None) -> str:
    key = ec.generate_private_key(ec.SECP256R1())
    now = datetime(2026, 1, 1, tzinfo=UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([]))
        .issuer_name(x509.Name([]))
        .public_key(key.public_key())
        .serial_number(serial)
        .not_valid_before(now)
        .not_valid_after(now + timedelta(days=1))
    )
    if extension:
        builder = builder.add_extension(extension, critical=False)
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM).decode()


def test_certificate_id_matches_rfc_example() -> None:
    assert compute_ari_certificate_id(LEAF) == NAME


@pytest.mark.parametrize(
    ("serial", "name"), [(1, "AQ"), (0x7F, "fw"), (0x80, "AIA"), (0xFF, "AP8"), (0x100, "AQA"), (0x8000, "AIAA")]
)
def test_a_serial_that_would_look_negative_has_a_zero_before_it(serial: int, name: str) -> None:
    assert (
        compute_ari_certificate_id(_leaf(serial, x509.AuthorityKeyIdentifier(b"\xfb\xef", None, None))) == f"--8.{name}"
    )


def test_certificate_without_authority_key_id_has_no_id() -> None:
    by_serial = x509.AuthorityKeyIdentifier(None, [x509.DNSName("ca.test")], 7)
    assert compute_ari_certificate_id(_leaf(1, None)) == compute_ari_certificate_id(_leaf(1, by_serial)) == ""


def test_renewal_info_is_parsed() -> None:
    expected = RenewalInfo(start=START, end=END, explanation="https://acme.example.com/docs/ari", ask_again=21600)
    assert parse_renewal_info(RENEWAL_INFO, 21600) == expected


@pytest.mark.parametrize(
    ("retry_after", "pause"), [(None, 21600), (0, 60), (59, 60), (61, 61), (86400, 86400), (1e9, 86400)]
)
def test_retry_after_is_clamped(retry_after: float | None, pause: float) -> None:
    assert parse_renewal_info(RENEWAL_INFO, retry_after).ask_again == pause


@pytest.mark.parametrize(
    "text", ["2025-01-02T05:00:00+01:00", "2025-01-02T04:00:00.000000000Z", "2025-01-02t04:00:00z"]
)
def test_every_spelling_of_rfc_3339_is_read(text: str) -> None:
    window = {"start": text, "end": "2025-01-03T04:00:00Z"}
    assert parse_renewal_info({"suggestedWindow": window}, None).start == START


@pytest.mark.parametrize("url", ["javascript:alert(1)", "data:text/html,x", 7, None, "https://ca.test/" + "x" * 2000])
def test_an_explanation_that_is_no_link_is_left_out(url: object) -> None:
    assert parse_renewal_info(RENEWAL_INFO | {"explanationURL": url}, None).explanation == ""


@pytest.mark.parametrize(
    ("window", "message"),
    [
        (None, "'suggestedWindow' is not an object"),
        ([], "'suggestedWindow' is not an object"),
        ({"end": "2025-01-03T04:00:00Z"}, r"'suggestedWindow\.start' is not a string"),
        ({"start": "2025-01-02T04:00:00Z", "end": 7}, r"'suggestedWindow\.end' is not a string"),
        ({"start": "soon", "end": "later"}, r"'suggestedWindow\.start' is 'soon', which is not an RFC 3339 time"),
        ({"start": "2025-01-02T04:00:00", "end": "x"}, r"without an offset from UTC"),
        ({"start": "0001-01-01T00:00:00+23:00", "end": "x"}, "is not an RFC 3339 time"),
        ({"start": "2025-01-02T04:00:00Z", "end": "2025-01-02T04:00:00Z"}, "not after its start"),
        ({"start": "2025-01-02T04:00:00Z", "end": "2025-01-01T04:00:00Z"}, "not after its start"),
    ],
)
def test_invalid_window_is_rejected_with_reason(window: object, message: str) -> None:
    with pytest.raises(UnreadableResponse, match=message):
        parse_renewal_info({"suggestedWindow": window}, None)


def _ari_response(status: int = 200, document: Any = RENEWAL_INFO, retry_after: str | None = None) -> httpx.Response:
    headers = {} if retry_after is None else {"Retry-After": retry_after}
    return httpx.Response(status, json=document, headers=headers)


async def test_ari_request_needs_no_signature_or_account(autojump_clock: MockClock) -> None:
    ca = FakeCa(renewal_info=_ari_response(retry_after="3600"))
    async with open_test_issuer(ca) as issuer:
        info = await issuer.fetch_renewal_info(NAME)
    assert info == RenewalInfo(start=START, end=END, explanation=RENEWAL_INFO["explanationURL"], ask_again=3600)  # type: ignore[arg-type]
    assert ca.requests == [("GET", "/dir"), ("GET", f"/renewalInfo/{NAME}")]


async def test_renewal_info_is_none_without_ari_support_or_for_unknown_certificate(
    autojump_clock: MockClock,
) -> None:
    async with open_test_issuer(FakeCa()) as issuer:
        assert await issuer.fetch_renewal_info(NAME) is None
    ca = FakeCa(renewal_info=problem("malformed", 404))
    async with open_test_issuer(ca) as issuer:
        assert await issuer.fetch_renewal_info(NAME) is None
        assert await issuer.fetch_renewal_info(NAME) is None
    assert [path for _, path in ca.requests] == ["/dir", *[f"/renewalInfo/{NAME}"] * 2]


@pytest.mark.parametrize(
    ("response", "error", "retry_after"),
    [
        (_ari_response(document={"suggestedWindow": {}}, retry_after="70"), IssuerUnavailable, 70),
        (_ari_response(document=[]), IssuerUnavailable, 5),
        (_ari_response(503, {}, "3600"), IssuerUnavailable, 3600),
        (problem("rateLimited", 429, {"Retry-After": "3600"}), IssuerRateLimited, 3600),
    ],
)
async def test_failed_ari_request_carries_retry_after(
    autojump_clock: MockClock, response: httpx.Response, error: type[IssuerUnavailable], retry_after: float
) -> None:
    async with open_test_issuer(FakeCa(renewal_info=response)) as issuer:
        with pytest.raises(error) as caught:
            await issuer.fetch_renewal_info(NAME)
    assert caught.value.retry_after == retry_after


async def _issued(ca: FakeCa, **fields: Any) -> Any:
    async with open_test_issuer(ca) as issuer:
        return await issue(issuer, make_request(**fields))


@pytest.mark.exhaustive
async def test_order_includes_replaces_only_if_ca_supports_ari(
    autojump_clock: MockClock,
) -> None:
    with_ari = FakeCa(renewal_info=_ari_response())
    other = FakeCa()
    for ca in (with_ari, other):
        await _issued(ca, replaces=LEAF)
        await _issued(ca, replaces="nonsense")
        await _issued(ca)
    assert [order.get("replaces") for order in with_ari.placed] == [NAME, None, None]
    assert [order.get("replaces") for order in other.placed] == [None] * 3


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("refused", "tries"),
    [
        (refusal("alreadyReplaced", "", 409), 1),
        (refusal("malformed", ""), 1),
        (refusal("unauthorized", "", 403), 1),
        ((403, "<html>Forbidden</html>"), 1),
        (refusal("serverInternal", "", 500), 6),
    ],
)
async def test_an_order_whose_replaces_is_refused_is_placed_once_without_it(
    autojump_clock: MockClock, refused: Answer, tries: int
) -> None:
    ca = FakeCa(renewal_info=_ari_response(), quirks=CaQuirks(canned_responses={"replaces": refused}))
    with capture_logs() as logs:
        await _issued(ca, replaces=LEAF)
    assert [order.get("replaces") for order in ca.placed] == [None]
    assert ca.count("newOrder") == tries + 1
    assert [line["reason"] for line in logs if "ordering again without 'replaces'" in line["event"]]


@pytest.mark.parametrize("code", ["rejectedIdentifier", "rateLimited"])
async def test_an_order_that_is_refused_for_something_else_is_not_placed_again(
    autojump_clock: MockClock, code: str
) -> None:
    ca = FakeCa(renewal_info=_ari_response(), quirks=CaQuirks(canned_responses={"replaces": refusal(code, "no")}))
    with pytest.raises(IssuanceFailed):
        await _issued(ca, replaces=LEAF)
    assert ca.count("newOrder") == 1
