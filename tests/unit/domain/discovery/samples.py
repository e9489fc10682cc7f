"""Sample certificates and scan results for discovery."""

from __future__ import annotations

import datetime
from xml.sax.saxutils import quoteattr

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

KEY = ec.generate_private_key(ec.SECP256R1())
BEGIN = datetime.datetime(2026, 11, 1, tzinfo=datetime.UTC)
END = datetime.datetime(2027, 2, 1, tzinfo=datetime.UTC)


def make_certificate(
    name: str,
    *names: str,
    by: str = "",
    ca: bool = False,
    serial: int = 77,
    ends: datetime.datetime = END,
    poisoned: bool = False,
    signs: bool = False,
) -> x509.Certificate:
    """Build a certificate with the issuer name `by`, or a self-issued certificate."""
    subject, issuer = (
        x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)]) for common_name in (name, by or name)
    )
    builder = x509.CertificateBuilder(issuer, subject, KEY.public_key(), serial, BEGIN, ends)
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(list(map(x509.DNSName, names))), critical=False)
    builder = builder.add_extension(x509.BasicConstraints(ca, None), critical=True)
    if signs:
        builder = builder.add_extension(x509.KeyUsage(*[False] * 5, True, *[False] * 3), critical=True)
    if poisoned:
        builder = builder.add_extension(x509.PrecertPoison(), critical=True)
    return builder.sign(KEY, hashes.SHA256())


def pem(*certificates: x509.Certificate) -> str:
    return "".join(certificate.public_bytes(Encoding.PEM).decode() for certificate in certificates)


LEAF = make_certificate("www.example.com", "www.example.com", by="E7")


CHAIN = pem(LEAF, make_certificate("E7", by="Root", ca=True), make_certificate("Root", ca=True))


def scan(certificate_text: str, *, old: bool = False) -> str:
    """Return nmap XML output. Releases before 7 (`old`) have the certificate only in `output`, and escape hyphens."""
    text = quoteattr(f"Subject: commonName=x\n{certificate_text if old else ''}").replace("-", "&#45;")
    elements = "" if old else f'<table key="validity"/><elem key="pem">{certificate_text}</elem>'
    return f"""<?xml version="1.0" encoding="UTF-8"?>
<!DOCTYPE nmaprun>
<nmaprun scanner="nmap"><host><status state="up"/><address addr="10.0.0.4" addrtype="ipv4"/>
<ports><port protocol="tcp" portid="443"><state state="open"/><service name="https" product="nginx"/>
<script id="ssl-cert" output={text}>{elements}</script></port></ports></host>
"""
