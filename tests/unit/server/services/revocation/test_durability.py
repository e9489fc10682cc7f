"""A compromised key and its revoked serial number survive a crash after any write, also while their own writes fail."""

from __future__ import annotations

import base64
import copy
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from trio.testing import MockClock

from acme_manager.common.errors import (
    NewKeyRequired,
    StorageDenied,
    Unavailable,
)
from acme_manager.common.storage import keys
from acme_manager.domain.certificates.certificate import CertificateId, StoredCertificate
from acme_manager.domain.request_bodies import RevocationReason
from tests.fakes.ca import MemoryCa
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.features.bulk_operations.harness import open_operating
from tests.unit.server.services.harness import ALICE, FixedClock, Harness, certificate_params, open_harness

EXAMPLE = CertificateId("alice", "test", "example.com")
COMPROMISE = RevocationReason.keyCompromise
Versions = Sequence[StoredCertificate]


class CrashingStorage(MemoryStorage):
    """Keeps what a crash would leave after each write, from the record that starts the work, or the revocation."""

    def __init__(self, ca: MemoryCa, denied_kind: keys.RecordKind | None) -> None:
        super().__init__(FixedClock())
        self.ca = ca
        self.denied_kind = denied_kind
        self.starting_kinds: Sequence[keys.RecordKind] = ()
        self.has_begun = False
        self.remains: list[MemoryStorage] = []

    async def put(self, key: str, value: Mapping[str, Any], *, expected: int) -> int:
        if self.denied_kind and key.startswith(self.denied_kind.build_path("certificates")):
            raise StorageDenied("permission denied")
        version = await super().put(key, value, expected=expected)
        if any(key.startswith(kind.build_path("certificates")) for kind in self.starting_kinds):
            self.has_begun = True
        return version

    async def _checkpoint(self) -> None:
        await super()._checkpoint()
        self.keep_remains()

    def keep_remains(self) -> None:
        is_kept = self.remains and self.remains[-1]._histories == self._histories
        if (self.has_begun or self.ca.revoked) and not is_kept:
            self.remains.append(MemoryStorage(FixedClock()))
            self.remains[-1]._histories = copy.deepcopy(self._histories)


def build_csr_with_key_of(version: StoredCertificate) -> str:
    key = serialization.load_pem_private_key(version.private_key.encode(), None)
    subject = x509.Name.from_rfc4514_string("CN=other.example.com")
    csr = x509.CertificateSigningRequestBuilder().subject_name(subject).sign(key, hashes.SHA256())
    return base64.b64encode(csr.public_bytes(serialization.Encoding.PEM)).decode()


async def assert_key_is_refused(harness: Harness, version: StoredCertificate, crash_point: int) -> None:
    assert harness.services.revocation.revoked.has_leaked_key(version), crash_point
    assert harness.state.serials.look_up(version.certificate).is_revoked, crash_point
    params = certificate_params(domain="other.example.com", csr=build_csr_with_key_of(version))
    with pytest.raises(NewKeyRequired):
        await harness.certificates.request(ALICE, params)


def expect_error_if_facts_are_denied(harness: Harness) -> AbstractContextManager[object]:
    return pytest.raises(Unavailable, match="could not be stored") if harness.storage.denied_kind else nullcontext()


async def replace_key(harness: Harness, versions: Versions) -> Versions:
    params = certificate_params(key_type="ec384", revoke=True, reason=COMPROMISE.name)
    with expect_error_if_facts_are_denied(harness):
        await harness.certificates.update(ALICE, params)
    return versions


async def revoke_and_delete(harness: Harness, versions: Versions) -> Versions:
    with expect_error_if_facts_are_denied(harness):
        await harness.removal.delete(EXAMPLE, revoke=True, reason=COMPROMISE)
    return versions


async def revoke_serial(harness: Harness, versions: Versions) -> Versions:
    (version,) = await harness.removal.revocations.find_by_serial(versions[-1].certificate.serial, [EXAMPLE])
    with expect_error_if_facts_are_denied(harness):
        await harness.removal.revoke_version(version, COMPROMISE, key_compromised=True)
    return versions[-1:]


async def retry_queued_revocations(harness: Harness, versions: Versions) -> Versions:
    revocations = harness.removal.revocations
    for version in await revocations.read_own_versions(EXAMPLE):
        await revocations.pending.open(version, revocations.pending.build_request(COMPROMISE))
    await trio.sleep(3600)
    await revocations.run_once()
    return versions


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "denied_kind",
    [
        pytest.param(None, id="no failure"),
        pytest.param(keys.COMPROMISED_KEYS, id="keys denied"),
        pytest.param(keys.REVOKED_SERIALS, id="serials denied"),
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
        storage.starting_kinds = (keys.ORDER, keys.REVOCATION)
        revoked = await revoke(harness, [first, second])
        assert all(ca.has_revoked(version.cert) for version in revoked)
        with suppress(StorageDenied):  # the background flush may store one fact without the other
            await harness.base.collections.flush()
        storage.keep_remains()
    for crash_point, remains in enumerate(storage.remains):
        async with open_harness(remains, ca=ca) as successor:
            await successor.certificates.wait_for_order(EXAMPLE)
            await successor.removal.revocations.run_once()
            await successor.removal.revocations.run_once()
            for version in revoked:
                await assert_key_is_refused(successor, version, crash_point)


@pytest.mark.guarantee
async def test_key_is_refused_after_a_crash_at_any_write_of_a_background_replacement(autojump_clock: MockClock) -> None:
    ca = MemoryCa()
    storage = CrashingStorage(ca, None)
    async with open_operating(storage=storage, ca=ca) as operating:
        version = await operating.renewing.harness.certificates.request(ALICE, certificate_params())
        await trio.sleep(60)
        storage.starting_kinds = (keys.BULK_OPERATION,)
        await operating.start(all=True, revoke=True, reason=COMPROMISE.name)
        await trio.sleep(180)
        assert ca.has_revoked(version.cert)
        storage.keep_remains()
    for crash_point, remains in enumerate(storage.remains):
        async with open_operating(storage=remains, ca=ca) as successor:
            await trio.sleep(300)
            await assert_key_is_refused(successor.renewing.harness, version, crash_point)


@pytest.mark.exhaustive
async def test_retry_fails_until_the_facts_of_an_earlier_version_are_stored() -> None:
    storage = CrashingStorage(MemoryCa(), None)
    async with open_harness(storage) as harness:
        revoker = harness.removal.revocations.revoker
        first = await harness.certificates.request(ALICE, certificate_params())
        last = await harness.certificates.renew(EXAMPLE, "a test")
        await revoker.revoke(last, COMPROMISE)
        storage.denied_kind = keys.COMPROMISED_KEYS
        for version in (first, last):
            with expect_error_if_facts_are_denied(harness):
                await revoker.revoke(version, COMPROMISE)
