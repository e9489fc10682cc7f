from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from datetime import timedelta

import attrs
import pytest
import structlog.testing
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.hosts.reports import capacity
from acme_manager.server.services.hosts.reports.deployment_totals import HostDeploymentCounts
from acme_manager.server.services.hosts.reports.record import encode_host_report
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from tests.fakes.single_node import SingleNode
from tests.unit.server.services.harness import MovableClock, make_host_registry

ID = CertificateId("alice", "le", "a.example")
NEW = Certificate(owner="alice", issuer="le", domain="a.example", fingerprint="new")
INSTALLED = InstalledCertificate(issuer="le", domain="a.example", fingerprint="new")
REPORT = AgentHostReport(host="web1", version="1", certificates=(INSTALLED,))


@attrs.frozen
class Shelf:
    cluster: SingleNode
    clock: MovableClock
    reports: HostReportRegistry

    @property
    def stamps(self) -> list[int]:
        """Return the time at which each host's report was recorded."""
        return [host.at for host, _ in self.reports.hosts_with_certificate(ID)]


@pytest.fixture
def shelf() -> Iterator[Shelf]:
    cluster, clock = SingleNode(), MovableClock()
    reports = make_host_registry(cluster, clock)
    with reports.serials.subscribed(), reports.subscribed():
        yield Shelf(cluster, clock, reports)


def test_latest_host_report_is_visible_on_every_node(shelf: Shelf) -> None:
    shelf.reports.accept_report("alice", REPORT)
    shelf.reports.accept_report(
        "alice", attrs.evolve(REPORT, host="web2", certificates=(attrs.evolve(INSTALLED, serial="2"),))
    )
    other = make_host_registry(shelf.cluster, shelf.clock)
    with other.subscribed():
        for registry in (shelf.reports, other):
            assert [
                (host.report.host, installed.serial) for host, installed in registry.hosts_with_certificate(ID)
            ] == [
                ("web1", ""),
                ("web2", "2"),
            ]
            assert registry.online_host_counts() == {"alice": 2}
    shelf.reports.accept_report("alice", attrs.evolve(REPORT, certificates=()))
    assert [host.report.host for host, _ in shelf.reports.hosts_with_certificate(ID)] == ["web2"]
    assert shelf.reports.hosts_with_certificate(replace(ID, owner="bob")) == []


def test_unchanged_report_is_recorded_once_an_hour(shelf: Shelf) -> None:
    shelf.reports.accept_report("alice", REPORT)
    (first,) = shelf.stamps
    shelf.clock.at += timedelta(minutes=59)
    shelf.reports.accept_report("alice", REPORT)
    assert shelf.stamps == [first]
    shelf.clock.at += timedelta(minutes=1)
    shelf.reports.accept_report("alice", REPORT)
    assert shelf.stamps == [first + 3_600_000]
    shelf.reports.accept_report("alice", changed := attrs.evolve(REPORT, version="2"))
    assert shelf.reports.hosts_with_certificate(ID)[0][0].report == changed


def list_duplicated_hosts(reports: HostReportRegistry) -> list[str]:
    return [host.report.host for host in reports.all_reports().values() if reports.is_duplicated(host)]


def test_duplicate_host_name_is_distinguished_from_a_rolled_back_host(shelf: Shelf) -> None:
    original, clone = (
        attrs.evolve(REPORT, certificates=(attrs.evolve(INSTALLED, installed_at=f"2026-01-01T00:00:0{second}Z"),))
        for second in (1, 2)
    )
    for report in (original, clone, original, clone):
        assert list_duplicated_hosts(shelf.reports) == []
        shelf.reports.accept_report("alice", report)
        shelf.clock.at += timedelta(hours=1)
    shelf.reports.accept_report("alice", original)
    other = make_host_registry(shelf.cluster, shelf.clock)
    with other.subscribed():
        assert list_duplicated_hosts(other) == ["web1"]
    shelf.clock.at += timedelta(days=1)
    assert list_duplicated_hosts(shelf.reports) == []


