"""Keys, signing requests and facts about certificates."""

from __future__ import annotations

import base64
import hashlib
import ipaddress
import warnings
from datetime import UTC, datetime, timedelta
from unittest import mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, StoredCertificate
from acme_manager.domain.certificates.issued import IssuedCertificate
from acme_manager.domain.certificates.keys import (
    KeyType,
    PrivateKey,
    compute_ari_certificate_id,
    compute_effective_expiry,
    compute_public_key_pin,
    create_csr,
    csrs_have_same_key,
    encode_public_key_info,
    extract_csr_public_key,
    extract_csr_signed_content,
    find_limiting_issuer_expiry,
    generate_private_key,
    has_wrong_version,
    hash_pem_text,
    key_to_pem,
    leaf_matches_csr_key,
    parse_csr,
    parse_key_type,
    parse_leaf_certificate,
    read_private_key,
    requests_client_auth,
    split_chain,
    validate_csr_names,
)
from acme_manager.domain.certificates.names import parse_identifier, parse_san
from acme_manager.domain.text.sanitize import normalize_pasted_csr

KEY = generate_private_key(KeyType.EC256)
START = datetime(2026, 1, 1, tzinfo=UTC)


def _csr(common_name: str | None = None, *names: x509.GeneralName, key: object = KEY) -> str:
    with warnings.catch_warnings(action="ignore"):  # an empty one is against the rules
        common = x509.NameAttribute(NameOID.COMMON_NAME, common_name or "", _validate=False)
    subject = x509.Name([] if common_name is None else [common])
    builder = x509.CertificateSigningRequestBuilder(subject)
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    algorithm = None if isinstance(key, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey) else hashes.SHA256()
    return base64.b64encode(builder.sign(key, algorithm).public_bytes(Encoding.PEM)).decode()  # type: ignore[arg-type]


def _leaf(
    key: PrivateKey = KEY,
    serial: int = 0x0ABC,
    *names: x509.GeneralName,
    days: int = 90,
    called: str = "a.example",
    extension: x509.ExtensionType | None = None,
) -> str:
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, called)])
    builder = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(serial)
        .not_valid_before(START)
        .not_valid_after(START + timedelta(days=days))
        .add_extension(x509.SubjectAlternativeName(names or [x509.DNSName("a.example")]), critical=False)
    )
    if extension is not None:
        builder = builder.add_extension(extension, critical=False)
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM).decode()


@pytest.mark.parametrize("text", ["rsa2048", "RSA3072", "Rsa4096", "ec256", "EC384"])
def test_key_types_are_read_in_any_case(text: str) -> None:
    assert parse_key_type(text) == text.upper()


@pytest.mark.parametrize(
    ("text", "hint"), [("", "not one of RSA2048"), ("P-256", "not one of"), ("rsa8192", "not one of")]
)
def test_unknown_key_type_error_lists_valid_types(text: str, hint: str) -> None:
    with pytest.raises(InvalidRequest, match=hint) as caught:
        parse_key_type(text)
    assert caught.value.where == "key_type"


@pytest.mark.exhaustive
@pytest.mark.parametrize("key_type", list(KeyType))
def test_generated_key_has_expected_size_and_round_trips_through_pem(key_type: KeyType) -> None:
    key = generate_private_key(key_type)
    assert str(key.key_size) in key_type
    assert load_pem_private_key(key_to_pem(key).encode(), None).public_key() == key.public_key()
    assert key_type.is_slow is isinstance(key, rsa.RSAPrivateKey)
    request = x509.load_der_x509_csr(create_csr(key, parse_san("a.example")))
    assert isinstance(request.signature_hash_algorithm, hashes.SHA384 if key_type == "EC384" else hashes.SHA256)
    assert request.is_signature_valid


def test_created_csr_passes_validation() -> None:
    names = (parse_identifier("www.example.org"), *parse_san("*.example.org, 192.0.2.1, 2001:db8::1"))
    der = create_csr(KEY, names)
    csr = parse_csr(base64.b64encode(x509.load_der_x509_csr(der).public_bytes(Encoding.PEM)).decode())
    validate_csr_names(csr, names)
    assert csr.der == der
    assert csr.common_name == "www.example.org"


