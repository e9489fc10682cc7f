from __future__ import annotations

import pytest

from acme_manager.domain.certificates.names import normalize_for_search
from acme_manager.domain.text.search import matches_search_terms, parse_pasted_serial, parse_search_terms

SERIAL = "7e4daa0012f95c6a8b9d0e1f2a3b4c5d"
FINGERPRINT = "0a97641b8a63d8c5b94f56a1b2c3d4e5f60718293a4b5c6d7e8f90a1b2c3d4e5"
TEXT = normalize_for_search(
    "\n".join(
        (
            "www.example.test",
            "xn--bcher-kva.example",
            "2001:db8::1",
            "*.shop.test",
            "env=b\u00fcro",
            "alice\nacme",
            SERIAL,
            FINGERPRINT,
        )
    )
)


def in_pairs(number: str, between: str) -> str:
    return between.join(number[at : at + 2] for at in range(0, len(number), 2)).upper()


@pytest.mark.parametrize(
    "pasted",
    [
        SERIAL,
        f"'00{SERIAL}",
        f"serial={SERIAL.upper()}",
        f'["{SERIAL}"',
        f"* {in_pairs(SERIAL, '-')}",
        f"Serial Number:\n    {in_pairs(SERIAL, ':')}",
        f"Serial Number: {int(SERIAL, 16)} (0x{SERIAL})",
        f"\ufeff{int(SERIAL, 16)}",
    ],
)
def test_pasted_serial_formats_are_parsed(pasted: str) -> None:
    assert parse_pasted_serial(pasted) == SERIAL


def test_eight_pairs_are_a_serial_number_and_no_address() -> None:
    assert parse_pasted_serial("5F:FF:D7:A5:E5:71:AE:00") == "5fffd7a5e571ae00"


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "pasted",
    [
        SERIAL.upper(),
        f"00{SERIAL}",
        f"0x{SERIAL}",
        f"serial={SERIAL.upper()}",
        in_pairs(SERIAL, ":"),
        in_pairs(SERIAL, " "),
        in_pairs(SERIAL, "-"),
        in_pairs(SERIAL, ":")[:11],
        f"Serial Number: 00:{in_pairs(SERIAL, ':')}",
        f"Serial Number\n {in_pairs(SERIAL, ':')}",
        str(int(SERIAL, 16)),
        f"sha256 Fingerprint={in_pairs(FINGERPRINT, ':')}",
        f"SHA-256\t{in_pairs(FINGERPRINT, ':')}",
        f"\u200e{in_pairs(FINGERPRINT, ' ')}",  # as Windows shows it
        "https://www.example.test/path?q=1",
        "www.example.test:8443",
        "www.example.test/path",
        "www.example.test.",
        "DNS:www.example.test,",
        "subject=O = Example, CN = www.example.test",
        "CN=www.example.test",
        "CN=www.example.test, O=Example, C=DE",
        "subject=/C=DE/O=Example/CN=www.example.test",
        "alice/acme/www.example.test",
        "https://[2001:DB8:0:0::1]:8443/",
        "https://b\u00fccher.example/",
        "https://mail.shop.test/",
        "bu\u0308cher",
        "b\u00dcro www",
        "www.example.test , 2001:db8::1",
    ],
)
def test_pasted_search_terms_match(pasted: str) -> None:
    assert matches_search_terms(parse_search_terms(pasted), TEXT), parse_search_terms(pasted)


@pytest.mark.parametrize(
    "typed",
    [
        "ww2.example.test",
        "https://example.test.evil/",
        f"{SERIAL}0",
        "env=test",
        "bob/acme/www.example.test",
        "10:20",
        "mail.shop.test",
    ],
)
def test_unrelated_search_terms_do_not_match(typed: str) -> None:
    assert not matches_search_terms(parse_search_terms(typed), TEXT), parse_search_terms(typed)
