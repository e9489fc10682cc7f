"""A compromised key and its revoked serial number survive a crash after any write, also while their own writes fail."""

from __future__ import annotations

import base64
import copy
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from trio.testing import MockClock

from acme_manager.common.errors import IssuerUnavailable, NewKeyRequired, StorageDenied, StorageUnavailable
from acme_manager.common.storage import keys
from acme_manager.domain.certificates.certificate import CertificateId, StoredCertificate
from acme_manager.domain.request_bodies import RevocationReason
from tests.fakes.ca import MemoryCa
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import ALICE, FixedClock, Harness, certificate_params, open_harness

EXAMPLE = CertificateId("alice", "test", "example.com")
COMPROMISE = RevocationReason.keyCompromise
Versions = Sequence[StoredCertificate]


class CrashingStorage(MemoryStorage):
    """Keeps what a crash would leave after each write, once the CA has replaced or revoked a certificate."""

    def __init__(self, ca: MemoryCa, denied_kind: keys.RecordKind | None) -> None:
        super().__init__(FixedClock())
        self.ca = ca
        self.denied_kind = denied_kind
        self.remains: list[MemoryStorage] = []

    async def put(self, key: str, value: Mapping[str, Any], *, expected: int) -> int:
        if self.denied_kind and key.startswith(self.denied_kind.build_path("certificates")):
            raise StorageDenied("permission denied")
        return await super().put(key, value, expected=expected)

    async def _checkpoint(self) -> None:
        await super()._checkpoint()
        self.keep_remains()

    def keep_remains(self) -> None:
        has_begun = self.ca.revoked or len(self.ca.issued) > 2  # the test starts with two versions
        if has_begun and not (self.remains and self.remains[-1]._histories == self._histories):
            self.remains.append(MemoryStorage(FixedClock()))
            self.remains[-1]._histories = copy.deepcopy(self._histories)


def build_csr_with_key_of(version: StoredCertificate) -> str:
    key = serialization.load_pem_private_key(version.private_key.encode(), None)
    subject = x509.Name.from_rfc4514_string("CN=other.example.com")
    csr = x509.CertificateSigningRequestBuilder().subject_name(subject).sign(key, hashes.SHA256())
    return base64.b64encode(csr.public_bytes(serialization.Encoding.PEM)).decode()


async def replace_key(harness: Harness, versions: Versions) -> Versions:
    await harness.certificates.update(ALICE, certificate_params(key_type="ec384", revoke=True, reason=COMPROMISE.name))
    return versions


async def revoke_and_delete(harness: Harness, versions: Versions) -> Versions:
    with suppress(StorageUnavailable):
        await harness.removal.delete(EXAMPLE, revoke=True, reason=COMPROMISE)
    return versions


async def revoke_serial(harness: Harness, versions: Versions) -> Versions:
    (version,) = await harness.removal.revocations.find_by_serial(versions[-1].certificate.serial, [EXAMPLE])
    with suppress(StorageUnavailable):
        await harness.removal.revoke_version(version, COMPROMISE, key_compromised=True)
    return versions[-1:]


async def retry_queued_revocations(harness: Harness, versions: Versions) -> Versions:
    revocations = harness.removal.revocations
    for version in await revocations.read_own_versions(EXAMPLE):
        await revocations.unrevoked.queue_for_retry(version, COMPROMISE, IssuerUnavailable("timed out"))
    await trio.sleep(3600)
    await revocations.run_once()
    return versions


@pytest.mark.parametrize(
    "denied_kind",
    [
        pytest.param(None, id="no failure"),
        pytest.param(keys.COMPROMISED_KEYS, id="keys denied", marks=pytest.mark.exhaustive),
        pytest.param(keys.REVOKED_SERIALS, id="serials denied", marks=pytest.mark.exhaustive),
    ],
)
@pytest.mark.parametrize("revoke", [replace_key, revoke_and_delete, revoke_serial, retry_queued_revocations])
async def test_revocation_facts_survive_a_crash_after_any_write(
    revoke: Callable[[Harness, Versions], Awaitable[Versions]],
    denied_kind: keys.RecordKind | None,
    autojump_clock: MockClock,
) -> None:
    ca = MemoryCa()
    storage = CrashingStorage(ca, denied_kind)
    async with open_harness(storage, ca=ca) as harness:
        first = await harness.certificates.request(ALICE, certificate_params())
        second = await harness.certificates.renew(EXAMPLE, "a test")
        revoked = await revoke(harness, [first, second])
        assert all(ca.has_revoked(version.cert) for version in revoked)
        with suppress(StorageDenied):  # the background flush may store one fact without the other
            await harness.base.collections.flush()
        storage.keep_remains()
    for crash_point, remains in enumerate(storage.remains):
        async with open_harness(remains, ca=ca) as successor:
            await successor.certificates.wait_for_order(EXAMPLE)
            await successor.removal.finish_pending_revocations()
            await successor.removal.revocations.run_once()
            for version in revoked:
                assert successor.removal.revocations.revoker.revoked.has_leaked_key(version), crash_point
                assert successor.state.serials.look_up(version.certificate).is_revoked, crash_point
                params = certificate_params(domain="other.example.com", csr=build_csr_with_key_of(version))
                with pytest.raises(NewKeyRequired):
                    await successor.certificates.request(ALICE, params)
