"""The CA of the house: a root, and intermediates that sign for it, one after the other.

All of it is one text in PEM, as the PKI engine of Vault imports it: first the root, then those before it, then the
intermediates, the oldest first, and each certificate after its private key. A root whose key is elsewhere has only its
certificate, and the list of what it has revoked. A key at the end waits for that root to certify it.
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
"""How long a new intermediate waits until it signs: by then, hosts know it, and its list of revoked certificates."""
_ROOT = timedelta(days=7300)
_INTERMEDIATE = timedelta(days=1095)
MAX_LEAF_DAYS = 365
# What is left of an intermediate when the next one is made: it outlives the last certificate that it signs.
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
    """Return the root and the intermediates, each with its key."""
    return _AUTHORITY.findall(bundle)


def with_successor(bundle: str, now: datetime, crl_base_url: str = "") -> str:
    """Return the CA with all that it will need soon: everything if there is none, or another root or intermediate.

    With `crl_base_url`, a new intermediate names the CRL of its root.
    """
    found = authorities(bundle)
    if REVOKED.sub("", bundle) and not (found and "PRIVATE KEY" in found[0]):
        return bundle
    if not found or _certificate(found[0]).not_valid_after_utc - now < _INTERMEDIATE:
        found.insert(0, _make("root", None, now - _EARLIER, _ROOT))
    known = map(_certificate, found[1:])
    last = [one for one in known if one.not_valid_before_utc <= now][-1:]  # any later one is of a clock that was ahead
    if len(found) == 1 or (last and last[0].not_valid_after_utc - now < _LEFT):
        found.append(_make("CA", found[0], now - _EARLIER, _INTERMEDIATE, crl_base_url))
    return "".join(found)


def with_new_root(bundle: str, now: datetime, crl_base_url: str = "") -> str:
    """Return the CA with a new root, and an intermediate under that root. Raises Conflict."""
    found = authorities(bundle)
    if not found or "PRIVATE KEY" not in found[0]:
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
    """Return the intermediate that signs: the newest one that has been known for long enough, or else the first.

    Intermediates of retired roots don't count, unless there is no other.
    """
    intermediates = [pem for pem in authorities(bundle) if not is_root(pem)]
    retired_names = {root.subject for root in retired_roots}
    known = [pem for pem in intermediates if _certificate(pem).issuer not in retired_names] or intermediates
    signs, *others = [one for one in known if signs_lists(_certificate(one))] or known  # some are of no use
    for one in others:
        since = _certificate(one).not_valid_before_utc
        end = _certificate(signs).not_valid_after_utc
        if since + min(SPREAD, (end - since) / 2) <= now:  # people may have brought it late
            signs = one
    return signs


def is_root(authority: str) -> bool:
    """Return whether a CA (PEM) vouches only for itself."""
    one = _certificate(authority)
    return one.issuer == one.subject


def signs_lists(one: x509.Certificate) -> bool:
    """Return whether OpenBao can make a CA's list of what was revoked."""
    found = {type(it.value) for it in one.extensions if getattr(it.value, "crl_sign", True)}
    return found >= {x509.KeyUsage, x509.SubjectKeyIdentifier}


def with_request(bundle: str) -> tuple[str, str]:
    """Return the CA with a key for another intermediate, and the request for its certificate, in PEM.

    While that waits, it is the same key: where the root is, they may be working on an earlier copy of the request.
    """
    known, end, waiting = bundle.rpartition(_END)
    key = _key(waiting) if "PRIVATE KEY" in waiting else make_key(KeyType.EC256)
    digest = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    request = (
        x509.CertificateSigningRequestBuilder(_name("CA", digest))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(SIGNS_CERTIFICATES, critical=True)
        .add_extension(digest, critical=False)
        .sign(key, SHA256())
    )
    return known + end + key_to_pem(key), request.public_bytes(Encoding.PEM).decode()


def with_signed(bundle: str, signed: str) -> str:
    """Return the CA with what was requested last: `signed` has its certificate, and that of its root with its list.

    With nothing but lists of what roots have revoked, only these are replaced.
    Raises InvalidRequest.
    """
    if REVOKED.search(signed) and not REVOKED.sub("", signed).strip():
        return with_lists(bundle, signed)
    waiting = bundle.rpartition(_END)[2]
    try:
        wanted, found = spki(_key(waiting)), [*filter(is_authority, x509.load_pem_x509_certificates(signed.encode()))]
        [own] = (one for one in found if spki(one) == wanted and signs_lists(one))
        [root] = (one for one in found if one.issuer == one.subject)
        own.verify_directly_issued_by(root)
        lists = map(x509.load_pem_x509_crl, map(str.encode, REVOKED.findall(bundle + signed)))
        [_, *_] = (one for one in lists if one.is_signature_valid(root.public_key()))  # type: ignore[arg-type]
    except (ValueError, TypeError, InvalidSignature) as error:
        told = (
            "the intermediate certificate for the latest ca-request (a CA certificate with keyUsage keyCertSign and "
            "cRLSign, and a subjectKeyIdentifier)"
        )
        raise InvalidRequest(
            f"the file must contain, in PEM: {told}, the root certificate, and the root's CRL"
        ) from error
    above, new = (one.public_bytes(Encoding.PEM).decode() for one in (root, own))
    known = "".join([above, *(one for one in authorities(bundle) if one != above), waiting, new])
    return with_lists(known, bundle + signed)


def with_lists(bundle: str, lists: str) -> str:
    """Return the CA with the last list (PEM) of each root elsewhere. Raises InvalidRequest."""
    found = list[tuple[x509.Name, bytes | None, str]]()
    try:
        for one in REVOKED.findall(bundle + lists):
            crl = x509.load_pem_x509_crl(one.encode())
            key = next((id for one in crl.extensions if (id := getattr(one.value, "key_identifier", None))), None)
            found = [it for it in found if it[0] != crl.issuer or (it[1] != key and it[1] and key)]  # or it has none
            found.append((crl.issuer, key, one))
    except ValueError as error:
        raise InvalidRequest(f"a CRL in the file can't be read: {error}. Export the CRL again in PEM format") from error
    return "".join(one for _, _, one in found) + REVOKED.sub("", bundle)


def _name(kind: str, key: x509.SubjectKeyIdentifier) -> x509.Name:
    return common_name(f"ACME Manager {kind} {key.digest.hex()[:8]}")


def _make(kind: str, parent: str | None, begin: datetime, life: timedelta, crl_base_url: str = "") -> str:
    """Return a new CA that `parent` vouches for, or nobody else."""
    key = make_key(KeyType.EC256)
    digest = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    name = _name(kind, digest)
    signer = key
    issuer = name
    if parent:
        signer = _key(parent)
        issuer = _certificate(parent).subject
    builder = (
        x509.CertificateBuilder(issuer, name, key.public_key(), x509.random_serial_number(), begin, begin + life)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0 if parent else 1), critical=True)
        .add_extension(SIGNS_CERTIFICATES, critical=True)
        .add_extension(digest, critical=False)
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
