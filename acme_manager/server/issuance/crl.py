"""Downloads CRLs (RFC 5280 section 5) from certificates' distribution points, and searches them by serial number."""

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
from cryptography.hazmat import asn1
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import load_der_public_key

from acme_manager.common.config.model import IssuerConfig
from acme_manager.common.errors import IssuerUnavailable
from acme_manager.common.net.transport import ProxyAwareHttpTransport, build_http_request, parse_url, read_response_body
from acme_manager.domain.times import format_utc_time
from acme_manager.server.issuance.transport import (
    CA_HTTP_TIMEOUT,
    CA_REQUEST_HEADERS,
    build_unreachable_error,
    create_ca_tls_context,
)

MAX_CRL_BYTES = 64 * 1024 * 1024
_DOWNLOAD_TIMEOUT_SECONDS = 300.0


async def fetch_crl(
    url: str,
    config: IssuerConfig,
    environ: Mapping[str, str],
    *,
    http_transport: httpx.AsyncBaseTransport | None = None,
) -> bytes:
    """Download an issuer's CRL, without following redirects.

    Plain http is allowed: the CRL is signed, and the request reveals nothing. `http_transport` replaces the network in
    tests. Raises IssuerUnavailable, ConfigInvalid.
    """
    label = f"issuer '{config.name}': GET {url}"
    try:
        target = parse_url(url)
    except httpx.InvalidURL as error:
        raise IssuerUnavailable(
            f"{label}: the CRL address in the certificate is not a valid URL: {error}. Report this to the CA's operator"
        ) from error
    if target.scheme not in {"http", "https"} or not target.host or target.userinfo:
        raise IssuerUnavailable(
            f"{label}: the CRL address in the certificate must be an http or https URL without a user name. Report "
            "this to the CA's operator"
        )
    request = build_http_request("GET", target, CA_REQUEST_HEADERS, b"", {"timeout": CA_HTTP_TIMEOUT.as_dict()})
    async with http_transport or ProxyAwareHttpTransport(
        create_ca_tls_context(config, environ), environ, max_connections=1, idle_timeout=0
    ) as pool:
        try:
            with trio.fail_after(_DOWNLOAD_TIMEOUT_SECONDS):
                response = await pool.handle_async_request(request)
                body = await read_response_body(response, MAX_CRL_BYTES)
        except httpx.HTTPError as error:
            raise build_unreachable_error(config.name, "GET", url, error, is_stored=config.is_stored) from error
        except trio.TooSlowError:
            raise IssuerUnavailable(
                f"{label}: the CRL download took more than {_DOWNLOAD_TIMEOUT_SECONDS:g} s; check the network path to "
                "that URL"
            ) from None
    if response.status_code != httpx.codes.OK or body is None:
        if body is None:
            reason = f"the CRL has more than {MAX_CRL_BYTES} bytes"
        else:
            reason = f"the CRL download failed with HTTP status {response.status_code}"
        raise IssuerUnavailable(f"{label}: {reason}")
    return body


class CrlRevocation(msgspec.Struct, frozen=True):
    """A CRL entry: when the certificate was revoked, and whether the reason was key compromise."""

    at: datetime  # time of revocation
    key_compromised: bool


def find_revoked_serials(
    crl: bytes, ca_public_key: bytes, serials: Collection[int], now: datetime
) -> Mapping[int, CrlRevocation]:
    """Verify a CRL, and return its entries for the given serial numbers. `ca_public_key` is an SPKI.

    Takes a second per million entries, so run it in a thread. Raises ValueError unless the CRL is valid.
    """
    try:
        if crl.lstrip().startswith(b"-----BEGIN"):  # violates RFC 5280, but OpenSSL writes PEM
            crl = base64.b64decode(crl.split(b"-----")[2])
        parsed_crl = x509.load_der_x509_crl(crl)
        _verify_crl_signature(parsed_crl, _extract_tbs_cert_list(crl), ca_public_key)
        if parsed_crl.next_update_utc is not None and parsed_crl.next_update_utc <= now:
            raise ValueError(f"the CRL expired on {format_utc_time(parsed_crl.next_update_utc)}")
        return {entry.serial_number: _parse_crl_entry(entry) for entry in parsed_crl if entry.serial_number in serials}
    except InvalidSignature:
        raise ValueError("the CRL was not signed by the issuer of the certificates") from None
    except (UnsupportedAlgorithm, TypeError) as error:
        raise ValueError(f"the CRL can't be read: {error}") from error


def _parse_crl_entry(entry: x509.RevokedCertificate) -> CrlRevocation:
    reasons = [extension.value.reason for extension in entry.extensions if isinstance(extension.value, x509.CRLReason)]
    return CrlRevocation(entry.revocation_date_utc, key_compromised=x509.ReasonFlags.key_compromise in reasons)


def _verify_crl_signature(crl: x509.CertificateRevocationList, signed_bytes: bytes, ca_public_key: bytes) -> None:
    """Raise InvalidSignature for a wrong signature, or TypeError for a key of the wrong type.

    `crl.is_signature_valid` is avoided: it encodes the whole list again, which blocks all threads for seconds.
    """
    parameters: Any = crl.signature_algorithm_parameters
    match load_der_public_key(ca_public_key):
        case rsa.RSAPublicKey() as public:
            public.verify(crl.signature, signed_bytes, parameters, crl.signature_hash_algorithm or hashes.SHA256())
        case ec.EllipticCurvePublicKey() as public:
            public.verify(crl.signature, signed_bytes, parameters)
        case ed25519.Ed25519PublicKey() as public:
            public.verify(crl.signature, signed_bytes)
        case other:
            raise TypeError(f"unsupported key type: {type(other).__name__}")


@asn1.sequence
class _SignedCrl:
    """The outer sequence of a CRL (RFC 5280 section 5.1), whose parts are not decoded."""

    tbs_cert_list: asn1.TLV
    algorithm: asn1.TLV
    signature: asn1.TLV


def _extract_tbs_cert_list(crl: bytes) -> bytes:
    """Return the signed part of a DER CRL."""
    return asn1.encode_der(asn1.decode_der(_SignedCrl, crl).tbs_cert_list)
