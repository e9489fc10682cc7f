"""The built-in private CA: a root, and a succession of intermediates that issue certificates.

The whole CA is one PEM bundle, as Vault's PKI engine imports it: the current root, then earlier roots, then the
intermediates from oldest to newest. Each certificate follows its private key. An offline root, and any policy CA
between that root and an intermediate, has only its certificate and its CRL. A key at the end of the bundle is waiting
for an offline CA to certify it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from datetime import datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.common.errors import Conflict, InvalidRequest
from acme_manager.domain.certificates.client_validation import (
    CertificationPath,
    DefectKind,
    TrustStore,
    validate_as_client,
)
from acme_manager.domain.certificates.keys import (
    CA_KEY_USAGE,
    UNREADABLE_X509,
    KeyType,
    PrivateKey,
    build_x509_name,
    encode_public_key_info,
    generate_private_key,
    key_to_pem,
    read_private_key,
)
from acme_manager.domain.discovery.pem_files import is_ca_certificate
from acme_manager.domain.private_ca.ca_hierarchy import certificate_to_pem, read_revoked_serials
from acme_manager.domain.private_ca.crl_bundle import CRL_PEM_BLOCK, BundledCrl, extract_crls
from acme_manager.domain.private_ca.crl_location import build_crl_distribution_points

INTERMEDIATE_ACTIVATION_DELAY = timedelta(days=7)
"""How long a new intermediate waits until it signs. By then, hosts have its certificate and its CRL."""
_ROOT_LIFETIME = timedelta(days=7300)
_INTERMEDIATE_LIFETIME = timedelta(days=1095)
MAX_LEAF_DAYS = 365
# An intermediate is rotated with this much time left, so that it outlives the last certificate that it signs.
_INTERMEDIATE_ROTATION_MARGIN = timedelta(days=MAX_LEAF_DAYS + 1) + INTERMEDIATE_ACTIVATION_DELAY
_BACKDATING = timedelta(hours=1)  # for clocks that are behind
_CA_PEM_ENTRY = re.compile(
    r"(?:-----BEGIN (?:EC |RSA )?PRIVATE KEY-----.*?-----END (?:EC |RSA )?PRIVATE KEY-----\s+)?"
    r"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----\n?",
    re.DOTALL,
)
_DISTRUSTED = frozenset({DefectKind.UNTRUSTED, DefectKind.REVOKED, DefectKind.CA_REVOKED, DefectKind.CA_EXPIRED})
_END_CERTIFICATE_LINE = "-----END CERTIFICATE-----\n"


def split_ca_bundle(bundle: str) -> list[str]:
    """Return the PEM text of each root and intermediate, with its key."""
    return _CA_PEM_ENTRY.findall(bundle)


def list_ca_certificates(bundle: str) -> list[x509.Certificate]:
    """Return the certificate of each root and intermediate."""
    return [_load_ca_certificate(pem) for pem in split_ca_bundle(bundle)]


def rotate_ca_bundle_if_due(
    bundle: str, now: datetime, crl_base_url: str = "", *, require_crl_url: bool = False
) -> str:
    """Return the bundle with a new root or intermediate if one is missing or will be needed soon.

    With `crl_base_url`, a new intermediate names the CRL of its root. With `require_crl_url` too, an intermediate that
    names no CRL is due.
    """
    entries = split_ca_bundle(bundle)
    if CRL_PEM_BLOCK.sub("", bundle) and not (entries and "PRIVATE KEY" in entries[0]):
        return bundle
    pending_key = bundle.rpartition(_END_CERTIFICATE_LINE)[2] if entries else ""
    if not entries or _load_ca_certificate(entries[0]).not_valid_after_utc - now < _INTERMEDIATE_LIFETIME:
        entries.insert(0, _create_ca_certificate("root", None, now - _BACKDATING, _ROOT_LIFETIME))
    later_certificates = map(_load_ca_certificate, entries[1:])
    # A certificate that is not valid yet was created by a clock that was ahead.
    newest = [certificate for certificate in later_certificates if certificate.not_valid_before_utc <= now][-1:]
    expires_soon = newest and newest[0].not_valid_after_utc - now < _INTERMEDIATE_ROTATION_MARGIN
    lacks_crl_url = require_crl_url and crl_base_url and not _has_crl_url(entries[-1])
    if len(entries) == 1 or expires_soon or lacks_crl_url:
        entries.append(
            _create_ca_certificate("CA", entries[0], now - _BACKDATING, _INTERMEDIATE_LIFETIME, crl_base_url)
        )
    return "".join(entries) + pending_key


def _has_crl_url(ca_pem: str) -> bool:
    extensions = _load_ca_certificate(ca_pem).extensions
    return any(isinstance(extension.value, x509.CRLDistributionPoints) for extension in extensions)


def add_new_root_to_bundle(bundle: str, now: datetime, crl_base_url: str = "") -> str:
    """Return the bundle with a new root, and an intermediate under that root. Raises Conflict."""
    entries = split_ca_bundle(bundle)
    if not entries or "PRIVATE KEY" not in entries[0]:
        raise Conflict(
            "the root of this private CA can't be rotated here, because the root key is offline. On this server, run "
            "'acme-manager-server storage ca-request FILE'. On the offline machine, create a new root and sign the "
            "request with it. Then import the result on this server with 'acme-manager-server storage ca-import FILE'"
        )
    root = _create_ca_certificate("root", None, now - _BACKDATING, _ROOT_LIFETIME)
    intermediate = _create_ca_certificate("CA", root, now - _BACKDATING, _INTERMEDIATE_LIFETIME, crl_base_url)
    certified, end, waiting_key = bundle.rpartition(_END_CERTIFICATE_LINE)
    return root + certified + end + intermediate + waiting_key


def get_newest_root(bundle: str) -> x509.Certificate:
    """Return the root that will sign the next intermediate."""
    return _load_ca_certificate(split_ca_bundle(bundle)[0])


def select_signing_intermediate(bundle: str, now: datetime, retired_roots: Collection[x509.Certificate] = ()) -> str:
    """Return the intermediate that signs: the newest one whose activation delay has passed, or else the first.

    Intermediates that are revoked, or below a retired or expired CA, don't count, unless there is no other.
    """
    entries = split_ca_bundle(bundle)
    cas = [_load_ca_certificate(pem) for pem in entries]
    trust = TrustStore(
        [ca for ca in cas if ca.issuer == ca.subject and ca not in retired_roots],
        revoked_serials=read_revoked_serials(CRL_PEM_BLOCK.findall(bundle), cas),
    )

    def is_trusted(pem: str) -> bool:
        verdict = validate_as_client([_load_ca_certificate(pem), *cas], now, trust=trust)
        return not any(defect.kind in _DISTRUSTED for defect in verdict.defects)

    intermediates = [pem for pem in entries if "PRIVATE KEY" in pem and not is_root_ca(pem)]
    candidates = [pem for pem in intermediates if is_trusted(pem)] or intermediates
    # Prefer CRL signers.
    signer, *successors = [pem for pem in candidates if can_sign_crls(_load_ca_certificate(pem))] or candidates
    for successor in successors:
        since = _load_ca_certificate(successor).not_valid_before_utc
        end = _load_ca_certificate(signer).not_valid_after_utc
        # An administrator may have imported it late.
        if since + min(INTERMEDIATE_ACTIVATION_DELAY, (end - since) / 2) <= now:
            signer = successor
    return signer


def get_newest_intermediate(bundle: str) -> tuple[x509.Certificate, PrivateKey]:
    """Return the certificate and the key of the intermediate that was added last."""
    entry = split_ca_bundle(bundle)[-1]
    return _load_ca_certificate(entry), _load_ca_private_key(entry)


def has_policy_ca(bundle: str) -> bool:
    """Return True if the bundle has an offline CA between a root and an intermediate."""
    return any("PRIVATE KEY" not in pem and not is_root_ca(pem) for pem in split_ca_bundle(bundle))


def is_root_ca(ca_pem: str) -> bool:
    """Return True if a CA's certificate is self-issued."""
    certificate = _load_ca_certificate(ca_pem)
    return certificate.issuer == certificate.subject


