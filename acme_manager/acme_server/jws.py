"""Signed requests of ACME clients (RFC 8555 section 6.2): flattened JSON, one signature, a key or an account.

Nonces prevent that one is sent again (section 6.5).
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

# For accounts and certificates' own keys: neither `none`, nor a MAC, which could be forged with a public key.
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
    """A request before its signature is checked: its protected header, and the whole."""

    header: Mapping[str, Any]
    whole: Mapping[str, Any]

    def text(self, name: str) -> str:
        """Return a text in the header; empty if it is missing or no text."""
        value = self.header.get(name)
        return value if isinstance(value, str) else ""

    @property
    def signed(self) -> bytes:
        """What its signature is over."""
        return f"{self.whole['protected']}.{self.whole['payload']}".encode()

    @property
    def signature(self) -> bytes:
        """Its signature. Raises AcmeProblem."""
        return decoded(self.whole["signature"], "the signature")

    @property
    def payload(self) -> bytes:
        """What it says. Raises AcmeProblem."""
        return decoded(self.whole["payload"], "the payload")


def open_envelope(whole: object, what: str = "the request") -> SignedMessage:
    """Read a JWS without checking its signature. Raises AcmeProblem."""
    if not isinstance(whole, dict) or not all(isinstance(whole.get(one), str) for one in ("protected", "payload")):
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
    """Read a JWS inside another, which has no nonce of its own (RFC 8555 7.3.4, 7.3.5). Raises AcmeProblem."""
    inner = open_envelope(whole, what)
    if "nonce" in inner.header:
        raise AcmeProblem("malformed", f"the protected header of {what} must have no nonce")
    return inner


def decoded(text: object, what: str) -> bytes:
    """Decode base64url, also with padding. Raises AcmeProblem."""
    if isinstance(text, str) and (found := _BASE64URL.fullmatch(text)):
        try:
            return base64.urlsafe_b64decode(found[1] + "=" * (-len(found[1]) % 4))
        except binascii.Error:
            pass
    raise AcmeProblem("malformed", f"{what} is not base64url (RFC 7515 section 2)")


def read_key(jwk: object, what: str = "'jwk'") -> str:
    """Return the public key in a JWK, as text that is equal for equal keys (RFC 7638 section 3). Raises AcmeProblem.

    Base64 has several spellings of the same bytes, and the libraries accept them.
    """
    if not isinstance(jwk, Mapping):
        raise AcmeProblem("malformed", f"{what} must be a JSON Web Key (JWK) with the public key of the signer")
    members = _MEMBERS.get(str(jwk.get("kty")), ())
    for name in {"e", "n", "x", "y"}.intersection(members):
        if not isinstance(value := jwk.get(name), str) or not _BASE64URL.fullmatch(value):
            raise AcmeProblem("badPublicKey", f"'{name}' of {what} is not base64url (RFC 7515 section 2)")
    return text_of(_imported(_text({name: str(jwk.get(name)).rstrip("=") for name in members})).public_key)


def _text(jwk: Mapping[str, Any]) -> str:
    return json.dumps(jwk, separators=(",", ":"), sort_keys=True)


@lru_cache(maxsize=1024)
def _imported(text: str) -> Any:
    jwk = json.loads(text)
    if _kind(jwk) in _ALGORITHMS:
        kind = _KINDS[jwk["kty"]]
        try:
            key = kind.binding.import_public_key(jwk)
        except (JoseError, ValueError, TypeError, KeyError, OverflowError) as error:
            raise AcmeProblem("badPublicKey", f"the public key can't be read: {error}") from error
        if kind is not RSAKey or key.key_size in _RSA_SIZES:
            return kind(key, key)
    what = (
        f"unsupported account key: use a key for one of {', '.join(ALGORITHMS)}. RSA keys must have {_RSA_SIZES[0]} "
        f"to {_RSA_SIZES[-1]} bits"
    )
    raise AcmeProblem("badPublicKey", what)


def _kind(jwk: Mapping[str, Any]) -> str:
    return str(jwk.get("crv", jwk.get("kty")))


def text_of(key: Any) -> str:
    """Return the key of a certificate or a CSR as `read_key` does; empty for a kind that accounts can't have."""
    for kind in _KINDS.values():
        if kind.binding.check_cryptography_key(key):
            with suppress(KeyError):  # it does not know the curve
                jwk = {"kty": kind.key_type, **kind.binding.export_public_key(key)}
                return _text(jwk) if _kind(jwk) in _ALGORITHMS else ""
    return ""


