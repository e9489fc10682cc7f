"""The built-in private CA: a root, and a succession of intermediates that issue certificates.

The whole CA is one PEM bundle, as Vault's PKI engine imports it: the current root, then earlier roots, then the
intermediates from oldest to newest. Each certificate follows its private key. An offline root has only its certificate
and its CRL. A key at the end of the bundle is waiting for the offline root to certify it.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from datetime import datetime, timedelta

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.domain.crl_location import distribution_point
from acme_manager.domain.keys import (
    SIGNS_CERTIFICATES,
    KeyType,
    PrivateKey,
    common_name,
    key_to_pem,
    make_key,
    read_private_key,
    spki,
)
from acme_manager.domain.pem_files import is_authority
from acme_manager.errors import Conflict, InvalidRequest

SPREAD = timedelta(days=7)
"""How long a new intermediate waits until it signs. By then, hosts have its certificate and its CRL."""
_ROOT = timedelta(days=7300)
_INTERMEDIATE = timedelta(days=1095)
MAX_LEAF_DAYS = 365
# An intermediate is rotated with this much time left, so that it outlives the last certificate that it signs.
_LEFT = timedelta(days=MAX_LEAF_DAYS + 1) + SPREAD
_EARLIER = timedelta(hours=1)  # for clocks that are behind
_AUTHORITY = re.compile(
    r"(?:-----BEGIN (?:EC |RSA )?PRIVATE KEY-----.*?-----END (?:EC |RSA )?PRIVATE KEY-----\s+)?"
    r"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----\n?",
    re.DOTALL,
)
_END = "-----END CERTIFICATE-----\n"
REVOKED = re.compile(r"-----BEGIN X509 CRL-----[^-]*+-----END X509 CRL-----\n?")


def authorities(bundle: str) -> list[str]:
    """Return the PEM text of each root and intermediate, with its key."""
    return _AUTHORITY.findall(bundle)


def with_successor(bundle: str, now: datetime, crl_base_url: str = "") -> str:
    """Return the bundle with a new root or intermediate if one is missing or will be needed soon.

    With `crl_base_url`, a new intermediate names the CRL of its root.
    """
    entries = authorities(bundle)
    if REVOKED.sub("", bundle) and not (entries and "PRIVATE KEY" in entries[0]):
        return bundle
    if not entries or _certificate(entries[0]).not_valid_after_utc - now < _INTERMEDIATE:
        entries.insert(0, _make("root", None, now - _EARLIER, _ROOT))
    later_certificates = map(_certificate, entries[1:])
    # A certificate that is not valid yet was created by a clock that was ahead.
    newest = [certificate for certificate in later_certificates if certificate.not_valid_before_utc <= now][-1:]
    if len(entries) == 1 or (newest and newest[0].not_valid_after_utc - now < _LEFT):
        entries.append(_make("CA", entries[0], now - _EARLIER, _INTERMEDIATE, crl_base_url))
    return "".join(entries)


def with_new_root(bundle: str, now: datetime, crl_base_url: str = "") -> str:
    """Return the bundle with a new root, and an intermediate under that root. Raises Conflict."""
    entries = authorities(bundle)
    if not entries or "PRIVATE KEY" not in entries[0]:
        raise Conflict(
            "the root of this private CA can't be rotated here, because the root key is offline. On this server, run "
            "'acme-manager-server storage ca-request'. On the offline machine, create a new root and sign the request "
            "with it. Then import the result on this server with 'acme-manager-server storage ca-signed FILE'"
        )
    root = _make("root", None, now - _EARLIER, _ROOT)
    intermediate = _make("CA", root, now - _EARLIER, _INTERMEDIATE, crl_base_url)
    certified, end, waiting_key = bundle.rpartition(_END)
    return root + certified + end + intermediate + waiting_key


def newest_root(bundle: str) -> x509.Certificate:
    """Return the root that will sign the next intermediate."""
    return _certificate(authorities(bundle)[0])


def signing(bundle: str, now: datetime, retired_roots: Collection[x509.Certificate] = ()) -> str:
    """Return the intermediate that signs: the newest one whose activation delay has passed, or else the first.

    Intermediates of retired roots don't count, unless there is no other.
    """
    intermediates = [pem for pem in authorities(bundle) if not is_root(pem)]
    retired_names = {root.subject for root in retired_roots}
    candidates = [pem for pem in intermediates if _certificate(pem).issuer not in retired_names] or intermediates
    signer, *successors = [
        pem for pem in candidates if signs_lists(_certificate(pem))
    ] or candidates  # prefer CRL signers
    for successor in successors:
        since = _certificate(successor).not_valid_before_utc
        end = _certificate(signer).not_valid_after_utc
        if since + min(SPREAD, (end - since) / 2) <= now:  # an administrator may have imported it late
            signer = successor
    return signer


def is_root(authority: str) -> bool:
    """Return True if a CA's certificate is self-issued."""
    certificate = _certificate(authority)
    return certificate.issuer == certificate.subject


def signs_lists(one: x509.Certificate) -> bool:
    """Return True if OpenBao can create a CRL with this CA."""
    extension_types = {
        type(extension.value) for extension in one.extensions if getattr(extension.value, "crl_sign", True)
    }
    return extension_types >= {x509.KeyUsage, x509.SubjectKeyIdentifier}


