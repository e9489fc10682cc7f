"""Recovery after a leader crashes, is suspended or has stale state at the worst moment."""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext

import pytest
import trio
import trio.testing

from acme_manager.common.errors import (
    CertificateExists,
    CertificateNotFound,
    IssuanceFailed,
    IssuerUnavailable,
    NoQuorum,
    NotLeader,
    StorageUnavailable,
)
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.leader.reconciler import StorageReconciler
from acme_manager.server.storage_upgrade.revocation_requests import PendingSerialRevocation
from tests.fakes.ca import MemoryCa
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.harness import ALICE, NOW, FixedClock, Harness, certificate_params, open_harness
from tests.unit.server.services.revocation.samples import UNREVOKED_PATH

EXAMPLE = CertificateId("alice", "test", "example.com")
ORDERS, DELETIONS = "certificates/.acme-manager/orders", "certificates/.acme-manager/deletions"


def beside(node: SingleNode) -> SingleNode:
    """Another node, with the same shared map."""
    other = SingleNode("other")
    other._entries, other._watchers = node._entries, node._watchers
    return other


async def test_label_edit_at_the_start_of_a_renewal_is_preserved(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with open_harness() as harness, trio.open_nursery() as nursery:
        await harness.certificates.request(ALICE, certificate_params(labels="env=test"))
        get, going_on, calls = harness.storage.get, trio.Event(), itertools.count()

        async def slow(*args: object) -> object:
            if next(calls) == 0:
                await going_on.wait()
            return await get(*args)  # type: ignore[arg-type]

        monkeypatch.setattr(harness.storage, "get", slow)
        nursery.start_soon(harness.certificates.renew, EXAMPLE, "a test")
        await trio.testing.wait_all_tasks_blocked()
        await harness.certificates.update(ALICE, certificate_params(labels="env=prod"))
        going_on.set()
        await harness.certificates.wait_for_order(EXAMPLE)
        metadata = harness.certificates.get_metadata(EXAMPLE)
        assert (metadata.labels, metadata.renewal_count) == ("env=prod", 1)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("requested", "expected"), [("v=3", "v=3"), ("v=1", "v=2")])
async def test_update_on_a_stale_leader_changes_only_the_given_labels(requested: str, expected: str) -> None:
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params(labels="v=1"))
        key = f"certificates/{EXAMPLE.key}"
        there = await harness.storage.get(key)
        await harness.storage.put(
            key, {**(there.value or {}), "labels": "v=2"}, expected=there.version
        )  # by the former
        await harness.certificates.update(ALICE, certificate_params(labels=requested, san="www.example.com"))
        stored = (await harness.storage.get(key)).value or {}
        assert (stored["labels"], stored["san"]) == (expected, "www.example.com")


@asynccontextmanager
async def taken_over(
    before: Harness, published: dict[str, bytes], monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Harness]:
    """Run the next leader, which has only the last leader's published state and has not reconciled with storage yet."""
    cluster = SingleNode("other")
    cluster._entries = published
    async with open_harness(before.storage, ca=before.ca, cluster=cluster, load=False) as following:
        following.state.loaded.set()

        async def never_finish(*_: object) -> None:
            await trio.sleep_forever()

        monkeypatch.setattr(StorageReconciler, "_load_state", never_finish)
        async with run_in_background(following.reconciler.take_over_as_leader):
            yield following


@pytest.mark.exhaustive
@pytest.mark.parametrize("has_state", [True, False])
async def test_stored_but_unpublished_certificate_is_not_ordered_again(
    monkeypatch: pytest.MonkeyPatch, has_state: bool
) -> None:
    first, second = (csr_for("example.com") for _ in range(2))
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params(csr=first))
        published = dict(harness.cluster._entries) if has_state else {}
        await harness.certificates.update(ALICE, certificate_params(csr=second))
    async with taken_over(harness, published, monkeypatch) as following:
        orders = len(harness.ca.placed)
        with pytest.raises(CertificateExists):
            await following.certificates.request(ALICE, certificate_params(csr=second))
        updated = await following.certificates.update(ALICE, certificate_params(csr=second, labels="env=prod"))
        assert (updated.certificate.labels, len(harness.ca.placed)) == ("env=prod", orders)


