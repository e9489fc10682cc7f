"""Tests finding leaf certificates in files of various formats."""

from __future__ import annotations

import base64
from collections.abc import Callable, Sequence

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, pkcs7

from acme_manager.domain.certificates.keys import key_to_pem
from acme_manager.domain.discovery.pem_files import find_leaf_certificates, iter_certificates_in_text
from tests.unit.domain.discovery.samples import CHAIN, KEY, LEAF, make_certificate, pem, scan

DER = LEAF.public_bytes(Encoding.DER)


def armoured(der: bytes, label: str) -> str:
    return f"-----BEGIN {label}-----\n{base64.encodebytes(der).decode()}-----END {label}-----\n"


def indented(text: str, by: str) -> str:
    return "".join(f"{by}{line}\n" for line in text.splitlines())


@pytest.mark.parametrize(
    "content",
    [
        CHAIN.encode(),
        (key_to_pem(KEY) + CHAIN).encode(),
        CHAIN.replace("\n", "\r\n").encode("utf-16"),
        ("Bag Attributes\n  friendlyName: für alle\n" + indented(CHAIN, "  ")).encode("latin-1"),
        ('{"cert": "' + CHAIN.replace("\n", "\\n") + '"}').encode(),
        b"tls.crt: " + base64.b64encode(f"{CHAIN}# für alle".encode("latin-1")),
        indented(CHAIN, "> ").encode(),
        armoured(DER + b"0\0", "TRUSTED CERTIFICATE").encode(),
        DER,
        b"\n" + base64.encodebytes(DER),
        pkcs7.serialize_certificates([LEAF, make_certificate("E7", by="Root", ca=True)], Encoding.DER),
        pkcs7.serialize_certificates([LEAF, make_certificate("E7", by="Root", ca=True)], Encoding.PEM),
    ],
    ids=("chain", "key", "Windows", "pkcs12", "JSON", "Kubernetes", "mail", "trusted", "DER", "bare", "p7b", "PKCS7"),
)
def test_leaf_is_found_without_ca_certificates(content: bytes) -> None:
    assert [leaf.certificate for leaf in find_leaf_certificates(content)] == [LEAF]


def test_negative_serial_number_is_accepted() -> None:
    der = DER.replace(b"\x02\x01\x4d", b"\x02\x01\xcd", 1)
    (leaf,), (in_pem,) = find_leaf_certificates(der), iter_certificates_in_text(armoured(der, "CERTIFICATE"))
    assert leaf.certificate == in_pem
    assert len(find_leaf_certificates(DER.replace(b"\x82\x0fwww", b"\x83\x0fwww"))) == 1, (
        "nor do names of odd kinds make a CA"
    )


@pytest.mark.parametrize(
    "change",
    [
        lambda text: text,
        lambda text: text + "</nmaprun>",
        lambda text: text[: text.index("</host>") + 7] + "<host><addr",  # it was stopped
        lambda text: "\ufeff" + text.replace("\n", "\r\n"),
    ],
)
@pytest.mark.parametrize("old", [False, True])
def test_nmap_output_gives_location_and_program(change: Callable[[str], str], old: bool) -> None:
    (leaf,) = find_leaf_certificates(change(scan(CHAIN, old=old)).encode())
    assert (leaf.certificate, leaf.place, leaf.program) == (LEAF, "10.0.0.4:443", "nginx")


@pytest.mark.parametrize(
    ("original", "replacement", "place", "program"),
    [
        ("10.0.0.4", "2001:db8::4", "[2001:db8::4]:443", "nginx"),
        (' product="nginx"', "", "10.0.0.4:443", "https"),
        ('<service name="https" product="nginx"/>', "", "10.0.0.4:443", ""),
    ],
)
def test_nmap_output_with_ipv6_or_missing_service_details(
    original: str, replacement: str, place: str, program: str
) -> None:
    (leaf,) = find_leaf_certificates(scan(pem(LEAF)).replace(original, replacement).encode())
    assert (leaf.place, leaf.program) == (place, program)


def test_names_that_share_an_address_keep_their_certificates_apart() -> None:
    shop = make_certificate("shop.example.com", "shop.example.com", by="E7")
    hosts = [scan(pem(leaf)).partition("<ports>") for leaf in (LEAF, shop)]
    hostnames = (
        '<hostnames><hostname name="shop.example.com" type="user"/><hostname name="lb1" type="PTR"/></hostnames>'
    )
    both = "".join(hosts[0]) + f"<host>{hostnames}<address addr='10.0.0.4'/><ports>{hosts[1][2]}</nmaprun>"
    assert [(leaf.certificate, leaf.place) for leaf in find_leaf_certificates(both.encode())] == [
        (LEAF, "10.0.0.4:443"),
        (shop, "shop.example.com:443"),
    ]


@pytest.mark.parametrize(
    ("certificates", "expected_count"),
    [
        ([make_certificate("router.example.com", ca=True)], 1),  # as `openssl req -x509` makes it
        # The CAs of a system.
        (
            [make_certificate("Root", ca=True), make_certificate("Root.com", ca=True, signs=True)],
            0,
        ),
        ([LEAF, LEAF, make_certificate("shop.example.com", "shop.example.com", by="E7")], 2),
    ],
)
def test_self_signed_server_certificate_is_not_treated_as_ca(
    certificates: Sequence[x509.Certificate], expected_count: int
) -> None:
    assert len(find_leaf_certificates(pem(*certificates).encode())) == expected_count


@pytest.mark.parametrize("between", ["</nmaprun>\n", "</nmaprun>\nNmap done\n", "<host><addr"])
def test_all_runs_in_one_nmap_file_are_read(between: str) -> None:
    second = scan(pem(LEAF)).replace("10.0.0.4", "10.0.0.5") + "</nmaprun>\ntext after the XML"
    leaves = find_leaf_certificates((scan(pem(LEAF)) + between + second).encode())
    assert [leaf.place for leaf in leaves] == ["10.0.0.4:443", "10.0.0.5:443"]