def with_request(bundle: str) -> tuple[str, str]:
    """Return the bundle with a key for the next intermediate, and the PEM CSR for that key.

    A pending key is reused, because the offline root may be signing an earlier copy of the CSR.
    """
    certified, end, pending_key = bundle.rpartition(_END)
    key = _key(pending_key) if "PRIVATE KEY" in pending_key else make_key(KeyType.EC256)
    key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    request = (
        x509.CertificateSigningRequestBuilder(_name("CA", key_id))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(SIGNS_CERTIFICATES, critical=True)
        .add_extension(key_id, critical=False)
        .sign(key, SHA256())
    )
    return certified + end + key_to_pem(key), request.public_bytes(Encoding.PEM).decode()


def with_signed(bundle: str, signed: str) -> str:
    """Return the bundle with the intermediate for the pending key. Raises InvalidRequest.

    `signed` has the intermediate, its root, and the root's CRL. If `signed` has only CRLs, only these are replaced.
    """
    if REVOKED.search(signed) and not REVOKED.sub("", signed).strip():
        return with_lists(bundle, signed)
    pending_key = bundle.rpartition(_END)[2]
    try:
        pending_spki = spki(_key(pending_key))
        cas = [*filter(is_authority, x509.load_pem_x509_certificates(signed.encode()))]
        # Each unpacking raises ValueError unless the expected number of items match.
        [intermediate] = (ca for ca in cas if spki(ca) == pending_spki and signs_lists(ca))
        [root] = (ca for ca in cas if ca.issuer == ca.subject)
        intermediate.verify_directly_issued_by(root)
        crls = map(x509.load_pem_x509_crl, map(str.encode, REVOKED.findall(bundle + signed)))
        [_, *_] = (crl for crl in crls if crl.is_signature_valid(root.public_key()))  # type: ignore[arg-type]
    except (ValueError, TypeError, InvalidSignature) as error:
        expected = (
            "the intermediate certificate for the latest ca-request (a CA certificate with keyUsage keyCertSign and "
            "cRLSign, and a subjectKeyIdentifier)"
        )
        raise InvalidRequest(
            f"the file must contain, in PEM: {expected}, the root certificate, and the root's CRL"
        ) from error
    root_pem, intermediate_pem = (
        certificate.public_bytes(Encoding.PEM).decode() for certificate in (root, intermediate)
    )
    updated = "".join(
        [root_pem, *(pem for pem in authorities(bundle) if pem != root_pem), pending_key, intermediate_pem]
    )
    return with_lists(updated, bundle + signed)


def with_lists(bundle: str, lists: str) -> str:
    """Return the bundle with the last CRL of each offline root. Raises InvalidRequest."""
    latest = list[tuple[x509.Name, bytes | None, str]]()
    try:
        for pem in REVOKED.findall(bundle + lists):
            crl = x509.load_pem_x509_crl(pem.encode())
            key_ids = (getattr(extension.value, "key_identifier", None) for extension in crl.extensions)
            key_id = next(filter(None, key_ids), None)
            # A CRL replaces earlier CRLs of the same issuer, unless both have key IDs and these differ.
            latest = [
                (issuer, earlier_key_id, earlier_pem)
                for issuer, earlier_key_id, earlier_pem in latest
                if issuer != crl.issuer or (earlier_key_id != key_id and earlier_key_id and key_id)
            ]
            latest.append((crl.issuer, key_id, pem))
    except ValueError as error:
        raise InvalidRequest(f"a CRL in the file can't be read: {error}. Export the CRL again in PEM format") from error
    return "".join(pem for _, _, pem in latest) + REVOKED.sub("", bundle)


def _name(kind: str, key: x509.SubjectKeyIdentifier) -> x509.Name:
    return common_name(f"ACME Manager {kind} {key.digest.hex()[:8]}")


def _make(kind: str, parent: str | None, begin: datetime, life: timedelta, crl_base_url: str = "") -> str:
    """Return the key and certificate of a new CA in PEM, signed by `parent` or else self-signed."""
    key = make_key(KeyType.EC256)
    key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    name = _name(kind, key_id)
    signer = key
    issuer = name
    if parent:
        signer = _key(parent)
        issuer = _certificate(parent).subject
    builder = (
        x509.CertificateBuilder(issuer, name, key.public_key(), x509.random_serial_number(), begin, begin + life)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0 if parent else 1), critical=True)
        .add_extension(SIGNS_CERTIFICATES, critical=True)
        .add_extension(key_id, critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False)
    )
    if parent and crl_base_url:
        builder = builder.add_extension(distribution_point(crl_base_url, _certificate(parent)), critical=False)
    certificate = builder.sign(signer, SHA256())
    return key_to_pem(key) + certificate.public_bytes(Encoding.PEM).decode()


def _certificate(authority: str) -> x509.Certificate:
    return x509.load_pem_x509_certificate(authority[authority.index("-----BEGIN CERTIFICATE") :].encode())


def _key(authority: str) -> PrivateKey:
    key = read_private_key(authority)
    assert isinstance(key, PrivateKey)
    return key
