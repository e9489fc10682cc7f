from __future__ import annotations

import base64
import json
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from josepy.jwk import JWKEC

from acme_manager.domain.certificates.keys import KeyType, generate_private_key
from acme_manager.domain.text.encoding import encode_base64url
from acme_manager.server.acme_server.jws import (
    canonicalize_jwk,
    compute_jwk_thumbprint,
    parse_jws,
    public_key_to_canonical_jwk,
    verify_jws_signature,
)
from acme_manager.server.acme_server.problems import AcmeProblem
from acme_manager.server.issuance.jws import AccountKey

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
        {"kty": "OKP", "crv": "Ed25519", "x": encode_base64url(b"short")},
        {"kty": "OKP", "crv": "X25519", "x": encode_base64url(bytes(32))},
        {"kty": ["EC"]},
    ],
)
def test_invalid_jwk_is_rejected(jwk: Any) -> None:
    with pytest.raises(AcmeProblem):
        canonicalize_jwk(jwk)


def test_canonical_jwk_ignores_extra_members() -> None:
    assert canonicalize_jwk(EC) == canonicalize_jwk({**EC, "kid": "mine", "use": "sig", "d": "secret"})


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", ["RSA", "EC", "OKP"])
def test_canonical_jwk_ignores_encoding_and_matches_public_key(kind: str) -> None:
    key: Any = {
        "RSA": generate_private_key(KeyType.RSA2048),
        "EC": generate_private_key(KeyType.EC256),
        "OKP": Ed25519PrivateKey.generate(),
    }[kind]
    jwk = dict(AccountKey.from_private_key(key).jwk)
    name = "n" if kind == "RSA" else "x"
    stray = encode_base64url(b"\0" + base64.urlsafe_b64decode(jwk[name] + "==")) if kind == "RSA" else jwk[name] + "="
    for spelled in (jwk[name] + "=", stray):
        assert canonicalize_jwk({**jwk, name: spelled}) == canonicalize_jwk(jwk)
    assert public_key_to_canonical_jwk(key.public_key()) == canonicalize_jwk(jwk)


def test_the_thumbprint_is_that_of_the_rfc() -> None:
    key = AccountKey.from_private_key(ec.generate_private_key(ec.SECP256R1()))
    assert compute_jwk_thumbprint(canonicalize_jwk(dict(key.jwk))) == key.thumbprint


def test_each_part_of_a_request_is_signed() -> None:
    key = AccountKey.from_private_key(ec.generate_private_key(ec.SECP256R1()))
    whole = json.loads(key.sign_jws("https://acme.test/x", b'{"a": 1}', nonce="n"))
    assert verify_jws_signature(parse_jws(whole), canonicalize_jwk(dict(key.jwk))) == b'{"a": 1}'
    other = json.loads(key.sign_jws("https://acme.test/y", b'{"a": 2}', nonce="n"))
    for part in ("protected", "payload", "signature"):
        forged = parse_jws({**whole, part: other[part]})
        with pytest.raises(AcmeProblem, match="does not match"):
            verify_jws_signature(forged, canonicalize_jwk(dict(key.jwk)))
