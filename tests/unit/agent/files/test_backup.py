"""Key backups in Vault coexist with the secrets of the server and the Go implementation, and are never lost."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from acme_manager.agent.files.backup import BackupRefused, VaultKeyBackup
from acme_manager.agent.files.formats import build_base64_csr, generate_private_key_pem, parse_rsa_or_ecdsa_key
from acme_manager.common.errors import StaleVersion, StorageUnavailable
from acme_manager.common.ports.storage import Storage
from acme_manager.domain.certificates.certificate import (
    Certificate,
    StoredCertificate,
    encode_quoted_text,
    stored_certificate_to_json,
)
from tests.fakes.storage import MemoryStorage

NOW = datetime(2026, 11, 24, tzinfo=UTC)
FIRST, SECOND = generate_private_key_pem("ec256"), generate_private_key_pem("rsa2048")
SERVERS, GOS_NAMED = "certificates/web/ca/example.com", "certificates/web/ca/shop/example.com"
OURS = "certificates/web/.acme-manager/keys/by-issuer/ca/example.com"


class FixedClock:
    def now(self) -> datetime:
        return NOW


@pytest.fixture
def storage() -> MemoryStorage:
    return MemoryStorage(FixedClock())


@pytest.fixture
def backup(storage: MemoryStorage) -> VaultKeyBackup:
    return VaultKeyBackup(storage=storage, prefix="certificates/")


def issued(key: str, *, day: int = 0, name: str = "") -> StoredCertificate:
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "example.com")])
    begins = NOW + timedelta(days=day)
    builder = x509.CertificateBuilder(
        subject, subject, parse_rsa_or_ecdsa_key(key).public_key(), day + 1, begins, begins + timedelta(days=90)
    )
    pem = builder.sign(parse_rsa_or_ecdsa_key(FIRST), hashes.SHA256()).public_bytes(Encoding.PEM).decode()
    metadata = Certificate(
        owner="web",
        issuer="ca",
        domain="example.com",
        name=name,
        quoted_csr=encode_quoted_text(build_base64_csr(key, "example.com", "")),
    )
    return StoredCertificate(certificate=metadata, cert=pem, ca_issuer=pem, url="https://ca/1")


async def value(storage: Storage, place: str) -> Any:
    return (await storage.get(place)).value


@pytest.mark.parametrize("name", ["", "shop"])
async def test_key_is_restored_from_the_backup(backup: VaultKeyBackup, name: str) -> None:
    stored = issued(FIRST, name=name)
    assert await backup.load(stored.certificate) is None
    await backup.save(stored, FIRST)
    assert await backup.load(stored.certificate) == FIRST


@pytest.mark.exhaustive
async def test_the_servers_own_secret_is_never_written(backup: VaultKeyBackup, storage: MemoryStorage) -> None:
    stored = issued(FIRST)
    for secret in (
        stored_certificate_to_json(stored),
        {**stored_certificate_to_json(stored), "key": "merged by somebody"},
    ):
        there = await storage.get(SERVERS)
        await storage.put(SERVERS, secret, expected=there.version)
        await backup.save(issued(SECOND, day=1), SECOND)
        assert await value(storage, SERVERS) == secret
    assert await storage.list("certificates") == [OURS, SERVERS]


async def test_renewal_by_the_server_keeps_the_backed_up_key(backup: VaultKeyBackup, storage: MemoryStorage) -> None:
    await storage.put(SERVERS, stored_certificate_to_json(issued(FIRST)), expected=0)
    await backup.save(issued(FIRST), FIRST)
    renewed = issued(FIRST, day=60)
    await storage.put(SERVERS, stored_certificate_to_json(renewed), expected=1)
    assert await backup.load(renewed.certificate) == FIRST


@pytest.mark.parametrize(("name", "place"), [("", SERVERS), ("shop", GOS_NAMED)])
async def test_backup_of_the_go_implementation_is_read_and_updated(
    backup: VaultKeyBackup, storage: MemoryStorage, name: str, place: str
) -> None:
    old, new = issued(FIRST, name=name), issued(SECOND, day=1, name=name)
    await storage.put(place, {"cert": old.cert, "key": FIRST, "ca_issuer": "", "note": "by hand"}, expected=0)
    assert await backup.load(old.certificate) == FIRST
    await backup.save(new, SECOND)
    assert await value(storage, place) == {
        "cert": new.cert,
        "key": SECOND,
        "ca_issuer": new.ca_issuer,
        "note": "by hand",
    }
    assert await backup.load(new.certificate) == SECOND


async def test_key_overwritten_by_the_server_is_found_in_the_version_history(
    backup: VaultKeyBackup, storage: MemoryStorage
) -> None:
    stored = issued(FIRST)
    await storage.put(SERVERS, {"cert": stored.cert, "key": FIRST, "ca_issuer": ""}, expected=0)
    await storage.put(SERVERS, stored_certificate_to_json(stored), expected=1)
    await storage.put(SERVERS, stored_certificate_to_json(stored), expected=2)
    assert await backup.load(stored.certificate) == FIRST


async def test_key_matching_the_csr_is_found_among_newer_keys(backup: VaultKeyBackup) -> None:
    old, new = issued(FIRST), issued(SECOND, day=1)
    await backup.save(old, FIRST)
    await backup.save(new, SECOND)
    assert await backup.load(old.certificate) == FIRST
    unknown = replace(old.certificate, quoted_csr=encode_quoted_text(""))
    assert await backup.load(unknown) == SECOND


async def test_backup_without_a_key_does_not_overwrite_a_key(backup: VaultKeyBackup, storage: MemoryStorage) -> None:
    await backup.save(issued(FIRST), FIRST)
    renewed = issued(FIRST, day=60)
    await backup.save(renewed, "")
    assert await value(storage, OURS) == {"certificate": renewed.cert, "chain": renewed.ca_issuer, "key": FIRST}
    with pytest.raises(BackupRefused, match="the key does not match the certificate"):
        await backup.save(issued(SECOND, day=61), "")
    with pytest.raises(BackupRefused, match="no key to back up"):
        await backup.save(issued(SECOND, name="shop"), "")
    assert (await storage.get(OURS)).version == 2


async def test_the_key_of_another_certificate_is_refused(backup: VaultKeyBackup, storage: MemoryStorage) -> None:
    with pytest.raises(BackupRefused, match="the key does not match the certificate"):
        await backup.save(issued(FIRST), SECOND)
    assert await storage.list("certificates") == []


async def test_older_or_identical_certificate_is_not_written(backup: VaultKeyBackup, storage: MemoryStorage) -> None:
    newest = issued(SECOND, day=1)
    await backup.save(newest, SECOND)
    for stored, key in ((newest, SECOND), (issued(FIRST), FIRST)):
        await backup.save(stored, key)
        assert (await value(storage, OURS))["key"] == SECOND
    assert (await storage.get(OURS)).version == 1


async def test_concurrent_backups_from_several_hosts_converge(backup: VaultKeyBackup, storage: MemoryStorage) -> None:
    first = issued(FIRST)
    put, calls = storage.put, 0

    async def beaten(key: str, value: Any, *, expected: int) -> int:
        nonlocal calls
        calls += 1
        if calls == 1:
            await put(key, {"note": "by another host"}, expected=expected)
        return await put(key, value, expected=expected)

    storage.put = beaten  # type: ignore[method-assign]
    await backup.save(first, FIRST)
    assert (await value(storage, OURS))["note"] == "by another host"
    assert await backup.load(first.certificate) == FIRST

    async def always_beaten(key: str, value: Any, *, expected: int) -> int:
        await put(key, {"note": "by another host"}, expected=expected)
        raise StaleVersion(key, expected)

    storage.put = always_beaten  # type: ignore[method-assign]
    with pytest.raises(StaleVersion):
        await backup.save(issued(FIRST, day=1), FIRST)


async def test_unavailable_vault_is_not_treated_as_a_missing_key(
    backup: VaultKeyBackup, storage: MemoryStorage
) -> None:
    storage.down = StorageUnavailable("sealed")
    with pytest.raises(StorageUnavailable):
        await backup.load(issued(FIRST).certificate)
