"""Sessions that people have ended: whatever happens to nodes and storage afterwards, no copy of the cookie opens."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import pytest
import structlog.testing
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from acme_manager.config.model import CommonConfig
from acme_manager.domain.session import LoginMethod, LoginSession, compute_truncated_sha256
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.errors import StorageDenied, StorageUnavailable
from acme_manager.services.access.sessions import RevokedSessions
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.services.world import NOW, MovableClock, base_of, settings_with

SESSION = LoginSession(id="one", proof=LoginMethod.API_KEY, ground="x", name="root", ends=NOW + timedelta(hours=12))
ANOTHER = replace(SESSION, id="another")
MARK = compute_truncated_sha256("one")


def node(storage: MemoryStorage, cluster: SingleNode | None = None, root: Path | None = None) -> RevokedSessions:
    """A node; without a `cluster`, all others have been stopped."""
    cluster = cluster or SingleNode()
    return RevokedSessions(base_of(storage, cluster, CLOCK, settings_with(CommonConfig(rootpath_certificate=root))))


CLOCK = MovableClock()


@pytest.fixture
def storage() -> MemoryStorage:
    CLOCK.at = NOW
    return MemoryStorage(CLOCK)


async def stored(storage: MemoryStorage) -> int:
    return len(await storage.list("certificates/.acme-manager/ended-sessions"))


async def test_what_has_ended_stays_so_after_all_nodes_were_stopped(storage: MemoryStorage) -> None:
    await node(storage).revoke_session(SESSION)
    later = node(storage)
    await later.load_from_storage()
    assert SESSION in later
    assert ANOTHER not in later


async def test_the_others_know_at_once_whether_or_not_there_is_a_leader(storage: MemoryStorage) -> None:
    for leading in (True, False):
        cluster = SingleNode()
        one, other = node(storage, cluster), node(storage, cluster)
        with other.watch_peer_logouts():
            cluster.leading = leading
            await one.revoke_session(SESSION)
            assert SESSION in other, leading


@pytest.mark.parametrize("error", [StorageUnavailable("sealed"), StorageDenied("no policy")])
async def test_what_ends_while_storage_is_away_is_stored_when_it_is_back(
    storage: MemoryStorage, error: Exception
) -> None:
    one = node(storage)
    storage.down = error
    await one.revoke_session(SESSION)
    assert SESSION in one
    assert one.unsaved_count == 1
    with structlog.testing.capture_logs() as lines:
        for _ in range(3):
            await one.sync_with_storage()
    assert [line["waiting"] for line in lines] == [1]  # told once
    storage.down = None
    await one.sync_with_storage()
    assert one.unsaved_count == 0
    later = node(storage)
    await later.load_from_storage()
    assert SESSION in later


async def test_what_ends_while_storage_is_away_survives_the_node_on_its_disk(
    storage: MemoryStorage, tmp_path: Path
) -> None:
    one = node(storage, root=tmp_path)
    storage.down = StorageUnavailable("sealed")
    await one.revoke_session(SESSION)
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


async def test_a_disk_that_fails_ends_nothing(storage: MemoryStorage, tmp_path: Path) -> None:
    storage.down = StorageUnavailable("sealed")
    (tmp_path / ".acme-manager").write_text("a file where the folder should be")
    one = node(storage, root=tmp_path)
    with structlog.testing.capture_logs() as lines, one.watch_peer_logouts():
        await one.revoke_session(SESSION)
    assert SESSION in one
    assert len(lines) == 2


class Stuck(MemoryStorage):
    """One that never confirms a write."""

    async def put(self, key: str, value: object, *, expected: int) -> int:
        await trio.sleep_forever()
        return 0


async def test_nobody_waits_long_for_storage_to_log_out(autojump_clock: MockClock) -> None:
    one, began = node(Stuck(CLOCK)), trio.current_time()
    await one.revoke_session(SESSION)
    assert trio.current_time() - began == 2
    assert SESSION in one


async def test_a_leader_stores_what_only_the_nodes_know(storage: MemoryStorage) -> None:
    """What an earlier release has shared, and what storage has lost since it was restored from a snapshot."""
    cluster = SingleNode()
    cluster.put(f"session-ended/{MARK}", b"%d" % to_unix_milliseconds(SESSION.ends))
    one = node(storage, cluster)
    assert SESSION in one
    await one.load_from_storage()
    await one.sync_with_storage()
    assert await stored(storage) == 1
    for path in await storage.list("certificates"):
        await storage.purge(path)
    await one.load_from_storage()
    await one.sync_with_storage()
    assert await stored(storage) == 1


async def test_it_is_forgotten_once_the_session_has_expired_even_if_the_clock_is_wrong(storage: MemoryStorage) -> None:
    cluster = SingleNode()
    one = node(storage, cluster)
    await one.revoke_session(SESSION)
    cluster.put("session-ended/another", b"of another version")
    for hours, ahead, left in ((11, 9000, 1), (13, 0, 0)):
        CLOCK.at, CLOCK.ahead = NOW + timedelta(hours=hours), timedelta(hours=ahead)
        await one.prune_shared_map()
        await one.load_from_storage()
        await one.sync_with_storage()
        assert await stored(storage) == left
        assert len(list(cluster.items("session-ended/"))) == left


async def test_nothing_that_others_say_becomes_a_path_in_storage(storage: MemoryStorage) -> None:
    cluster = SingleNode()
    one = node(storage, cluster)
    with one.watch_peer_logouts(), structlog.testing.capture_logs() as lines:
        for said in (b'{"../../session-key": 1}', b"[]", b"\xff", b'{"x": "y"}'):
            cluster.publish_node_attribute("ended-sessions", said)
    cluster.put("session-ended/../../session-key", b"9999999999999")
    await one.load_from_storage()
    await one.sync_with_storage()
    assert await storage.list("certificates") == []
    assert len(lines) == 3