def test_a_csr_may_be_der_or_in_utf_16_or_lack_its_first_and_last_line() -> None:
    der = create_csr(KEY, parse_san("a.example"))
    pem = x509.load_der_x509_csr(der).public_bytes(Encoding.PEM).decode()
    bare = pem.splitlines()[1:-1]
    powershell = base64.b64encode(pem.encode("utf-16")).decode()
    assert parse_csr(normalize_pasted_csr(powershell)).der == der
    for sent in (
        base64.b64encode(der).decode(),
        "\r\n".join(bare),
        "\n".join(["", *bare, ""]),
        pem.replace("\n", "\n\n"),
        pem.replace("\n", "\\n"),  # from JSON
        pem.replace("\n", "\\r\\n"),
        pem.replace("\n", "\n> "),  # from a mail
        f'"{pem}"',
        pem[1:],
        pem.replace("-----", "\u2014\u2014-"),  # from a word processor
        pem.replace("-----END", "\n-----END"),
    ):
        assert parse_csr(normalize_pasted_csr(sent)).der == der
        assert parse_csr(normalize_pasted_csr(base64.b64encode(sent.encode()).decode())).der == der
    for file in (pem.strip(), pem.replace("\n", " \r\n"), f"Request:\n{pem}\n\n"):  # stored by earlier releases
        sent = base64.encodebytes(file.encode()).decode()
        assert parse_csr(sent).der == der
        assert normalize_pasted_csr(sent) == sent
    assert normalize_pasted_csr("something else") == "something else"
    assert normalize_pasted_csr(pem) == base64.b64encode(pem.encode()).decode()


def test_the_common_name_is_the_first_domain_that_fits() -> None:
    long = "a" * 53 + ".example.org"  # 65 characters
    for names, common in (
        (f"192.0.2.1,{long},b.example", "b.example"),
        (f"192.0.2.1,{long}", ""),
        (long[1:], long[1:]),
    ):
        der = create_csr(KEY, parse_san(names))
        assert parse_csr(_pem64(der)).common_name == common
        assert x509.load_der_x509_csr(der).extensions[0].critical is not bool(common)  # RFC 5280 section 4.2.1.6
    address = x509.IPAddress(ipaddress.ip_address("192.0.2.1"))
    sent = (_csr(None, address), _csr("192.0.2.1"), _csr("b.example", address))
    assert [parse_csr(csr).has_address_as_common_name for csr in sent] == [False, True, False]


def _pem64(der: bytes) -> str:
    return base64.b64encode(x509.load_der_x509_csr(der).public_bytes(Encoding.PEM)).decode()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("%%%", "invalid 'csr' parameter, bad format: "),
        ("-----BEGIN CERTIFICATE REQUEST-----\nMIIB\n", "END line is missing"),
        (base64.b64encode(b"-----BEGIN CERTIFICATE REQUEST-----\nMIIB\n").decode(), "END line is missing"),
        ("AAAA", "PEM decode did not yield a valid block"),
        (
            base64.b64encode(
                b"-----BEGIN CERTIFICATE REQUEST-----\nAAAA\n-----END CERTIFICATE REQUEST-----\n"
            ).decode(),
            "invalid 'csr' parameter: the text contains an incomplete certificate signing request",
        ),
        (
            _csr("a.example", x509.OtherName(x509.ObjectIdentifier("1.3.6.1.4.1.311.20.2.3"), b"\x0c\x01a")),
            "a Windows user principal name",
        ),
        (_csr(), "neither a common name nor alternative names"),
        (_csr("a b.example"), 'invalid label "a b"'),
        (_csr("a.example", x509.RFC822Name("me@a.example")), "neither a domain nor an IP address"),
        (_csr("a.example", x509.UniformResourceIdentifier("https://a.example")), "neither a domain nor an IP address"),
        (_csr("a.example", key=rsa.generate_private_key(65537, 1024)), "its RSA key has 1024 bits"),
        (_csr("a.example", key=ec.generate_private_key(ec.SECP224R1())), "its curve secp224r1 is not one of"),
        (_csr("a.example", key=ed448.Ed448PrivateKey.generate()), "not one of RSA, ECDSA and Ed25519"),
    ],
)
def test_unusable_csr_is_rejected_with_reason(text: str, message: str) -> None:
    with pytest.raises(InvalidRequest, match=message) as caught:
        parse_csr(text)
    assert caught.value.where == "csr"


