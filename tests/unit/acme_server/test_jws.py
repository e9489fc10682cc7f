from __future__ import annotations

import base64
import json
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from josepy.jwk import JWKEC

from acme_manager.acme_server.jws import check_signature, open_envelope, read_key, text_of, thumbprint
from acme_manager.acme_server.problems import AcmeProblem
from acme_manager.domain.encoding import b64
from acme_manager.domain.keys import KeyType, make_key
from acme_manager.issuance.jws import AccountKey

EC: dict[str, Any] = JWKEC(key=ec.generate_private_key(ec.SECP256R1()).public_key()).to_json()


@pytest.mark.parametrize(
    "jwk",
    [
        {},
        {"kty": "RSA"},
        {"kty": "RSA", "n": 5, "e": "AQAB"},
        {"kty": "RSA", "n": "", "e": ""},
        {"kty": "oct", "k": "AAAA"},
        EC | {"x": None},
        EC | {"x": "AAAA"},
        EC | {"x": EC["y"], "y": EC["x"]},  # not on the curve
        EC | {"crv": "P-384"},
        EC | {"crv": "secp256k1"},
        {"kty": "OKP", "crv": "Ed25519"},
        {"kty": "OKP", "crv": "Ed25519", "x": b64(b"short")},
        {"kty": "OKP", "crv": "X25519", "x": b64(bytes(32))},
        {"kty": ["EC"]},
    ],
)
def test_what_is_no_public_key_is_refused(jwk: Any) -> None:
    with pytest.raises(AcmeProblem):
        read_key(jwk)


def test_a_key_is_the_same_whatever_is_said_about_it() -> None:
    assert read_key(EC) == read_key({**EC, "kid": "mine", "use": "sig", "d": "secret"})


@pytest.mark.parametrize("kind", ["RSA", "EC", "OKP"])
def test_a_key_is_the_same_however_it_is_spelled_and_in_a_csr(kind: str) -> None:
    key: Any = {"RSA": make_key(KeyType.RSA2048), "EC": make_key(KeyType.EC256), "OKP": Ed25519PrivateKey.generate()}[
        kind
    ]
    jwk = dict(AccountKey.of(key).jwk)
    name = "n" if kind == "RSA" else "x"
    stray = b64(b"\0" + base64.urlsafe_b64decode(jwk[name] + "==")) if kind == "RSA" else jwk[name] + "="
    for spelled in (jwk[name] + "=", stray):
        assert read_key({**jwk, name: spelled}) == read_key(jwk)
    assert text_of(key.public_key()) == read_key(jwk)


def test_the_thumbprint_is_that_of_the_rfc() -> None:
    key = AccountKey.of(ec.generate_private_key(ec.SECP256R1()))
    assert thumbprint(read_key(dict(key.jwk))) == key.thumbprint


def test_each_part_of_a_request_is_signed() -> None:
    key = AccountKey.of(ec.generate_private_key(ec.SECP256R1()))
    whole = json.loads(key.sign("https://acme.test/x", b'{"a": 1}', nonce="n"))
    assert check_signature(open_envelope(whole), read_key(dict(key.jwk))) == b'{"a": 1}'
    other = json.loads(key.sign("https://acme.test/y", b'{"a": 2}', nonce="n"))
    for part in ("protected", "payload", "signature"):
        forged = open_envelope({**whole, part: other[part]})
        with pytest.raises(AcmeProblem, match="does not match"):
            check_signature(forged, read_key(dict(key.jwk)))
