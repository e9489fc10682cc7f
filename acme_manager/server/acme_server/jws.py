"""Verifies the signed requests of ACME clients (RFC 8555 section 6.2), and issues anti-replay nonces (section 6.5).

A request is a JWS in flattened JSON serialization, with one signature by a key or an account.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import json
import re
import secrets
import struct
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from itertools import chain
from typing import Any

import msgspec
from joserfc.errors import JoseError
from joserfc.jwk import ECKey, OKPKey, RSAKey
from joserfc.jws import JWSRegistry

from acme_manager.domain.text.encoding import encode_base64url, parse_json_or_none
from acme_manager.server.acme_server.problems import AcmeProblem

# For account keys and certificate keys. Excludes `none`, and MACs, which could be forged with a public key.
_ALGORITHMS_BY_KEY_TYPE = {
    "RSA": ("RS256",),
    "P-256": ("ES256",),
    "P-384": ("ES384",),
    "P-521": ("ES512",),
    "Ed25519": ("EdDSA", "Ed25519"),
}
SUPPORTED_JWS_ALGORITHMS = tuple(chain(*_ALGORITHMS_BY_KEY_TYPE.values()))

_DIGEST_BY_MAC_ALGORITHM = {"HS256": "sha256", "HS384": "sha384", "HS512": "sha512"}
_RSA_KEY_BITS = range(2048, 4097)
_BASE64URL = re.compile("([A-Za-z0-9_-]*)=*")
_REQUIRED_JWK_MEMBERS = {"RSA": ("e", "kty", "n"), "EC": ("crv", "kty", "x", "y"), "OKP": ("crv", "kty", "x")}
_KEY_CLASSES: Mapping[str, Any] = {"RSA": RSAKey, "EC": ECKey, "OKP": OKPKey}


class UnverifiedJws(msgspec.Struct, frozen=True):
    """A JWS whose signature is not verified yet: its decoded protected header, and the complete JSON object."""

    header: Mapping[str, Any]
    document: Mapping[str, Any]

    def get_header_string(self, name: str) -> str:
        """Return a string from the protected header, or an empty string if it is missing or has another type."""
        value = self.header.get(name)
        return value if isinstance(value, str) else ""

    @property
    def signing_input(self) -> bytes:
        """The bytes that the signature covers."""
        return f"{self.document['protected']}.{self.document['payload']}".encode()

    @property
    def signature(self) -> bytes:
        """The decoded signature. Raises AcmeProblem."""
        return decode_base64url(self.document["signature"], "the signature")

    @property
    def payload(self) -> bytes:
        """The decoded payload. Raises AcmeProblem."""
        return decode_base64url(self.document["payload"], "the payload")


def parse_jws(document: object, label: str = "the request") -> UnverifiedJws:
    """Parse a JWS without verifying its signature. `label` names the JWS in errors. Raises AcmeProblem."""
    if not isinstance(document, dict) or not all(
        isinstance(document.get(name), str) for name in ("protected", "payload")
    ):
        raise AcmeProblem(
            "malformed", f"{label} is not a JWS in flattened JSON serialization: it must have 'protected' and 'payload'"
        )
    if "signatures" in document or "header" in document or not isinstance(document.get("signature"), str):
        raise AcmeProblem("malformed", f"{label} must have exactly one signature, and no unprotected header")
    header = parse_json_or_none(decode_base64url(document["protected"], "the protected header"))
    if not isinstance(header, dict):
        raise AcmeProblem("malformed", f"the protected header of {label} is not a JSON object in base64url")
    if "crit" in header or "b64" in header:
        raise AcmeProblem(
            "malformed",
            f"the protected header of {label} must not have 'crit' or 'b64': these JWS extensions are not supported",
        )
    return UnverifiedJws(header, document)


def parse_inner_jws(document: object, label: str) -> UnverifiedJws:
    """Parse a JWS nested in another, which must have no nonce (RFC 8555 7.3.4, 7.3.5). Raises AcmeProblem."""
    inner = parse_jws(document, label)
    if "nonce" in inner.header:
        raise AcmeProblem("malformed", f"the protected header of {label} must have no nonce")
    return inner


def decode_base64url(text: object, label: str) -> bytes:
    """Decode base64url, with or without padding. `label` names the value in errors. Raises AcmeProblem."""
    match = _BASE64URL.fullmatch(text) if isinstance(text, str) else None
    if match:
        unpadded = match[1]
        try:
            return base64.urlsafe_b64decode(unpadded + "=" * (-len(unpadded) % 4))
        except binascii.Error:
            pass
    raise AcmeProblem("malformed", f"{label} is not base64url (RFC 7515 section 2)")


def canonicalize_jwk(jwk: object, label: str = "'jwk'") -> str:
    """Return the public key in a JWK as canonical JSON (RFC 7638 section 3). Raises AcmeProblem.

    Equal keys give equal text, although base64 has several spellings of the same bytes, which the libraries accept.
    """
    if not isinstance(jwk, Mapping):
        raise AcmeProblem("malformed", f"{label} must be a JSON Web Key (JWK) with the public key of the signer")
    members = _REQUIRED_JWK_MEMBERS.get(str(jwk.get("kty")), ())
    for name in {"e", "n", "x", "y"}.intersection(members):
        value = jwk.get(name)
        if not isinstance(value, str) or not _BASE64URL.fullmatch(value):
            raise AcmeProblem("badPublicKey", f"'{name}' of {label} is not base64url (RFC 7515 section 2)")
    public_members = {name: str(jwk.get(name)).rstrip("=") for name in members}
    return public_key_to_canonical_jwk(_import_public_key(_to_canonical_json(public_members)).public_key)


def _to_canonical_json(jwk: Mapping[str, Any]) -> str:
    return json.dumps(jwk, separators=(",", ":"), sort_keys=True)


@lru_cache(maxsize=1024)
def _import_public_key(jwk_json: str) -> Any:
    jwk = json.loads(jwk_json)
    if _get_curve_or_key_type(jwk) in _ALGORITHMS_BY_KEY_TYPE:
        key_class = _KEY_CLASSES[jwk["kty"]]
        try:
            key = key_class.binding.import_public_key(jwk)
        except (JoseError, ValueError, TypeError, KeyError, OverflowError) as error:
            raise AcmeProblem("badPublicKey", f"the public key can't be read: {error}") from error
        if key_class is not RSAKey or key.key_size in _RSA_KEY_BITS:
            return key_class(key, key)
    message = (
        f"unsupported account key: use a key for one of {', '.join(SUPPORTED_JWS_ALGORITHMS)}. RSA keys must have "
        f"{_RSA_KEY_BITS[0]} to {_RSA_KEY_BITS[-1]} bits"
    )
    raise AcmeProblem("badPublicKey", message)


def _get_curve_or_key_type(jwk: Mapping[str, Any]) -> str:
    return str(jwk.get("crv", jwk.get("kty")))


def public_key_to_canonical_jwk(key: Any) -> str:
    """Return the key of a certificate or CSR as canonical JWK text; empty for a type that accounts can't use."""
    for key_class in _KEY_CLASSES.values():
        if key_class.binding.check_cryptography_key(key):
            with suppress(KeyError):  # joserfc does not know the curve
                jwk = {"kty": key_class.key_type, **key_class.binding.export_public_key(key)}
                return _to_canonical_json(jwk) if _get_curve_or_key_type(jwk) in _ALGORITHMS_BY_KEY_TYPE else ""
    return ""