def test_a_domain_in_latin_1_is_named_as_the_reason() -> None:
    der = x509.load_pem_x509_csr(base64.b64decode(_csr(None, x509.DNSName("bucher.example")))).public_bytes(
        Encoding.DER
    )
    with pytest.raises(InvalidRequest, match="a non-ASCII domain"):
        parse_csr(_pem64(der.replace(b"bucher", "bücher".encode("latin-1"))))
    with pytest.raises(InvalidRequest, match="IPv4 or IPv6"):
        parse_csr(_pem64(der.replace(b"\x82\x0ebucher", b"\x87\x0ebucher")))


@pytest.mark.exhaustive
def test_a_request_signed_by_another_key_is_refused() -> None:
    der = bytearray(
        x509.load_pem_x509_csr(
            base64.b64decode(_csr("a.example", key=generate_private_key(KeyType.RSA2048)))
        ).public_bytes(Encoding.DER)
    )
    der[-1] ^= 1
    with pytest.raises(InvalidRequest, match="signature"):
        parse_csr(_pem64(bytes(der)))


def test_wrapped_base64_and_other_strong_keys_are_accepted() -> None:
    text = _csr("A.Example", key=ec.generate_private_key(ec.SECP521R1()))
    wrapped = "\r\n".join(text[start : start + 64] for start in range(0, len(text), 64))
    assert parse_csr(wrapped).names == (parse_identifier("a.example"),)
    assert parse_csr(_csr("a.example", key=ed25519.Ed25519PrivateKey.generate())).key == "Ed25519"


def test_sha1_signed_csr_is_rejected() -> None:
    der = """
        MIHgMIGJAgEAMAAwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAARuRiEoHDm100gsZuL3JUtCDwUFVCuwytXfXV6qxSjb7OVhdssoflY3dku3
        uua7HYRXv2DHkYIEeApFI2M8eDsVoCcwJQYJKoZIhvcNAQkOMRgwFjAUBgNVHREEDTALgglhLmV4YW1wbGUwCQYHKoZIzj0EAQNHADBEAiBV
        rK7RuXUEBH4brKINsrVuz2xttGqbn51jnyScQEkwEAIgXRjUoYFp1moC6X6vEyDf7Ig8jT5Ii7I8lGN3BZ8CtdQ="""  # by openssl
    with pytest.raises(InvalidRequest, match="signed with SHA-1 or MD5: use SHA-256"):
        parse_csr(_pem64(base64.b64decode(der)))


@pytest.mark.parametrize(
    ("csr", "requested", "message"),
    [
        (_csr("a.example"), "a.example", ""),
        (_csr("A.EXAMPLE", x509.DNSName("a.example")), "a.example", ""),
        (_csr(None, x509.DNSName("b.example"), x509.DNSName("a.example")), "a.example,b.example", ""),
        (_csr("", x509.IPAddress(ipaddress.ip_address("192.0.2.1"))), "192.0.2.1", ""),
        (
            _csr("b.example", x509.DNSName("a.example")),
            "a.example,b.example",
            r"CSR Common Name should match 'domain' parameter. Domain 'a.example' - Common Name 'b.example'",
        ),
        (
            _csr("a.example", x509.DNSName("c.example")),
            "a.example,b.example",
            r"CSR Domains should match 'SAN' parameter. SAN: \[b.example\] - CSR domains: \[c.example\]",
        ),
        (
            _csr("a.example", x509.DNSName("b.example")),
            "a.example",
            r"CSR domains: \[b.example\]\. The CSR has names that the request lacks: b.example\. Correct 'san'",
        ),
        (
            _csr("a.example"),
            "a.example,b.example",
            r"CSR domains: \[\]\. The request has names that the CSR lacks: b.example\. Correct 'san'",
        ),
        (_csr("bücher.example"), "bücher.example", "with 'xn--bcher-kva.example' instead of 'bücher.example'"),
        (_csr("bücher.example", x509.DNSName("xn--bcher-kva.example")), "bücher.example", ""),
    ],
)
def test_csr_names_must_match_requested_names(csr: str, requested: str, message: str) -> None:
    if not message:
        validate_csr_names(parse_csr(csr), parse_san(requested))
        return
    with pytest.raises(InvalidRequest, match=message):
        validate_csr_names(parse_csr(csr), parse_san(requested))


