"""Creates certificate files and sets their permissions."""

from __future__ import annotations

import os
import struct
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.agent.files.install import FileToInstall, install_certificate_files
from acme_manager.agent.files.layout import CertificatePaths
from acme_manager.agent.files.permissions import FileOwnership

GUEST = 4711  # a user that no host has


def files(at: CertificatePaths, text: str, *, chain: bool = True) -> list[FileToInstall]:
    publics = [at.certificate, at.key, *([at.chain] if chain else [])]
    return [
        FileToInstall(public_path=public, content=f"{text} {public.suffix}".encode(), mode=0o640) for public in publics
    ]


def install_files(at: CertificatePaths, text: str, *, chain: bool = True) -> None:
    install_certificate_files(at, files(at, text, chain=chain), FileOwnership(), folder_mode=0o700)


def sign_certificate(subject: str, key: ec.EllipticCurvePrivateKey, issuer: str, by: ec.EllipticCurvePrivateKey) -> str:
    now = datetime(2026, 11, 24, tzinfo=UTC)
    built = x509.CertificateBuilder(
        subject_name=x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, subject)]),
        issuer_name=x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, issuer)]),
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=now,
        not_valid_after=now + timedelta(days=9),
    )
    return built.sign(by, hashes.SHA256()).public_bytes(Encoding.PEM).decode()


def add_acl_entry(path: Path, *, user: int = GUEST, may: int = 4, kind: str = "access") -> None:
    """Add an ACL entry like `setfacl -m u:USER:…`, or like `setfacl -d` if the kind is `default`."""
    mode, nobody = path.stat().st_mode, 2**32 - 1
    owner, group, others = (mode >> shift & 7 for shift in (6, 3, 0))
    entries = [(1, owner, nobody), (2, may, user), (4, group, nobody), (16, may | group, nobody), (32, others, nobody)]
    packed = b"".join(struct.pack("<HHI", *entry) for entry in entries)
    try:
        os.setxattr(path, f"system.posix_acl_{kind}", struct.pack("<I", 2) + packed)
    except OSError:
        pytest.skip("this file system has no ACLs")