def compute_jwk_thumbprint(key: str) -> str:
    """Return the thumbprint (RFC 7638) of a key from `canonicalize_jwk`: 43 characters of base64url."""
    return encode_base64url(hashlib.sha256(key.encode()).digest())


def jwk_to_der(key: str) -> bytes:
    """Return a key from `canonicalize_jwk` in DER, as certificates contain it."""
    der: bytes = _import_public_key(key).as_der(private=False)
    return der


def verify_jws_signature(jws: UnverifiedJws, key: str) -> bytes:
    """Verify that `key` has signed the JWS, and return the payload. Raises AcmeProblem."""
    public_key = _import_public_key(key)
    algorithm_name = jws.get_header_string("alg")
    if algorithm_name not in SUPPORTED_JWS_ALGORITHMS:
        message = f"unsupported JWS algorithm: sign the request with one of {', '.join(SUPPORTED_JWS_ALGORITHMS)}"
        raise AcmeProblem("badSignatureAlgorithm", message, members={"algorithms": list(SUPPORTED_JWS_ALGORITHMS)})
    algorithm = JWSRegistry.algorithms[algorithm_name]
    allowed_algorithms = _ALGORITHMS_BY_KEY_TYPE[_get_curve_or_key_type(json.loads(key))]
    if algorithm_name not in allowed_algorithms or not algorithm.verify(jws.signing_input, jws.signature, public_key):
        raise AcmeProblem(
            "malformed",
            "the JWS signature does not match the key: check that the client signs with the key of this account",
        )
    return jws.payload


