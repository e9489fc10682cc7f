"""CRLs (RFC 5280 section 5): fetched from where certificates say, and searched for these."""

from __future__ import annotations

import base64
from collections.abc import Collection, Mapping
from datetime import datetime
from typing import Any

import httpx
import msgspec
import trio
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import load_der_public_key

from acme_manager.config.model import IssuerConfig
from acme_manager.errors import IssuerUnavailable
from acme_manager.issuance.transport import HEADERS, TIMEOUT, tls_context, unreachable
from acme_manager.net.pool import Connections, body_of, new_request, parse_url

LARGEST = 64 * 1024 * 1024
_PATIENCE = 300.0  # seconds for all of it
_LONG_FORM = 0x80


async def fetch_crl(
    url: str, config: IssuerConfig, environ: Mapping[str, str], *, wire: httpx.AsyncBaseTransport | None = None
) -> bytes:
    """Fetch a CRL of an issuer. Over http, too: its signature protects it, and nobody learns anything from the request.

    Redirects are not followed. `wire` replaces the network in tests. Raises IssuerUnavailable, ConfigInvalid.
    """
    where = f"issuer '{config.name}': GET {url}"
    try:
        target = parse_url(url)
    except httpx.InvalidURL as error:
        raise IssuerUnavailable(
            f"{where}: the CRL address in the certificate is not a valid URL: {error}. Report this to the CA's operator"
        ) from error
    if target.scheme not in {"http", "https"} or not target.host or target.userinfo:
        raise IssuerUnavailable(
            f"{where}: the CRL address in the certificate must be an http or https URL without a user name. Report "
            "this to the CA's operator"
        )
    request = new_request("GET", target, HEADERS, b"", {"timeout": TIMEOUT.as_dict()})
    async with wire or Connections(tls_context(config, environ), environ, most=1, idle=0) as opened:
        try:
            with trio.fail_after(_PATIENCE):
                response = await opened.handle_async_request(request)
                body = await body_of(response, LARGEST)
        except httpx.HTTPError as error:
            raise unreachable(config.name, "GET", url, error) from error
        except trio.TooSlowError:
            raise IssuerUnavailable(
                f"{where}: the CRL download took more than {_PATIENCE:g} s; check the network path to that URL"
            ) from None
    if response.status_code != httpx.codes.OK or body is None:
        told = (
            f"the CRL has more than {LARGEST} bytes"
            if body is None
            else (f"the CRL download failed with HTTP status {response.status_code}")
        )
        raise IssuerUnavailable(f"{where}: {told}")
    return body


class Revocation(msgspec.Struct, frozen=True):
    """When a CA has revoked a certificate, and whether because others know its key."""

    at: datetime
    leaked: bool


def revoked_in(crl: bytes, key: bytes, serials: Collection[int], now: datetime) -> Mapping[int, Revocation]:
    """Return which of a CA's certificates its CRL has. `key` is the CA's public one (SPKI).

    It takes a second for each million of entries: run it in a thread. Raises ValueError unless the CRL is valid.
    """
    try:
        if crl.lstrip().startswith(b"-----BEGIN"):  # against RFC 5280, but OpenSSL writes it so
            crl = base64.b64decode(crl.split(b"-----")[2])
        found = x509.load_der_x509_crl(crl)
        _check_signature(found, _signed_part(crl), key)
        if found.next_update_utc is not None and found.next_update_utc <= now:
            raise ValueError(f"the CRL expired on {found.next_update_utc:%Y-%m-%d %H:%M} UTC")
        return {one.serial_number: _read(one) for one in found if one.serial_number in serials}
    except InvalidSignature:
        raise ValueError("the CRL was not signed by the issuer of the certificates") from None
    except (UnsupportedAlgorithm, TypeError) as error:
        raise ValueError(f"the CRL can't be read: {error}") from error


def _read(entry: x509.RevokedCertificate) -> Revocation:
    reasons = [one.value.reason for one in entry.extensions if isinstance(one.value, x509.CRLReason)]
    return Revocation(entry.revocation_date_utc, leaked=x509.ReasonFlags.key_compromise in reasons)


def _check_signature(crl: x509.CertificateRevocationList, signed: bytes, key: bytes) -> None:
    """Raise InvalidSignature, or TypeError for another type of key.

    `crl.is_signature_valid` writes the whole list once more, for seconds in which no other thread runs.
    """
    parameters: Any = crl.signature_algorithm_parameters
    match load_der_public_key(key):
        case rsa.RSAPublicKey() as public:
            public.verify(crl.signature, signed, parameters, crl.signature_hash_algorithm or hashes.SHA256())
        case ec.EllipticCurvePublicKey() as public:
            public.verify(crl.signature, signed, parameters)
        case ed25519.Ed25519PublicKey() as public:
            public.verify(crl.signature, signed)
        case other:
            raise TypeError(f"unsupported key type: {type(other).__name__}")


def _signed_part(crl: bytes) -> bytes:
    """Return the first element within the outer one (RFC 5280 section 5.1)."""
    begin, _ = _content(crl, 0)
    return crl[begin : _content(crl, begin)[1]]


def _content(der: bytes, at: int) -> tuple[int, int]:
    """Return where the content of an element begins and ends (X.690 section 8.1.3)."""
    begin, size = at + 2, der[at + 1]
    if size >= _LONG_FORM:
        begin += size - _LONG_FORM
        size = int.from_bytes(der[at + 2 : begin])
    return begin, begin + size
