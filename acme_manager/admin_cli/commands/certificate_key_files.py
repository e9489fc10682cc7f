"""Tells an earlier download of a certificate from a file with the private key of another certificate."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from acme_manager.admin_cli.overwriting import OverwriteRule, SecretKind, detect_secret

if TYPE_CHECKING:
    from cryptography import x509

# Scripts append the key to a downloaded chain, or the chain to a downloaded key.
_REPLACEABLE_KINDS_BY_PART = {
    "leaf": {SecretKind.KEY_AND_CERTIFICATE},
    "chain": {SecretKind.KEY_AND_CERTIFICATE},
    "fullchain": {SecretKind.KEY_AND_CERTIFICATE},
    "key": {SecretKind.KEY_AND_CERTIFICATE, SecretKind.PRIVATE_KEY},
    "pkcs12": {SecretKind.PKCS12},
}
_PEM_KEY_START = re.compile(rb"-----BEGIN [A-Z0-9 ]*PRIVATE KEY-----")


def get_kind_rule(part: str) -> OverwriteRule:
    """Return the rule that only checks the kind of an existing file, before anything is asked or downloaded."""
    return OverwriteRule(_REPLACEABLE_KINDS_BY_PART[part])


def build_download_rule(part: str, path: Path, fetch_leaf: Callable[[], bytes], password: str = "") -> OverwriteRule:
    """Return the rule that backs up an existing key, unless it is a current or earlier key of the certificate."""

    def describe_loss(content: bytes) -> str:
        if detect_secret(content) is None or _is_own_key(path, content, fetch_leaf(), password):
            return ""
        return "a private key that may belong to another certificate"

    return OverwriteRule(_REPLACEABLE_KINDS_BY_PART[part], describe_loss)


def _is_own_key(path: Path, content: bytes, leaf_pem: bytes, password: str) -> bool:
    """Return True if the key is the leaf's, or that of a certificate for the same names in the file or in NAME.crt."""
    from cryptography import x509
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.serialization import load_pem_private_key, pkcs12

    leaf = x509.load_pem_x509_certificate(leaf_pem)
    kind = detect_secret(content)
    try:
        if kind is SecretKind.PKCS12:
            certificate = pkcs12.load_key_and_certificates(content, password.encode())[1]
            return certificate is not None and _get_names(certificate) == _get_names(leaf)
        if len(_PEM_KEY_START.findall(content)) != 1:
            return False
        public_key = load_pem_private_key(content, password=None).public_key()
        if public_key == leaf.public_key():
            return True
        chain = content if kind is SecretKind.KEY_AND_CERTIFICATE else path.with_suffix(".crt").read_bytes()
        previous = x509.load_pem_x509_certificate(chain)
        return previous.public_key() == public_key and _get_names(previous) == _get_names(leaf)
    except (OSError, ValueError, TypeError, UnsupportedAlgorithm):  # TypeError: the key is encrypted
        return False


def _get_names(certificate: x509.Certificate) -> set[object]:
    from cryptography import x509

    try:
        return set(certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value)
    except x509.ExtensionNotFound:
        return {certificate.subject}
