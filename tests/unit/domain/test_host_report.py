from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import attrs
import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from acme_manager.domain.certificate import Certificate, compute_certificates_digest
from acme_manager.domain.host_report import (
    AgentHostReport,
    HostDeploymentStatus,
    InstalledCertificate,
    ServedCertificateProbe,
    UnmanagedCertificate,
    get_deployment_advice,
    host_report_to_json,
    validate_host_name,
    validate_host_report,
)
from acme_manager.errors import InvalidRequest
from tests.laws.strategies import examples

SERVED = ServedCertificateProbe(
    ok=False, why="shows another", serial="03", fingerprint="b" * 64, at="2026-11-24T12:00:02Z"
)
INSTALLED = InstalledCertificate(
    issuer="le",
    domain="a.example",
    fingerprint="a" * 64,
    serial="04",
    installed_at="2026-11-24T12:00:00Z",
    served=SERVED,
)
REPORT = AgentHostReport(host="web1.example.com", version="1.0.0", certificates=(INSTALLED,))

texts = st.text(max_size=20)
certificates = st.builds(
    Certificate, owner=texts, issuer=texts, domain=texts, fingerprint=texts, updated_at=st.integers(0, 2**60)
)


def test_a_report_is_read_as_it_was_written() -> None:
    assert msgspec.convert(host_report_to_json(REPORT), AgentHostReport) == REPORT
    assert host_report_to_json(AgentHostReport(host="a")) == {"host": "a"}
    validate_host_report(REPORT)
    validate_host_report(attrs.evolve(REPORT, certificates=(attrs.evolve(INSTALLED, serial="0" * 253),) * 1000))


def test_a_service_shows_a_certificate_from_here_if_it_is_well_or_that_is_known() -> None:
    known = (
        ServedCertificateProbe(),
        ServedCertificateProbe(why="refused"),
        ServedCertificateProbe(ok=True),
        ServedCertificateProbe(serial="1"),
        ServedCertificateProbe(fingerprint="f"),
    )
    assert [one.shown for one in known] == [False, False, True, True, True]
    assert (ServedCertificateProbe().end, ServedCertificateProbe(not_after="2026-12-27T00:00:00Z").end) == (
        None,
        datetime(2026, 12, 27, tzinfo=UTC),
    )


def test_a_report_names_certificates_as_records_do() -> None:
    for one in (Certificate(issuer="le", domain="a.example"), Certificate(issuer="le", domain="a.example", name="web")):
        assert (
            InstalledCertificate(issuer=one.issuer, domain=one.domain, name=one.name).build_certificate_key("")
            == one.key
        )


def test_the_time_of_a_check_makes_no_new_report_but_its_outcome_does() -> None:
    later = attrs.evolve(INSTALLED, served=attrs.evolve(SERVED, at="2026-11-24T13:00:00Z"))
    assert attrs.evolve(REPORT, certificates=(later,)).facts == REPORT.facts
    unseen = attrs.evolve(INSTALLED, served=None)
    assert attrs.evolve(REPORT, certificates=(unseen,)).facts != REPORT.facts
    well = attrs.evolve(INSTALLED, served=attrs.evolve(SERVED, ok=True))
    assert attrs.evolve(REPORT, certificates=(well,)).facts != REPORT.facts


