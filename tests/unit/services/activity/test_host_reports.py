from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from datetime import timedelta

import attrs
import pytest
import structlog.testing
from msgspec.structs import replace

from acme_manager.domain.certificate import Certificate, CertificateId
from acme_manager.domain.host_report import HostUse, Installed, Report, Served
from acme_manager.domain.times import milliseconds
from acme_manager.errors import InvalidRequest
from acme_manager.services.activity import host_reports as module
from acme_manager.services.activity.host_reports import HostsState, Reports, encode_report
from tests.fakes.single_node import SingleNode
from tests.unit.services.world import MovableClock

ID = CertificateId("alice", "le", "a.example")
NEW = Certificate(owner="alice", issuer="le", domain="a.example", fingerprint="new")
INSTALLED = Installed(issuer="le", domain="a.example", fingerprint="new")
REPORT = Report(host="web1", version="1", certificates=(INSTALLED,))


@attrs.frozen
class Shelf:
    cluster: SingleNode
    clock: MovableClock
    reports: Reports

    @property
    def stamps(self) -> list[int]:
        """When each host's report was noted."""
        return [host.at for host, _ in self.reports.of(ID)]


@pytest.fixture
def shelf() -> Iterator[Shelf]:
    cluster, clock = SingleNode(), MovableClock()
    reports = Reports(cluster, clock)
    with reports.following():
        yield Shelf(cluster, clock, reports)


def test_a_host_is_known_by_its_last_report_on_every_node(shelf: Shelf) -> None:
    shelf.reports.take("alice", REPORT)
    shelf.reports.take("alice", attrs.evolve(REPORT, host="web2", certificates=(attrs.evolve(INSTALLED, serial="2"),)))
    other = Reports(shelf.cluster, shelf.clock)
    with other.following():
        for one in (shelf.reports, other):
            assert [(host.report.host, found.serial) for host, found in one.of(ID)] == [("web1", ""), ("web2", "2")]
            assert one.hosts() == {"alice": 2}
    shelf.reports.take("alice", attrs.evolve(REPORT, certificates=()))
    assert [host.report.host for host, _ in shelf.reports.of(ID)] == ["web2"]
    assert shelf.reports.of(replace(ID, owner="bob")) == []


def test_nothing_new_is_noted_once_an_hour(shelf: Shelf) -> None:
    shelf.reports.take("alice", REPORT)
    (first,) = shelf.stamps
    shelf.clock.at += timedelta(minutes=59)
    shelf.reports.take("alice", REPORT)
    assert shelf.stamps == [first]
    shelf.clock.at += timedelta(minutes=1)
    shelf.reports.take("alice", REPORT)
    assert shelf.stamps == [first + 3_600_000]
    shelf.reports.take("alice", changed := attrs.evolve(REPORT, version="2"))
    assert shelf.reports.of(ID)[0][0].report == changed


def test_two_machines_that_report_under_one_name_in_turns_are_told_from_one_that_was_set_back(shelf: Shelf) -> None:
    original, clone = (
        attrs.evolve(REPORT, certificates=(attrs.evolve(INSTALLED, installed_at=f"2026-01-01T00:00:0{second}Z"),))
        for second in (1, 2)
    )
    for report in (original, clone, original, clone):
        assert shelf.reports.doubled() == []
        shelf.reports.take("alice", report)
        shelf.clock.at += timedelta(hours=1)
    shelf.reports.take("alice", original)
    other = Reports(shelf.cluster, shelf.clock)
    with other.following():
        assert [host.report.host for host in other.doubled()] == ["web1"]
    shelf.clock.at += timedelta(days=1)
    assert shelf.reports.doubled() == []


def test_a_silent_host_counts_no_longer_but_is_kept_until_somebody_dismisses_it(shelf: Shelf) -> None:
    told: list[str] = []
    shelf.reports.take("alice", REPORT)
    shelf.clock.at += timedelta(days=6)
    shelf.reports.take("alice", attrs.evolve(REPORT, host="web2"))
    shelf.clock.at += timedelta(days=1, seconds=1)
    with shelf.reports.watched_by(told.append):
        shelf.reports.notice_silence()
    assert set(told) == {ID.key}
    old, new = (host for host, _ in shelf.reports.of(ID))
    assert [shelf.reports.is_silent(one) for one in (old, new)] == [True, False]
    assert shelf.reports.hosts() == {"alice": 1}
    assert shelf.reports.standing(replace(NEW, fingerprint="newer")) == HostsState(outdated=1, not_served=0)
    other = Reports(shelf.cluster, shelf.clock)
    with other.following():  # a node that starts later
        assert other.hosts() == {"alice": 1}
    shelf.reports.take("alice", REPORT)
    assert shelf.reports.hosts() == {"alice": 2}
    shelf.reports.dismiss(old.key)
    assert [host.report.host for host, _ in shelf.reports.of(ID)] == ["web2"]


