"""The record of a revocation lasts until the CA has confirmed, across leaders, renames and data formats."""

from __future__ import annotations

from datetime import timedelta

import pytest
import trio

from acme_manager.common.errors import IssuerUnavailable, OperationInProgress, RevocationPending
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.server.storage_upgrade.revocation_requests import PendingDeletion
from tests.fakes.ca import MemoryCa
from tests.unit.server.services.harness import ALICE, MovableClock, certificate_params, open_harness
from tests.unit.server.services.revocation.samples import EXAMPLE, UNREVOKED_PATH, pending_revocations

DELETIONS_PATH = "certificates/.acme-manager/deletions"


class UnreachableCa(MemoryCa):
    """Issues certificates, but answers no revocation while `is_down` is set."""

    def __init__(self):
        super().__init__(self._fail_revocation)
        self.is_down = True
        self.asked_at = []

    async def _fail_revocation(self, step):
        if step == "revoke" and self.is_down:
            self.asked_at.append(trio.current_time())
            raise IssuerUnavailable("away")


async def start_pending_deletion(harness, reason=RevocationReason.keyCompromise):
    stored = await harness.certificates.request(ALICE, certificate_params())
    with pytest.raises(RevocationPending, match="away"):
        await harness.removal.delete(EXAMPLE, revoke=True, reason=reason)
    return stored


async def test_retries_back_off_to_ten_minutes(autojump_clock):
    async with open_harness(ca=UnreachableCa()) as harness:
        await start_pending_deletion(harness)
        for _ in range(36):
            await trio.sleep(60)
            await pending_revocations(harness).run_once()
    assert [round(at - harness.ca.asked_at[0]) // 60 for at in harness.ca.asked_at] == [0, 1, 3, 7, 15, 25, 35]


@pytest.mark.exhaustive
async def test_new_leader_retries_many_revocations_concurrently_once_the_ca_answers(autojump_clock):
    domains = [f"{number}.example.com" for number in range(17)]
    async with open_harness(ca=UnreachableCa()) as harness:
        for domain in domains:
            stored = await harness.certificates.request(ALICE, certificate_params(domain=domain))
            await trio.sleep(60)  # until the CA no longer counts as down
            with pytest.raises(RevocationPending):
                await harness.removal.delete(stored.certificate.id, revoke=True)

    async with open_harness(harness.storage, ca=UnreachableCa()) as following:
        assert await pending_revocations(following).run_once() == {"revoked": 0, "left": 17}
        assert len(following.ca.asked_at) == 1

    async def revoke_slowly(_step):
        await trio.sleep(10)

    async with open_harness(harness.storage, ca=MemoryCa(revoke_slowly)) as following:
        began = trio.current_time()
        assert await pending_revocations(following).run_once() == {"revoked": 17, "left": 0}
        assert round(trio.current_time() - began, -1) == 30  # one revocation, and then twice eight
        assert len(following.ca.revoked) == 17
        assert following.certificates.list(ALL_CERTIFICATES) == []


async def test_later_request_does_not_weaken_a_pending_request():
    async with open_harness(ca=UnreachableCa()) as harness:
        stored = await start_pending_deletion(harness)
        (version,) = await harness.removal.revocations.find_by_serial(stored.certificate.serial, [EXAMPLE])
        with pytest.raises(RevocationPending):
            await harness.removal.revoke_version(version, RevocationReason.superseded, key_compromised=False)
    async with open_harness(harness.storage) as following:
        await pending_revocations(following).run_once()
        assert following.ca.revoked == [(stored.cert, RevocationReason.keyCompromise)]
        assert following.certificates.list(ALL_CERTIFICATES) == []


async def test_only_a_person_renews_a_certificate_that_awaits_its_deletion():
    async with open_harness(ca=UnreachableCa()) as harness:
        stored = await start_pending_deletion(harness)
    async with open_harness(harness.storage) as following:
        with pytest.raises(OperationInProgress):
            await following.certificates.renew(EXAMPLE, "due")
        renewed = await following.certificates.renew_for_administrator(EXAMPLE)
        await pending_revocations(following).run_once()
        assert [cert for cert, _ in following.ca.revoked] == [stored.cert]
        assert following.certificates.get_metadata(EXAMPLE).serial == renewed.certificate.serial


async def test_expiry_ends_the_record_and_finishes_the_deletion(autojump_clock):
    clock = MovableClock()
    async with open_harness(ca=UnreachableCa(), clock=clock) as harness:
        await start_pending_deletion(harness)
        clock.at += timedelta(days=91)
        await trio.sleep(60)
        assert await pending_revocations(harness).run_once() == {"revoked": 0, "left": 0}
        assert (harness.certificates.list(ALL_CERTIFICATES), await harness.storage.list(UNREVOKED_PATH)) == ([], [])


async def test_deletion_that_was_stored_in_format_37_is_finished():
    async with open_harness(ca=UnreachableCa()) as harness:
        await start_pending_deletion(harness)
        (certificate,) = harness.certificates.list(ALL_CERTIFICATES)
        deletion = PendingDeletion(certificate=certificate.key, serial=certificate.serial, at=0)
        await harness.upgrade.old_requests.deletions.edit(certificate.key, lambda _: deletion)
    (path,) = await harness.storage.list(UNREVOKED_PATH)
    copy = dict((await harness.storage.get(path)).value)
    del copy["unrevoked_request"]
    harness.storage.seed(path, copy)
    async with open_harness(harness.storage) as following:
        await pending_revocations(following).run_once()
        assert following.certificates.list(ALL_CERTIFICATES) == []
    assert (await harness.storage.list(DELETIONS_PATH), await harness.storage.list(UNREVOKED_PATH)) == ([], [])
