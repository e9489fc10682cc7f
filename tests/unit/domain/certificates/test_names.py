from __future__ import annotations

import pytest

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.names import (
    Identifier,
    IdentifierType,
    clean_pasted_name,
    clean_pasted_names,
    collect_certificate_names,
    domain_to_file_name,
    domain_to_unicode,
    find_unregistered_domain,
    get_registered_domain,
    guess_dns_zone,
    normalize_for_search,
    normalize_name,
    parse_identifier,
    parse_san,
    parse_san_leniently,
    validate_names_share_challenge_type,
)
from acme_manager.domain.limits.sizes import MAX_NAMES_BYTES, MAX_NAMES_PER_CERTIFICATE

DNS = IdentifierType.DNS
IP = IdentifierType.IP


@pytest.mark.parametrize(
    ("name", "counted"),
    [
        ("*.www.example.co.uk", "example.co.uk"),
        ("co.uk", "co.uk"),
        ("192.0.2.1", "192.0.2.1"),
        ("2001:db8::1:0:0:1", "2001:db8::/64"),
    ],
)
def test_registered_domain_groups_names_for_rate_limits(name: str, counted: str) -> None:
    assert get_registered_domain(parse_identifier(name)) == counted


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("example.com", Identifier(DNS, "example.com")),
        ("Example.COM", Identifier(DNS, "example.com")),
        ("*.example.com", Identifier(DNS, "*.example.com")),
        ("_dmarc.example.com", Identifier(DNS, "_dmarc.example.com")),
        ("bücher.example", Identifier(DNS, "xn--bcher-kva.example")),
        ("BÜCHER.example", Identifier(DNS, "xn--bcher-kva.example")),
        (f"{'a' * 63}.bücher.example", Identifier(DNS, f"{'a' * 63}.xn--bcher-kva.example")),
        ("*.straße.example", Identifier(DNS, "*.xn--strae-oqa.example")),
        ("❤.ws", Identifier(DNS, "xn--qei.ws")),
        ("*.i❤️.ws", Identifier(DNS, "*.xn--i-7iq.ws")),
        ("a." * 126 + "1", Identifier(DNS, "a." * 126 + "1")),
        ("192.0.2.1", Identifier(IP, "192.0.2.1")),
        ("2001:DB8:0:0::1", Identifier(IP, "2001:db8::1")),
    ],
)
def test_identifier_is_normalized(text: str, expected: Identifier) -> None:
    assert parse_identifier(text) == expected


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "domain is empty"),
        ("example.*.com", 'domain "example.*.com" has a wildcard label in a non-leading position'),
        ("exa mple.com", 'domain "exa mple.com" contains an invalid label "exa mple"'),
        ("example..com", 'domain "example..com" contains an empty label'),
        ("*.", 'domain "*." contains an empty label'),
        ("-a.example.com", 'domain "-a.example.com" contains an invalid label "-a"'),
        (f"{'a' * 64}.com", f'domain "{"a" * 64}.com" has a label longer than 63 characters'),
        (f"{'a.' * 126}com", f'domain "{"a." * 126}com" exceeds maximum length of 253 characters'),
        ("fe80::1%eth0", 'domain "fe80::1%eth0" contains an invalid label'),
        ("a/b.example.com", 'domain "a/b.example.com" contains an invalid label "a/b"'),
        ("a\u2024b..example", "not a valid internationalized name"),
        ("❤a\u2044b.example", "not a valid internationalized name"),
    ],
)
def test_invalid_name_is_rejected_with_stable_message(text: str, reason: str) -> None:
    with pytest.raises(InvalidRequest) as refused:
        parse_identifier(text)
    assert str(refused.value).startswith("invalid 'domain' parameter: ")
    assert reason in str(refused.value)
    assert refused.value.where == "domain"


@pytest.mark.parametrize("text", ["ü" * 250_000, "a" * 1_000_000, "\u200d" * 100_000])
def test_overlong_name_is_rejected_with_short_message(text: str) -> None:
    with pytest.raises(InvalidRequest, match="exceeds maximum length") as refused:
        parse_identifier(text)
    assert len(str(refused.value)) < 1100