def verify_eab_mac(jws: UnverifiedJws, key: bytes, mismatch_message: str) -> bytes:
    """Verify the MAC of an external account binding, and return its payload. Raises AcmeProblem."""
    digest = _DIGEST_BY_MAC_ALGORITHM.get(jws.get_header_string("alg"))
    if digest is None:
        raise AcmeProblem(
            "malformed",
            f"the external account binding must be signed with one of {', '.join(_DIGEST_BY_MAC_ALGORITHM)}",
        )
    if not hmac.compare_digest(hmac.digest(key, jws.signing_input, digest), jws.signature):
        raise AcmeProblem("unauthorized", mismatch_message)
    return jws.payload


NONCE_LIFETIME_SECONDS = 3600
_MAX_CLOCK_SKEW_SECONDS = 60  # how far another node's clock may be ahead
_NONCE_MAC_BYTES = 16
_NONCE_HEADER = struct.Struct("!I12s")  # creation time in Unix seconds, and random bytes


class ReplayNonceManager:
    """Issues anti-replay nonces, and remembers the nonces that this node has accepted.

    Nonces are signed, so each node accepts the nonces of all other nodes. Times are in Unix seconds.
    """

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._used = set[str]()
        self._previously_used = set[str]()
        self._rotated_at = 0.0

    def issue_nonce(self, unix_now: float) -> str:
        """Return a new nonce."""
        header = _NONCE_HEADER.pack(int(unix_now), secrets.token_bytes(12))
        return encode_base64url(header + self._compute_mac(header))

    def consume_nonce(self, nonce: str, unix_now: float) -> bool:
        """Return whether a nonce is authentic, unexpired and new to this node. If so, mark it as used."""
        if not self._is_authentic_and_fresh(nonce, unix_now):
            return False
        self._rotated_at = min(self._rotated_at, unix_now)  # the clock was ahead
        # All nonces used before the last rotation have expired.
        if unix_now - self._rotated_at > NONCE_LIFETIME_SECONDS:
            self._previously_used = self._used
            self._used = set()
            self._rotated_at = unix_now
        if nonce in self._used or nonce in self._previously_used:
            return False
        self._used.add(nonce)
        return True

    def _is_authentic_and_fresh(self, nonce: str, unix_now: float) -> bool:
        try:
            data = base64.b64decode(nonce + "=" * (-len(nonce) % 4), altchars=b"-_", validate=True)
            issued_at, _ = _NONCE_HEADER.unpack(data[:-_NONCE_MAC_BYTES])
        except (ValueError, struct.error):
            return False
        is_fresh = unix_now - NONCE_LIFETIME_SECONDS < issued_at <= unix_now + _MAX_CLOCK_SKEW_SECONDS
        return is_fresh and hmac.compare_digest(self._compute_mac(data[:-_NONCE_MAC_BYTES]), data[-_NONCE_MAC_BYTES:])

    def _compute_mac(self, header: bytes) -> bytes:
        return hmac.digest(self._key, header, "sha256")[:_NONCE_MAC_BYTES]