def thumbprint(key: str) -> str:
    """Return the thumbprint (RFC 7638) of a key that `read_key` has returned: 43 characters of base64url."""
    return b64(hashlib.sha256(key.encode()).digest())


def public_der(key: str) -> bytes:
    """Return a key that `read_key` has returned in DER, as in certificates."""
    der: bytes = _imported(key).as_der(private=False)
    return der


def check_signature(envelope: SignedMessage, key: str) -> bytes:
    """Return the payload if that key has signed it. Raises AcmeProblem."""
    found, name = _imported(key), envelope.text("alg")
    if name not in ALGORITHMS:
        told = f"unsupported JWS algorithm: sign the request with one of {', '.join(ALGORITHMS)}"
        raise AcmeProblem("badSignatureAlgorithm", told, members={"algorithms": list(ALGORITHMS)})
    algorithm, fitting = JWSRegistry.algorithms[name], _ALGORITHMS[_kind(json.loads(key))]
    if name not in fitting or not algorithm.verify(envelope.signed, envelope.signature, found):
        raise AcmeProblem(
            "malformed",
            "the JWS signature does not match the key: check that the client signs with the key of this account",
        )
    return envelope.payload


def check_mac(envelope: SignedMessage, key: bytes, wrong: str) -> bytes:
    """Return the payload of an external account binding if it was made with that key. Raises AcmeProblem."""
    digest = _MACS.get(envelope.text("alg"))
    if digest is None:
        raise AcmeProblem("malformed", f"the external account binding must be signed with one of {', '.join(_MACS)}")
    if not hmac.compare_digest(hmac.digest(key, envelope.signed, digest), envelope.signature):
        raise AcmeProblem("unauthorized", wrong)
    return envelope.payload


NONCE_LIFE = 3600  # seconds
_AHEAD = 60  # seconds that the clock of another node may be ahead
_TAG = 16  # bytes
_HEAD = struct.Struct("!I12s")  # when it was made, in Unix seconds, and random bytes


class Nonces:
    """The nonces that this node has accepted. Any node accepts those of every other, as they are signed.

    Times are in Unix seconds.
    """

    def __init__(self, key: bytes) -> None:
        self._key, self._used, self._used_before, self._turned_at = key, set[str](), set[str](), 0.0

    def make(self, now: float) -> str:
        """Return a new nonce."""
        head = _HEAD.pack(int(now), secrets.token_bytes(12))
        return b64(head + self._tag(head))

    def accept(self, nonce: str, now: float) -> bool:
        """Return whether a nonce is one of ours, fresh, and new to this node."""
        if not self._is_ours(nonce, now):
            return False
        self._turned_at = min(self._turned_at, now)  # the clock was ahead
        if now - self._turned_at > NONCE_LIFE:  # whatever was used before the last turn has expired
            self._used, self._used_before, self._turned_at = set(), self._used, now
        if nonce in self._used or nonce in self._used_before:
            return False
        self._used.add(nonce)
        return True

    def _is_ours(self, nonce: str, now: float) -> bool:
        try:
            data = base64.b64decode(nonce + "=" * (-len(nonce) % 4), altchars=b"-_", validate=True)
            made, _ = _HEAD.unpack(data[:-_TAG])
        except (ValueError, struct.error):
            return False
        fresh = now - NONCE_LIFE < made <= now + _AHEAD
        return fresh and hmac.compare_digest(self._tag(data[:-_TAG]), data[-_TAG:])

    def _tag(self, head: bytes) -> bytes:
        return hmac.digest(self._key, head, "sha256")[:_TAG]