@pytest.mark.parametrize(
    ("typed", "name"),
    [
        ("https://www.example.com/path?a=b#c", "www.example.com"),
        ("HTTPS://user:pw@WWW.example.com:8443", "www.example.com"),
        ("ldaps://[2001:db8::1]:636/", "2001:db8::1"),
        ("[2001:DB8::1]", "2001:db8::1"),
        ("[::1]", "::1"),
        ("\t www.example.com\u00a0\r\n", "www.example.com"),
        ("www.example.com.", "www.example.com"),
        ("bücher.example。", "xn--bcher-kva.example"),
        ("„*.Example.com.“", "*.example.com"),
        ("\ufeff'www.example.com'", "www.example.com"),
        ("<https://www.example.com/>", "www.example.com"),
        ("DNS:www.example.com", "www.example.com"),
        ("https://dns:8443/", "dns"),
        ("https://dns-server:8443/", "dns-server"),
    ],
)
def test_pasted_name_is_stripped_of_url_parts_and_quotes(typed: str, name: str) -> None:
    assert parse_identifier(clean_pasted_name(typed)).value == name
    with pytest.raises(InvalidRequest):
        parse_identifier(typed if "\ufeff" not in typed else typed[1:])  # not stripped in a CSR


@pytest.mark.parametrize(
    "name",
    ["Example.COM", "*.example.com", "_dmarc.example.com", "*.straße.example", "192.0.2.1", "2001:DB8:0:0::1", "host"],
)
def test_a_valid_name_stays_as_it_was_typed(name: str) -> None:
    assert (clean_pasted_name(name), clean_pasted_names(name)) == (name, name)


def test_names_may_be_separated_in_any_way() -> None:
    typed = "a.example; B.example\r\nc.example\t“d.example” , ,https://e.example/x?y,f.example.;"
    assert clean_pasted_names(typed) == "a.example,B.example,c.example,d.example,e.example,f.example"
    assert (clean_pasted_names(" \n"), clean_pasted_names('a.example, ""')) == ("", "a.example")
    assert clean_pasted_names("1. a.example\n2) *.b.example\r\n * c.example\n- d.example") == (
        "a.example,*.b.example,c.example,d.example"
    )


@pytest.mark.parametrize(
    "pasted",
    [
        "DNS:a.example, DNS:*.b.example, IP Address:192.0.2.1, IP Address:2001:DB8:0:0:0:0:0:1",
        "DNS-Name=a.example\r\nDNS-Name=*.b.example\r\nIP-Adresse=192.0.2.1\r\nIP-Adresse=2001:DB8:0:0:0:0:0:1\r\n",
        "Nom DNS=a.example\r\nNom DNS=*.b.example\r\nAdresse IP=192.0.2.1\r\nAdresse IP=2001:DB8:0:0:0:0:0:1\r\n",
        "DNS Name=a.example\r\nDNS Name=*.b.example\r\nIP Address=192.0.2.1\r\nIP Address=2001:DB8:0:0:0:0:0:1\r\n",
    ],
)
def test_names_may_be_copied_from_a_certificate_as_openssl_and_windows_show_it(pasted: str) -> None:
    assert clean_pasted_names(pasted) == "a.example,*.b.example,192.0.2.1,2001:DB8:0:0:0:0:0:1"


def test_names_beyond_the_limit_are_not_cleaned() -> None:
    assert clean_pasted_names("'a.example'; " * MAX_NAMES_PER_CERTIFICATE) == ",".join(
        ["a.example"] * MAX_NAMES_PER_CERTIFICATE
    )
    assert clean_pasted_names("'a.example'; " * (MAX_NAMES_PER_CERTIFICATE + 1)) == ",".join(
        ["'a.example'"] * (MAX_NAMES_PER_CERTIFICATE + 1)
    )
    assert clean_pasted_names(";" * (MAX_NAMES_BYTES + 1)) == ";" * (MAX_NAMES_BYTES + 1)


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("www.example.com:443", 'leave out ":443"'),
        ("www.example.com/shop", 'leave out "/shop"'),
        ("192.0.2.0/24", 'leave out "/24"'),
        ("bücher.example:443/shop", 'leave out ":443/shop"'),
        ("a.example, b.example", "enter a single domain name"),
        ("info@example.com", "enter a domain name, not an e-mail address"),
        ("shop!.example.com", "only letters, digits, '_' and '-' are allowed, and '-' not at the start or end"),
    ],
)
def test_invalid_name_error_includes_advice(text: str, advice: str) -> None:
    with pytest.raises(InvalidRequest) as refused:
        parse_identifier(clean_pasted_name(text))
    assert str(refused.value).endswith(f": {advice}")


