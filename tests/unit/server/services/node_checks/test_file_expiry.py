"""Expiry of the certificates in configured files."""

from __future__ import annotations

from datetime import datetime, timedelta
from pathlib import Path

import attrs
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID
from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import CommonConfig, Flags, IssuerConfig, TlsConfig
from acme_manager.server.services.node_checks.file_expiry import CertificateFileExpiryMonitor
from tests.unit.server.services.harness import NOW, MovableClock, settings_with

YEAR = timedelta(days=365)


DAY = timedelta(days=1)


def certificate(name: str, begin: datetime, end: datetime) -> bytes:
    key, subject = ec.generate_private_key(ec.SECP256R1()), x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    made = x509.CertificateBuilder(subject, subject, key.public_key(), 1, begin, end).sign(key, hashes.SHA256())
    return made.public_bytes(Encoding.PEM)


def watch(
    folder: Path, flags: Flags | None = None, vault: bytes = b""
) -> tuple[CertificateFileExpiryMonitor, MovableClock]:
    """A node with a server's certificate in a file, a client CA and a CA's root."""
    issuer = IssuerConfig(name="internal", ca_dir_url="https://ca.test/dir", ca_bundle=folder / "root")
    settings, clock = settings_with(CommonConfig(), issuer), MovableClock()
    tls = TlsConfig(cert_file=folder / "server", key_file=folder / "key", client_ca_file=folder / "clients")
    settings.apply_config(attrs.evolve(settings.config, tls=tls))
    return CertificateFileExpiryMonitor(
        settings=settings,
        flags=flags or Flags(),
        clock=clock,
        registry=CollectorRegistry(),
        expiry_times={},
        read_vault_certificate=lambda: vault,
    ), clock


async def test_each_expiring_file_alerts_until_it_is_replaced(tmp_path: Path) -> None:
    (tmp_path / "server").write_bytes(certificate("acme.test", NOW, NOW + 90 * DAY) + certificate("CA", NOW, NOW + DAY))
    (tmp_path / "clients").write_bytes(certificate("Clients", NOW, NOW + YEAR))
    (tmp_path / "root").write_bytes(certificate("Root", NOW, NOW + 10 * YEAR))
    watched, clock = watch(tmp_path)
    assert await watched.check_expiry() == {}
    clock.at = NOW + 75 * DAY
    assert await watched.check_expiry() == {}
    clock.at = NOW + 77 * DAY
    results = await watched.check_expiry()
    assert results == {"expiry server certificate": f"'acme.test' expires on 22 Feb 2027, in {tmp_path}/server"}
    clock.at = NOW + 91 * DAY
    assert "'acme.test' expired on" in str(await watched.check_expiry())
    (tmp_path / "server").write_bytes(certificate("acme.test", clock.at, clock.at + 9 * YEAR))
    assert await watched.check_expiry() == {}
    clock.at = NOW + YEAR - 59 * DAY
    assert list(await watched.check_expiry()) == ["expiry CA of clients"]
    clock.at = NOW + 10 * YEAR - 59 * DAY
    assert "expiry issuer.internal.ca_bundle" in await watched.check_expiry()


async def test_expiring_vault_certificate_alerts_before_the_outage(tmp_path: Path) -> None:
    watched, clock = watch(tmp_path, None, certificate("vault.test", NOW, NOW + 90 * DAY))
    assert await watched.check_expiry() == {}
    clock.at = NOW + 77 * DAY
    message = (
        "'vault.test' expires on 22 Feb 2027, and without this certificate of Vault, nothing can be stored or renewed"
    )
    assert await watched.check_expiry() == {"expiry storage.vault.url": message}


async def test_ca_bundle_does_not_require_every_ca_to_be_valid(tmp_path: Path) -> None:
    old, new = certificate("Old", NOW - YEAR, NOW - DAY), certificate("New", NOW, NOW + YEAR)
    (tmp_path / "root").write_bytes(old + new)
    watched, _ = watch(tmp_path)
    assert "'Old' expired on" in str(await watched.check_expiry())
    (tmp_path / "root").write_bytes(old + 10 * new)
    assert await watched.check_expiry() == {}
    (tmp_path / "root").write_bytes(11 * old)
    assert list(await watched.check_expiry()) == ["expiry issuer.internal.ca_bundle"]


async def test_the_metric_has_the_date_and_a_flag_takes_precedence(tmp_path: Path) -> None:
    (tmp_path / "other").write_bytes(certificate("acme.test", NOW, NOW + 90 * DAY))
    watched, _ = watch(tmp_path, Flags(tls_cert_file=str(tmp_path / "other"), tls_key_file="key"))
    assert await watched.check_expiry() == {}
    name = "acme_manager_certificate_file_expires_timestamp_seconds"
    assert watched.registry.get_sample_value(name, {"setting": "server certificate"}) == (NOW + 90 * DAY).timestamp()


async def test_ca_file_that_becomes_unreadable_alerts_until_it_is_restored(tmp_path: Path) -> None:
    root = certificate("Root", NOW, NOW + YEAR)
    watched, _ = watch(tmp_path)
    for content, parts in ((root, []), (b"", ["unreadable issuer.internal.ca_bundle"]), (root, [])):
        (tmp_path / "root").write_bytes(content)
        assert list(await watched.check_expiry()) == parts
