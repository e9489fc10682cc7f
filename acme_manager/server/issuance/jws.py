"""Signs requests to a CA as JWS (RFC 8555 section 6.2) with `acme`, extended by opaque nonces and Ed25519 keys."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from typing import Any

import attrs
import msgspec
from acme import jws, messages
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from josepy import json_util
from josepy.jwa import ES256, ES384, ES512, RS256, JWASignature
from josepy.jwk import JWK, JWKEC, JWKRSA

from acme_manager.domain.certificates.keys import read_private_key
from acme_manager.domain.text.encoding import encode_base64url

_EC_ALGORITHMS = {"secp256r1": ES256, "secp384r1": ES384, "secp521r1": ES512}
_MIN_HMAC_KEY_BYTES = 16


class _Header(jws.Header):
    """A header whose nonce is sent as received. `acme` decodes nonces, which changes those with stray trailing bits."""

    nonce: Any = json_util.field("nonce", omitempty=True)


class _Signature(jws.Signature):
    __slots__ = ("combined",)
    header_cls = _Header
    header: Any = json_util.field("header", omitempty=True, default=_Header(), decoder=_Header.from_json)


class _Jws(jws.JWS):
    __slots__ = ("payload", "signatures")
    signature_cls = _Signature


@JWK.register
class _Ed25519Jwk(JWK):
    """An Ed25519 key (RFC 8037), which josepy lacks."""

    __slots__ = ("key",)
    typ = "OKP"
    required = ("crv", "kty", "x")

    def public_key(self) -> JWK:
        is_private = isinstance(self.key, ed25519.Ed25519PrivateKey)
        return _Ed25519Jwk(key=self.key.public_key()) if is_private else self

    def fields_to_partial_json(self) -> dict[str, Any]:
        return {"crv": "Ed25519", "x": encode_base64url(self.public_key().key.public_bytes_raw())}

    @classmethod
    def fields_from_json(cls, jobj: Mapping[str, Any]) -> Any:
        return {"key": ed25519.Ed25519PublicKey.from_public_bytes(json_util.decode_b64jose(jobj["x"]))}


class _EdDsaAlgorithm(JWASignature):
    kty = _Ed25519Jwk

    def sign(self, key: ed25519.Ed25519PrivateKey, msg: bytes) -> bytes:
        return key.sign(msg)

    def verify(self, key: ed25519.Ed25519PublicKey, msg: bytes, sig: bytes) -> bool:
        try:
            key.verify(sig, msg)
        except InvalidSignature:
            return False
        return True


_EDDSA = JWASignature.register(_EdDsaAlgorithm("EdDSA"))


@attrs.frozen
class AccountKey:
    """An account's private key, ready to sign. Its public key and its thumbprint are computed only once."""

    algorithm: JWASignature
    public_key: JWK = attrs.field(repr=False, eq=False)
    thumbprint: str
    _private_key: JWK = attrs.field(repr=False, eq=False)

    @classmethod
    def from_private_key(cls, key: object) -> AccountKey:
        """Wrap an RSA, ECDSA (P-256, P-384, P-521) or Ed25519 private key. Raises ValueError for other key types."""
        match key:
            case rsa.RSAPrivateKey():
                return cls._from_jwk(JWKRSA(key=key), RS256)
            case ec.EllipticCurvePrivateKey() if key.curve.name in _EC_ALGORITHMS:
                return cls._from_jwk(JWKEC(key=key), _EC_ALGORITHMS[key.curve.name])
            case ed25519.Ed25519PrivateKey():
                return cls._from_jwk(_Ed25519Jwk(key=key), _EDDSA)
        raise ValueError("an account key must be RSA, ECDSA (P-256, P-384 or P-521) or Ed25519")

    @classmethod
    def from_pem(cls, pem: str) -> AccountKey:
        """Read a PKCS#1, PKCS#8 or SEC1 key without a passphrase. Raises ValueError."""
        return cls.from_private_key(read_private_key(pem))

    @classmethod
    def _from_jwk(cls, private_key: JWK, algorithm: JWASignature) -> AccountKey:
        public_key = private_key.public_key()
        return cls(algorithm, public_key, encode_base64url(public_key.thumbprint()), private_key)

    @property
    def jwk(self) -> Mapping[str, Any]:
        """The public key as a JSON object."""
        return self.public_key.to_partial_json()

    def sign_jws(self, url: str, payload: bytes, *, nonce: str = "", kid: str = "") -> bytes:
        """Return a flattened JWS. `kid` is the account's URL; without it, the public key itself is included."""
        opaque_nonce: Any = nonce or None
        signed = _Jws.sign(payload, self._private_key, self.algorithm, opaque_nonce, url, kid or None)
        return msgspec.json.encode(signed.to_partial_json())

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
    directory = messages.Directory({"newAccount": url})
    return messages.ExternalAccountBinding.from_data(key.public_key, kid, encode_base64url(mac_key), directory)
