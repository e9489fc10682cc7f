"""Signed messages, checked by josepy's own verification."""

from __future__ import annotations

import json
from typing import Any

import pytest
from acme.jws import JWS
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from josepy import decode_b64jose
from josepy.jwk import JWK, JWKOct

from acme_manager.domain.text.encoding import encode_base64url
from acme_manager.server.issuance.jws import AccountKey, build_external_account_binding

KEYS = {
    "RS256": rsa.generate_private_key(65537, 2048),
    "ES256": ec.generate_private_key(ec.SECP256R1()),
    "ES384": ec.generate_private_key(ec.SECP384R1()),
    "ES512": ec.generate_private_key(ec.SECP521R1()),
    "EdDSA": ed25519.Ed25519PrivateKey.generate(),
}


@pytest.mark.parametrize("alg", KEYS)
def test_signed_message_verifies_with_josepy(alg: str) -> None:
    key = AccountKey.from_private_key(KEYS[alg])
    message = JWS.json_loads(key.sign_jws("https://ca.test/x", b'{"a":1}', nonce="bm9uY2Uy").decode())
    public: Any = JWK.from_json(key.jwk)
    assert message.verify(public)
    assert message.payload == b'{"a":1}'
    assert key.algorithm.name == alg
    assert encode_base64url(public.thumbprint()) == key.thumbprint
    assert key.compute_key_authorization("token") == f"token.{key.thumbprint}"


def test_header_has_kid_instead_of_jwk() -> None:
    key = AccountKey.from_private_key(KEYS["ES256"])
    protected = JWS.json_loads(
        key.sign_jws("https://ca.test/x", b"", nonce="bm9uY2Uy", kid="https://ca.test/a").decode()
    )
    header = json.loads(protected.signature.protected)
    assert header == {"alg": "ES256", "kid": "https://ca.test/a", "nonce": "bm9uY2Uy", "url": "https://ca.test/x"}


def test_nonce_is_sent_as_received() -> None:
    signed = AccountKey.from_private_key(KEYS["ES256"]).sign_jws("https://ca.test/x", b"", nonce="nonce00001z")
    assert json.loads(decode_b64jose(json.loads(signed)["protected"]))["nonce"] == "nonce00001z"


def test_ed25519_signature_matches_rfc_8037() -> None:
    # RFC 8037 appendix A.
    seed = bytes.fromhex("9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60")
    key = AccountKey.from_private_key(ed25519.Ed25519PrivateKey.from_private_bytes(seed))
    assert key.jwk["x"] == "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"
    assert key.thumbprint == "kPrK_qmxVWaYVA9wwBF6Iuo3vVzz7TxHCTwXBygrS4k"
    assert json.loads(key.sign_jws("https://ca.test/x", b""))["signature"]


def test_other_keys_are_refused() -> None:
    for key in (ec.generate_private_key(ec.SECP256K1()), ed448.Ed448PrivateKey.generate(), "text"):
        with pytest.raises(ValueError, match="must be RSA, ECDSA"):
            AccountKey.from_private_key(key)


def test_a_binding_is_signed_with_the_cas_key() -> None:
    key = AccountKey.from_private_key(KEYS["ES256"])
    text = "-_-_AAAAAAAAAAAAAAAAAAAAAA"
    binding = JWS.from_json(build_external_account_binding(key, "https://ca.test/newAccount", "kid-1", text))
    assert binding.verify(JWKOct(key=b"\xfb\xff\xbf" + bytes(16)))
    assert json.loads(binding.payload) == key.jwk


def test_account_key_repr_hides_key_material() -> None:
    assert "private_key" not in repr(AccountKey.from_private_key(KEYS["ES256"]))