def can_sign_crls(certificate: x509.Certificate) -> bool:
    """Return True if OpenBao can create a CRL with this CA."""
    extension_types = {
        type(extension.value) for extension in certificate.extensions if getattr(extension.value, "crl_sign", True)
    }
    return extension_types >= {x509.KeyUsage, x509.SubjectKeyIdentifier}


def prepare_intermediate_csr(bundle: str) -> tuple[str, str]:
    """Return the bundle with a key for the next intermediate, and the PEM CSR for that key.

    A pending key is reused, because the offline root may be signing an earlier copy of the CSR.
    """
    certified, end, pending_key = bundle.rpartition(_END_CERTIFICATE_LINE)
    key = _load_ca_private_key(pending_key) if "PRIVATE KEY" in pending_key else generate_private_key(KeyType.EC256)
    key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    request = (
        x509.CertificateSigningRequestBuilder(_build_ca_subject("CA", key_id))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(CA_KEY_USAGE, critical=True)
        .add_extension(key_id, critical=False)
        .sign(key, SHA256())
    )
    return certified + end + key_to_pem(key), request.public_bytes(Encoding.PEM).decode()


def import_signed_intermediate(bundle: str, signed: str) -> str:
    """Return the bundle with the intermediate for the pending key. Raises InvalidRequest.

    `signed` has the intermediate, and the certificate and CRL of each CA above it. If `signed` has only CRLs, only
    these are replaced.
    """
    if CRL_PEM_BLOCK.search(signed) and not CRL_PEM_BLOCK.sub("", signed).strip():
        return merge_root_crls(bundle, signed)
    pending_key = bundle.rpartition(_END_CERTIFICATE_LINE)[2]
    try:
        certificates = list(dict.fromkeys(x509.load_pem_x509_certificates(signed.encode())))
        intermediate = _find_certificate_for_pending_key(pending_key, certificates)
        crls = CRL_PEM_BLOCK.findall(merge_root_crls(bundle, signed))
        _, *policy_cas, root = _find_path_to_offline_root(intermediate, certificates, crls)
    except UNREADABLE_X509 as error:
        raise InvalidRequest(
            f"the certificates in the file can't be read: {error}. Export them in PEM format"
        ) from error
    entries = [certificate_to_pem(root), *split_ca_bundle(bundle), *map(certificate_to_pem, reversed(policy_cas))]
    updated = "".join([*dict.fromkeys(entries), pending_key, certificate_to_pem(intermediate)])
    return merge_root_crls(updated, bundle + signed)


