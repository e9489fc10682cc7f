from __future__ import annotations

import json
from datetime import timedelta

import msgspec
import pytest
from trio.testing import MockClock

from acme_manager.common.config.model import CommonConfig
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.activity.fetches import USAGE, CertificateFetchLog
from acme_manager.server.services.state.state import ClusterState
from tests.fakes.single_node import Seat, SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import NOW, MovableClock, make_partial_deps, settings_with

WEB = CertificateId("alice", name="web")


class Site:
    """A leader and a follower that share one map."""

    def __init__(self, *keys: CertificateId) -> None:
        self.cluster, self.clock, self.state = SingleNode("a"), MovableClock(), ClusterState(SingleNode())
        for id in keys or (WEB,):
            self.state.certificates.put(id.key, Certificate(owner=id.owner, name=id.name))
        self.state.loaded.set()
        self.deps = {}
        self.leader, self.other = self.node("a", leads=True), self.node("b", leads=False)

    def node(self, name: str, *, leads: bool) -> CertificateFetchLog:
        seat = Seat(name, self.cluster, leads=leads)
        self.deps[name] = make_partial_deps(
            MemoryStorage(self.clock), seat, self.clock, settings_with(CommonConfig()), self.state
        )
        return CertificateFetchLog(self.deps[name])

    @property
    def writes(self) -> int:
        return int(self.cluster.get_statistics()["writes"]) - 1  # without the start of the records

    def seen(self) -> list[tuple[str, str, str]]:
        assert self.leader.latest_fetches(WEB) == self.other.latest_fetches(WEB)
        return [fetch.caller for fetch in self.other.latest_fetches(WEB)]


def fetch(
    node: CertificateFetchLog, by: str = "token t-1", address: str = "192.0.2.1", program: str = "curl/8.5.0 (x)"
) -> None:
    node.record_fetch(WEB, by=by, address=address, user_agent=program)


async def test_fetch_on_any_node_is_visible_on_all_nodes(autojump_clock: MockClock) -> None:
    site = Site()
    with site.leader.subscribed(), site.other.subscribed():
        fetch(site.leader)
        await site.leader.flush()
        assert site.seen() == [("token t-1", "192.0.2.1", "curl/8.5.0")]
        assert site.other.latest_fetches(WEB)[0].when == NOW
        site.clock.at += timedelta(seconds=1)
        fetch(site.other, by="token t-2")
        await site.other.flush()
        await site.leader.flush()
        assert [by for by, _, _ in site.seen()] == ["token t-2", "token t-1"]


@pytest.mark.parametrize("node_name", ["leader", "other"])
async def test_leader_lists_a_fetch_before_its_own_flush(node_name: str, autojump_clock: MockClock) -> None:
    site = Site()
    with site.leader.subscribed():
        fetch(getattr(site, node_name))
        await site.other.flush()
        (pending,) = site.leader.list_fetches_with_pending(site.state.certificates.get(WEB.key))
        assert (pending.by, site.seen()) == ("token t-1", [])


async def test_repeat_caller_is_written_every_five_minutes_and_new_caller_immediately(
    autojump_clock: MockClock,
) -> None:
    site = Site()
    for _ in range(10):
        fetch(site.leader)
        await site.leader.flush()
        site.clock.at += timedelta(seconds=29)
    assert site.writes == 1
    fetch(site.leader, program="wget/1")
    await site.leader.flush()
    assert site.writes == 2
    site.clock.at += timedelta(seconds=10)
    fetch(site.leader)
    await site.leader.flush()
    assert site.writes == 3
    assert [program for _, _, program in site.seen()] == ["curl/8.5.0", "wget/1"]


@pytest.mark.parametrize("node_name", ["leader", "other"])
@pytest.mark.parametrize(("seconds", "is_first_pending"), [(3600, False), (20, False), (1, True)])
async def test_only_the_first_download_of_each_version_is_stored_within_a_day(
    node_name: str, seconds: int, is_first_pending: bool, autojump_clock: MockClock
) -> None:
    site = Site()
    node = getattr(site, node_name)

    async def store_and_read_times() -> list[int]:
        autojump_clock.jump(10)
        await node.flush()
        await site.leader.store_pending()
        contents = await site.deps["a"].collections.open(USAGE).stored.read_all()
        return [download.at for download in contents.entries[WEB.key]]

    with site.leader.subscribed():
        fetch(node)
        if not is_first_pending:
            assert await store_and_read_times() == [to_unix_milliseconds(NOW)]
        site.clock.at += timedelta(seconds=seconds)
        renewed_at = to_unix_milliseconds(site.clock.at)
        site.state.certificates.put(WEB.key, Certificate(owner=WEB.owner, name=WEB.name, issued_at=renewed_at))
        for _ in range(2):
            fetch(node)
            assert await store_and_read_times() == [renewed_at]
            site.clock.at += timedelta(hours=1)


