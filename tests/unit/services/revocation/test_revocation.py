"""A certificate is revoked with every version that is still valid, and none of their keys is left in storage."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Any

import attrs
import pytest
import trio
import trio.testing

from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.errors import (
    AcmeProblemDocument,
    CertificateNotFound,
    IssuanceFailed,
    IssuerUnavailable,
    NameNotAllowed,
    StorageDenied,
    StorageUnavailable,
)
from acme_manager.ports.issuance import IssuanceStep
from tests.fakes.ca import MemoryCa
from tests.fakes.storage import MemoryStorage
from tests.unit.services.harness import ALICE, FixedClock, MovableClock, World, certificate_params, open_world
from tests.unit.services.revocation.samples import (
    EXAMPLE,
    KEY,
    SAME,
    UNREVOKED_PATH,
    create_sample_certificates,
    list_valid_versions,
    unrevoked,
)


async def readable(world: World) -> list[int]:
    """The versions that anyone with access to storage can still read."""
    versions = await world.storage.list_versions(KEY)
    return [
        version.version for version in versions if (await world.storage.get(KEY, version.version)).value is not None
    ]


async def test_a_deletion_revokes_every_version_once_and_leaves_no_key() -> None:
    async with open_world() as world:
        made = await create_sample_certificates(world)
        assert await list_valid_versions(world) == [4, 3, 2, 1]
        await world.removal.delete(EXAMPLE, revoke=True, reason=RevocationReason.keyCompromise)
        assert {cert for cert, _ in world.ca.revoked} == {stored.cert for stored in made}
        assert [reason for _, reason in world.ca.revoked] == [RevocationReason.keyCompromise] * 3
        assert (await readable(world), await list_valid_versions(world)) == ([], [])


async def test_certificate_deleted_without_revocation_can_still_be_revoked() -> None:
    async with open_world() as world:
        made = await create_sample_certificates(world)
        await world.removal.delete(EXAMPLE, revoke=False)
        assert (world.ca.revoked, await readable(world), await list_valid_versions(world)) == (
            [],
            [1, 2, 3],
            [4, 3, 2, 1],
        )
        records = [(await world.storage.get(path)).value or {} for path in await world.storage.list(UNREVOKED_PATH)]
        assert {entry["cert"] for entry in records} == {entry.cert for entry in made}
        assert not any("private_key" in record for record in records)
    async with open_world(world.storage, ca=world.ca) as world:
        assert (await unrevoked(world).run_once(), unrevoked(world).unanswered_count) == ({"revoked": 0, "left": 0}, 0)
        with pytest.raises(CertificateNotFound):
            await world.removal.delete(EXAMPLE, revoke=False)
        limited = attrs.evolve(ALICE, domains=("other.example",))
        with pytest.raises(NameNotAllowed):
            await world.removal.delete(EXAMPLE, revoke=True, caller=limited)
        await world.removal.delete(EXAMPLE, revoke=True, caller=ALICE)
        assert {cert for cert, _ in world.ca.revoked} == {stored.cert for stored in made}
        assert (await readable(world), await list_valid_versions(world), await world.storage.list(UNREVOKED_PATH)) == (
            [],
            [],
            [],
        )
        with pytest.raises(CertificateNotFound):
            await world.removal.delete(EXAMPLE, revoke=True, caller=ALICE)


@pytest.mark.parametrize("changes", [{"san": "shop.example.com"}, {}])
async def test_an_update_revokes_all_that_the_current_certificate_has_replaced(changes: dict[str, Any]) -> None:
    async with open_world() as world:
        made = await create_sample_certificates(world)
        updated = await world.certificates.update(ALICE, certificate_params(**{**SAME, "revoke": True, **changes}))
        replaced = [stored.cert for stored in made if stored.cert != updated.cert]
        assert sorted(world.ca.revoked) == sorted((cert, RevocationReason.superseded) for cert in replaced)
        assert {version.serial for version in await world.certificates.list_versions(EXAMPLE) if version.valid} == {
            updated.certificate.serial
        }
        assert await world.certificates.get(EXAMPLE) == updated


async def test_an_update_that_only_changes_labels_revokes_nothing() -> None:
    async with open_world() as world:
        await create_sample_certificates(world)
        await world.certificates.update(
            ALICE, certificate_params(san="www.example.com", labels="env=test", revoke=True)
        )
        assert (world.ca.revoked, await readable(world)) == ([], [1, 2, 3, 4, 5])


async def test_each_version_is_revoked_by_the_ca_that_issued_it() -> None:
    away = True

    async def before(step: str) -> None:
        if away and step == "order":
            raise IssuerUnavailable("away")

    second = MemoryCa()
    async with open_world(before=before, fallback={"second": second}) as world:
        there = await world.certificates.request(ALICE, certificate_params())
        away = False
        here = await world.certificates.renew(EXAMPLE, "a test")
        await world.removal.delete(EXAMPLE, revoke=True)
        assert (second.revoked, world.ca.revoked) == ([(there.cert, None)], [(here.cert, None)])


async def test_a_version_that_its_ca_refuses_to_revoke_is_shown_and_tried_again_until_it_expires(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_world() as world:
        first, *_ = await create_sample_certificates(world)
        revoke, ca_knows_certificate = world.ca.revoke_certificate, False

        async def refuse(cert: str, reason: int | None = None, *, private_key: str = "", **_: object) -> None:
            if cert == first.cert and not ca_knows_certificate:
                raise IssuanceFailed("unknown certificate", AcmeProblemDocument("urn:ietf:params:acme:error:malformed"))
            await revoke(cert, reason, private_key=private_key)

        world.ca.revoke_certificate = refuse  # type: ignore[method-assign]
        await world.removal.delete(EXAMPLE, revoke=True)
        assert (len(world.ca.revoked), await readable(world)) == (2, [])
        (left,) = [version for version in await world.certificates.list_versions(EXAMPLE) if version.valid]
        assert (left.version, left.serial, left.unrevoked) == (1, first.certificate.serial, "unknown certificate")
        (path,) = await world.storage.list(UNREVOKED_PATH)
        assert "private_key" not in ((await world.storage.get(path)).value or {})
        assert world.registry.get_sample_value("acme_manager_certificates_unrevoked", {"state": "refused"}) == 1
    async with open_world(world.storage, ca=world.ca) as following:
        assert await unrevoked(following).run_once() == {"revoked": 0, "left": 1}
        ca_knows_certificate = True
        await trio.sleep(3600)
        assert await unrevoked(following).run_once() == {"revoked": 1, "left": 0}
        assert (
            len(world.ca.revoked),
            await list_valid_versions(following),
            await world.storage.list(UNREVOKED_PATH),
        ) == (3, [], [])


async def test_unresponsive_ca_is_contacted_once_and_retried_later_with_the_key(
    autojump_clock: trio.testing.MockClock,
) -> None:
    revoke_calls = 0

    async def before(step: str) -> None:
        nonlocal revoke_calls
        if step == "revoke":
            revoke_calls += 1
            raise IssuerUnavailable("away")

    clock = MovableClock()
    async with open_world(before=before, clock=clock) as world:
        await create_sample_certificates(world)
        await world.certificates.update(ALICE, certificate_params(san="shop.example.com", revoke=True))
        assert (revoke_calls, await readable(world), await list_valid_versions(world)) == (1, [5], [5, 3, 2, 1])
        for path in await world.storage.list(UNREVOKED_PATH):
            assert "private_key" in ((await world.storage.get(path)).value or {})
        await trio.sleep(600)
        assert (await unrevoked(world).run_once(), revoke_calls) == ({"revoked": 0, "left": 3}, 2)
        clock.at += timedelta(days=90)
        await trio.sleep(600)
        assert (await unrevoked(world).run_once(), revoke_calls) == ({"revoked": 0, "left": 0}, 2)


async def test_version_revoked_between_retries_needs_no_further_retry(
    autojump_clock: trio.testing.MockClock,
) -> None:
    away, revoke_calls = True, 0

    async def before(step: str) -> None:
        nonlocal revoke_calls
        if step == "revoke":
            if away:
                raise IssuerUnavailable("away")
            revoke_calls += 1
            if revoke_calls == 1:
                await world.removal.revoke_replaced_versions(EXAMPLE)

    async with open_world(before=before) as world:
        await create_sample_certificates(world)
        await world.certificates.update(ALICE, certificate_params(san="shop.example.com", revoke=True))
        assert len(await world.storage.list(UNREVOKED_PATH)) == 3
        away = False
        await trio.sleep(600)
        assert await unrevoked(world).run_once() == {"revoked": 1, "left": 0}
        assert (await list_valid_versions(world), await world.storage.list(UNREVOKED_PATH)) == ([5], [])


async def test_key_is_discarded_after_revocation_with_it_fails(autojump_clock: trio.testing.MockClock) -> None:
    answer: Exception = IssuerUnavailable("away")

    async def before(step: str) -> None:
        if step == "revoke":
            raise answer

    async with open_world(before=before) as world:
        await world.certificates.request(ALICE, certificate_params())
        await world.certificates.update(ALICE, certificate_params(san="shop.example.com", revoke=True))
        answer = IssuanceFailed("unknown certificate")
        await trio.sleep(600)
        assert await unrevoked(world).run_once() == {"revoked": 0, "left": 1}
        (path,) = await world.storage.list(UNREVOKED_PATH)
        records = [
            (await world.storage.get(path, version.version)).value
            for version in await world.storage.list_versions(path)
        ]
        assert [sorted(record.keys() & {"private_key", "cert"}) for record in records if record] == [["cert"]]
        assert [version.unrevoked for version in await world.certificates.list_versions(EXAMPLE)] == [
            "",
            "unknown certificate",
        ]


async def test_a_revocation_that_is_interrupted_is_finished_by_the_next_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_world() as world:
        await create_sample_certificates(world)
        with monkeypatch.context() as patch:
            patch.setattr(world.storage, "destroy_versions", _failing(StorageUnavailable("sealed")))
            await world.certificates.update(ALICE, certificate_params(san="shop.example.com", revoke=True))
        assert await readable(world) == [1, 2, 3, 4, 5]
    async with open_world(world.storage, ca=world.ca) as following:
        await following.certificates.wait_for_order(EXAMPLE)
        assert (await readable(following), len({cert for cert, _ in world.ca.revoked})) == ([5], 3)


async def test_a_deletion_that_is_cut_off_after_the_revocation_is_finished_by_the_next_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def hang(*_: object) -> None:
        await trio.sleep_forever()

    async with open_world() as world:
        await create_sample_certificates(world)
        with monkeypatch.context() as patch:
            patch.setattr(world.storage, "destroy_versions", hang)
            await world.removal.delete(EXAMPLE, revoke=True, wait=False)
            await trio.testing.wait_all_tasks_blocked()
            world.cluster.leading = False
    assert await readable(world) == [1, 2, 3, 4]
    world.cluster.leading = True
    async with open_world(world.storage, ca=world.ca, cluster=world.cluster) as following:
        await following.certificates.wait_for_order(EXAMPLE)
        assert (await readable(following), following.certificates.list(ALL_CERTIFICATES)) == ([], [])
        assert (
            await following.issuing.attempts.find_interrupted_after_step(
                "revocation and deletion", IssuanceStep.REVOKED
            )
            == []
        )


async def test_undestroyable_versions_are_marked_as_revoked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with open_world() as world:
        await create_sample_certificates(world)
        with monkeypatch.context() as patch:
            patch.setattr(world.storage, "destroy_versions", _failing(StorageDenied("Vault denies update")))
            await world.certificates.update(ALICE, certificate_params(san="shop.example.com", revoke=True))
        assert (await readable(world), await list_valid_versions(world)) == ([1, 2, 3, 4, 5], [5])
        await world.services.cleanup.run_once()
        assert (await readable(world), len(world.ca.revoked)) == ([5], 3)


async def test_version_with_foreign_data_is_not_destroyed() -> None:
    async with open_world() as world:
        await world.certificates.request(ALICE, certificate_params())
        value = (await world.storage.get(KEY)).value or {}
        await world.storage.put(KEY, {**value, "note": "ours"}, expected=1)
        await world.certificates.renew(EXAMPLE, "a test")
        await world.removal.delete(EXAMPLE, revoke=True)
        assert (await readable(world), len(world.ca.revoked)) == ([2], 2)


async def test_everything_is_revoked_however_few_versions_storage_keeps() -> None:
    storage = MemoryStorage(FixedClock(), kept=2)
    for number in range(4):
        await storage.put("certificates/.acme-manager/fence", {}, expected=number)
    async with open_world(storage) as world:
        made = await create_sample_certificates(world)
        assert len(await storage.list_versions(KEY)) == 2
        await world.removal.delete(EXAMPLE, revoke=True)
        assert {stored.cert for stored in made} == {cert for cert, _ in world.ca.revoked}


async def test_certificate_that_had_a_pasted_key_can_still_be_revoked() -> None:
    async with open_world() as world:
        made = await create_sample_certificates(world)
        value = (await world.storage.get(KEY, 2)).value or {}
        pasted = "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----"
        await world.storage.put(KEY, {**value, "labels": pasted}, expected=4)  # like a manual restore
        await world.certificates.renew(EXAMPLE, "a test")
        await world.storage.destroy_versions(KEY, [2])
        await world.services.certificates.pasted_keys.run_once()
        assert 5 not in await readable(world)
        await world.removal.delete(EXAMPLE, revoke=True)
        assert {stored.cert for stored in made} < {cert for cert, _ in world.ca.revoked}


def _failing(error: Exception) -> Callable[..., Awaitable[None]]:
    async def fail(*_: object) -> None:
        await trio.lowlevel.checkpoint()
        raise error

    return fail
