"""Builds stored certificate secrets of any age, which a real CA would not issue."""

from __future__ import annotations

import itertools
from datetime import datetime, timedelta
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate, stored_certificate_to_json
from acme_manager.domain.certificates.keys import parse_leaf_certificate
from acme_manager.domain.times import format_go_time

DAY = timedelta(days=1)

_KEY = ec.generate_private_key(ec.SECP256R1())
_serials = itertools.count(0xA0)


def pem(left: timedelta, life: timedelta = 90 * DAY, *, now: datetime) -> str:
    """Return a PEM certificate that expires `left` after `now`."""
    return (
        x509.CertificateBuilder()
        .subject_name(x509.Name([]))
        .issuer_name(x509.Name([]))
        .public_key(_KEY.public_key())
        .serial_number(next(_serials))
        .not_valid_before(now + left - life)
        .not_valid_after(now + left)
        .sign(_KEY, hashes.SHA256())
        .public_bytes(Encoding.PEM)
        .decode()
    )


def secret(days: float, *, now: datetime, **facts: Any) -> dict[str, Any]:
    """Return the stored secret of a certificate that expires in `days` days."""
    cert = facts.pop("cert", None) or pem(days * DAY, now=now)
    leaf = parse_leaf_certificate(cert)
    certificate = Certificate(
        **{
            "owner": "alice",
            "issuer": "test",
            "domain": "www.example.com",
            "expires": format_go_time(leaf.not_after),
            "renewal_date": format_go_time(leaf.not_after - 25 * DAY),
            "serial": leaf.serial,
            **facts,
        }
    )
    return stored_certificate_to_json(StoredCertificate(certificate=certificate, cert=cert, url="https://ca.test/1"))
