"""The services in a host report are bounded, and a change of any service makes the agent report again."""

from __future__ import annotations

import attrs
import msgspec
import pytest

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.hosts.host_report import (
    AgentHostReport,
    InstalledCertificate,
    ReportedService,
    ServedCertificateProbe,
    host_report_to_json,
)
from acme_manager.domain.hosts.report_limits import MAX_SERVICES
from acme_manager.domain.hosts.report_validation import validate_host_report

INSTALLED = InstalledCertificate(name="shop")
WEB = ReportedService(name="nginx", check="localhost:443", served=ServedCertificateProbe(ok=True))
MAIL = ReportedService(name="postfix", check="localhost:25/smtp", served=ServedCertificateProbe(why="refused"))


def make_report(*services: ReportedService) -> AgentHostReport:
    return AgentHostReport(host="web-1", certificates=(attrs.evolve(INSTALLED, services=services),))


def test_only_service_adds_only_its_name():
    report = make_report(*INSTALLED.with_services([WEB]).services)
    (entry,) = host_report_to_json(report)["certificates"]
    assert list(entry["services"]) == [{"name": "nginx"}]


def test_agent_stays_within_the_limits_and_keeps_failing_services():
    unchecked = [ReportedService(name=f"{number}\n" * 200) for number in range(MAX_SERVICES)]
    services = INSTALLED.with_services([*unchecked, MAIL]).services
    assert len(services) == MAX_SERVICES
    assert MAIL in services
    report = make_report(*services)
    validate_host_report(report)
    assert msgspec.convert(host_report_to_json(report), AgentHostReport) == report


@pytest.mark.parametrize(
    ("services", "field"),
    [
        ([WEB] * (MAX_SERVICES + 1), "services"),
        ([ReportedService()], "services/0/name"),
        ([WEB, ReportedService(name="x" * 254)], "services/1/name"),
        ([attrs.evolve(WEB, unseen="\x1b[2J")], "services/0/unseen"),
        ([attrs.evolve(WEB, served=ServedCertificateProbe(not_after="soon"))], "services/0/served/not_after"),
    ],
)
def test_invalid_services_are_refused(services, field):
    with pytest.raises(InvalidRequest, match=f"'certificates/0/{field}'"):
        validate_host_report(make_report(*services))


def test_every_change_except_the_probe_time_is_significant():
    key = make_report(WEB, MAIL).comparison_key
    later = attrs.evolve(WEB, served=ServedCertificateProbe(ok=True, at="2027-01-01T00:00:00Z"))
    assert make_report(later, MAIL).comparison_key == key
    for change in ({"name": "caddy"}, {"check": "localhost:8443"}, {"served": MAIL.served}, {"unseen": "timeout"}):
        assert make_report(attrs.evolve(WEB, **change), MAIL).comparison_key != key
