"""Ended sessions stay invalid for every copy of the cookie, across node and storage failures."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from unittest import mock

import pytest
import structlog.testing
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import StorageDenied, StorageUnavailable
from acme_manager.domain.access.session import LoginMethod, LoginSession, compute_truncated_sha256
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.access.sessions.service import RevokedSessions
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import NOW, MovableClock, make_partial_deps, settings_with

SESSION = LoginSession(
    id="one", proof=LoginMethod.API_KEY, ground="x", name="root", expires_at=NOW + timedelta(hours=12)
)
ANOTHER = replace(SESSION, id="another")
MARK = compute_truncated_sha256("one")


def node(storage: MemoryStorage, cluster: SingleNode | None = None, root: Path | None = None) -> RevokedSessions:
    """Run a node. Without a `cluster`, all other nodes have been stopped."""
    cluster = cluster or SingleNode()
    return RevokedSessions(
        make_partial_deps(storage, cluster, CLOCK, settings_with(CommonConfig(rootpath_certificate=root)))
    )


CLOCK = MovableClock()


@pytest.fixture
def storage() -> MemoryStorage:
    CLOCK.at = NOW
    return MemoryStorage(CLOCK)


async def stored(storage: MemoryStorage) -> int:
    return len(await storage.list("certificates/.acme-manager/ended-sessions"))


async def test_ended_session_survives_a_full_cluster_restart(storage: MemoryStorage) -> None:
    await node(storage).revoke_session(SESSION)
    later = node(storage)
    await later.load_from_storage()
    assert SESSION in later
    assert ANOTHER not in later


async def test_logout_reaches_other_nodes_immediately_with_or_without_a_leader(storage: MemoryStorage) -> None:
    for leading in (True, False):
        cluster = SingleNode()
        first, other = node(storage, cluster), node(storage, cluster)
        with other.watch_peer_logouts():
            cluster.leading = leading
            await first.revoke_session(SESSION)
            assert SESSION in other, leading


@pytest.mark.parametrize("error", [StorageUnavailable("sealed"), StorageDenied("no policy")])
async def test_logout_during_storage_outage_is_stored_after_recovery(storage: MemoryStorage, error: Exception) -> None:
    instance = node(storage)
    storage.down = error
    await instance.revoke_session(SESSION)
    assert SESSION in instance
    assert instance.unsaved_count == 1
    with structlog.testing.capture_logs() as lines:
        for _ in range(3):
            await instance.sync_with_storage()
    assert [line["waiting"] for line in lines] == [1]  # logged once
    storage.down = None
    await instance.sync_with_storage()
    assert instance.unsaved_count == 0
    later = node(storage)
    await later.load_from_storage()
    assert SESSION in later


async def test_logout_during_storage_outage_is_persisted_on_disk(storage: MemoryStorage, tmp_path: Path) -> None:
    instance = node(storage, root=tmp_path)
    storage.down = StorageUnavailable("sealed")
    await instance.revoke_session(SESSION)
    (file,) = (tmp_path / ".acme-manager").iterdir()
    assert file.stat().st_mode & 0o777 == 0o600
    later = node(storage, root=tmp_path)
    with later.watch_peer_logouts():
        assert SESSION in later
        storage.down = None
        await later.load_from_storage()
        await later.sync_with_storage()
    assert await stored(storage) == 1
    assert not file.exists()


async def test_disk_failure_does_not_break_logout(storage: MemoryStorage, tmp_path: Path) -> None:
    storage.down = StorageUnavailable("sealed")
    (tmp_path / ".acme-manager").write_text("a file where the folder should be")
    instance = node(storage, root=tmp_path)
    with structlog.testing.capture_logs() as lines, instance.watch_peer_logouts():
        await instance.revoke_session(SESSION)
    assert SESSION in instance
    assert len(lines) == 2


class Stuck(MemoryStorage):
    """Storage that never confirms a write."""

    async def put(self, key: str, value: object, *, expected: int) -> int:
        await trio.sleep_forever()
        return 0


async def test_logout_does_not_wait_long_for_storage(autojump_clock: MockClock) -> None:
    instance, began = node(Stuck(CLOCK)), trio.current_time()
    await instance.revoke_session(SESSION)
    assert trio.current_time() - began == 2
    assert SESSION in instance


async def test_leader_stores_ended_sessions_missing_from_storage(storage: MemoryStorage) -> None:
    """Covers sessions that an earlier release shared, and those that storage lost in a snapshot restore."""
    cluster = SingleNode()
    cluster.put(f"session-ended/{MARK}", b"%d" % to_unix_milliseconds(SESSION.expires_at))
    instance = node(storage, cluster)
    assert SESSION in instance
    await instance.load_from_storage()
    await instance.sync_with_storage()
    assert await stored(storage) == 1
    for path in await storage.list("certificates"):
        await storage.purge(path)
    await instance.load_from_storage()
    await instance.sync_with_storage()
    assert await stored(storage) == 1


async def test_ended_session_is_pruned_after_expiry_despite_a_wrong_clock(storage: MemoryStorage) -> None:
    cluster = SingleNode()
    instance = node(storage, cluster)
    await instance.revoke_session(SESSION)
    cluster.put("session-ended/another", b"of another version")
    for hours, ahead, left in ((11, 9000, 1), (13, 0, 0)):
        CLOCK.at, CLOCK.ahead = NOW + timedelta(hours=hours), timedelta(hours=ahead)
        await instance.prune_shared_map()
        await instance.load_from_storage()
        await instance.sync_with_storage()
        assert await stored(storage) == left
        assert len(list(cluster.items("session-ended/"))) == left


async def test_peer_input_never_becomes_a_storage_path(storage: MemoryStorage) -> None:
    cluster = SingleNode()
    instance = node(storage, cluster)
    with instance.watch_peer_logouts(), structlog.testing.capture_logs() as lines:
        for payload in (b'{"../../session-key": 1}', b"[]", b"\xff", b'{"x": "y"}'):
            cluster.publish_node_attribute("ended-sessions", payload)
    cluster.put("session-ended/../../session-key", b"9999999999999")
    await instance.load_from_storage()
    await instance.sync_with_storage()
    assert await storage.list("certificates") == []
    assert len(lines) == 3


async def test_unreadable_file_is_kept_and_reported_until_it_can_be_read(storage, tmp_path):
    storage.down = StorageUnavailable("sealed")
    await node(storage, root=tmp_path).revoke_session(SESSION)
    storage.down = None
    later = node(storage, root=tmp_path)
    with (
        mock.patch.object(Path, "read_bytes", side_effect=PermissionError("denied")),
        later.watch_peer_logouts(),
        structlog.testing.capture_logs() as lines,
    ):
        await later.sync_with_storage()
    await later.sync_with_storage()
    assert SESSION in later
    assert await stored(storage) == 1
    assert [line["log_level"] for line in lines] == ["error"]