async def test_an_entry_of_another_version_is_left_out_and_removed(shelf: Shelf) -> None:
    with structlog.testing.capture_logs() as lines:
        for value in (b"x", b"[]", b"{}", b'{"at": 1, "report": {"certificates": [1]}}'):
            shelf.cluster.put("report/alice/web1", value)
    assert len(lines) == 1, "it is said once"
    assert shelf.reports.hosts() == {}
    await shelf.reports.forget_unreadable()
    assert shelf.cluster.get("report/alice/web1") is None


def test_the_standing_of_a_certificate_counts_its_hosts(shelf: Shelf) -> None:
    assert shelf.reports.standing(NEW) is None
    wrong = attrs.evolve(INSTALLED, served=Served(ok=False))
    old = attrs.evolve(INSTALLED, fingerprint="old", served=Served(ok=True))
    for host, installed in (("a", INSTALLED), ("b", wrong), ("c", old), ("d", old)):
        shelf.reports.take("alice", Report(host=host, certificates=(installed,)))
    assert shelf.reports.standing(NEW) == HostsState(outdated=2, not_served=1)


def test_a_host_that_is_off_when_its_certificate_is_renewed_is_not_said_to_have_an_old_one(shelf: Shelf) -> None:
    shelf.reports.take("alice", attrs.evolve(REPORT, certificates=(attrs.evolve(INSTALLED, serial="a1"),)))
    issued, day = milliseconds(shelf.clock.at) + 1000, 86_400_000
    shelf.clock.at += timedelta(hours=2)

    def uses(days: int) -> HostUse:
        """How it uses the certificate, if its own is valid for so many days after the renewal."""
        others = f"a1:1:{issued + days * day}"
        (use,) = shelf.reports.uses(replace(NEW, fingerprint="newer", issued_at=issued, others=others))
        return use

    assert (uses(30), uses(10)) == (HostUse.UNSEEN, HostUse.NOT_INSTALLED)
    shelf.cluster.put("revoked/a1/le", str(issued + 30 * day).encode())
    assert uses(30) is HostUse.NOT_INSTALLED
    shelf.cluster.remove("revoked/a1/le")
    shelf.reports.take("alice", attrs.evolve(REPORT, version="2", certificates=(attrs.evolve(INSTALLED, serial="a1"),)))
    assert uses(30) is HostUse.NOT_INSTALLED, "its agent runs, and has not installed it"


def test_an_acme_client_can_have_another_valid_certificate_than_the_current_one(shelf: Shelf) -> None:
    now = milliseconds(shelf.clock.now())
    others = f"a1:1:{now + 1000},b2:1:{now + 1000}:replaced,c3:1:{now},d4:1:{now + 1000}"
    theirs = replace(NEW, serial="ff", others=others, acme_account="certbot")
    shelf.cluster.put("revoked-client/d4/le", str(now + 1000).encode())
    for serial in ("0A:1", "b2", "c3", "d4", "e5", ""):
        installed = attrs.evolve(INSTALLED, fingerprint="old", serial=serial)
        shows = attrs.evolve(INSTALLED, served=Served(serial=serial, why="shows another one"))
        fine = serial == "0A:1"
        assert shelf.reports.is_outdated(installed, theirs) == shelf.reports.is_not_served(shows, theirs) == (not fine)
        # Without an ACME client, an agent installs what the server has.
        ours = replace(theirs, acme_account="")
        assert shelf.reports.is_outdated(installed, ours)
        assert shelf.reports.is_not_served(shows, ours)
        shelf.reports.take("alice", Report(host=f"host{serial}", certificates=(installed,)))
    assert shelf.reports.standing(theirs) == HostsState(outdated=5, not_served=0)
    assert shelf.reports.standing(replace(theirs, acme_account="")) == HostsState(outdated=6, not_served=0)


def test_a_certificate_is_found_by_its_name_where_it_has_one(shelf: Shelf) -> None:
    shelf.reports.take("alice", Report(host="a", certificates=(attrs.evolve(INSTALLED, name="web"),)))
    assert shelf.reports.of(ID) == []
    assert len(shelf.reports.of(CertificateId("alice", name="web"))) == 1