def test_offline_host_is_not_verified_and_retained_until_dismissed(shelf: Shelf) -> None:
    changed_keys: list[str] = []
    shelf.reports.accept_report("alice", REPORT)
    shelf.clock.at += timedelta(days=6)
    shelf.reports.accept_report("alice", attrs.evolve(REPORT, host="web2"))
    shelf.clock.at += timedelta(days=1, seconds=1)
    with shelf.reports.watch_changes(changed_keys.append):
        shelf.reports.mark_offline_hosts()
    assert set(changed_keys) == {ID.key}
    old, new = (host for host, _ in shelf.reports.hosts_with_certificate(ID))
    assert [shelf.reports.is_offline(host) for host in (old, new)] == [True, False]
    assert shelf.reports.online_host_counts() == {"alice": 1}
    assert shelf.reports.count_outdated_hosts(replace(NEW, fingerprint="newer")) == HostDeploymentCounts(
        outdated=1, not_served=0
    )
    other = make_host_registry(shelf.cluster, shelf.clock)
    with other.subscribed():  # a node that starts later
        assert other.online_host_counts() == {"alice": 1}
    shelf.reports.accept_report("alice", REPORT)
    assert shelf.reports.online_host_counts() == {"alice": 2}
    shelf.reports.remove_host(old.key)
    assert [host.report.host for host, _ in shelf.reports.hosts_with_certificate(ID)] == ["web2"]


def test_an_entry_of_another_version_is_left_out(shelf: Shelf) -> None:
    with structlog.testing.capture_logs() as lines:
        for value in (b"x", b"[]", b"{}", b'{"at": 1, "report": {"certificates": [1]}}'):
            shelf.cluster.put("report/alice/web1", value)
    assert len(lines) == 1, "it is said once"
    assert shelf.reports.online_host_counts() == {}


def test_deployment_status_counts_the_hosts_of_a_certificate(shelf: Shelf) -> None:
    assert shelf.reports.count_outdated_hosts(NEW) is None
    failed_probe = attrs.evolve(INSTALLED, served=ServedCertificateProbe(ok=False))
    old = attrs.evolve(INSTALLED, fingerprint="old", served=ServedCertificateProbe(ok=True))
    for host, installed in (("a", INSTALLED), ("b", failed_probe), ("c", old), ("d", old)):
        shelf.reports.accept_report("alice", AgentHostReport(host=host, certificates=(installed,)))
    assert shelf.reports.count_outdated_hosts(NEW) == HostDeploymentCounts(outdated=2, not_served=1)


def test_host_offline_during_renewal_is_not_reported_as_outdated(shelf: Shelf) -> None:
    shelf.reports.accept_report("alice", attrs.evolve(REPORT, certificates=(attrs.evolve(INSTALLED, serial="a1"),)))
    issued, day = to_unix_milliseconds(shelf.clock.at) + 1000, 86_400_000
    shelf.clock.at += timedelta(hours=2)

    def uses(days: int) -> HostDeploymentStatus:
        """Return the host's usage if its certificate is valid for this many days after the renewal."""
        others = f"a1:1:{issued + days * day}"
        (use,) = shelf.reports.hosts_by_deployment_state(
            replace(NEW, fingerprint="newer", issued_at=issued, others=others)
        )
        return use

    assert (uses(30), uses(10)) == (HostDeploymentStatus.UNSEEN, HostDeploymentStatus.NOT_INSTALLED)
    shelf.cluster.put("revoked/a1/le", str(issued + 30 * day).encode())
    assert uses(30) is HostDeploymentStatus.NOT_INSTALLED
    shelf.cluster.remove("revoked/a1/le")
    shelf.reports.accept_report(
        "alice", attrs.evolve(REPORT, version="2", certificates=(attrs.evolve(INSTALLED, serial="a1"),))
    )
    assert uses(30) is HostDeploymentStatus.NOT_INSTALLED, "its agent runs, and has not installed it"


