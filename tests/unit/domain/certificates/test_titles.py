from __future__ import annotations

import pytest
from msgspec.structs import replace

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.titles import (
    build_certificate_page_url,
    build_page_url,
    format_certificate_subtitle,
    format_certificate_title,
)

PUNYCODE_NAME = "xn--bcher-kva.example"


@pytest.mark.parametrize(
    ("certificate", "title", "subtitle"),
    [
        (Certificate(domain="www.example"), "www.example", ""),
        (Certificate(domain="www.example", name="web"), "web", "www.example"),
        (Certificate(domain="www.example", name="www.example"), "www.example", ""),
        (Certificate(domain="www.example", name="www.example-a6", acme_account="x"), "www.example", "www.example-a6"),
        (Certificate(domain="www.example", name="api.tls", owner="acme-server"), "www.example", "api.tls"),
        (Certificate(domain="www.example", name="web "), "web\u2423", "www.example"),
        (Certificate(domain=PUNYCODE_NAME), "bücher.example", PUNYCODE_NAME),
        (Certificate(domain=PUNYCODE_NAME, name="books"), "books", f"bücher.example · {PUNYCODE_NAME}"),
        (Certificate(domain=PUNYCODE_NAME, name=PUNYCODE_NAME), PUNYCODE_NAME, "bücher.example"),
        (
            Certificate(domain=PUNYCODE_NAME, name="books", acme_account="x"),
            "bücher.example",
            f"books · {PUNYCODE_NAME}",
        ),
    ],
)
def test_title_is_readable_name_and_subtitle_is_dns_name(certificate: Certificate, title: str, subtitle: str) -> None:
    assert (format_certificate_title(certificate), format_certificate_subtitle(certificate)) == (title, subtitle)


def test_page_url_identifies_certificate_by_name_or_issuer_and_domain() -> None:
    named = Certificate(owner="eve", issuer="le", domain="www.example", name="a b")
    assert build_certificate_page_url(named) == "certificate?owner=eve&name=a+b"
    assert build_certificate_page_url(replace(named, name=""), "change", step=["1", "", "2"], none=None) == (
        "change?owner=eve&issuer=le&domain=www.example&step=1&step=2"
    )
    assert build_page_url("teams", id=None) == "teams"
