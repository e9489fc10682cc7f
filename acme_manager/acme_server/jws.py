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

from acme_manager.acme_server.problems import AcmeProblem
from acme_manager.domain.encoding import b64, from_json

# For account keys and certificate keys. Excludes `none`, and MACs, which could be forged with a public key.
_ALGORITHMS = {
    "RSA": ("RS256",),
    "P-256": ("ES256",),
    "P-384": ("ES384",),
    "P-521": ("ES512",),
    "Ed25519": ("EdDSA", "Ed25519"),
}
ALGORITHMS = tuple(chain(*_ALGORITHMS.values()))

_MACS = {"HS256": "sha256", "HS384": "sha384", "HS512": "sha512"}
_RSA_SIZES = range(2048, 4097)
_BASE64URL = re.compile("([A-Za-z0-9_-]*)=*")
_MEMBERS = {"RSA": ("e", "kty", "n"), "EC": ("crv", "kty", "x", "y"), "OKP": ("crv", "kty", "x")}
_KINDS: Mapping[str, Any] = {"RSA": RSAKey, "EC": ECKey, "OKP": OKPKey}


class SignedMessage(msgspec.Struct, frozen=True):
    """A JWS whose signature is not verified yet: its decoded protected header, and the complete JSON object."""

    header: Mapping[str, Any]
    whole: Mapping[str, Any]

    def text(self, name: str) -> str:
        """Return a string from the protected header, or an empty string if it is missing or has another type."""
        value = self.header.get(name)
        return value if isinstance(value, str) else ""

    @property
    def signed(self) -> bytes:
        """The bytes that the signature covers."""
        return f"{self.whole['protected']}.{self.whole['payload']}".encode()

    @property
    def signature(self) -> bytes:
        """The decoded signature. Raises AcmeProblem."""
        return decoded(self.whole["signature"], "the signature")

    @property
    def payload(self) -> bytes:
        """The decoded payload. Raises AcmeProblem."""
        return decoded(self.whole["payload"], "the payload")


def open_envelope(whole: object, what: str = "the request") -> SignedMessage:
    """Parse a JWS without verifying its signature. `label` names the JWS in errors. Raises AcmeProblem."""
    if not isinstance(whole, dict) or not all(isinstance(whole.get(name), str) for name in ("protected", "payload")):
        raise AcmeProblem(
            "malformed", f"{what} is not a JWS in flattened JSON serialization: it must have 'protected' and 'payload'"
        )
    if "signatures" in whole or "header" in whole or not isinstance(whole.get("signature"), str):
        raise AcmeProblem("malformed", f"{what} must have exactly one signature, and no unprotected header")
    header = from_json(decoded(whole["protected"], "the protected header"))
    if not isinstance(header, dict):
        raise AcmeProblem("malformed", f"the protected header of {what} is not a JSON object in base64url")
    if "crit" in header or "b64" in header:
        raise AcmeProblem(
            "malformed",
            f"the protected header of {what} must not have 'crit' or 'b64': these JWS extensions are not supported",
        )
    return SignedMessage(header, whole)


def open_inner(whole: object, what: str) -> SignedMessage:
    """Parse a JWS nested in another, which must have no nonce (RFC 8555 7.3.4, 7.3.5). Raises AcmeProblem."""
    inner = open_envelope(whole, what)
    if "nonce" in inner.header:
        raise AcmeProblem("malformed", f"the protected header of {what} must have no nonce")
    return inner


def decoded(text: object, what: str) -> bytes:
    """Decode base64url, with or without padding. `label` names the value in errors. Raises AcmeProblem."""
    match = _BASE64URL.fullmatch(text) if isinstance(text, str) else None
    if match:
        unpadded = match[1]
        try:
            return base64.urlsafe_b64decode(unpadded + "=" * (-len(unpadded) % 4))
        except binascii.Error:
            pass
    raise AcmeProblem("malformed", f"{what} is not base64url (RFC 7515 section 2)")


def read_key(jwk: object, what: str = "'jwk'") -> str:
    """Return the public key in a JWK as canonical JSON (RFC 7638 section 3). Raises AcmeProblem.

    Equal keys give equal text, although base64 has several spellings of the same bytes, which the libraries accept.
    """
    if not isinstance(jwk, Mapping):
        raise AcmeProblem("malformed", f"{what} must be a JSON Web Key (JWK) with the public key of the signer")
    members = _MEMBERS.get(str(jwk.get("kty")), ())
    for name in {"e", "n", "x", "y"}.intersection(members):
        value = jwk.get(name)
        if not isinstance(value, str) or not _BASE64URL.fullmatch(value):
            raise AcmeProblem("badPublicKey", f"'{name}' of {what} is not base64url (RFC 7515 section 2)")
    public_members = {name: str(jwk.get(name)).rstrip("=") for name in members}
    return text_of(_imported(_text(public_members)).public_key)


def _text(jwk: Mapping[str, Any]) -> str:
    return json.dumps(jwk, separators=(",", ":"), sort_keys=True)