def test_an_acme_client_can_have_another_valid_certificate_than_the_current_one(shelf: Shelf) -> None:
    now = to_unix_milliseconds(shelf.clock.now())
    others = f"a1:1:{now + 1000},b2:1:{now + 1000}:replaced,c3:1:{now},d4:1:{now + 1000}"
    theirs = replace(NEW, serial="ff", others=others, acme_account="certbot")
    shelf.cluster.put("revoked-client/d4/le", str(now + 1000).encode())
    for serial in ("0A:1", "b2", "c3", "d4", "e5", ""):
        installed = attrs.evolve(INSTALLED, fingerprint="old", serial=serial)
        shows = attrs.evolve(INSTALLED, served=ServedCertificateProbe(serial=serial, why="shows another one"))
        fine = serial == "0A:1"
        assert shelf.reports.is_outdated(installed, theirs) == shelf.reports.is_not_served(shows, theirs) == (not fine)
        # Without an ACME client, an agent installs what the server has.
        ours = replace(theirs, acme_account="")
        assert shelf.reports.is_outdated(installed, ours)
        assert shelf.reports.is_not_served(shows, ours)
        shelf.reports.accept_report("alice", AgentHostReport(host=f"host{serial}", certificates=(installed,)))
    assert shelf.reports.count_outdated_hosts(theirs) == HostDeploymentCounts(outdated=5, not_served=0)
    assert shelf.reports.count_outdated_hosts(replace(theirs, acme_account="")) == HostDeploymentCounts(
        outdated=6, not_served=0
    )


def test_a_certificate_is_found_by_its_name_where_it_has_one(shelf: Shelf) -> None:
    shelf.reports.accept_report("alice", AgentHostReport(host="a", certificates=(attrs.evolve(INSTALLED, name="web"),)))
    assert shelf.reports.hosts_with_certificate(ID) == []
    assert len(shelf.reports.hosts_with_certificate(CertificateId("alice", name="web"))) == 1


def test_report_beyond_limits_is_refused_with_reason_and_retry_delay(
    shelf: Shelf, monkeypatch: pytest.MonkeyPatch
) -> None:
    many = (attrs.evolve(INSTALLED, serial="5" * 250, check="c" * 250),) * 1000
    with pytest.raises(InvalidRequest, match=r"has \d+ bytes; at most 524288 are allowed per host"):
        shelf.reports.accept_report("alice", AgentHostReport(host="a", certificates=many))
    with pytest.raises(InvalidRequest, match=r"together exceed (\d+) bytes: use a shorter host name") as caught:
        shelf.reports.accept_report("a" * 300, AgentHostReport(host="b" * 250))
    limit = int(re.findall(r"\d+", str(caught.value))[0])
    shelf.reports.accept_report("a" * 300, AgentHostReport(host="b" * (limit - 300)))
    monkeypatch.setattr(capacity, "_MAX_HOSTS_PER_OWNER", 1)
    shelf.reports.accept_report("alice", REPORT)
    with pytest.raises(InvalidRequest, match=r"'alice' has reached the limit of 1 reporting hosts.*remove hosts"):
        shelf.reports.accept_report("alice", attrs.evolve(REPORT, host="web2"))
    shelf.reports.accept_report("alice", attrs.evolve(REPORT, version="2"))  # an existing host is still accepted
    shelf.reports.accept_report("bob", REPORT)
    monkeypatch.setattr(capacity, "_MAX_TOTAL_BYTES", 300)
    with pytest.raises(InvalidRequest, match="the reports of all hosts have reached the total limit of 300 bytes"):
        shelf.reports.accept_report("bob", attrs.evolve(REPORT, version="3" * 200))


