"""A certificate is revoked with every version that is still valid, and none of their keys is left in storage."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Any

import attrs
import pytest
import trio
import trio.testing

from acme_manager.common.errors import (
    AcmeProblemDocument,
    CertificateNotFound,
    IssuanceFailed,
    IssuerUnavailable,
    NameNotAllowed,
    StorageDenied,
    StorageUnavailable,
)
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.request_bodies import RevocationReason
from tests.fakes.ca import MemoryCa
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import (
    ALICE,
    FixedClock,
    Harness,
    MovableClock,
    certificate_params,
    open_harness,
)
from tests.unit.server.services.revocation.samples import (
    EXAMPLE,
    KEY,
    SAME,
    UNREVOKED_PATH,
    create_sample_certificates,
    list_valid_versions,
    pending_revocations,
)


async def readable(harness: Harness) -> list[int]:
    """The versions that anyone with access to storage can still read."""
    versions = await harness.storage.list_versions(KEY)
    return [
        version.version for version in versions if (await harness.storage.get(KEY, version.version)).value is not None
    ]


@pytest.mark.exhaustive
async def test_a_deletion_revokes_every_version_once_and_leaves_no_key() -> None:
    async with open_harness() as harness:
        made = await create_sample_certificates(harness)
        assert await list_valid_versions(harness) == [4, 3, 2, 1]
        await harness.removal.delete(EXAMPLE, revoke=True, reason=RevocationReason.keyCompromise)
        assert {cert for cert, _ in harness.ca.revoked} == {stored.cert for stored in made}
        assert [reason for _, reason in harness.ca.revoked] == [RevocationReason.keyCompromise] * 3
        assert (await readable(harness), await list_valid_versions(harness)) == ([], [])


@pytest.mark.exhaustive
async def test_certificate_deleted_without_revocation_can_still_be_revoked() -> None:
    async with open_harness() as harness:
        made = await create_sample_certificates(harness)
        await harness.removal.delete(EXAMPLE, revoke=False)
        assert (harness.ca.revoked, await readable(harness), await list_valid_versions(harness)) == (
            [],
            [1, 2, 3],
            [4, 3, 2, 1],
        )
        records = [(await harness.storage.get(path)).value or {} for path in await harness.storage.list(UNREVOKED_PATH)]
        assert {entry["cert"] for entry in records} == {entry.cert for entry in made}
        assert not any("private_key" in record for record in records)
    async with open_harness(harness.storage, ca=harness.ca) as harness:
        assert (await pending_revocations(harness).run_once(), pending_revocations(harness).count_unanswered()) == (
            {"revoked": 0, "left": 0},
            0,
        )
        with pytest.raises(CertificateNotFound):
            await harness.removal.delete(EXAMPLE, revoke=False)
        limited = attrs.evolve(ALICE, domains=("other.example",))
        with pytest.raises(NameNotAllowed):
            await harness.removal.delete(EXAMPLE, revoke=True, caller=limited)
        await harness.removal.delete(EXAMPLE, revoke=True, caller=ALICE)
        assert {cert for cert, _ in harness.ca.revoked} == {stored.cert for stored in made}
        assert (
            await readable(harness),
            await list_valid_versions(harness),
            await harness.storage.list(UNREVOKED_PATH),
        ) == (
            [],
            [],
            [],
        )
        with pytest.raises(CertificateNotFound):
            await harness.removal.delete(EXAMPLE, revoke=True, caller=ALICE)


@pytest.mark.exhaustive
@pytest.mark.parametrize("changes", [{"san": "shop.example.com"}, {}])
async def test_an_update_revokes_all_that_the_current_certificate_has_replaced(changes: dict[str, Any]) -> None:
    async with open_harness() as harness:
        made = await create_sample_certificates(harness)
        updated = await harness.certificates.update(ALICE, certificate_params(**{**SAME, "revoke": True, **changes}))
        replaced = [stored.cert for stored in made if stored.cert != updated.cert]
        assert sorted(harness.ca.revoked) == sorted((cert, RevocationReason.superseded) for cert in replaced)
        assert {version.serial for version in await harness.certificates.list_versions(EXAMPLE) if version.valid} == {
            updated.certificate.serial
        }
        assert await harness.certificates.get(EXAMPLE) == updated


async def test_an_update_that_only_changes_labels_revokes_nothing() -> None:
    async with open_harness() as harness:
        await create_sample_certificates(harness)
        await harness.certificates.update(
            ALICE, certificate_params(san="www.example.com", labels="env=test", revoke=True)
        )
        assert (harness.ca.revoked, await readable(harness)) == ([], [1, 2, 3, 4, 5])


async def test_each_version_is_revoked_by_the_ca_that_issued_it() -> None:
    away = True

    async def before(step: str) -> None:
        if away and step == "order":
            raise IssuerUnavailable("away")

    second = MemoryCa()
    async with open_harness(before=before, fallback={"second": second}) as harness:
        there = await harness.certificates.request(ALICE, certificate_params())
        away = False
        here = await harness.certificates.renew(EXAMPLE, "a test")
        await harness.removal.delete(EXAMPLE, revoke=True)
        assert (second.revoked, harness.ca.revoked) == ([(there.cert, None)], [(here.cert, None)])


@pytest.mark.exhaustive
async def test_a_version_that_its_ca_refuses_to_revoke_is_shown_until_a_repeated_request_succeeds() -> None:
    async with open_harness() as harness:
        first, *_ = await create_sample_certificates(harness)
        revoke, ca_knows_certificate = harness.ca.revoke_certificate, False

        async def refuse(cert: str, reason: int | None = None, *, private_key: str = "", **_: object) -> None:
            if cert == first.cert and not ca_knows_certificate:
                raise IssuanceFailed("unknown certificate", AcmeProblemDocument("urn:ietf:params:acme:error:malformed"))
            await revoke(cert, reason, private_key=private_key)

        harness.ca.revoke_certificate = refuse  # type: ignore[method-assign]
        await harness.removal.delete(EXAMPLE, revoke=True)
        assert (len(harness.ca.revoked), await readable(harness)) == (2, [])
        (left,) = [version for version in await harness.certificates.list_versions(EXAMPLE) if version.valid]
        assert (left.version, left.serial, left.unrevoked) == (1, first.certificate.serial, "unknown certificate")
        (path,) = await harness.storage.list(UNREVOKED_PATH)
        assert "private_key" not in ((await harness.storage.get(path)).value or {})
        assert harness.registry.get_sample_value("acme_manager_certificates_unrevoked", {"state": "refused"}) == 1
    async with open_harness(harness.storage, ca=harness.ca) as following:
        ca_knows_certificate = True
        assert await pending_revocations(following).run_once() == {"revoked": 0, "left": 0}
        assert [follow_up.kind for follow_up in following.base.follow_ups.list_open().values()] == ["manual_revocation"]
        await following.removal.delete(EXAMPLE, revoke=True)
        assert not following.base.follow_ups.list_open()
        assert (
            len(harness.ca.revoked),
            await list_valid_versions(following),
            await harness.storage.list(UNREVOKED_PATH),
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
    async with open_harness(before=before, clock=clock) as harness:
        await create_sample_certificates(harness)
        await harness.certificates.update(ALICE, certificate_params(san="shop.example.com", revoke=True))
        assert (revoke_calls, await readable(harness), await list_valid_versions(harness)) == (1, [5], [5, 3, 2, 1])
        for path in await harness.storage.list(UNREVOKED_PATH):
            assert "private_key" in ((await harness.storage.get(path)).value or {})
        await trio.sleep(600)
        assert (await pending_revocations(harness).run_once(), revoke_calls) == ({"revoked": 0, "left": 3}, 2)
        clock.at += timedelta(days=90)
        await trio.sleep(600)
        assert (await pending_revocations(harness).run_once(), revoke_calls) == ({"revoked": 0, "left": 0}, 2)


@pytest.mark.exhaustive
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
                await harness.removal.revoke_replaced_versions(EXAMPLE)

    async with open_harness(before=before) as harness:
        await create_sample_certificates(harness)
        await harness.certificates.update(ALICE, certificate_params(san="shop.example.com", revoke=True))
        assert len(await harness.storage.list(UNREVOKED_PATH)) == 3
        away = False
        await trio.sleep(600)
        assert await pending_revocations(harness).run_once() == {"revoked": 1, "left": 0}
        assert (await list_valid_versions(harness), await harness.storage.list(UNREVOKED_PATH)) == ([5], [])


async def test_key_is_discarded_after_revocation_with_it_fails(autojump_clock: trio.testing.MockClock) -> None:
    answer: Exception = IssuerUnavailable("away")

    async def before(step: str) -> None:
        if step == "revoke":
            raise answer

    async with open_harness(before=before) as harness:
        await harness.certificates.request(ALICE, certificate_params())
        await harness.certificates.update(ALICE, certificate_params(san="shop.example.com", revoke=True))
        answer = IssuanceFailed("unknown certificate")
        await trio.sleep(600)
        assert await pending_revocations(harness).run_once() == {"revoked": 0, "left": 0}
        (path,) = await harness.storage.list(UNREVOKED_PATH)
        records = [
            (await harness.storage.get(path, version.version)).value
            for version in await harness.storage.list_versions(path)
        ]
        assert [sorted(record.keys() & {"private_key", "cert"}) for record in records if record] == [["cert"]]
        assert [version.unrevoked for version in await harness.certificates.list_versions(EXAMPLE)] == [
            "",
            "unknown certificate",
        ]


@pytest.mark.exhaustive
async def test_a_revocation_that_is_interrupted_is_finished_by_the_next_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_harness() as harness:
        await create_sample_certificates(harness)
        with monkeypatch.context() as patch:
            patch.setattr(harness.storage, "destroy_versions", _failing(StorageUnavailable("sealed")))
            await harness.certificates.update(ALICE, certificate_params(san="shop.example.com", revoke=True))
        assert await readable(harness) == [1, 2, 3, 4, 5]
    async with open_harness(harness.storage, ca=harness.ca) as following:
        await following.certificates.wait_for_order(EXAMPLE)
        assert (await readable(following), len({cert for cert, _ in harness.ca.revoked})) == ([5], 3)


@pytest.mark.exhaustive
async def test_a_deletion_that_is_cut_off_after_the_revocation_is_finished_by_the_next_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def hang(*_: object) -> None:
        await trio.sleep_forever()

    async with open_harness() as harness:
        await create_sample_certificates(harness)
        with monkeypatch.context() as patch:
            patch.setattr(harness.storage, "destroy_versions", hang)
            await harness.removal.delete(EXAMPLE, revoke=True, wait=False)
            await trio.testing.wait_all_tasks_blocked()
            harness.cluster.leading = False
    assert await readable(harness) == [1, 2, 3, 4]
    harness.cluster.leading = True
    async with open_harness(harness.storage, ca=harness.ca, cluster=harness.cluster) as following:
        await pending_revocations(following).run_once()
        assert (await readable(following), following.certificates.list(ALL_CERTIFICATES)) == ([], [])
        assert await harness.storage.list(UNREVOKED_PATH) == []


@pytest.mark.exhaustive
async def test_undestroyable_versions_are_marked_as_revoked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with open_harness() as harness:
        await create_sample_certificates(harness)
        with monkeypatch.context() as patch:
            patch.setattr(harness.storage, "destroy_versions", _failing(StorageDenied("Vault denies update")))
            await harness.certificates.update(ALICE, certificate_params(san="shop.example.com", revoke=True))
        assert (await readable(harness), await list_valid_versions(harness)) == ([1, 2, 3, 4, 5], [5])
        assert [follow_up.kind for follow_up in harness.base.follow_ups.list_open().values()] == ["undestroyed_keys"]
        await harness.services.cleanup.run_once()
        assert (await readable(harness), len(harness.ca.revoked)) == ([5], 3)


async def test_version_with_foreign_data_is_not_destroyed() -> None:
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params())
        value = (await harness.storage.get(KEY)).value or {}
        await harness.storage.put(KEY, {**value, "note": "ours"}, expected=1)
        await harness.certificates.renew(EXAMPLE, "a test")
        await harness.removal.delete(EXAMPLE, revoke=True)
        assert (await readable(harness), len(harness.ca.revoked)) == ([2], 2)


async def test_everything_is_revoked_however_few_versions_storage_keeps() -> None:
    storage = MemoryStorage(FixedClock(), kept=2)
    for number in range(4):
        await storage.put("certificates/.acme-manager/fence", {}, expected=number)
    async with open_harness(storage) as harness:
        made = await create_sample_certificates(harness)
        assert len(await storage.list_versions(KEY)) == 2
        await harness.removal.delete(EXAMPLE, revoke=True)
        assert {stored.cert for stored in made} == {cert for cert, _ in harness.ca.revoked}


@pytest.mark.exhaustive
async def test_certificate_that_had_a_pasted_key_can_still_be_revoked() -> None:
    async with open_harness() as harness:
        made = await create_sample_certificates(harness)
        value = (await harness.storage.get(KEY, 2)).value or {}
        pasted = "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----"
        await harness.storage.put(KEY, {**value, "labels": pasted}, expected=4)  # like a manual restore
        await harness.certificates.renew(EXAMPLE, "a test")
        await harness.storage.destroy_versions(KEY, [2])
        await harness.upgrade.pasted_keys.run_once()
        assert 5 not in await readable(harness)
        await harness.removal.delete(EXAMPLE, revoke=True)
        assert {stored.cert for stored in made} < {cert for cert, _ in harness.ca.revoked}


def _failing(error: Exception) -> Callable[..., Awaitable[None]]:
    async def fail(*_: object) -> None:
        await trio.lowlevel.checkpoint()
        raise error

    return fail
