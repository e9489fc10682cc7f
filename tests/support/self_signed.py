"""Self-signed certificates with RSA or ECDSA keys, as files."""

from __future__ import annotations

from datetime import timedelta
from functools import cache
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.certificates.keys import build_x509_name, generate_private_key, key_to_pem, parse_key_type


@cache
def _key(algorithm: str):
    return generate_private_key(parse_key_type({"RSA": "rsa2048", "ECDSA": "ec256"}[algorithm]))


def write_certificate(file: Path, algorithm: str, names: list[str], *, days: int = 30) -> bytes:
    """Write a certificate that expires in `days`, followed by its key. Return the certificate in DER."""
    key, now = _key(algorithm), SystemClock().now()
    certificate = (
        x509.CertificateBuilder()
        .subject_name(build_x509_name(names[0]))
        .issuer_name(build_x509_name(names[0]))
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=90))
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(name) for name in names]), critical=False)
        .sign(key, hashes.SHA256())
    )
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(certificate.public_bytes(Encoding.PEM).decode() + key_to_pem(key))
    return certificate.public_bytes(Encoding.DER)
