"""Converts certificate records. These converters are permanent, because the Go program may write at any time.

A certificate is never rewritten for its shape: each write takes one of ten KV versions, and old versions can't change.
A missing UID is a hash of the certificate's ID. That hash must never change, because grants and audit entries hold it.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from msgspec.structs import replace

from acme_manager.common.config.known_cas import KNOWN_ACME_HOSTS
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.identity import derive_uid


def convert_certificate_secret(secret: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a certificate's secret with its fingerprint (from format 16), its CA's ID (26) and its UID (28)."""
    added = {}
    if not secret.get("uid"):
        id_parts = (str(secret.get(part) or "") for part in ("owner", "issuer", "domain", "name"))
        added["uid"] = derive_uid(CertificateId(*id_parts).key)
    if not secret.get("leaf_sha256"):
        added["leaf_sha256"] = _compute_leaf_sha256(str(secret.get("cert")))
    if not secret.get("ca"):
        added["ca"] = _derive_ca_id(str(secret.get("url")))
    added = {name: value for name, value in added.items() if value}
    return {**secret, **added} if added else secret


def convert_certificate_metadata(certificate: Certificate) -> Certificate:
    """Return the metadata from the shared map or an index snapshot with its UID.

    The fingerprint and the CA's ID follow once a leader of this release has compared the entry with its secret.
    """
    return certificate if certificate.uid else replace(certificate, uid=derive_uid(certificate.key))


def _compute_leaf_sha256(pem: str) -> str:
    try:
        return x509.load_pem_x509_certificate(pem.encode()).fingerprint(SHA256()).hex()
    except (ValueError, x509.InvalidVersion):
        return ""


def _derive_ca_id(download_url: str) -> str:
    """Return the ID of the CA that has issued a version; empty if the URL does not identify the CA."""
    if download_url.startswith("vault:"):
        return download_url.rpartition("/")[0]
    with suppress(ValueError):
        host = urlsplit(download_url).netloc
        if host in KNOWN_ACME_HOSTS:
            return host
    return ""
