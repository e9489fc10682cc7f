"""Tests cleanup of pasted secrets and detection of private keys that editors, email or shells have mangled."""

from __future__ import annotations

import base64
from collections.abc import Callable

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PrivateFormat

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.keys import KeyType, create_csr, generate_private_key, parse_csr
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.domain.text.sanitize import (
    clean_pasted_secret,
    contains_private_key,
    refuse_private_keys,
    remove_private_keys,
)
from tests.unit.domain.text.samples import DAMAGE, SECRET


@pytest.mark.parametrize("text", DAMAGE.values(), ids=DAMAGE)
def test_pasted_secret_is_stripped_of_surrounding_text(text: str) -> None:
    assert clean_pasted_secret(text) == SECRET


def test_multiple_secrets_are_not_reduced_to_one() -> None:
    assert clean_pasted_secret(f"{SECRET}\n{SECRET}\n") == SECRET + SECRET
    assert clean_pasted_secret("==") == "=="
    assert clean_pasted_secret("bearer") == "bearer"
    assert clean_pasted_secret("a/b=c") == "a/b=c", "a label is at the beginning"


def test_overlong_text_is_unchanged() -> None:
    text = " " + "a" * 5000
    assert clean_pasted_secret(text) == text


UNENCRYPTED = serialization.NoEncryption()
ENCRYPTED = serialization.BestAvailableEncryption(b"secret")
EC = ec.generate_private_key(ec.SECP256R1())
RSA = rsa.generate_private_key(65537, 2048)
ED = ed25519.Ed25519PrivateKey.generate()
KEYS = {
    "PKCS #8, EC": EC.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, UNENCRYPTED),
    "PKCS #8, RSA": RSA.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, UNENCRYPTED),
    "PKCS #8, Ed25519": ED.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, UNENCRYPTED),
    "PKCS #8, encrypted": EC.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, ENCRYPTED),
    "SEC 1": EC.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, UNENCRYPTED),
    "PKCS #1": RSA.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, UNENCRYPTED),
    "PKCS #1, encrypted": RSA.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, ENCRYPTED),
    "OpenSSH": ED.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, UNENCRYPTED),
}
CSR_DER = create_csr(generate_private_key(KeyType.EC256), (parse_identifier("example.com"),))


def pem(der: bytes, label: str) -> str:
    return f"-----BEGIN {label}-----\n{base64.encodebytes(der).decode()}-----END {label}-----\n"


CSR = pem(CSR_DER, "CERTIFICATE REQUEST")


def encoded(text: str, encoding: str = "utf-8") -> str:
    return base64.b64encode(text.encode(encoding)).decode()


def wrapped(text: str, width: int) -> str:
    return "\n".join(text[at : at + width] for at in range(0, len(text), width))


DAMAGED: dict[str, Callable[[str], str]] = {
    "none": lambda text: text,
    "lines of Windows": lambda text: text.replace("\n", "\r\n"),
    "no line breaks": lambda text: text.replace("\n", ""),
    "spaces for line breaks": lambda text: text.replace("\n", " "),
    "escaped line breaks": lambda text: text.replace("\n", "\\n"),
    "narrow lines": lambda text: wrapped(text.replace("\n", ""), 20),
    "dashes of a word processor": lambda text: text.replace("-----", "——-"),
    "no spaces": lambda text: "".join(text.split()),
    "UTF-16 read as UTF-8": lambda text: text.encode("utf-16-le").decode(),
    "base64": encoded,
    "base64 in lines": lambda text: wrapped(encoded(text), 76),
    "base64 with escaped line breaks": lambda text: wrapped(encoded(text), 76).replace("\n", "\\n"),
    "base64 of Latin-1": lambda text: encoded(f"é\n{text}", "latin-1"),
    "base64 of UTF-16": lambda text: encoded(text, "utf-16"),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("damage", DAMAGED)
@pytest.mark.parametrize("kind", KEYS)
def test_private_key_is_detected_and_removed_in_any_encoding(kind: str, damage: str) -> None:
    key = DAMAGED[damage](KEYS[kind].decode())
    for text in (key, f"x{key}", f"env=prod,key={key},team=web", f"{DAMAGED[damage]('ab')}{key}"):
        assert contains_private_key(text)
        assert text != text.lower(), "`sanitize_line` skips a text without capital letters"
        rest = remove_private_keys(text)
        assert not contains_private_key(rest)
        assert len(rest) < 30, rest


def test_a_request_with_a_key_in_any_of_its_texts_is_refused() -> None:
    key = KEYS["SEC 1"].decode()
    for value in (key, ("team=web", key)):
        with pytest.raises(InvalidRequest, match="'labels' parameter: it contains a private key"):
            refuse_private_keys(value, "labels")
    for value in (CSR, ("team=web", "env=prod"), 7, None):
        refuse_private_keys(value, "labels")


@pytest.mark.parametrize("kind", set(KEYS) - {"PKCS #8, encrypted", "PKCS #1, encrypted", "OpenSSH"})
def test_private_key_without_pem_markers_is_detected(kind: str) -> None:
    lines = KEYS[kind].decode().splitlines()[1:-1]
    for text in ("\n".join(lines), "".join(lines), f"key={''.join(lines)}", "\n".join(lines[:1])):
        assert contains_private_key(text)
        assert text != text.lower(), "`sanitize_line` skips a text without capital letters"
        assert len(remove_private_keys(text)) < 10


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", KEYS)
@pytest.mark.parametrize("damage", ["none", "lines of Windows", "base64", "base64 in lines"])
def test_csr_next_to_private_key_is_preserved(kind: str, damage: str) -> None:
    key = KEYS[kind].decode()
    headless = key.partition("-----END")[0]
    for text in (key + CSR, CSR + key, key + CSR + key, f"# mine\n{key}\n{CSR}", headless + CSR):
        rest = remove_private_keys(DAMAGED[damage](text))
        assert not contains_private_key(rest)
        whole = rest if "base64" in damage else encoded(rest)
        assert parse_csr(whole).der == CSR_DER


@pytest.mark.parametrize(
    "text",
    [
        "",
        CSR,
        encoded(CSR),
        pem(CSR_DER, "CERTIFICATE"),
        "private key",
        "begin-private-key.example.com,xn--begin-private-key.example",
        "env=prod,note=rotate the PRIVATE KEY soon",
        "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101",
        "M" * 100,
        "-" * 100,
    ],
)
def test_text_without_private_key_is_unchanged(text: str) -> None:
    assert not contains_private_key(text)
    assert remove_private_keys(text) is text