@pytest.mark.parametrize(("name", "stored"), [("BÜCHER.example", "xn--bcher-kva.example"), ("no name", "no name")])
def test_normalize_name_returns_stored_form(name: str, stored: str) -> None:
    assert normalize_name(name) == stored


def test_a_list_of_names_ignores_blanks_and_repeats() -> None:
    assert [name.value for name in parse_san(" b.example, a.example,,b.example")] == ["b.example", "a.example"]


def test_a_wildcard_is_validated_at_its_base() -> None:
    assert parse_identifier("*.example.com").base == "example.com"
    assert parse_identifier("*.example.com").wildcard


def test_file_names_avoid_what_shells_expand() -> None:
    assert domain_to_file_name("*.example.com") == "_.example.com"
    assert domain_to_file_name("2001:db8::1") == "2001-db8--1"


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("*.xn--mller-kva.example", "*.müller.example"),
        ("xn--mller-kva.xn--a-ecp.example", "müller.xn--a-ecp.example"),  # the second is not a valid label
        ("www.example", "www.example"),
    ],
)
def test_valid_punycode_labels_are_decoded(name: str, text: str) -> None:
    assert domain_to_unicode(name) == text


def test_search_text_includes_punycode_and_unicode() -> None:
    assert normalize_for_search("alice/CA/www.Example") == "alice/ca/www.example"
    normalized = normalize_for_search("alice/ca/xn--mnchen-3ya.example")
    assert "xn--mnchen" in normalized
    assert "ca/münchen.example" in normalized
    assert normalize_for_search("xn--99999999999") == "xn--99999999999\nxn--99999999999"


def test_a_spiffe_id_is_a_name_for_issuers_without_challenges() -> None:
    text = "spiffe://example.org/ns/shop"
    name = parse_identifier(clean_pasted_name(f" {text} "))
    assert (name.type, name.value) == (IdentifierType.URI, text)
    with pytest.raises(InvalidRequest, match="vault-pki"):
        validate_names_share_challenge_type([name])
    for invalid in (
        "spiffe://example.org",
        "spiffe://Example.org/a",
        "spiffe://example.org/../a",
        f"{text}/{'a' * 2048}",
    ):
        with pytest.raises(InvalidRequest, match="is not a valid SPIFFE ID"):
            parse_identifier(invalid)


def test_wildcard_and_ip_address_cannot_share_a_certificate() -> None:
    wildcard, address, host = map(parse_identifier, ("*.example.com", "192.0.2.1", "www.example.com"))
    validate_names_share_challenge_type([wildcard, host])
    validate_names_share_challenge_type([address, host])
    with pytest.raises(InvalidRequest, match="request two certificates"):
        validate_names_share_challenge_type([wildcard, host, address])


@pytest.mark.parametrize(
    ("zone", "missing"), [("", "example.co.uk"), ("co.uk", "example.co.uk"), ("example.co.uk", ""), ("corp", "")]
)
def test_domain_is_unregistered_if_its_zone_is_a_public_suffix(zone: str, missing: str) -> None:
    assert find_unregistered_domain("www.example.co.uk", zone) == missing
    assert find_unregistered_domain("me.github.io", "github.io") == ""


def test_the_zone_of_a_name_is_probably_its_registered_domain() -> None:
    assert [guess_dns_zone(name) for name in ("*.www.example.co.uk", "no name")] == ["example.co.uk", "no name"]


@pytest.mark.parametrize("domain", ["A.example", "Bücher.example"])
def test_collect_certificate_names_matches_lenient_parsing(domain: str) -> None:
    assert collect_certificate_names(domain, " b.example,") == parse_san_leniently(f"{domain},b.example")
    assert parse_san_leniently("no name, b.example,") == {"no name", "b.example"}, "a record that another program wrote"