def _find_certificate_for_pending_key(pending_key: str, certificates: Sequence[x509.Certificate]) -> x509.Certificate:
    """Return the intermediate that was signed for the latest CSR. Raises InvalidRequest."""
    if "PRIVATE KEY" not in pending_key:
        raise InvalidRequest(
            "no request is waiting for a certificate. If the file was not imported before, run 'acme-manager-server "
            "storage ca-request FILE', and have that request signed. To replace a CRL, import a file with only the CRL"
        )
    public_key = encode_public_key_info(_load_ca_private_key(pending_key))
    matching = [certificate for certificate in certificates if encode_public_key_info(certificate) == public_key]
    if not matching:
        raise InvalidRequest(
            "the file has no certificate for the key of the latest ca-request: have that request signed, and add the "
            "certificate to the file"
        )
    if len(matching) > 1:
        signers = " and ".join(f"'{certificate.issuer.rfc4514_string()}'" for certificate in matching)
        raise InvalidRequest(
            f"the file has {len(matching)} certificates for the latest ca-request, signed by {signers}. The built-in "
            "CA sends a single chain: keep only the certificate under the root that clients should trust"
        )
    if not (is_ca_certificate(matching[0]) and can_sign_crls(matching[0])):
        raise InvalidRequest(
            "the certificate for the latest ca-request must have basicConstraints CA:TRUE, keyUsage keyCertSign and "
            "cRLSign, and a subjectKeyIdentifier: sign the request again with '-copy_extensions copy'"
        )
    return matching[0]


