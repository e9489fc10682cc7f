"""Writes the files of a certbot installation."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.agent.files.formats import generate_private_key_pem, parse_rsa_or_ecdsa_key

NOW = datetime(2026, 11, 24, tzinfo=UTC)
ROOT_KEY, CA_KEY, KEY, OTHER_KEY = (generate_private_key_pem("ec256") for _ in range(4))
NAMES = ("example.com", "www.example.com")


def made(
    names: tuple[str, ...],
    key: str,
    *,
    by: tuple[str, str],
    begins: datetime,
    ca: bool = False,
    days: int = 90,
    policy: str = "",
) -> str:
    def name(text: str) -> x509.Name:
        return x509.Name([x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, text)])

    issuer, issuer_key = by
    public, ends = parse_rsa_or_ecdsa_key(key).public_key(), begins + timedelta(days=days)
    builder = x509.CertificateBuilder(name(issuer), name(names[0]), public, 1, begins, ends)
    if not ca:
        alternatives = x509.SubjectAlternativeName([x509.DNSName(name) for name in names])
        builder = builder.add_extension(alternatives, critical=False)
    if policy:
        policies = x509.CertificatePolicies([x509.PolicyInformation(x509.ObjectIdentifier(policy), None)])
        builder = builder.add_extension(policies, critical=False)
    return builder.sign(parse_rsa_or_ecdsa_key(issuer_key), hashes.SHA256()).public_bytes(Encoding.PEM).decode()


CA = made(("Some CA",), CA_KEY, by=("Root", ROOT_KEY), begins=NOW, ca=True)


def leaf(key: str = KEY, *, age: int = 10, names: tuple[str, ...] = NAMES, days: int = 90, policy: str = "") -> str:
    return made(names, key, by=("Some CA", CA_KEY), begins=NOW - timedelta(days=age), days=days, policy=policy)


OLD, NEW = leaf(OTHER_KEY, age=70), leaf()


def write(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def certbot(folder: Path) -> str:
    """Write the layout of certbot 2: `live` links to the current files, and `archive` has all versions."""
    for number, (certificate, key) in enumerate([(OLD, OTHER_KEY), (NEW, KEY)], start=1):
        parts = {"cert": certificate, "chain": CA, "fullchain": certificate + CA, "privkey": key}
        write(folder, {f"archive/example.com/{name}{number}.pem": text for name, text in parts.items()})
    live = folder / "live" / "example.com"
    live.mkdir(parents=True)
    for name in ("cert", "chain", "fullchain", "privkey"):
        (live / f"{name}.pem").symlink_to(f"../../archive/example.com/{name}2.pem")
    write(
        folder,
        {
            "live/README": "This directory contains your keys and certificates.",
            "renewal/example.com.conf": "version = 2.1.0\nprivkey = /etc/letsencrypt/live/example.com/privkey.pem\n",
            "accounts/acme-v02.api.letsencrypt.org/directory/1/private_key.json": '{"kty": "RSA"}',
        },
    )
    return "live/example.com/cert.pem"
