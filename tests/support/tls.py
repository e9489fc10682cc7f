"""TLS for the servers under test: one private CA for a test run."""

from __future__ import annotations

import ssl
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path

import attrs
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID


@attrs.frozen(kw_only=True)
class ServerFiles:
    """Paths of the PEM files for a server on loopback, and of the CA that its clients must trust."""

    chain: Path
    key: Path
    ca: Path


@cache
def authority() -> trustme.CA:
    """Return the CA of this test run."""
    return trustme.CA()


def server_files(folder: Path, *names: str) -> ServerFiles:
    """Make a certificate for `localhost`, 127.0.0.1 and `names`, as files in `folder`."""
    leaf = authority().issue_cert(*dict.fromkeys(("localhost", "127.0.0.1", *names)))
    files = ServerFiles(chain=folder / "tls.pem", key=folder / "tls.key", ca=folder / "tls-ca.pem")
    files.chain.write_bytes(b"".join(pem.bytes() for pem in leaf.cert_chain_pems))
    files.key.write_bytes(leaf.private_key_pem.bytes())
    files.ca.write_bytes(authority().cert_pem.bytes())
    return files


def server_context(*names: str) -> ssl.SSLContext:
    """Return a TLS context for a server inside the test process."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority().issue_cert(*dict.fromkeys(("localhost", "127.0.0.1", *names))).configure_cert(context)
    return context


@cache
def client_context() -> ssl.SSLContext:
    """Return a TLS context that trusts only the test CA. It is shared, because creating a context is slow."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authority().configure_trust(context)
    return context


def self_signed(folder: Path, *, expired: bool = False) -> tuple[Path, Path]:
    """Create a key and a self-signed certificate without addresses, as `openssl req -x509` does."""
    key, begun = ec.generate_private_key(ec.SECP256R1()), datetime(2020, 1, 1, tzinfo=UTC)
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "acme-manager.example.com")])
    certificate = (
        x509.CertificateBuilder(subject, subject, key.public_key(), x509.random_serial_number())
        .not_valid_before(begun)
        .not_valid_after(begun + timedelta(days=1 if expired else 36500))
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    files = folder / "server.crt", folder / "server.key"
    files[0].write_bytes(certificate.public_bytes(Encoding.PEM))
    files[1].write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return files