def test_owner_that_fills_the_total_limit_does_not_block_other_owners(
    shelf: Shelf, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(20):
        shelf.reports.accept_report("alice", attrs.evolve(REPORT, host=f"web{number}", version="1"))
    monkeypatch.setattr(capacity, "_MAX_TOTAL_BYTES", sum(host.size for host in shelf.reports.all_reports().values()))
    with pytest.raises(InvalidRequest, match="total limit"):
        shelf.reports.accept_report("alice", attrs.evolve(REPORT, host="another"))
    shelf.reports.accept_report("bob", REPORT)
    shelf.reports.accept_report("alice", attrs.evolve(REPORT, host="web0", version="2"))  # the size is the same
    assert shelf.reports.online_host_counts() == {"alice": 20, "bob": 1}


def test_longest_offline_host_is_evicted_first(shelf: Shelf, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(capacity, "_MAX_HOSTS_PER_OWNER", 2)
    for host in ("web1", "web2"):
        shelf.reports.accept_report("alice", attrs.evolve(REPORT, host=host))
        shelf.clock.at += timedelta(hours=1)
    shelf.clock.at += timedelta(days=8)
    shelf.reports.mark_offline_hosts()
    shelf.reports.accept_report("alice", attrs.evolve(REPORT, host="web3"))
    assert [host.report.host for host, _ in shelf.reports.hosts_with_certificate(ID)] == ["web2", "web3"]


OTHER = attrs.evolve(INSTALLED, domain="b.example")


def sees(*domains: str) -> Callable[[InstalledCertificate], bool]:
    """Simulate a token that is limited to these names."""
    return lambda installed: installed.domain in domains


def has(shelf: Shelf) -> list[str]:
    return [installed.domain for host in shelf.reports.all_reports().values() for installed in host.report.certificates]


def test_report_replaces_only_certificates_visible_to_its_sender(shelf: Shelf) -> None:
    shelf.reports.accept_report("alice", attrs.evolve(REPORT, certificates=(OTHER, INSTALLED)))
    for _ in range(2):
        shelf.reports.accept_report(
            "alice", attrs.evolve(REPORT, version="2", certificates=()), can_see=sees("a.example")
        )
        assert has(shelf) == ["b.example"]
    shelf.reports.accept_report("alice", attrs.evolve(REPORT, version="3", certificates=()), can_see=sees("a.example"))
    (host,) = shelf.reports.all_reports().values()
    assert host.report.version == "2"  # that host is another agent's
    shelf.reports.accept_report(
        "alice", attrs.evolve(REPORT, certificates=(INSTALLED, OTHER)), can_see=sees("a.example")
    )
    assert has(shelf) == ["a.example", "b.example"]
    shelf.reports.accept_report("alice", attrs.evolve(REPORT, certificates=()))
    assert has(shelf) == []


def test_two_agents_on_one_host_are_each_recorded_once_an_hour(shelf: Shelf) -> None:
    writes: list[str] = []
    with shelf.cluster.watch("report/", lambda key, _: writes.append(key)):
        for _ in range(12):
            for installed in (INSTALLED, OTHER):
                shelf.reports.accept_report(
                    "alice", attrs.evolve(REPORT, certificates=(installed,)), can_see=sees(installed.domain)
                )
            shelf.clock.at += timedelta(minutes=10)
    assert len(writes) == 4
    assert has(shelf) == ["a.example", "b.example"]


def test_another_sender_cannot_mask_a_stopped_agent(shelf: Shelf) -> None:
    shelf.reports.accept_report("alice", attrs.evolve(REPORT, certificates=(INSTALLED, OTHER)))
    for _ in range(8):
        shelf.clock.at += timedelta(days=1)
        shelf.reports.accept_report("alice", REPORT, can_see=sees("a.example"))
    shelf.reports.mark_offline_hosts()
    (host,) = shelf.reports.offline_hosts()
    assert shelf.reports.is_offline(host, (OTHER, INSTALLED))
    # As seen by a viewer without access to the other agent's certificate.
    assert not shelf.reports.is_offline(host, (INSTALLED,))
    assert shelf.reports.online_host_counts() == {"alice": 1}
    newer = replace(NEW, fingerprint="newer")
    assert shelf.reports.count_outdated_hosts(newer) == HostDeploymentCounts(outdated=1, not_served=0)
    assert shelf.reports.count_outdated_hosts(replace(newer, domain="b.example")) is None


def test_a_report_that_an_earlier_release_has_stored_is_read(shelf: Shelf) -> None:
    report = b'{"host":"web1","version":"1","certificates":[{"issuer":"le","domain":"a.example"}]}'
    old = b'{"at":1795521600000,"report":%b}' % report
    shelf.cluster.put("report/alice/web1", old)
    (host,) = shelf.reports.all_reports().values()
    assert host.last_reported_at(host.report.certificates[0]) == host.at == 1795521600000
    assert encode_host_report(host) == old