def _find_path_to_offline_root(
    intermediate: x509.Certificate, certificates: Sequence[x509.Certificate], crls: Sequence[str]
) -> CertificationPath:
    """Return the path from an intermediate to a root among `certificates`. Raises InvalidRequest.

    The dates are left to offline_root.py.
    """
    others = [certificate for certificate in certificates if certificate != intermediate]
    revoked_serials = read_revoked_serials(crls, others)
    roots = [ca for ca in others if ca.issuer == ca.subject]
    trust = TrustStore(roots, revoked_serials=revoked_serials)
    verdict = validate_as_client([intermediate, *others], intermediate.not_valid_before_utc, trust=trust)
    if verdict.path[-1] not in roots:
        last = verdict.path[-1]
        raise InvalidRequest(
            f"the file lacks the CA certificate '{last.issuer.rfc4514_string()}' that has signed "
            f"'{last.subject.rfc4514_string()}': add all CA certificates up to and including the root"
        )
    reasons = verdict.describe_defects({*_DISTRUSTED, DefectKind.INVALID_CA})
    if reasons:
        raise InvalidRequest(
            f"clients would reject the intermediate, because {reasons}: have a suitable CA sign the request"
        )
    for ca in verdict.path[1:]:
        if ca not in revoked_serials:
            raise InvalidRequest(
                f"the file lacks the CRL of '{ca.subject.rfc4514_string()}', without which services that check "
                "revocation refuse all clients: create that CRL from the CA's own database, and add it to the file"
            )
    return verdict.path


def merge_root_crls(bundle: str, crls_pem: str) -> str:
    """Return the bundle with the last CRL of each offline root. Raises InvalidRequest."""
    latest = list[BundledCrl]()
    try:
        for crl in extract_crls(bundle + crls_pem):
            latest = [earlier for earlier in latest if not earlier.signer.matches(crl.signer)]
            latest.append(crl)
    except ValueError as error:
        raise InvalidRequest(f"a CRL in the file can't be read: {error}. Export the CRL again in PEM format") from error
    return "".join(crl.pem for crl in latest) + CRL_PEM_BLOCK.sub("", bundle)


def _build_ca_subject(kind: str, key_id: x509.SubjectKeyIdentifier) -> x509.Name:
    return build_x509_name(f"ACME Manager {kind} {key_id.digest.hex()[:8]}")


def _create_ca_certificate(
    kind: str, parent: str | None, not_before: datetime, lifetime: timedelta, crl_base_url: str = ""
) -> str:
    """Return the key and certificate of a new CA in PEM, signed by `parent` or else self-signed."""
    key = generate_private_key(KeyType.EC256)
    key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    name = _build_ca_subject(kind, key_id)
    signer = key
    issuer = name
    if parent:
        signer = _load_ca_private_key(parent)
        issuer = _load_ca_certificate(parent).subject
    builder = (
        x509.CertificateBuilder(
            issuer, name, key.public_key(), x509.random_serial_number(), not_before, not_before + lifetime
        )
        .add_extension(x509.BasicConstraints(ca=True, path_length=0 if parent else 1), critical=True)
        .add_extension(CA_KEY_USAGE, critical=True)
        .add_extension(key_id, critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False)
    )
    if parent and crl_base_url:
        builder = builder.add_extension(
            build_crl_distribution_points(crl_base_url, _load_ca_certificate(parent)), critical=False
        )
    certificate = builder.sign(signer, SHA256())
    return key_to_pem(key) + certificate.public_bytes(Encoding.PEM).decode()


def _load_ca_certificate(ca_pem: str) -> x509.Certificate:
    return x509.load_pem_x509_certificate(ca_pem[ca_pem.index("-----BEGIN CERTIFICATE") :].encode())


def _load_ca_private_key(ca_pem: str) -> PrivateKey:
    key = read_private_key(ca_pem)
    assert isinstance(key, PrivateKey)
    return key