def test_too_much_is_refused_and_says_what_and_how_long(shelf: Shelf, monkeypatch: pytest.MonkeyPatch) -> None:
    many = (attrs.evolve(INSTALLED, serial="5" * 250, check="c" * 250),) * 1000
    with pytest.raises(InvalidRequest, match=r"has \d+ bytes; at most 524288 are allowed per host"):
        shelf.reports.take("alice", Report(host="a", certificates=many))
    with pytest.raises(InvalidRequest, match=r"together exceed (\d+) bytes: use a shorter host name") as caught:
        shelf.reports.take("a" * 300, Report(host="b" * 250))
    most = int(re.findall(r"\d+", str(caught.value))[0])
    shelf.reports.take("a" * 300, Report(host="b" * (most - 300)))
    monkeypatch.setattr(module, "_MOST_HOSTS", 1)
    shelf.reports.take("alice", REPORT)
    with pytest.raises(InvalidRequest, match=r"'alice' has reached the limit of 1 reporting hosts.*remove hosts"):
        shelf.reports.take("alice", attrs.evolve(REPORT, host="web2"))
    shelf.reports.take("alice", attrs.evolve(REPORT, version="2"))  # one that is known has its place
    shelf.reports.take("bob", REPORT)
    monkeypatch.setattr(module, "_MOST_BYTES", 300)
    with pytest.raises(InvalidRequest, match="the reports of all hosts have reached the total limit of 300 bytes"):
        shelf.reports.take("bob", attrs.evolve(REPORT, version="3" * 200))


def test_who_is_silent_for_longest_makes_room(shelf: Shelf, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_MOST_HOSTS", 2)
    for host in ("web1", "web2"):
        shelf.reports.take("alice", attrs.evolve(REPORT, host=host))
        shelf.clock.at += timedelta(hours=1)
    shelf.clock.at += timedelta(days=8)
    shelf.reports.notice_silence()
    shelf.reports.take("alice", attrs.evolve(REPORT, host="web3"))
    assert [host.report.host for host, _ in shelf.reports.of(ID)] == ["web2", "web3"]


OTHER = attrs.evolve(INSTALLED, domain="b.example")


def sees(*domains: str) -> Callable[[Installed], bool]:
    """A token that is limited to these names."""
    return lambda one: one.domain in domains


def has(shelf: Shelf) -> list[str]:
    return [one.domain for host in shelf.reports.all().values() for one in host.report.certificates]


def test_a_report_replaces_only_what_its_sender_sees(shelf: Shelf) -> None:
    shelf.reports.take("alice", attrs.evolve(REPORT, certificates=(OTHER, INSTALLED)))
    for _ in range(2):
        shelf.reports.take("alice", attrs.evolve(REPORT, version="2", certificates=()), sees=sees("a.example"))
        assert has(shelf) == ["b.example"]
    shelf.reports.take("alice", attrs.evolve(REPORT, version="3", certificates=()), sees=sees("a.example"))
    (host,) = shelf.reports.all().values()
    assert host.report.version == "2"  # that host is another agent's
    shelf.reports.take("alice", attrs.evolve(REPORT, certificates=(INSTALLED, OTHER)), sees=sees("a.example"))
    assert has(shelf) == ["a.example", "b.example"]
    shelf.reports.take("alice", attrs.evolve(REPORT, certificates=()))
    assert has(shelf) == []


def test_two_agents_on_one_host_are_noted_once_an_hour_each(shelf: Shelf) -> None:
    writes: list[str] = []
    with shelf.cluster.watch("report/", lambda key, _: writes.append(key)):
        for _ in range(12):
            for one in (INSTALLED, OTHER):
                shelf.reports.take("alice", attrs.evolve(REPORT, certificates=(one,)), sees=sees(one.domain))
            shelf.clock.at += timedelta(minutes=10)
    assert len(writes) == 4
    assert has(shelf) == ["a.example", "b.example"]


def test_nobody_hides_that_an_agent_has_stopped_by_reporting_in_its_place(shelf: Shelf) -> None:
    shelf.reports.take("alice", attrs.evolve(REPORT, certificates=(INSTALLED, OTHER)))
    for _ in range(8):
        shelf.clock.at += timedelta(days=1)
        shelf.reports.take("alice", REPORT, sees=sees("a.example"))
    shelf.reports.notice_silence()
    (host,) = shelf.reports.silent()
    assert shelf.reports.is_silent(host, (OTHER, INSTALLED))
    assert not shelf.reports.is_silent(host, (INSTALLED,))  # as somebody sees it who does not know of the other
    assert shelf.reports.hosts() == {"alice": 1}
    newer = replace(NEW, fingerprint="newer")
    assert shelf.reports.standing(newer) == HostsState(outdated=1, not_served=0)
    assert shelf.reports.standing(replace(newer, domain="b.example")) is None


def test_a_report_that_an_earlier_release_has_stored_is_read(shelf: Shelf) -> None:
    report = b'{"host":"web1","version":"1","certificates":[{"issuer":"le","domain":"a.example"}]}'
    old = b'{"at":1795521600000,"report":%b}' % report
    shelf.cluster.put("report/alice/web1", old)
    (host,) = shelf.reports.all().values()
    assert host.reported(host.report.certificates[0]) == host.at == 1795521600000
    assert encode_report(host) == old