def test_leaf_facts_use_stored_format() -> None:
    names = x509.DNSName("*.example.org"), x509.IPAddress(ipaddress.ip_address("2001:db8::1")), x509.RFC822Name("a@b")
    facts = parse_leaf_certificate(_leaf(KEY, 0x0ABC, *names))
    assert (facts.encryption, facts.serial) == ("ECDSA-256", "abc")
    assert (facts.not_before, facts.not_after) == (START, START + timedelta(days=90))
    assert [str(name) for name in facts.names] == ["*.example.org", "2001:db8::1"]
    assert parse_leaf_certificate(_leaf(generate_private_key(KeyType.RSA2048))).encryption == "RSA-2048"
    assert parse_leaf_certificate(_leaf(generate_private_key(KeyType.EC384))).encryption == "ECDSA-384"
    with pytest.raises(ValueError, match="Unable to load PEM"):
        parse_leaf_certificate("no certificate")


def test_chain_is_split_after_leaf_and_hashed_as_text() -> None:
    leaf = _leaf()
    other = _leaf(serial=7)
    assert split_chain(leaf + other) == (leaf, other)
    assert split_chain(leaf) == (leaf, "")
    assert parse_leaf_certificate(leaf + other).serial == "abc"
    assert hash_pem_text(leaf) == hashlib.sha256(leaf.encode()).hexdigest()
    with pytest.raises(ValueError, match="not a PEM certificate"):
        split_chain("")


def test_leaf_matches_csr_with_same_key() -> None:
    csr = create_csr(KEY, parse_san("a.example"))
    assert leaf_matches_csr_key(_leaf() + _leaf(generate_private_key(KeyType.EC256)), csr)
    assert not leaf_matches_csr_key(_leaf(generate_private_key(KeyType.EC256)), csr)


def test_public_key_pin_matches_curl_format() -> None:
    assert compute_public_key_pin(b"") == "sha256//47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU="


def test_issue_time_is_current_time_unless_implausible() -> None:
    facts = parse_leaf_certificate(_leaf())
    for hours, uses_now in ((-1, False), (-0.05, True), (71, True), (73, False)):
        now = facts.not_before + timedelta(hours=hours)
        assert facts.estimate_issue_time(now) == (now if uses_now else facts.not_before)


@pytest.mark.parametrize(
    ("expires", "usable", "short"),
    [(120, 90, False), (90, 90, True), (60, 60, True), (10, 90, True), (None, 90, False)],  # days
)
def test_a_certificate_can_be_used_until_its_issuer_expires(expires: int | None, usable: int, short: bool) -> None:
    """Today is the 20th day. An issuer that has expired by then is ignored, and so is what is above it."""
    issuer = _leaf(days=40, called="root") + ("" if expires is None else _leaf(days=expires))
    ends = [START + timedelta(days=days) for days in (usable, expires or 0)]
    assert compute_effective_expiry(_leaf() + issuer, START + timedelta(days=20)) == ends[0]
    assert find_limiting_issuer_expiry(_leaf() + issuer) == (ends[1] if short else None)


def test_ari_certificate_id_consists_of_authority_key_id_and_serial() -> None:
    number = x509.AuthorityKeyIdentifier(b"\x01\x02", None, None)
    assert compute_ari_certificate_id(_leaf(extension=number)) == "AQI.Crw"
    assert compute_ari_certificate_id(_leaf(serial=0x80, extension=number)) == "AQI.AIA"  # the sign needs a byte
    without_key = x509.AuthorityKeyIdentifier(None, [x509.DNSName("a.example")], 1)
    assert compute_ari_certificate_id(_leaf()) == compute_ari_certificate_id(_leaf(extension=without_key)) == ""


@pytest.mark.parametrize(
    ("usages", "expected"),
    [((), False), ((ExtendedKeyUsageOID.SERVER_AUTH,), False), ((ExtendedKeyUsageOID.CLIENT_AUTH,), True)],
)
def test_client_auth_usage_in_csr_is_detected(usages: tuple[x509.ObjectIdentifier, ...], expected: bool) -> None:
    builder = x509.CertificateSigningRequestBuilder(x509.Name([]))
    if usages:
        builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
    csr = builder.sign(KEY, hashes.SHA256()).public_bytes(Encoding.DER)
    assert requests_client_auth(csr) is expected
    assert has_wrong_version(csr) is False


