"""The cleanup never destroys the only copy of a key that is still needed."""

from __future__ import annotations

from datetime import timedelta

from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from tests.unit.server.services.certificates.cleanup.harness import open_cleaning
from tests.unit.server.services.harness import ALICE, NOW, certificate_params
from tests.unit.server.services.revocation.boulder import Boulder

EXAMPLE = CertificateId("alice", "test", "example.com")
PATH = "certificates/alice/test/example.com"


async def test_deleted_certificate_with_a_long_lifetime_is_kept_until_it_expires():
    async with open_cleaning() as cleaning:
        harness = cleaning.harness
        harness.ca.lifetime = timedelta(days=1000)
        await harness.certificates.request(ALICE, certificate_params())
        cleaning.clock.at = NOW + timedelta(days=500)
        await harness.removal.delete(EXAMPLE, revoke=False)
        await cleaning.cleanup.run_once()
        assert await cleaning.destroyed(PATH) == []
        cleaning.clock.at = NOW + timedelta(days=1001)
        await cleaning.cleanup.run_once()
        assert await cleaning.destroyed(PATH) == [1]


async def test_deleted_certificate_is_kept_while_a_host_reports_it():
    async with open_cleaning() as cleaning:
        harness = cleaning.harness
        stored = await harness.certificates.request(ALICE, certificate_params())
        await harness.removal.delete(EXAMPLE, revoke=False)
        cleaning.clock.at = NOW + timedelta(days=400)
        installed = InstalledCertificate(
            issuer="test", domain="example.com", fingerprint=stored.certificate.fingerprint
        )
        for certificates, destroyed in (((installed,), []), ((), [1])):
            harness.services.hosts.reports.accept_report(
                "alice", AgentHostReport(host="web", certificates=certificates)
            )
            await cleaning.cleanup.run_once()
            assert await cleaning.destroyed(PATH) == destroyed


async def test_certificate_that_is_restored_after_the_scan_is_not_destroyed(monkeypatch):
    async with open_cleaning() as cleaning:
        harness = cleaning.harness
        await harness.certificates.request(ALICE, certificate_params())
        await harness.removal.delete(EXAMPLE, revoke=False)
        cleaning.clock.at = NOW + timedelta(days=400)
        list_paths = harness.storage.list

        async def restore_during_the_scan(prefix, **options):
            if "/unrevoked/" in prefix:
                monkeypatch.undo()
                await harness.services.certificates.restoration.restore(EXAMPLE, ALICE)
            return await list_paths(prefix, **options)

        monkeypatch.setattr(harness.storage, "list", restore_during_the_scan)
        await cleaning.cleanup.run_once()
        assert (await harness.certificates.get(EXAMPLE)).private_key


async def test_last_version_keeps_a_reused_key():
    async with open_cleaning(last_version=True) as cleaning:
        await cleaning.harness.certificates.request(ALICE, certificate_params(reuse_key=True))
        for days in (85, 86, 100):
            cleaning.clock.at = NOW + timedelta(days=days)
            await cleaning.cleanup.run_once()
        assert (cleaning.revoked, await cleaning.destroyed(PATH)) == ([], [])


async def test_paused_certificate_is_neither_revoked_nor_destroyed():
    async with open_cleaning(last_version=True) as cleaning:
        stored = await cleaning.harness.certificates.request(ALICE, certificate_params())
        await cleaning.harness.certificates.set_renewal_paused(ALICE, stored.certificate.id, paused=True)
        for days in (85, 86, 100):
            cleaning.clock.at = NOW + timedelta(days=days)
            await cleaning.cleanup.run_once()
        assert cleaning.revoked == []
        assert (await cleaning.harness.certificates.get(stored.certificate.id)).private_key == stored.private_key


async def test_cleanup_never_signs_with_the_key():
    async with open_cleaning(last_version=True, ca=Boulder()) as cleaning:
        await cleaning.harness.certificates.request(ALICE, certificate_params())
        cleaning.harness.ca.lose_account()
        cleaning.clock.at = NOW + timedelta(days=85)
        await cleaning.cleanup.run_once()
        assert (cleaning.counted("failed"), cleaning.harness.ca.blocked_keys) == (1, set())
