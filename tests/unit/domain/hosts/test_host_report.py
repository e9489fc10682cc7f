from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import attrs
import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.certificate import Certificate, compute_certificates_digest
from acme_manager.domain.hosts.facts import ServiceFault
from acme_manager.domain.hosts.host_report import (
    AgentHostReport,
    InstalledCertificate,
    ServedCertificateProbe,
    UnmanagedCertificate,
    host_report_to_json,
    validate_host_name,
)
from acme_manager.domain.hosts.report_validation import validate_host_report
from tests.property.strategies import examples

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


def test_report_round_trips_through_json() -> None:
    assert msgspec.convert(host_report_to_json(REPORT), AgentHostReport) == REPORT
    assert host_report_to_json(AgentHostReport(host="a")) == {"host": "a"}
    validate_host_report(REPORT)
    validate_host_report(attrs.evolve(REPORT, certificates=(attrs.evolve(INSTALLED, serial="0" * 253),) * 1000))


def test_probe_counts_as_shown_if_ok_or_identified() -> None:
    probes = (
        ServedCertificateProbe(),
        ServedCertificateProbe(why="refused"),
        ServedCertificateProbe(ok=True),
        ServedCertificateProbe(serial="1"),
        ServedCertificateProbe(fingerprint="f"),
    )
    assert [probe.shown for probe in probes] == [False, False, True, True, True]
    assert (ServedCertificateProbe().end, ServedCertificateProbe(not_after="2026-12-27T00:00:00Z").end) == (
        None,
        datetime(2026, 12, 27, tzinfo=UTC),
    )


def test_installed_certificate_key_matches_record_key() -> None:
    for certificate in (
        Certificate(issuer="le", domain="a.example"),
        Certificate(issuer="le", domain="a.example", name="web"),
    ):
        assert (
            InstalledCertificate(
                issuer=certificate.issuer, domain=certificate.domain, name=certificate.name
            ).build_certificate_key("")
            == certificate.key
        )


def test_report_facts_ignore_probe_time_but_not_result() -> None:
    later = attrs.evolve(INSTALLED, served=attrs.evolve(SERVED, at="2026-11-24T13:00:00Z"))
    assert attrs.evolve(REPORT, certificates=(later,)).comparison_key == REPORT.comparison_key
    unseen = attrs.evolve(INSTALLED, served=None)
    assert attrs.evolve(REPORT, certificates=(unseen,)).comparison_key != REPORT.comparison_key
    verified = attrs.evolve(INSTALLED, served=attrs.evolve(SERVED, ok=True))
    assert attrs.evolve(REPORT, certificates=(verified,)).comparison_key != REPORT.comparison_key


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
def test_validation_error_names_invalid_field(report: AgentHostReport, where: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        validate_host_report(report)
    assert [error.where for error in caught.value.validation_errors] == [where]
    assert where in str(caught.value)


def test_all_validation_errors_are_reported_together() -> None:
    with pytest.raises(InvalidRequest) as caught:
        validate_host_report(AgentHostReport(host="", version="\0", certificates=(InstalledCertificate(),)))
    assert [error.where for error in caught.value.validation_errors] == ["host", "version", "certificates/0/issuer"]


@pytest.mark.exhaustive
@examples(0.3)
@given(st.lists(certificates, max_size=6), st.randoms())
def test_digest_depends_on_content_but_not_order(records: list[Certificate], random: Any) -> None:
    shuffled = random.sample(records, len(records))
    assert compute_certificates_digest(shuffled) == compute_certificates_digest(records)
    if records:
        assert compute_certificates_digest(records[1:]) != compute_certificates_digest(records)
        assert compute_certificates_digest(
            [replace(records[0], fingerprint=records[0].fingerprint + "x"), *records[1:]]
        ) != compute_certificates_digest(records)
        assert compute_certificates_digest(
            [replace(records[0], labels="env=prod"), *records[1:]]
        ) == compute_certificates_digest(records)


def test_unmanaged_certificates_are_validated_and_round_trip() -> None:
    other = UnmanagedCertificate(
        names="old.example.com", serial="1f", not_after="2026-12-27T00:00:00+00:00", service="nginx, port 4430"
    )
    report = AgentHostReport(host="web1", foreign=(other,))
    validate_host_report(report)
    assert msgspec.convert(host_report_to_json(report), AgentHostReport) == report
    for invalid in ({"names": "x" * 1001}, {"not_after": "soon"}, {"service": "a\nb"}):
        with pytest.raises(InvalidRequest, match="foreign/0/"):
            validate_host_report(attrs.evolve(report, foreign=(attrs.evolve(other, **invalid),)))
    validate_host_report(attrs.evolve(report, foreign=(other,) * 100))
    with pytest.raises(InvalidRequest, match="more than 100"):
        validate_host_report(attrs.evolve(report, foreign=(other,) * 101))


def test_pending_manual_steps_are_validated_and_round_trip() -> None:
    report = AgentHostReport(host="web1", undone=("shop: the configuration lists no certificates",))
    validate_host_report(report)
    assert msgspec.convert(host_report_to_json(report), AgentHostReport) == report
    assert report.comparison_key != AgentHostReport(host="web1").comparison_key
    validate_host_report(AgentHostReport(host="web1", undone=("x",) * 10))
    for invalid in (("x" * 501,), ("a\nb",), ("x",) * 11):
        with pytest.raises(InvalidRequest, match="undone"):
            validate_host_report(attrs.evolve(report, undone=invalid))


def test_invalid_host_name_is_rejected() -> None:
    validate_host_name("web-1.example")
    with pytest.raises(InvalidRequest):
        validate_host_name("web 1")


@pytest.mark.parametrize(
    ("failing_ports", "endpoint"),
    [((), "localhost:25/smtp"), ((8443, 25), "localhost:25/smtp"), ((8443,), "localhost:8443")],
)
def test_a_failure_is_not_attributed_to_a_working_endpoint(failing_ports, endpoint):
    faults = tuple(ServiceFault(code="outdated", service="localhost", ports=(port,)) for port in failing_ports)
    probe = ServedCertificateProbe(ok=not faults, faults=faults)
    assert InstalledCertificate(check="localhost:25/smtp", served=probe).endpoint == endpoint
