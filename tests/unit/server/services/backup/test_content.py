"""Backup and restore of the content from one storage to another, without encryption."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, ClassVar

import pytest
import trio
from prometheus_client import CollectorRegistry
from trio.testing import MockClock

from acme_manager.common.errors import BackupInvalid, Conflict, StorageUnavailable
from acme_manager.common.ports.storage import VersionedValue
from acme_manager.common.storage import keys
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.cluster import formats
from acme_manager.server.ring.storage_guard.identity import StorageIdentity, identity_from_json, identity_to_json
from acme_manager.server.services.backup.backup import (
    LAST_BACKUP,
    BackupSecretRecord,
    LastBackupMonitor,
    track_backup_outcome,
)
from acme_manager.server.services.collections.stored import StoredCollection
from tests.fakes.storage import MemoryStorage
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.unit.server.services.backup.helpers import START, STORAGE_PREFIXES, create_backup_bytes, read, restore

THERE = {"certificate_prefix": "acme/certs", "token_prefix": "acme/t"}


@pytest.fixture
def storage() -> MemoryStorage:
    return MemoryStorage(SystemClock())


class Unreliable(MemoryStorage):
    """Storage that fails after some writes."""

    writes = 0

    async def put(self, key: str, value: Mapping[str, Any], *, expected: int) -> int:
        if not self.writes:
            raise StorageUnavailable("away")
        self.writes -= 1
        return await super().put(key, value, expected=expected)


class Moving(MemoryStorage):
    """Storage in which a secret moves, during the listing, to a path that was already read."""

    moved = ("tokens/alice/1", "certificates/moved/le/a.example")

    async def list(self, prefix: str, *, skip: str = "") -> Sequence[str]:
        keys = await super().list(prefix, skip=skip)
        old, new = self.moved
        if prefix == "tokens" and (value := (await self.get(old)).value):
            await self.put(new, value, expected=0)
            await self.delete(old)
        return keys


async def fill(storage: MemoryStorage, secrets: Mapping[str, Sequence[Any]]) -> None:
    """Write each value as a version; None deletes the last one."""
    for key, values in secrets.items():
        for value in values:
            if value is None:
                await storage.delete(key)
            else:
                await storage.put(key, value, expected=(await storage.get(key)).version)


async def everything(storage: MemoryStorage, prefixes: Mapping[str, str] = STORAGE_PREFIXES) -> dict[str, list[Any]]:
    """The values of all versions, by path below the prefix; a deleted one is None. Omits what a restore adds."""
    return {
        key.removeprefix(prefix + "/"): [
            (await storage.get(key, version.version)).value for version in await storage.list_versions(key)
        ]
        for prefix in prefixes.values()
        for key in await storage.list(prefix)
        if "/restore-review/" not in key and "/audit-inbox/" not in key
    }


SECRETS = {
    "certificates/alice/le/a.example": [{"cert": "1", "n": 10**30}, {"cert": "2"}],
    "certificates/alice/le/gone.example": [{"cert": "3"}, {"cert": "4"}, None],
    "certificates/bob/.acme-manager/keys/by-name/x": [{"key": "k"}],
    "certificates/.acme-manager/accounts/le": [{"private_key": "p"}],
    "certificates/.acme-manager/orders/alice/le/b.example": [{"order": "https://ca.example/o/1"}],
    keys.ISSUER_SETTINGS.build_path("certificates"): [{"record": '{"revision":"a"}'}],
    keys.RECEIVER.build_path("certificates", "on-call"): [{"type": "slack", "url": "https://hooks.example/secret"}],
    "certificates/.acme-manager/audit/000000/000000001": [{"entries": []}],
    "tokens/alice/1": [{"hash": "h"}],
}


async def test_restore_maps_all_secrets_to_the_target_prefixes(storage: MemoryStorage) -> None:
    await fill(storage, SECRETS)
    await fill(storage, {"tokens/alice/revoked": [{"hash": "x"}, None], "others/secret": [{"a": "b"}]})
    # The index snapshot is rebuilt from the other records.
    await fill(storage, {f"{keys.INDEX_SNAPSHOT.build_path('certificates')}/head": [{"layers": []}]})
    other = MemoryStorage(SystemClock())
    await restore(await create_backup_bytes(storage), other, THERE)
    expected = {key.split("/", 1)[1]: values for key, values in SECRETS.items()}
    expected["alice/le/gone.example"] = [{"cert": "3"}, None]  # the deleted version can't be read, the older one can
    restored = await everything(other, THERE)
    identity = identity_from_json(restored.pop(".acme-manager/identity")[-1])
    assert restored == expected
    assert restored[".acme-manager/issuer-settings"][-1]["record"] == '{"revision":"a"}'
    assert restored[".acme-manager/receivers/on-call"][-1]["url"] == "https://hooks.example/secret"
    assert identity.restoring == ""


@pytest.mark.parametrize(("certificates", "tokens"), [("acme", "acme/tokens"), ("acme/certificates", "acme")])
async def test_nested_prefix_can_be_restored_to_a_separate_prefix(
    storage: MemoryStorage, certificates: str, tokens: str
) -> None:
    await fill(storage, {f"{certificates}/alice/le/a.example": [{"cert": "1"}], f"{tokens}/alice/1": [{"hash": "h"}]})
    other = MemoryStorage(SystemClock())
    await restore(
        await create_backup_bytes(storage, {"certificate_prefix": certificates, "token_prefix": tokens}), other
    )
    assert await other.list("certificates", skip="certificates/.acme-manager") == ["certificates/alice/le/a.example"]
    assert await other.list("tokens") == ["tokens/alice/1"]


async def test_restored_storage_has_new_identity_same_format_and_no_leader(storage: MemoryStorage) -> None:
    before = StorageIdentity(id="old", format=3)
    fence = {"term": 7, "holder": "n1", "voters": ["n1", "n2", "n3"]}
    prefix = STORAGE_PREFIXES["certificate_prefix"]
    await fill(
        storage, {keys.IDENTITY.build_path(prefix): [identity_to_json(before)], keys.FENCE.build_path(prefix): [fence]}
    )
    other = MemoryStorage(SystemClock())
    await restore(await create_backup_bytes(storage), other)
    restored = await everything(other)
    (path,) = restored
    identity = identity_from_json(restored[path][-1])
    assert (path, identity.format) == (".acme-manager/identity", 3)
    assert identity.id != before.id


async def test_interrupted_restore_resumes(storage: MemoryStorage) -> None:
    await fill(storage, SECRETS)
    content = await create_backup_bytes(storage)
    whole = MemoryStorage(SystemClock())
    await restore(content, whole)
    other = Unreliable(SystemClock())
    for other.writes in (3, 1, 2):
        with pytest.raises(StorageUnavailable):
            await restore(content, other)
        with pytest.raises(BackupInvalid, match="a restore into this storage has not finished"):
            await create_backup_bytes(other)
    other.writes = 100
    await restore(content, other)
    restored, expected = await everything(other), await everything(whole)
    assert restored.pop(".acme-manager/identity")[0]["restoring"] == START.id
    assert expected.pop(".acme-manager/identity")
    assert restored == expected


async def test_existing_data_is_removed_only_on_request(storage: MemoryStorage) -> None:
    await fill(storage, SECRETS)
    content = await create_backup_bytes(storage)
    await fill(storage, {"tokens/eve/2": [{"hash": "later"}]})
    before = await everything(storage)
    with pytest.raises(Conflict, match=r"secrets \(10\) below certificates and tokens, such as .*-backup\.replace"):
        await restore(content, storage)
    assert await everything(storage) == before
    await restore(content, storage, replacing=True)
    assert "eve/2" not in await everything(storage)


async def test_a_backup_of_the_wrong_prefixes_replaces_no_certificates(storage: MemoryStorage) -> None:
    await fill(storage, SECRETS)
    before = await everything(storage)
    elsewhere = {"certificate_prefix": "certificate", "token_prefix": "token"}
    async with track_backup_outcome(storage, "certificate", AT, 86400):  # the second one has what the first one left
        content = await create_backup_bytes(storage, elsewhere)
    for empty in (
        content,
        await create_backup_bytes(storage, elsewhere),
        await create_backup_bytes(storage, STORAGE_PREFIXES | {"certificate_prefix": "c"}),
    ):
        with pytest.raises(Conflict, match="the backup has no certificates"):
            await restore(empty, storage, replacing=True)
        assert await everything(storage) == before
        await restore(empty, MemoryStorage(SystemClock()))
    await restore(content, storage, elsewhere, replacing=True)  # no certificate is lost
    identity = identity_to_json(StorageIdentity(id="new", format=formats.NEWEST))
    await fill(new := MemoryStorage(SystemClock()), {keys.IDENTITY.build_path("certificates"): [identity]})
    # Rollback of a cluster that had no certificates yet.
    await restore(await create_backup_bytes(new), storage, replacing=True)


async def test_restore_removes_nothing_while_a_leader_is_active(
    storage: MemoryStorage, autojump_clock: MockClock
) -> None:
    await fill(storage, SECRETS)
    content, fence = await create_backup_bytes(storage), keys.FENCE.build_path("certificates")
    await storage.put(fence, {"holder": "n1"}, expected=0)

    async def lead() -> None:
        for version in range(1, 100):
            await trio.sleep(6)
            await storage.put(fence, {"holder": "n1"}, expected=version)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(lead)
        with pytest.raises(Conflict, match="'n1' is the leader of a cluster that uses this storage"):
            await restore(content, storage, replacing=True)
        nursery.cancel_scope.cancel()
    assert (await storage.get("tokens/alice/1")).value
    await restore(content, storage, replacing=True)  # the leader has crashed
    assert not (await storage.get(fence)).value


async def test_secret_moved_during_backup_is_not_lost() -> None:
    storage = Moving(SystemClock())
    await fill(storage, SECRETS)
    backed_up: dict[str, BackupSecretRecord] = {}

    async def collect(secrets: Sequence[BackupSecretRecord]) -> None:
        backed_up.update({secret.key: secret for secret in secrets})

    (await read(await create_backup_bytes(storage), collect)).finish_and_verify()
    assert backed_up["moved/le/a.example"].versions == SECRETS["tokens/alice/1"]


async def test_stale_standby_read_is_repeated() -> None:
    class Standby(MemoryStorage):
        late: ClassVar[set[str]] = set()

        async def get(self, key: str, version: int | None = None) -> VersionedValue:
            if key in self.late:
                self.late.remove(key)
                return VersionedValue(None, 0)
            return await super().get(key, version)

    storage, there = Standby(SystemClock()), MemoryStorage(SystemClock())
    await fill(storage, SECRETS)
    storage.late.update(SECRETS)
    await restore(await create_backup_bytes(storage), there)
    assert len(await everything(there)) == len(SECRETS) + 1


async def test_a_backup_of_a_newer_release_is_refused(storage: MemoryStorage, monkeypatch: pytest.MonkeyPatch) -> None:
    key, newest = keys.IDENTITY.build_path(STORAGE_PREFIXES["certificate_prefix"]), formats.NEWEST
    await fill(storage, {key: [identity_to_json(StorageIdentity(id="x", format=newest + 1))]})
    monkeypatch.setattr(formats, "NEWEST", newest + 1)
    content = await create_backup_bytes(storage)
    monkeypatch.setattr(formats, "NEWEST", newest)
    with pytest.raises(BackupInvalid, match=f"the backup has data format {newest + 1}, .* formats up to {newest}"):
        (await read(content)).finish_and_verify()
    with pytest.raises(BackupInvalid, match=r"storage has data format"):
        await create_backup_bytes(storage)


async def test_incomplete_backup_is_rejected(storage: MemoryStorage) -> None:
    content = await create_backup_bytes(storage)
    with pytest.raises(BackupInvalid, match="not complete"):
        (await read(content[:-12])).finish_and_verify()
    for other in (b"PK\x03\x04", b"", b"{}"):
        with pytest.raises(BackupInvalid, match=r"not a backup|not complete"):
            (await read(other)).finish_and_verify()


async def test_backup_needs_no_write_permission(storage: MemoryStorage) -> None:
    await fill(storage, SECRETS)

    async def refuse(*_: Any, **__: Any) -> int:
        raise AssertionError("it writes")

    for name in ("put", "delete", "destroy_versions", "purge"):
        setattr(storage, name, refuse)
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        assert await create_backup_bytes(storage)


AT = datetime(2026, 12, 21, 22, 0, tzinfo=UTC)


async def test_metrics_show_the_backup_record_only_if_it_exists() -> None:
    storage, registry = MemoryStorage(SystemClock()), CollectorRegistry()
    latest = LastBackupMonitor(registry, StoredCollection(LAST_BACKUP, storage, "/certificates/"))

    async def read_metrics() -> tuple[float | None, float | None]:
        await latest.refresh_from_storage()
        names = ("last_success_timestamp_seconds", "interval_seconds")
        return tuple(registry.get_sample_value(f"acme_manager_backup_{name}") for name in names)  # type: ignore[return-value]

    storage.down = StorageUnavailable("away")
    assert str(await read_metrics()) == "(nan, nan)"
    storage.down = None
    assert await read_metrics() == (0, 0)
    for interval in (60.0, 86400.0):
        async with track_backup_outcome(storage, "/certificates/", AT, interval):
            pass
        assert await read_metrics() == (AT.timestamp(), interval)
    storage.down = StorageUnavailable("away")
    assert await read_metrics() == (AT.timestamp(), 86400)
    storage.down = None
    await storage.put(keys.LAST_BACKUP.build_path("certificates"), {"at": "yesterday", "interval": 5}, expected=2)
    assert await read_metrics() == (AT.timestamp(), 86400)
    await storage.purge(keys.LAST_BACKUP.build_path("certificates"))
    assert await read_metrics() == (0, 0)


@pytest.mark.parametrize("record", [{"at": 3}, {"at": "2026-12-21T22:00:00Z", "interval": []}, {"a": "b"}])
async def test_an_invalid_backup_record_leaves_the_last_valid_values(record: dict[str, object]) -> None:
    storage = MemoryStorage(SystemClock())
    registry = CollectorRegistry()
    latest = LastBackupMonitor(registry, StoredCollection(LAST_BACKUP, storage, "certificates"))
    await storage.put(keys.LAST_BACKUP.build_path("certificates"), {"at": AT.isoformat(), "interval": 60}, expected=0)
    await latest.refresh_from_storage()
    await storage.put(keys.LAST_BACKUP.build_path("certificates"), record, expected=1)
    await latest.refresh_from_storage()
    assert latest.timer_record is not None
    assert (latest.timer_record.at, latest.timer_record.interval) == (AT, 60)
    assert registry.get_sample_value("acme_manager_backup_last_success_timestamp_seconds") == AT.timestamp()
    assert registry.get_sample_value("acme_manager_backup_interval_seconds") == 60


async def test_failed_backup_is_recorded_and_preserves_the_last_success() -> None:
    storage = MemoryStorage(SystemClock())
    latest = LastBackupMonitor(CollectorRegistry(), StoredCollection(LAST_BACKUP, storage, "certificates"))

    async def fail(interval: float) -> tuple[datetime | None, bool] | None:
        with pytest.raises(OSError, match="disk"):
            async with track_backup_outcome(storage, "certificates", AT, interval):
                raise OSError("the disk is full")
        await latest.refresh_from_storage()
        return latest.timer_record and (
            latest.timer_record.last,
            latest.timer_record.is_overdue(AT + timedelta(hours=1)),
        )

    assert await fail(interval=0) is None
    assert await fail(interval=86400) == (None, True)
    async with track_backup_outcome(storage, "certificates", AT, 86400):
        pass
    assert await fail(interval=86400) == (AT, False)
