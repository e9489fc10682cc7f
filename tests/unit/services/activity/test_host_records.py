from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from datetime import timedelta

import attrs
import pytest
import structlog.testing
from msgspec.structs import replace

from acme_manager.config.model import CommonConfig
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.errors import StorageUnavailable
from acme_manager.services.activity.host_report_storage import HostReportPersister
from acme_manager.services.activity.host_reports import HostReportRegistry
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.services.world import MovableClock, make_partial_deps, settings_with

REPORT = AgentHostReport(
    host="web1", version="1", certificates=(InstalledCertificate(issuer="le", domain="a.example"),)
)
PLACE = "certificates/.acme-manager/hosts/alice/web1"


@attrs.frozen
class Nodes:
    """All nodes; they can be restarted together."""

    clock: MovableClock
    storage: MemoryStorage
    stack: ExitStack

    def start(self) -> HostReportPersister:
        base = make_partial_deps(self.storage, SingleNode(), self.clock, settings_with(CommonConfig()))
        reports = HostReportRegistry(base.ring, self.clock)
        self.stack.enter_context(reports.subscribed())
        return HostReportPersister(deps=base, reports=reports, on_host_removed=lambda *_: None)


@pytest.fixture
def nodes() -> Iterator[Nodes]:
    clock = MovableClock()
    with ExitStack() as stack:
        yield Nodes(clock, MemoryStorage(clock), stack)


async def test_host_survives_a_cluster_restart_until_dismissed(nodes: Nodes) -> None:
    first = nodes.start()
    first.reports.accept_report("alice", REPORT)
    assert await first.sync_to_storage() == {"hosts": 1, "changed": 1}
    nodes.clock.at += timedelta(days=30)
    second = nodes.start()
    await second.sync_to_storage()
    (host,) = second.reports.all_reports().values()
    assert host.report == REPORT
    assert second.reports.is_offline(host)
    nodes.storage.down = StorageUnavailable("sealed")
    with pytest.raises(StorageUnavailable):
        await second.remove_hosts([host])
    assert second.reports.all_reports()
    nodes.storage.down = None
    await second.remove_hosts([host])
    assert not second.reports.all_reports()
    third = nodes.start()
    assert await third.sync_to_storage() == {"hosts": 0, "changed": 0}


async def test_failed_verification_survives_a_crash_right_after_the_report(nodes: Nodes) -> None:
    first = nodes.start()
    for ok in (True, False):
        installed = attrs.evolve(REPORT.certificates[0], served=ServedCertificateProbe(ok=ok))
        await first.accept_report("alice", attrs.evolve(REPORT, certificates=(installed,)))
    second = nodes.start()
    await second.load_reports()
    assert second.reports.all_reports()["alice/web1"].report.certificates == (installed,)


async def test_disconnect_survives_a_cluster_restart(nodes: Nodes) -> None:
    first = nodes.start()
    await first.accept_report("alice", REPORT)
    first.reports.publish_report(
        replace(first.reports.all_reports()["alice/web1"], keeps_stream=True, disconnected_at=7)
    )
    await first.sync_to_storage()
    second = nodes.start()
    await second.load_reports()
    assert [(host.keeps_stream, host.disconnected_at) for host in second.reports.all_reports().values()] == [(True, 7)]


async def test_host_record_is_written_on_change_and_once_a_day(nodes: Nodes) -> None:
    records = nodes.start()

    async def written() -> int:
        await records.sync_to_storage()
        return (await nodes.storage.get(PLACE)).version

    records.reports.accept_report("alice", REPORT)
    assert await written() == 1
    for hours, version in ((2, 1), (21, 1), (1, 2)):
        nodes.clock.at += timedelta(hours=hours)
        records.reports.accept_report("alice", REPORT)
        assert await written() == version
    records.reports.accept_report("alice", attrs.evolve(REPORT, version="2"))
    assert await written() == 3
    records = nodes.start()  # a new leader rereads all records and finds no difference
    assert await written() == 3


async def test_evicted_host_is_removed_from_storage(nodes: Nodes) -> None:
    records = nodes.start()
    records.reports.accept_report("alice", REPORT)
    await records.sync_to_storage()
    records.reports.remove_host("alice/web1")
    await records.sync_to_storage()
    assert await nodes.storage.list("certificates") == []


async def test_unwritable_or_unreadable_record_does_not_block_other_hosts(nodes: Nodes) -> None:
    await nodes.storage.put("certificates/.acme-manager/hosts/alice/odd", {"last": "{}"}, expected=0)
    records = nodes.start()
    records.reports.accept_report("alice", attrs.evolve(REPORT, host=".."))
    records.reports.accept_report("alice", REPORT)
    with structlog.testing.capture_logs() as lines:
        await records.sync_to_storage()
        await records.sync_to_storage()
    assert [line["event"].partition(",")[0] for line in lines] == [
        "ignoring a stored host report that can't be decoded; the agent's next report replaces it. No action is needed",
        "host report can't be saved to storage",
    ]
    assert (await nodes.storage.get(PLACE)).value
    assert len(records.reports.all_reports()) == 2
