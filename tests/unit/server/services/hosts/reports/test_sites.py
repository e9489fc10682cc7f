"""The sites in host reports: their limits, their storage, and that they give way to everything else."""

from __future__ import annotations

import json

import attrs
import pytest

from acme_manager.agent.run.report import _encode_within_limit
from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.host_report import (
    AgentHostReport,
    InstalledCertificate,
    ReportedService,
    host_report_to_json,
)
from acme_manager.domain.hosts.report_validation import validate_host_report
from acme_manager.domain.hosts.sites import MAX_REPORTED_SITES, MAX_SITE_NAMES, ReportedSite, SiteStatus
from acme_manager.server.http_server.requests.bodies import decode_json_body
from acme_manager.server.services.hosts.reports import capacity
from acme_manager.server.services.hosts.reports.record import (
    decode_host_report,
    encode_host_report,
    rename_installed_certificate,
)
from tests.fakes.single_node import SingleNode
from tests.unit.server.services.harness import MovableClock, make_host_registry

SHOP = InstalledCertificate(name="shop", fingerprint="1", only_installs=True, services=(ReportedService(name="nginx"),))
SITE = ReportedSite(web_server="nginx", names=("shop.example",), status=SiteStatus.CURRENT, certificate="shop")
UNCOVERED = attrs.evolve(SITE, names=("z.example",), status=SiteStatus.NAMES_CHANGED, uncovered_names=("z.example",))
REPORT = AgentHostReport(host="web1", certificates=(SHOP,))
HUGE = REPORT.with_sites([attrs.evolve(SITE, names=("x" * 200,) * 10)] * 300)


@pytest.fixture
def cluster():
    return SingleNode()


@pytest.fixture
def reports(cluster):
    registry = make_host_registry(cluster, MovableClock())
    with registry.serials.subscribed(), registry.subscribed():
        yield registry


def get_stored_sites(reports, host="web1"):
    stored = reports.all_reports()[f"alice/{host}"]
    return decode_host_report(stored.key, encode_host_report(stored)).report.sites


def test_unknown_sites_differ_from_no_sites_and_each_change_is_stored(reports):
    for sites in (None, (), (SITE,), (UNCOVERED,), None):
        body = json.dumps(host_report_to_json(attrs.evolve(REPORT, sites=sites))).encode()
        reports.accept_report("alice", decode_json_body(body, AgentHostReport))
        assert get_stored_sites(reports) == sites


def test_reported_names_cannot_look_like_commands(reports):
    name = "`systemctl stop nginx`"
    installed = attrs.evolve(SHOP, services=(ReportedService(name=name, unseen="Run `nginx -t`"),))
    site = attrs.evolve(SITE, names=(name,), uncovered_names=(name,))
    reports.accept_report("alice", attrs.evolve(REPORT, certificates=(installed,), sites=(site,)))
    (stored_site,) = get_stored_sites(reports)
    (service,) = reports.all_reports()["alice/web1"].report.certificates[0].services
    assert {*stored_site.names, *stored_site.uncovered_names, service.name} == {"?systemctl stop nginx?"}
    assert service.unseen == "Run `nginx -t`"


def test_agent_stays_within_the_limits_and_keeps_urgent_sites():
    odd = attrs.evolve(SITE, names=("a\n" * 200,) * (MAX_SITE_NAMES + 1), status=SiteStatus.NEW)
    report = REPORT.with_sites([*[SITE] * MAX_REPORTED_SITES, odd, UNCOVERED])
    validate_host_report(report)
    assert [site.status for site in report.sites[:3]] == ["names_changed", "new", "current"]
    assert report.omitted_sites == 2


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"sites": (SITE,) * (MAX_REPORTED_SITES + 1)}, "sites"),
        ({"sites": (ReportedSite(status="\x1b[2J"),)}, "sites/0/status"),
        ({"sites": (SITE, ReportedSite(names=("x" * 254,)))}, "sites/1/names"),
        ({"sites": (ReportedSite(uncovered_names=("a",) * (MAX_SITE_NAMES + 1)),)}, "sites/0/uncovered_names"),
        ({"omitted_sites": -1}, "omitted_sites"),
    ],
)
def test_invalid_sites_are_refused(changes, field):
    with pytest.raises(InvalidRequest, match=f"'{field}'"):
        validate_host_report(attrs.evolve(REPORT, **changes))


def test_oversized_report_loses_only_its_sites(reports):
    assert _encode_within_limit(HUGE) == host_report_to_json(REPORT)
    reports.accept_report("alice", HUGE)
    assert reports.all_reports()["alice/web1"].report == REPORT


def test_sites_leave_room_for_other_hosts(reports, monkeypatch):
    monkeypatch.setattr(capacity, "_MAX_TOTAL_BYTES", 4000)
    for host in ("web1", "web2"):
        reports.accept_report("alice", attrs.evolve(REPORT, host=host).with_sites([SITE] * 18))
    assert len(get_stored_sites(reports)) == 18
    assert get_stored_sites(reports, "web2") is None


def test_two_agents_of_a_host_keep_their_own_sites(reports):
    blog = InstalledCertificate(name="blog", fingerprint="2")
    blog_site = attrs.evolve(SITE, names=("blog.example",), certificate="blog")

    def report_as_agent_of(installed, sites):
        report = AgentHostReport(host="web1", certificates=(installed,), sites=sites)
        reports.accept_report("alice", report, can_see=lambda other: other.name == installed.name)

    report_as_agent_of(SHOP, (UNCOVERED,))
    report_as_agent_of(blog, None)
    assert get_stored_sites(reports) == (UNCOVERED,)
    report_as_agent_of(blog, (blog_site, ReportedSite(web_server="nginx", names=UNCOVERED.names, status="new")))
    assert get_stored_sites(reports) == (UNCOVERED, blog_site)


def test_site_follows_the_rename_of_its_certificate():
    renamed = Certificate(owner="alice", issuer="le", domain="shop.example", name="store")
    report = rename_installed_certificate(REPORT.with_sites([SITE]), "alice/shop", renamed)
    assert report.sites == (attrs.evolve(SITE, certificate="store"),)
