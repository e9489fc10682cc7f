"""Tells an earlier download of a certificate from a file with the private key of another certificate."""

from __future__ import annotations

import re
import ssl
from collections.abc import Callable
from enum import Enum, auto
from pathlib import Path

from acme_manager.admin_cli.local_io.overwriting import OverwriteRule, SecretKind, detect_secret

# Scripts append the key to a downloaded chain, or the chain to a downloaded key.
_REPLACEABLE_KINDS_BY_PART = {
    "leaf": {SecretKind.KEY_AND_CERTIFICATE},
    "chain": {SecretKind.KEY_AND_CERTIFICATE},
    "fullchain": {SecretKind.KEY_AND_CERTIFICATE},
    "key": {SecretKind.KEY_AND_CERTIFICATE, SecretKind.PRIVATE_KEY},
    "combined": {SecretKind.KEY_AND_CERTIFICATE},
    "pkcs12": {SecretKind.PKCS12},
}
_PEM_KEY_START = re.compile(rb"-----BEGIN [A-Z0-9 ]*PRIVATE KEY-----")
_MISMATCH_REASONS = {"KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"}  # of OpenSSL


class KeyMatch(Enum):
    """Whether a file has the private key of a certificate."""

    SAME_KEY = auto()
    OTHER_KEY = auto()
    UNREADABLE = auto()  # missing, encrypted, or not a key in PEM format


def match_key_file(key_path: Path, chain: bytes) -> KeyMatch:
    """Have OpenSSL compare a key file with the first certificate in PEM content. Raises OSError, ValueError."""
    from tempfile import TemporaryDirectory

    from acme_manager.admin_cli.local_io.x509 import decode_pem

    if not key_path.is_file():
        return KeyMatch.UNREADABLE
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_ciphers("DEFAULT:@SECLEVEL=0")  # also load weak keys; this context never connects
    # `ssl` reads only files. In a read-only container, only the folder of the download may be writable.
    with TemporaryDirectory(prefix=".", dir=key_path.parent) as folder:
        leaf_path = Path(folder, "leaf.pem")
        leaf_path.write_text(ssl.DER_cert_to_PEM_cert(decode_pem(chain)), encoding="ascii")
        try:
            context.load_cert_chain(leaf_path, key_path, password="")
        except OSError as error:
            is_mismatch = isinstance(error, ssl.SSLError) and error.reason in _MISMATCH_REASONS
            return KeyMatch.OTHER_KEY if is_mismatch else KeyMatch.UNREADABLE
    return KeyMatch.SAME_KEY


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
    from acme_manager.admin_cli.local_io.x509 import decode_pem, parse_certificate

    names = parse_certificate(decode_pem(leaf_pem)).names
    kind = detect_secret(content)
    try:
        if kind is SecretKind.PKCS12:
            return _read_pkcs12_names(content, password) == names
        if len(_PEM_KEY_START.findall(content)) != 1:
            return False
        if match_key_file(path, leaf_pem) is KeyMatch.SAME_KEY:
            return True
        chain = content if kind is SecretKind.KEY_AND_CERTIFICATE else path.with_suffix(".crt").read_bytes()
        return match_key_file(path, chain) is KeyMatch.SAME_KEY and parse_certificate(decode_pem(chain)).names == names
    except (OSError, ValueError):
        return False


def _read_pkcs12_names(content: bytes, password: str) -> frozenset[bytes] | None:
    """Return the names of the certificate in an archive, or None if they are unknown. Raises ValueError."""
    from acme_manager.admin_cli.local_io.x509 import parse_certificate

    try:
        from cryptography.exceptions import UnsupportedAlgorithm
        from cryptography.hazmat.primitives.serialization import Encoding, pkcs12
    except ImportError:  # the single file lacks the library, and therefore backs up every archive
        return None
    try:
        certificate = pkcs12.load_key_and_certificates(content, password.encode())[1]
    except UnsupportedAlgorithm:
        return None
    return None if certificate is None else parse_certificate(certificate.public_bytes(Encoding.DER)).names
