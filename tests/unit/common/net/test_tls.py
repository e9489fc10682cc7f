"""Tests that the same private CAs are accepted with every Python version."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID
from structlog.testing import capture_logs

from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.server.credentials import build_connection_settings
from acme_manager.common.config.model import IssuerConfig
from acme_manager.common.config.ui import OidcConfig
from acme_manager.common.net.memory_handshake import perform_in_memory_handshake
from acme_manager.common.net.tls import create_client_tls_context, get_shared_tls_context
from acme_manager.common.util.files import write_text_atomically
from acme_manager.server.http_server.tls.contexts import create_empty_server_ssl_context
from acme_manager.server.issuance.transport import create_ca_tls_context
from acme_manager.server.oidc import provider

NOW = datetime.now(UTC)  # noqa: TID251


@pytest.fixture
def legacy_ca_folder(tmp_path: Path) -> Path:
    """Create a private CA without key identifiers, as older tools do, and a certificate for localhost."""
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "House")])
    keys = [ec.generate_private_key(ec.SECP256R1()) for _ in range(2)]
    parts: list[tuple[str, x509.Name, x509.ExtensionType]] = [
        ("ca", name, x509.BasicConstraints(ca=True, path_length=None)),
        ("server", x509.Name([]), x509.SubjectAlternativeName([x509.DNSName("localhost")])),
    ]
    for (file, subject, extension), key in zip(parts, keys, strict=True):
        builder = x509.CertificateBuilder(name, subject, key.public_key(), x509.random_serial_number())
        builder = builder.not_valid_before(NOW - timedelta(1)).not_valid_after(NOW + timedelta(30))
        certificate = builder.add_extension(extension, critical=False).sign(keys[0], hashes.SHA256())
        (tmp_path / file).write_bytes(certificate.public_bytes(Encoding.PEM))
    (tmp_path / "key").write_bytes(keys[1].private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return tmp_path


@pytest.fixture(params=[False, True], ids=["older-python", "newer-python"])
def python(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make `ssl.create_default_context` behave as before Python 3.13, or as since then."""
    original = ssl.create_default_context
    strict_flags = ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN

    def create(*args: Any, **kwargs: Any) -> ssl.SSLContext:
        context = original(*args, **kwargs)
        context.verify_flags = (
            context.verify_flags | strict_flags if request.param else context.verify_flags & ~strict_flags
        )
        return context

    monkeypatch.setattr(ssl, "create_default_context", create)


def _issuer(root: Path) -> ssl.SSLContext:
    return create_ca_tls_context(IssuerConfig(name="ca", ca_dir_url="https://ca.example", ca_bundle=root), {})


def _lego(root: Path) -> ssl.SSLContext:
    return create_ca_tls_context(
        IssuerConfig(name="ca", ca_dir_url="https://ca.example"), {"LEGO_CA_CERTIFICATES": str(root)}
    )


def _oidc(root: Path) -> ssl.SSLContext:
    return provider.create_provider_tls_context(
        OidcConfig(issuer_url="https://id.example", client_id="x", ca_file=root)
    )


def _agent(root: Path) -> ssl.SSLContext:
    flags = AgentFlags(tls_ca_file=str(root), manager_url="https://localhost/api/v1", manager_token="x")
    context = build_connection_settings(flags, {}).tls
    assert context is not None
    return context


@pytest.mark.exhaustive
@pytest.mark.usefixtures("python")
@pytest.mark.parametrize("context", [create_client_tls_context, _issuer, _lego, _oidc, _agent, get_shared_tls_context])
def test_configured_root_without_key_identifiers_is_trusted(
    legacy_ca_folder: Path, context: Callable[[Path], ssl.SSLContext]
) -> None:
    server = create_empty_server_ssl_context()
    server.load_cert_chain(legacy_ca_folder / "server", legacy_ca_folder / "key")
    assert perform_in_memory_handshake(server, context(legacy_ca_folder / "ca"), "localhost")
    with pytest.raises(ssl.SSLCertVerificationError, match="Hostname mismatch"):
        perform_in_memory_handshake(server, context(legacy_ca_folder / "ca"), "elsewhere.example")


@pytest.mark.exhaustive
@pytest.mark.parametrize("context", [_issuer, _lego, get_shared_tls_context])
def test_replaced_ca_bundle_applies_to_next_connection(
    legacy_ca_folder: Path, context: Callable[[Path], ssl.SSLContext]
) -> None:
    server = create_empty_server_ssl_context()
    roots = legacy_ca_folder / "roots"
    server.load_cert_chain(legacy_ca_folder / "server", legacy_ca_folder / "key")
    ca = (legacy_ca_folder / "ca").read_text()
    other = trustme.CA().cert_pem.bytes().decode()
    client = context(roots)
    with capture_logs() as log, pytest.raises(ssl.SSLCertVerificationError):
        perform_in_memory_handshake(server, client, "localhost")
    assert "No such file" in log[0]["error"]
    write_text_atomically(roots, other)
    with pytest.raises(ssl.SSLCertVerificationError):
        perform_in_memory_handshake(server, client, "localhost")
    write_text_atomically(roots, ca)
    assert perform_in_memory_handshake(server, client, "localhost")
    write_text_atomically(roots, "no certificate")
    with capture_logs() as log:
        assert perform_in_memory_handshake(server, client, "localhost")
    assert [line["event"].partition(";")[0] for line in log] == ["can't read the changed CA bundle"]
    write_text_atomically(roots, other)
    with pytest.raises(ssl.SSLCertVerificationError):
        perform_in_memory_handshake(server, client, "localhost")


@pytest.mark.usefixtures("python")
def test_clients_of_an_older_private_ca_are_accepted(legacy_ca_folder: Path) -> None:
    server = create_empty_server_ssl_context()
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for context in (server, client):
        context.load_cert_chain(legacy_ca_folder / "server", legacy_ca_folder / "key")
        context.load_verify_locations(legacy_ca_folder / "ca")
    server.verify_mode = ssl.CERT_REQUIRED
    assert perform_in_memory_handshake(server, client, "localhost")