async def test_a_new_leader_that_revokes_a_certificate_does_not_delete_its_successor(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with open_harness() as harness:
        first = await harness.certificates.request(ALICE, certificate_params())
        published = dict(harness.cluster._entries)
        second = await harness.certificates.renew(EXAMPLE, "a test")
    async with taken_over(harness, published, monkeypatch) as following:
        (match,) = await following.removal.revocations.find_by_serial(first.certificate.serial, [EXAMPLE])
        await following.removal.revoke_version(match, None, key_compromised=False)
        assert following.certificates.get_metadata(EXAMPLE).serial == second.certificate.serial
        assert (await following.services.orders.store.read_version(EXAMPLE))[0] is not None


async def test_new_leader_restores_a_certificate_deleted_by_its_predecessor(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_harness() as harness:
        first = await harness.certificates.request(ALICE, certificate_params())
        published = dict(harness.cluster._entries)
        await harness.removal.delete(EXAMPLE, revoke=False)
    async with taken_over(harness, published, monkeypatch) as following:
        restored = await following.services.certificates.restoration.restore(EXAMPLE, ALICE)
        assert restored.certificate.serial == first.certificate.serial


@pytest.mark.exhaustive
@pytest.mark.parametrize("stored", [True, False])
async def test_new_leader_deletes_only_the_stored_certificate(monkeypatch: pytest.MonkeyPatch, stored: bool) -> None:
    async with open_harness() as harness:
        before = dict(harness.cluster._entries)
        await harness.certificates.request(ALICE, certificate_params())
        published = before if stored else dict(harness.cluster._entries)
        if not stored:
            await harness.removal.delete(EXAMPLE, revoke=True)
    async with taken_over(harness, published, monkeypatch) as following:
        with nullcontext() if stored else pytest.raises(CertificateNotFound):
            await following.removal.delete(EXAMPLE, revoke=True, wait=False)
        await following.certificates.wait_for_order(EXAMPLE)
        assert (await following.services.orders.store.read_version(EXAMPLE))[0] is None
        assert [attempt["outcome"] for attempt in following.services.activity.attempts.latest_attempts(EXAMPLE)].count(
            "running"
        ) == 0


async def test_new_leader_keeps_a_certificate_ordered_after_an_unconfirmed_deletion(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params())
        delete, published = harness.storage.delete, dict[str, bytes]()

        async def delete_and_capture_state(key: str) -> None:
            published.update(harness.cluster._entries)
            await delete(key)

        monkeypatch.setattr(harness.storage, "delete", delete_and_capture_state)
        await harness.removal.delete(EXAMPLE, revoke=True)
        second = await harness.certificates.request(ALICE, certificate_params())
    async with taken_over(harness, published, monkeypatch) as following:
        await trio.testing.wait_all_tasks_blocked()
        stored, _ = await following.services.orders.store.read_version(EXAMPLE)
        assert (stored and stored.certificate.serial, len(harness.ca.revoked)) == (second.certificate.serial, 1)


@pytest.mark.exhaustive
async def test_suspended_leader_does_not_touch_the_next_leaders_order(autojump_clock: object) -> None:
    storage, former, held, going_on = MemoryStorage(FixedClock()), SingleNode(), trio.Event(), trio.Event()

    async def sleeps(step: str) -> None:
        if step == "order":
            held.set()
            await going_on.wait()

    async def hangs(step: str) -> None:
        if step == "validate":
            await trio.sleep_forever()

    following = beside(former)
    async with open_harness(storage, ca=MemoryCa(sleeps), cluster=former) as old:
        await old.certificates.begin_request(ALICE, certificate_params())
        await held.wait()  # it has confirmed that it leads
        former.leading = False
        ca = MemoryCa(hangs)
        ca._numbers = itertools.count(7)
        async with open_harness(storage, ca=ca, cluster=following) as new:
            await new.certificates.begin_request(ALICE, certificate_params())
            await trio.testing.wait_all_tasks_blocked()
            (challenge,) = following.items("challenge/")
            going_on.set()
            await trio.testing.wait_all_tasks_blocked()
            (path,) = await storage.list(ORDERS)
            assert ((await storage.get(path)).value or {})["order_url"] == "https://ca.test/order/7"
            assert list(following.items("challenge/")) == [challenge]
            following.leading = False
    third = beside(following)
    async with open_harness(storage, ca=MemoryCa(), cluster=third) as harness:
        await harness.certificates.wait_for_order(EXAMPLE)
        assert (list(third.items("challenge/")), await storage.list(ORDERS)) == ([], [])
        assert harness.certificates.get_metadata(EXAMPLE).serial


async def test_queued_order_is_not_placed_after_leadership_is_lost() -> None:
    ca = MemoryCa()
    ca.slots = trio.CapacityLimiter(1)
    async with open_harness(ca=ca) as harness:
        async with ca.slots:
            await harness.certificates.begin_request(ALICE, certificate_params())
            await trio.testing.wait_all_tasks_blocked()
            harness.cluster.leading = False
        await trio.testing.wait_all_tasks_blocked()
    assert ca.requests == []


async def test_an_order_that_the_ca_has_refused_is_not_left_to_the_next_leader(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(step: str) -> None:
        if step == "validate":
            raise IssuanceFailed("no")

    async def slowly(key: str) -> None:
        begun.set()
        await trio.sleep(1)
        await purge(key)

    begun = trio.Event()
    async with open_harness(before=refuse) as harness:
        purge = harness.storage.purge
        monkeypatch.setattr(harness.storage, "purge", slowly)
        await harness.certificates.begin_request(ALICE, certificate_params())
        await begun.wait()
    assert await harness.storage.list(ORDERS) == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("error", [NotLeader("the lease is over"), NoQuorum("cut off"), IssuerUnavailable("away")])
async def test_order_the_leader_cannot_continue_is_left_to_the_next_leader(error: Exception) -> None:
    async def lose(step: str) -> None:
        if step == "validate":
            raise error

    async with open_harness(before=lose) as harness:
        with pytest.raises(type(error)):
            await harness.certificates.request(ALICE, certificate_params())
        assert len(await harness.storage.list(ORDERS)) == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize("others", [True, False])
@pytest.mark.parametrize("ca_responded", [True, False])
async def test_started_deletion_is_finished_by_any_next_leader(
    monkeypatch: pytest.MonkeyPatch, ca_responded: bool, others: bool
) -> None:
    async def hang(*_: object, **__: object) -> None:
        await trio.sleep_forever()

    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params())
        with monkeypatch.context() as patch:
            patch.setattr(
                *((harness.storage, "destroy_versions") if ca_responded else (harness.ca, "revoke_certificate")), hang
            )
            await harness.removal.delete(EXAMPLE, revoke=True, reason=RevocationReason.keyCompromise, wait=False)
            await trio.testing.wait_all_tasks_blocked()
            harness.cluster.leading = False
    cluster = beside(harness.cluster) if others else SingleNode()
    async with open_harness(harness.storage, ca=harness.ca, cluster=cluster) as following:
        await following.removal.revocations.run_once()
        assert {reason for _, reason in harness.ca.revoked} == {RevocationReason.keyCompromise}
        assert following.certificates.list(ALL_CERTIFICATES) == []
        assert await harness.storage.list(UNREVOKED_PATH) == []


async def test_a_deletion_that_the_ca_has_refused_is_not_repeated_by_the_next_leader() -> None:
    async def refuse(step: str) -> None:
        if step == "revoke":
            raise IssuanceFailed("unknown certificate")

    async with open_harness(before=refuse) as harness:
        await harness.certificates.request(ALICE, certificate_params())
        with pytest.raises(IssuanceFailed):
            await harness.removal.delete(EXAMPLE, revoke=True)
    async with open_harness(harness.storage) as following:
        await following.removal.revocations.run_once()
        assert (following.ca.revoked, len(following.certificates.list(ALL_CERTIFICATES))) == ([], 1)


@pytest.mark.exhaustive
async def test_deletion_marker_does_not_apply_to_a_later_certificate(autojump_clock: object) -> None:
    away = True

    async def before(step: str) -> None:
        if away and step == "revoke":
            raise IssuerUnavailable("away")

    async with open_harness() as harness:
        first = await harness.certificates.request(ALICE, certificate_params())
        key = f"{DELETIONS}/{EXAMPLE.key}"
        note = {
            "certificate": EXAMPLE.key,
            "serial": first.certificate.serial,
            "reason": None,
            "at": to_unix_milliseconds(NOW),
        }
        await harness.storage.put(key, note, expected=0)
        copy = MemoryStorage(FixedClock())
        for path in (key, f"certificates/{EXAMPLE.key}"):
            await copy.put(path, (await harness.storage.get(path)).value or {}, expected=0)
        await harness.certificates.renew(EXAMPLE, "a test")
    async with open_harness(harness.storage) as following:
        await following.removal.revocations.run_once()
        assert (following.ca.revoked, len(following.certificates.list(ALL_CERTIFICATES))) == ([], 1)
        assert await harness.storage.list(DELETIONS) == []
    async with open_harness(
        copy, before=before
    ) as following:  # it is the current certificate, but the CA is unavailable
        await following.removal.revocations.run_once()
        assert len(following.certificates.list(ALL_CERTIFICATES)) == 1
        away = False
        await trio.sleep(60)
        await following.removal.revocations.run_once()
        assert (len(following.ca.revoked), following.certificates.list(ALL_CERTIFICATES)) == (1, [])


async def test_a_deletion_that_storage_interrupts_is_finished_by_the_same_leader() -> None:
    async def fail(step: str) -> None:
        if step == "revoke" and not harness.ca.revoked:
            harness.storage.down = StorageUnavailable("away")

    async with open_harness(before=fail) as harness:
        await harness.certificates.request(ALICE, certificate_params())
        with pytest.raises(StorageUnavailable):
            await harness.removal.delete(EXAMPLE, revoke=True)
        harness.storage.down = None
        await harness.removal.revocations.run_once()
        await harness.certificates.wait_for_order(EXAMPLE)
        assert harness.certificates.list(ALL_CERTIFICATES) == []
        assert await harness.storage.list(UNREVOKED_PATH) == []


async def test_revocation_does_not_delete_a_concurrently_issued_certificate(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_harness() as harness:
        first = await harness.certificates.request(ALICE, certificate_params())
        (match,) = await harness.removal.revocations.find_by_serial(first.certificate.serial, [EXAMPLE])
        versions = harness.storage.list_versions

        async def renewed(key: str) -> object:
            monkeypatch.setattr(harness.storage, "list_versions", versions)
            await harness.certificates.renew(EXAMPLE, "a test")
            return await versions(key)

        monkeypatch.setattr(harness.storage, "list_versions", renewed)
        await harness.removal.revoke_version(match, None, key_compromised=False)
        assert (harness.certificates.get_metadata(EXAMPLE).renewal_count, len(harness.ca.revoked)) == (1, 1)


async def test_certificate_revoked_while_its_order_finishes_is_deleted(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def slowly(key: str) -> None:
        await trio.sleep(1)
        await purge(key)

    async with open_harness() as harness:
        purge = harness.storage.purge
        monkeypatch.setattr(harness.storage, "purge", slowly)
        await harness.certificates.begin_request(ALICE, certificate_params())
        await trio.sleep(0.5)
        (match,) = await harness.removal.revocations.find_by_serial(
            harness.certificates.get_metadata(EXAMPLE).serial, [EXAMPLE]
        )
        await harness.removal.revoke_version(match, None, key_compromised=False)
        assert harness.certificates.list(ALL_CERTIFICATES) == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("key_compromised", [True, False])
async def test_revoked_certificate_is_not_served_after_storage_recovers(key_compromised: bool) -> None:
    async def fail(step: str) -> None:
        if step == "revoke" and not harness.ca.revoked:
            harness.storage.down = StorageUnavailable("away")

    async with open_harness(before=fail) as harness:
        first = await harness.certificates.request(ALICE, certificate_params())
        (match,) = await harness.removal.revocations.find_by_serial(first.certificate.serial, [EXAMPLE])
        with pytest.raises(StorageUnavailable):
            await harness.removal.revoke_version(match, None, key_compromised=key_compromised)
        harness.storage.down = None
        await harness.removal.revocations.run_once()
        assert [bool(certificate.revoked_at) for certificate in harness.certificates.list(ALL_CERTIFICATES)] == [
            True
        ] * key_compromised


@pytest.mark.exhaustive
@pytest.mark.parametrize(("age", "expects_revocation"), [(0, True), (86_400_000, False)])
async def test_revocation_record_of_an_earlier_release_is_finished_unless_that_release_had_given_up(
    age: int, expects_revocation: bool, autojump_clock: object
) -> None:
    async def before(step: str) -> None:
        if step == "revoke" and away:
            raise IssuerUnavailable("away")

    away = True
    async with open_harness(before=before) as harness:
        made, notes = (
            (await harness.certificates.request(ALICE, certificate_params())).certificate,
            harness.upgrade.old_requests.withdrawals,
        )
        note = {
            "serial": made.serial,
            "reason": RevocationReason.superseded,
            "key_compromised": True,
            "at": to_unix_milliseconds(NOW) - age,
        }
        await notes.edit(
            f"{EXAMPLE.key}/{made.serial}", lambda _: PendingSerialRevocation(certificate=EXAMPLE.key, **note)
        )
    async with open_harness(harness.storage, ca=harness.ca) as harness:
        await harness.removal.revocations.run_once()
        assert await notes.stored.read_all_or_skip() == {}
        away = False
        await trio.sleep(60)
        await harness.removal.revocations.run_once()
        assert len(harness.ca.revoked) == expects_revocation
        assert bool(harness.certificates.get_metadata(EXAMPLE).revoked_at) is expects_revocation