async def test_downloads_are_exchanged_with_nodes_that_know_no_versions() -> None:
    class OldFetch(msgspec.Struct, array_like=True):
        by: str
        address: str
        program: str
        at: int

    site = Site()
    now = to_unix_milliseconds(NOW)
    old_fetch = OldFetch("token t-1", "192.0.2.1", "curl/8.5.0", now)
    site.state.certificates.put(WEB.key, Certificate(owner=WEB.owner, name=WEB.name, issued_at=now - 1))
    site.cluster.put("fetch/alice/web", msgspec.json.encode([msgspec.structs.replace(old_fetch, at=now - 2)]))
    assert [download.at for download in site.leader.latest_fetches(WEB)] == [now - 2]

    fetch(site.other)
    await site.other.flush()
    ((_, *fields),) = json.loads(site.cluster.get("member/b/fetches"))
    assert msgspec.convert(fields, OldFetch) == old_fetch

    site.cluster.put("member/b/fetches", msgspec.json.encode([[WEB.key, *msgspec.structs.astuple(old_fetch)]]))
    with site.leader.subscribed():
        await site.leader.flush()
    assert [download.version_issued_at for download in site.leader.latest_fetches(WEB)] == [now - 1]
    assert msgspec.json.decode(site.cluster.get("fetch/alice/web"), type=list[OldFetch]) == [old_fetch]


async def test_last_three_callers_are_retained_and_replayed_records_are_ignored(
    autojump_clock: MockClock,
) -> None:
    site = Site()
    with site.leader.subscribed():
        fetch(site.other, by="token 0")
        await site.other.flush()
        for number in range(1, 5):
            site.clock.at += timedelta(seconds=1)
            fetch(site.leader, by=f"token {number}")
        await site.leader.flush()
        assert [by for by, _, _ in site.seen()] == ["token 4", "token 3", "token 2"]
    before = site.writes
    with site.leader.subscribed():  # simulates a new leader that processes the submitted batch again
        await site.leader.flush()
    assert site.writes == before


async def test_full_record_may_have_dropped_callers() -> None:
    limit = 12
    site = Site()
    for count in range(1, 15):
        fetch(site.leader, program=f"script-{count}")
        await site.leader.flush()
        assert len(site.seen()) == min(count, limit)
        assert site.leader.may_have_dropped_callers(WEB, ()) == (count >= limit)


@pytest.mark.exhaustive
async def test_fetch_records_are_submitted_every_ten_seconds_in_bounded_batches(autojump_clock: MockClock) -> None:
    many = [CertificateId("alice", name=f"certificate-{number:05}.example.com") for number in range(2000)]
    site = Site(*many)
    sizes = []
    with site.leader.subscribed():
        for id in many:
            site.other.record_fetch(
                id, by="token 0123456789abcdef", address="192.0.2.1", user_agent="acme-manager-client/1.0"
            )
        for _ in range(20):
            await site.other.flush()
            await site.leader.flush()
            sizes.append(len(site.cluster.get("member/b/fetches") or b""))
            autojump_clock.jump(10)
    assert 40 * 1024 < max(sizes) < 64 * 1024
    assert all(site.leader.latest_fetches(id) for id in many)


async def test_unreadable_records_and_unknown_certificates_are_skipped(
    autojump_clock: MockClock,
) -> None:
    site = Site()
    with site.leader.subscribed():
        for broken in (b"no JSON", b"1", b"[1]", b'[["alice/web"]]', json.dumps([["bob/web", *"abc", 5]]).encode()):
            site.cluster.put("member/c/fetches", broken)
            await site.leader.flush()
    site.cluster.put("fetch/alice/web", b'["x"]')
    assert site.seen() == []
    assert site.cluster.get("fetch/bob/web") is None
    fetch(site.leader, program="bad\x07name", address="x" * 100)
    await site.leader.flush()
    assert site.seen() == [("token t-1", "x" * 90, "")]


async def test_fetch_records_are_removed_with_the_certificate_or_after_90_days() -> None:
    site = Site()
    fetch(site.leader)
    await site.leader.flush()
    site.clock.at += timedelta(days=90)
    await site.deps["a"].collections.clean_up()
    assert site.seen() != []
    site.clock.at += timedelta(seconds=1)
    await site.deps["a"].collections.clean_up()
    assert site.seen() == []
    fetch(site.leader)
    await site.leader.flush()
    site.state.certificates.remove(WEB.key)
    await site.leader.remove_orphaned_records()
    assert site.seen() == []