def test_issued_certificate_converts_to_stored_certificate() -> None:
    leaf = _leaf(KEY, 0x0ABC, x509.DNSName("a.example"), x509.DNSName("b.example"))
    record = Certificate(owner="eve", issuer="le", domain="b.example", acme_account="x", acme_replaces="1f")
    stored = StoredCertificate(certificate=record, cert=leaf)
    converted = IssuedCertificate.from_stored_certificate(stored, 3).to_stored_certificate(stored.certificate.id)
    certificate = converted.certificate
    assert (certificate.id, certificate.san, certificate.serial, converted.cert) == (
        stored.certificate.id,
        "a.example",
        "abc",
        leaf,
    )
    assert (certificate.issued_by, certificate.expires[:10]) == ("le", "2026-04-01")
    assert (certificate.acme_account, certificate.acme_replaces) == ("x", "1f")
    named = (
        IssuedCertificate.from_stored_certificate(stored, 3)
        .to_stored_certificate(CertificateId("eve", name="web"))
        .certificate
    )
    assert (named.issuer, named.domain, named.san) == ("le", "a.example", "b.example")


def test_csr_with_wrong_version_from_old_clients_is_accepted() -> None:
    right = create_csr(KEY, parse_san("a.example"))
    malformed = right.replace(b"\x02\x01\0", b"\x02\x01\x02", 1)
    pem = (
        f"-----BEGIN CERTIFICATE REQUEST-----\n{base64.encodebytes(malformed).decode()}-----END CERTIFICATE "
        "REQUEST-----\n"
    )
    csr = parse_csr(base64.b64encode(pem.encode()).decode())
    assert (csr.der, csr.common_name) == (malformed, "a.example")
    assert (has_wrong_version(malformed), has_wrong_version(right)) == (True, False)


def test_csr_key_comparison_ignores_names() -> None:
    first = _csr("a.example")
    second = _csr("b.example")
    other = _csr("a.example", key=generate_private_key(KeyType.EC256))
    assert (csrs_have_same_key(first, second), csrs_have_same_key(first, other)) == (True, False)
    assert extract_csr_public_key(base64.b64decode(first)) == encode_public_key_info(KEY)


def test_a_csr_can_be_for_a_spiffe_id() -> None:
    names = parse_san("a.example, spiffe://a.example/web")
    csr = parse_csr(_pem64(create_csr(KEY, names)))
    validate_csr_names(csr, names)
    alternative_names = (
        x509.load_der_x509_csr(csr.der).extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    )
    assert [type(name) for name in alternative_names] == [x509.DNSName, x509.UniformResourceIdentifier]


def test_re_signed_csr_has_same_signed_content() -> None:
    first = _csr("a.example")
    second = _csr("a.example")
    assert first != second
    assert (
        extract_csr_signed_content(first)
        == extract_csr_signed_content(second)
        != extract_csr_signed_content(_csr("b.example"))
    )
    assert extract_csr_signed_content("") == ""


@pytest.mark.exhaustive
def test_rsa_key_is_validated_only_once() -> None:
    pem = key_to_pem(rsa.generate_private_key(65537, 2048))
    with mock.patch.object(serialization, "load_pem_private_key", wraps=load_pem_private_key) as load:
        assert [key_to_pem(read_private_key(pem)) for _ in range(2)] == [pem, pem]
    assert [call.kwargs["unsafe_skip_rsa_key_validation"] for call in load.call_args_list] == [False, True]


@pytest.mark.exhaustive
def test_damaged_copy_of_a_validated_rsa_key_is_always_rejected() -> None:
    numbers = read_private_key(key_to_pem(generate_private_key(KeyType.RSA2048))).private_numbers()
    damaged = rsa.RSAPrivateNumbers(
        numbers.p, numbers.q, numbers.d + 2, numbers.dmp1, numbers.dmq1, numbers.iqmp, numbers.public_numbers
    )
    pem = key_to_pem(damaged.private_key(unsafe_skip_rsa_key_validation=True))
    for _ in range(2):
        with pytest.raises(ValueError, match="Invalid private key"):
            read_private_key(pem)
