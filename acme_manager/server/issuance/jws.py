"""Signs requests to a CA as JWS (RFC 8555 section 6.2), with josepy's keys and algorithms.

josepy's JWS class is not used for serialisation: it takes four times as long, and it decodes nonces, which changes a
nonce whose base64 has stray bits at its end.
"""

from __future__ import annotations

import base64
import hashlib
import json
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import attrs
import msgspec
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from josepy.jwa import ES256, ES384, ES512, HS256, RS256, JWASignature
from josepy.jwk import JWK, JWKEC, JWKRSA

from acme_manager.domain.certificates.keys import read_private_key
from acme_manager.domain.text.encoding import encode_base64url

_EC_ALGORITHMS = {"secp256r1": ES256, "secp384r1": ES384, "secp521r1": ES512}
_MIN_HMAC_KEY_BYTES = 16


@attrs.frozen
class AccountKey:
    """An account's private key, ready to sign. Its JWK and thumbprint are computed only once."""

    alg: str
    jwk: Mapping[str, Any]
    thumbprint: str
    _signature: Callable[[bytes], bytes] = attrs.field(repr=False, eq=False)

    @classmethod
    def from_private_key(cls, key: object) -> AccountKey:
        """Wrap an RSA, ECDSA (P-256, P-384, P-521) or Ed25519 private key. Raises ValueError for other key types."""
        match key:
            case rsa.RSAPrivateKey():
                return cls._from_josepy_jwk(JWKRSA(key=key), RS256, key)
            case ec.EllipticCurvePrivateKey() if key.curve.name in _EC_ALGORITHMS:
                return cls._from_josepy_jwk(JWKEC(key=key), _EC_ALGORITHMS[key.curve.name], key)
            case ed25519.Ed25519PrivateKey():
                raw = key.public_key().public_bytes(serialization.Encoding.Raw, serialization.PublicFormat.Raw)
                # RFC 8037; josepy does not support these keys.
                jwk = {
                    "crv": "Ed25519",
                    "kty": "OKP",
                    "x": encode_base64url(raw),
                }
                return cls("EdDSA", jwk, _compute_jwk_thumbprint(jwk), key.sign)
        raise ValueError("an account key must be RSA, ECDSA (P-256, P-384 or P-521) or Ed25519")

    @classmethod
    def from_pem(cls, pem: str) -> AccountKey:
        """Read a PKCS#1, PKCS#8 or SEC1 key without a passphrase. Raises ValueError."""
        return cls.from_private_key(read_private_key(pem))

    @classmethod
    def _from_josepy_jwk(cls, jwk: JWK, algorithm: JWASignature, key: PrivateKeyTypes) -> AccountKey:
        # Signing with the key inside the JWK takes twice as long, because josepy wraps that key.
        return cls(
            algorithm.name, jwk.public_key().to_json(), encode_base64url(jwk.thumbprint()), partial(algorithm.sign, key)
        )

    def sign_jws(self, url: str, payload: bytes, *, nonce: str = "", kid: str = "") -> bytes:
        """Return a flattened JWS. `kid` is the account's URL; without it, the public key itself is included."""
        protected: dict[str, Any] = {"alg": self.alg, "url": url}
        if nonce:
            protected["nonce"] = nonce
        protected |= {"kid": kid} if kid else {"jwk": self.jwk}
        return _build_flattened_jws(protected, payload, self._signature)

    def compute_key_authorization(self, token: str) -> str:
        """Return the key authorization of a challenge (RFC 8555 section 8.1)."""
        return f"{token}.{self.thumbprint}"


class CaAccount(msgspec.Struct, frozen=True):
    """An ACME account at a CA: its key, and its URL, which is the `kid` of signed requests.

    Without a URL, requests contain the public key itself.
    """

    key: AccountKey
    url: str = ""


def build_external_account_binding(key: AccountKey, url: str, kid: str, hmac_key: str) -> Any:
    """Return the `externalAccountBinding` of a new account (RFC 8555 section 7.3.4).

    `hmac_key` is base64url without padding, as in the configuration. Raises ValueError if the key is too short.
    """
    mac_key = base64.urlsafe_b64decode(hmac_key + "=" * (-len(hmac_key) % 4))
    if len(mac_key) < _MIN_HMAC_KEY_BYTES:
        raise ValueError(
            f"the issuer's 'hmac' has {len(mac_key)} bytes, but an EAB key has at least {_MIN_HMAC_KEY_BYTES}; copy "
            "the complete key from the CA"
        )
    protected = {"alg": "HS256", "kid": kid, "url": url}
    return json.loads(
        _build_flattened_jws(protected, msgspec.json.encode(key.jwk), lambda message: HS256.sign(mac_key, message))
    )


def _build_flattened_jws(protected: Mapping[str, Any], payload: bytes, sign: Callable[[bytes], bytes]) -> bytes:
    encoded_header = encode_base64url(msgspec.json.encode(protected))
    encoded_payload = encode_base64url(payload)
    encoded_signature = encode_base64url(sign(f"{encoded_header}.{encoded_payload}".encode()))
    return (
        f'{{"protected":"{encoded_header}","payload":"{encoded_payload}","signature":"{encoded_signature}"}}'.encode()
    )


def _compute_jwk_thumbprint(jwk: Mapping[str, str]) -> str:
    """Return the JWK thumbprint (RFC 7638)."""
    return encode_base64url(hashlib.sha256(json.dumps(jwk, separators=(",", ":"), sort_keys=True).encode()).digest())