@lru_cache(maxsize=1024)
def _imported(text: str) -> Any:
    jwk = json.loads(text)
    if _kind(jwk) in _ALGORITHMS:
        key_class = _KINDS[jwk["kty"]]
        try:
            key = key_class.binding.import_public_key(jwk)
        except (JoseError, ValueError, TypeError, KeyError, OverflowError) as error:
            raise AcmeProblem("badPublicKey", f"the public key can't be read: {error}") from error
        if key_class is not RSAKey or key.key_size in _RSA_SIZES:
            return key_class(key, key)
    message = (
        f"unsupported account key: use a key for one of {', '.join(ALGORITHMS)}. RSA keys must have {_RSA_SIZES[0]} "
        f"to {_RSA_SIZES[-1]} bits"
    )
    raise AcmeProblem("badPublicKey", message)


def _kind(jwk: Mapping[str, Any]) -> str:
    return str(jwk.get("crv", jwk.get("kty")))


def text_of(key: Any) -> str:
    """Return the key of a certificate or CSR as canonical JWK text; empty for a type that accounts can't use."""
    for key_class in _KINDS.values():
        if key_class.binding.check_cryptography_key(key):
            with suppress(KeyError):  # joserfc does not know the curve
                jwk = {"kty": key_class.key_type, **key_class.binding.export_public_key(key)}
                return _text(jwk) if _kind(jwk) in _ALGORITHMS else ""
    return ""


def thumbprint(key: str) -> str:
    """Return the thumbprint (RFC 7638) of a key from `canonicalize_jwk`: 43 characters of base64url."""
    return b64(hashlib.sha256(key.encode()).digest())


def public_der(key: str) -> bytes:
    """Return a key from `canonicalize_jwk` in DER, as certificates contain it."""
    der: bytes = _imported(key).as_der(private=False)
    return der


def check_signature(envelope: SignedMessage, key: str) -> bytes:
    """Verify that `key` has signed the JWS, and return the payload. Raises AcmeProblem."""
    public_key = _imported(key)
    algorithm_name = envelope.text("alg")
    if algorithm_name not in ALGORITHMS:
        message = f"unsupported JWS algorithm: sign the request with one of {', '.join(ALGORITHMS)}"
        raise AcmeProblem("badSignatureAlgorithm", message, members={"algorithms": list(ALGORITHMS)})
    algorithm = JWSRegistry.algorithms[algorithm_name]
    allowed_algorithms = _ALGORITHMS[_kind(json.loads(key))]
    if algorithm_name not in allowed_algorithms or not algorithm.verify(
        envelope.signed, envelope.signature, public_key
    ):
        raise AcmeProblem(
            "malformed",
            "the JWS signature does not match the key: check that the client signs with the key of this account",
        )
    return envelope.payload


def check_mac(envelope: SignedMessage, key: bytes, wrong: str) -> bytes:
    """Verify the MAC of an external account binding, and return its payload. Raises AcmeProblem."""
    digest = _MACS.get(envelope.text("alg"))
    if digest is None:
        raise AcmeProblem("malformed", f"the external account binding must be signed with one of {', '.join(_MACS)}")
    if not hmac.compare_digest(hmac.digest(key, envelope.signed, digest), envelope.signature):
        raise AcmeProblem("unauthorized", wrong)
    return envelope.payload


NONCE_LIFE = 3600
_AHEAD = 60  # how far another node's clock may be ahead
_TAG = 16
_HEAD = struct.Struct("!I12s")  # creation time in Unix seconds, and random bytes


class Nonces:
    """Issues anti-replay nonces, and remembers the nonces that this node has accepted.

    Nonces are signed, so each node accepts the nonces of all other nodes. Times are in Unix seconds.
    """

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._used = set[str]()
        self._used_before = set[str]()
        self._turned_at = 0.0

    def make(self, now: float) -> str:
        """Return a new nonce."""
        header = _HEAD.pack(int(now), secrets.token_bytes(12))
        return b64(header + self._tag(header))

    def accept(self, nonce: str, now: float) -> bool:
        """Return whether a nonce is authentic, unexpired and new to this node. If so, mark it as used."""
        if not self._is_ours(nonce, now):
            return False
        self._turned_at = min(self._turned_at, now)  # the clock was ahead
        if now - self._turned_at > NONCE_LIFE:  # all nonces used before the last rotation have expired
            self._used_before = self._used
            self._used = set()
            self._turned_at = now
        if nonce in self._used or nonce in self._used_before:
            return False
        self._used.add(nonce)
        return True

    def _is_ours(self, nonce: str, now: float) -> bool:
        try:
            data = base64.b64decode(nonce + "=" * (-len(nonce) % 4), altchars=b"-_", validate=True)
            issued_at, _ = _HEAD.unpack(data[:-_TAG])
        except (ValueError, struct.error):
            return False
        is_fresh = now - NONCE_LIFE < issued_at <= now + _AHEAD
        return is_fresh and hmac.compare_digest(self._tag(data[:-_TAG]), data[-_TAG:])

    def _tag(self, head: bytes) -> bytes:
        return hmac.digest(self._key, head, "sha256")[:_TAG]