@pytest.mark.parametrize(
    ("report", "where"),
    [
        (attrs.evolve(REPORT, host=""), "host"),
        (attrs.evolve(REPORT, host="a/b"), "host"),
        (attrs.evolve(REPORT, host="a" * 254), "host"),
        (attrs.evolve(REPORT, version="1\n0"), "version"),
        (attrs.evolve(REPORT, certificates=(INSTALLED,) * 1001), "certificates"),
        (attrs.evolve(REPORT, certificates=(INSTALLED, InstalledCertificate(issuer="le"))), "certificates/1/domain"),
        (attrs.evolve(REPORT, certificates=(InstalledCertificate(domain="a"),)), "certificates/0/issuer"),
        (attrs.evolve(REPORT, certificates=(attrs.evolve(INSTALLED, serial="0" * 254),)), "certificates/0/serial"),
        (
            attrs.evolve(REPORT, certificates=(attrs.evolve(INSTALLED, installed_at="yesterday"),)),
            "certificates/0/installed_at",
        ),
        (
            attrs.evolve(REPORT, certificates=(attrs.evolve(INSTALLED, served=ServedCertificateProbe(why="x" * 501)),)),
            "certificates/0/served/why",
        ),
        (
            attrs.evolve(
                REPORT, certificates=(attrs.evolve(INSTALLED, served=ServedCertificateProbe(at="2026-11-24T12:00:00")),)
            ),
            "certificates/0/served/at",
        ),
    ],
)
def test_what_is_wrong_with_a_report_is_named(report: AgentHostReport, where: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        validate_host_report(report)
    assert [one.where for one in caught.value.validation_errors] == [where]
    assert where in str(caught.value)


def test_all_complaints_come_at_once() -> None:
    with pytest.raises(InvalidRequest) as caught:
        validate_host_report(AgentHostReport(host="", version="\0", certificates=(InstalledCertificate(),)))
    assert [one.where for one in caught.value.validation_errors] == ["host", "version", "certificates/0/issuer"]


@examples(0.3)
@given(st.lists(certificates, max_size=6), st.randoms())
def test_the_digest_depends_on_what_there_is_and_not_on_the_order(found: list[Certificate], random: Any) -> None:
    shuffled = random.sample(found, len(found))
    assert compute_certificates_digest(shuffled) == compute_certificates_digest(found)
    if found:
        assert compute_certificates_digest(found[1:]) != compute_certificates_digest(found)
        assert compute_certificates_digest(
            [replace(found[0], fingerprint=found[0].fingerprint + "x"), *found[1:]]
        ) != compute_certificates_digest(found)
        assert compute_certificates_digest(
            [replace(found[0], labels="env=prod"), *found[1:]]
        ) == compute_certificates_digest(found)


def test_a_report_says_what_services_show_beside_our_certificates() -> None:
    other = UnmanagedCertificate(
        names="old.example.com", serial="1f", not_after="2026-12-27T00:00:00+00:00", service="nginx, port 4430"
    )
    report = AgentHostReport(host="web1", foreign=(other,))
    validate_host_report(report)
    assert msgspec.convert(host_report_to_json(report), AgentHostReport) == report
    for wrong in ({"names": "x" * 1001}, {"not_after": "soon"}, {"service": "a\nb"}):
        with pytest.raises(InvalidRequest, match="foreign/0/"):
            validate_host_report(attrs.evolve(report, foreign=(attrs.evolve(other, **wrong),)))
    validate_host_report(attrs.evolve(report, foreign=(other,) * 100))
    with pytest.raises(InvalidRequest, match="more than 100"):
        validate_host_report(attrs.evolve(report, foreign=(other,) * 101))


def test_a_report_says_what_an_agent_leaves_to_people() -> None:
    report = AgentHostReport(host="web1", undone=("shop: the configuration lists no certificates",))
    validate_host_report(report)
    assert msgspec.convert(host_report_to_json(report), AgentHostReport) == report
    assert report.facts != AgentHostReport(host="web1").facts
    validate_host_report(AgentHostReport(host="web1", undone=("x",) * 10))
    for wrong in (("x" * 501,), ("a\nb",), ("x",) * 11):
        with pytest.raises(InvalidRequest, match="undone"):
            validate_host_report(attrs.evolve(report, undone=wrong))


def test_a_host_has_the_name_of_one() -> None:
    validate_host_name("web-1.example")
    with pytest.raises(InvalidRequest):
        validate_host_name("web 1")


def test_advice_on_hosts_is_for_what_is_wrong_there() -> None:
    one, other = (
        get_deployment_advice([use]) for use in (HostDeploymentStatus.OLD_SERVED, HostDeploymentStatus.NOT_SERVED)
    )
    assert one != other != ""
    assert get_deployment_advice(
        [HostDeploymentStatus.NOT_SERVED, HostDeploymentStatus.CURRENT, HostDeploymentStatus.OLD_SERVED]
    ) in {f"{one} {other}", f"{other} {one}"}
    assert get_deployment_advice([HostDeploymentStatus.CURRENT]) == ""
