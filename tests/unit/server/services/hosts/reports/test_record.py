from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import timedelta

import attrs
import pytest
import trio
import trio.testing
from msgspec.structs import replace

from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import MovableClock
from tests.unit.server.services.hosts.reports.nodes import Nodes

REPORT = AgentHostReport(
    host="web1", version="1", certificates=(InstalledCertificate(issuer="le", domain="a.example"),)
)
PLACE = "certificates/.acme-manager/hosts/alice/web1"


@pytest.fixture
def nodes() -> Iterator[Nodes]:
    clock = MovableClock()
    with ExitStack() as stack:
        yield Nodes(clock, MemoryStorage(clock), stack)


async def test_first_report_is_merged_with_a_record_of_format_25(nodes: Nodes) -> None:
    await nodes.storage.put(PLACE, {"last": '{"at":1,"report":{"host":"web1"},"senders":["old"]}'}, expected=0)
    await nodes.start().accept_report("alice", REPORT, sender="new")
    assert json.loads((await nodes.storage.get(PLACE)).value["last"])["senders"] == ["old", "new"]


@pytest.mark.exhaustive
async def test_report_with_many_certificates_survives_a_restart(nodes: Nodes) -> None:
    installed = (InstalledCertificate(issuer="le", domain=f"{number:060}.example") for number in range(800))
    await nodes.start().accept_report("alice", attrs.evolve(REPORT, certificates=tuple(installed)))
    assert await nodes.start().load_reports() == {"hosts": 1}


async def test_failed_verification_survives_a_crash_right_after_the_report(nodes: Nodes) -> None:
    first = nodes.start()
    for ok in (True, False):
        installed = attrs.evolve(REPORT.certificates[0], served=ServedCertificateProbe(ok=ok))
        await first.accept_report("alice", attrs.evolve(REPORT, certificates=(installed,)))
    second = nodes.start()
    await second.load_reports()
    assert second.reports.all_reports()["alice/web1"].report.certificates == (installed,)


@pytest.mark.parametrize(
    "changed",
    [
        attrs.evolve(REPORT, certificates=(attrs.evolve(REPORT.certificates[0], fingerprint="ab" * 32, serial="1f"),)),
        attrs.evolve(REPORT, version="2"),
    ],
    ids=["renewal", "agent upgrade"],
)
async def test_acknowledged_report_survives_a_crash(nodes: Nodes, changed: AgentHostReport) -> None:
    first = nodes.start()
    await first.load_reports()
    await first.accept_report("alice", REPORT)
    await first.accept_report("alice", changed)
    await first.accept_report("alice", changed)
    second = nodes.start()
    await second.load_reports()
    assert second.reports.all_reports()["alice/web1"].report == changed
    assert (await nodes.storage.get(PLACE)).version == 2


async def test_disconnect_survives_a_cluster_restart(nodes: Nodes) -> None:
    first = nodes.start()
    await first.accept_report("alice", REPORT)
    first.reports.publish_report(
        replace(first.reports.all_reports()["alice/web1"], keeps_stream=True, disconnected_at=7)
    )
    await first.reports.collection.flush()
    second = nodes.start()
    await second.load_reports()
    assert [(host.keeps_stream, host.disconnected_at) for host in second.reports.all_reports().values()] == [(True, 7)]


async def test_host_record_is_written_on_change_and_twice_a_day(nodes: Nodes) -> None:
    records = nodes.start()

    async def written() -> int:
        await records.reports.collection.flush()
        return (await nodes.storage.get(PLACE)).version

    records.reports.accept_report("alice", REPORT)
    assert await written() == 1
    for _ in range(12):
        nodes.clock.at += timedelta(hours=2)
        records.reports.accept_report("alice", REPORT)
        await written()
    assert await written() == 3
    records.reports.accept_report("alice", attrs.evolve(REPORT, version="2"))
    assert await written() == 4
    records = nodes.start()  # a new leader rereads all records and finds no difference
    await records.load_reports()
    assert await written() == 4


async def test_host_with_an_unreadable_record_can_still_report(nodes: Nodes) -> None:
    await nodes.storage.put(PLACE, {"last": "{}"}, expected=0)
    records = nodes.start()
    await records.accept_report("alice", REPORT)
    assert list(records.reports.all_reports()) == ["alice/web1"]


async def test_new_leader_accepts_a_report_while_it_reads_the_other_hosts(nodes, monkeypatch, autojump_clock) -> None:
    first = nodes.start()
    for host in ("web1", "slow"):
        await first.accept_report("alice", attrs.evolve(REPORT, host=host), sender="old")
    is_answered = trio.Event()
    read = nodes.storage.get

    async def read_slowly(key, version=None):
        if key.endswith("/slow"):
            await is_answered.wait()
        return await read(key, version)

    monkeypatch.setattr(nodes.storage, "get", read_slowly)
    second = nodes.start()
    with trio.fail_after(1):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(second.load_reports)
            await trio.testing.wait_all_tasks_blocked()
            await second.accept_report("alice", REPORT, sender="new")
            assert "alice/slow" not in second.reports.all_reports()
            is_answered.set()
    third = nodes.start()
    await third.load_reports()
    senders = {key: host.senders for key, host in third.reports.all_reports().items()}
    assert senders == {"alice/web1": ("old", "new"), "alice/slow": ("old",)}
