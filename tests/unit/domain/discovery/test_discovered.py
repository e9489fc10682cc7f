"""Tests parsing and classification of discovered certificates."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.util.pki_files import PkiFile
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.discovery.discovered import (
    DiscoveredCertificate,
    DiscoveryIgnoreRule,
    DiscoveryReport,
    DiscoveryReportItem,
    build_discovery_report_from_file,
    build_source_key_prefix,
    classify_discovered_certificate,
    compute_short_hash,
    decode_discovered_certificate,
    find_managed_successor,
    join_names_for_storage,
    parse_discovery_report,
)
from acme_manager.domain.times import SECONDS_PER_DAY
from acme_manager.server.embedded_storage.certificates import issue_node_certificate
from tests.support.expected_errors import raises_invalid_field
from tests.unit.domain.discovery.samples import BEGIN, END, LEAF, make_certificate, pem, scan

NOW = int(BEGIN.timestamp()) + 30 * SECONDS_PER_DAY
ON_PORT = {"place": "10.0.0.4:443"}
IN_CT_LOG = {"place": "https://log.example/2026#7"}


def make_discovered(at: int = NOW, **where: str) -> DiscoveredCertificate:
    report = DiscoveryReport(by="nmap", found=(DiscoveryReportItem(certificate=pem(LEAF), **where),))
    (discovered,) = parse_discovery_report(report, "alice", at).values()
    return discovered


def make_managed(serial: str, issued: int) -> Certificate:
    return Certificate(owner="alice", domain="www.example.com", serial=serial, issued_at=issued * 1000)


CURRENT = make_managed("4d", NOW - 9 * SECONDS_PER_DAY)
RENEWED = make_managed("99", NOW - 2 * SECONDS_PER_DAY)


@pytest.mark.parametrize(
    ("where", "same", "newer", "ignore_rule", "verdict"),
    [
        (ON_PORT, None, None, None, "unknown"),
        (ON_PORT, None, None, DiscoveryIgnoreRule(reason="x", by="y", until=NOW + 1), "known"),
        (ON_PORT, None, None, DiscoveryIgnoreRule(reason="x", by="y", until=NOW - 1), "unknown"),
        (ON_PORT, CURRENT, None, None, "ours"),
        (ON_PORT, RENEWED, None, None, "old"),
        (IN_CT_LOG, RENEWED, None, None, "ours"),
        (ON_PORT, None, RENEWED, None, "old"),  # it was taken over
        (IN_CT_LOG, None, RENEWED, None, "unknown"),  # anybody could have obtained it
        ({"file": "web1:/etc/www.pem"}, None, RENEWED, None, "ours"),  # a leftover file of the predecessor
        # The new certificate is being deployed.
        (
            ON_PORT,
            make_managed("99", NOW - SECONDS_PER_DAY // 2),
            None,
            None,
            "ours",
        ),
    ],
)
def test_classification_depends_on_location_and_managed_certificates(
    where: dict[str, str],
    same: Certificate | None,
    newer: Certificate | None,
    ignore_rule: DiscoveryIgnoreRule | None,
    verdict: str,
) -> None:
    assert classify_discovered_certificate([make_discovered(**where)], same, newer, ignore_rule, NOW) == verdict


def test_expired_certificate_in_use_has_no_grace_period() -> None:
    now = int(END.timestamp()) + 60
    just_issued = make_managed("99", now - 30)
    assert classify_discovered_certificate([make_discovered(now, **ON_PORT)], just_issued, None, None, now) == "old"
    assert (
        classify_discovered_certificate([make_discovered(now - 120, **ON_PORT)], just_issued, None, None, now) == "ours"
    ), "it was valid when it was seen"


@pytest.mark.parametrize(
    ("discovered", "managed", "successor"),
    [
        ("a.example.com", ["a.example.com"], "a.example.com"),
        ("a.example.com", ["b.example.com,a.example.com"], "b.example.com"),  # a name was added
        ("a.example.com,b.example.com", ["a.example.com", "*.example.com"], "a.example.com"),
        ("example.com,www.example.com", ["example.com,*.example.com"], "example.com"),
        ("a.example.com,b.example.com", ["a.example.com"], None),  # nobody manages b
        ("printer.example.com", ["*.example.com"], None),
        ("*.example.com", ["a.example.com"], None),
    ],
)
def test_successor_must_cover_every_name(discovered: str, managed: list[str], successor: str | None) -> None:
    observed = replace(make_discovered(**ON_PORT), names=discovered)
    records = [replace(RENEWED, domain=names.partition(",")[0], san=names.partition(",")[2]) for names in managed]
    match = find_managed_successor(observed, records)
    assert (match and match.domain) == successor
    older = [replace(record, issued_at=(observed.not_before - 1) * 1000) for record in records]
    assert find_managed_successor(observed, older) is None


def test_discovered_certificate_becomes_obsolete_when_unseen_or_expired() -> None:
    end = int(END.timestamp())
    for discovered, obsolete_at in (
        (make_discovered(**ON_PORT), NOW + 30 * SECONDS_PER_DAY),
        (make_discovered(**IN_CT_LOG), end),
        (make_discovered(file="a.pem"), NOW + 30 * SECONDS_PER_DAY),
    ):
        assert not discovered.is_obsolete(obsolete_at)
        assert discovered.is_obsolete(obsolete_at + 1)
    late = replace(make_discovered(**ON_PORT), seen_at=end + SECONDS_PER_DAY)
    assert not late.is_obsolete(end + 2 * SECONDS_PER_DAY), "clients get an expired one"


def test_file_report_keeps_source_and_round_trips() -> None:
    report = build_discovery_report_from_file(PkiFile(pem(LEAF).encode()), BEGIN, "web1:/etc/www.pem").report
    assert (report.by, report.found[0].file) == ("files", "web1:/etc/www.pem")
    scanned = build_discovery_report_from_file(PkiFile(scan(pem(LEAF)).encode()), BEGIN, "scan.xml").report
    assert (scanned.by, scanned.found[0].file, scanned.found[0].program) == ("nmap", "", "nginx")
    (discovered,) = parse_discovery_report(scanned, "alice", NOW).values()
    assert (discovered.program, decode_discovered_certificate("", msgspec.json.encode(discovered))) == (
        "nginx",
        discovered,
    )
    assert len(compute_short_hash("half of a character: \ud800")) == 12
    odd = DiscoveryReportItem(place="a\n", file="b\n", program="c\n")
    assert (odd.place, odd.file, odd.program, DiscoveryReport(by="d\n").by) == ("a ", "b ", "c ", "d ")


def test_certificate_and_its_renewals_share_a_subject() -> None:
    others = [make_certificate(name, name, by="E7", serial=78) for name in ("www.example.com", "shop.example.com")]
    report = DiscoveryReport(
        by="x", found=tuple(DiscoveryReportItem(certificate=pem(certificate)) for certificate in others)
    )
    newer, other = parse_discovery_report(report, "alice", NOW).values()
    assert newer.issuer == "E7"
    assert make_discovered().subject == newer.subject != other.subject


def test_expired_certificate_is_reported_only_if_served() -> None:
    assert build_discovery_report_from_file(PkiFile(scan(pem(LEAF)).encode()), END).report.found
    with pytest.raises(InvalidRequest, match="only certificates that have expired"):
        build_discovery_report_from_file(PkiFile(pem(LEAF).encode()), END)


def test_invalid_report_is_rejected_with_field_path() -> None:
    report = DiscoveryReport(
        by="x", found=(DiscoveryReportItem(certificate=pem(LEAF)), DiscoveryReportItem(certificate="nonsense"))
    )
    with pytest.raises(InvalidRequest, match="found/1/certificate"):
        parse_discovery_report(report, "alice", NOW)
    with raises_invalid_field("by"):
        parse_discovery_report(DiscoveryReport(), "alice", NOW)
    assert (
        parse_discovery_report(DiscoveryReport(by="x", found=report.found[:1]), "alice", int(END.timestamp()) + 1) == {}
    )


def test_names_fall_back_to_subject_and_are_truncated() -> None:
    many = make_certificate("x", *(f"host{number}.example.com" for number in range(500)))
    for leaf, start in (
        (make_certificate("John Doe", by="Staff"), "John Doe"),
        (many, "host0.example.com,host1.example.com,"),
    ):
        (discovered,) = parse_discovery_report(
            DiscoveryReport(by="x", found=(DiscoveryReportItem(certificate=pem(leaf)),)), "alice", NOW
        ).values()
        assert discovered.names.startswith(start)
        assert len(discovered.names) <= 1000
        assert discovered.names.endswith((".example.com", " Doe"))


def test_stored_names_have_no_separators_or_control_characters() -> None:
    assert join_names_for_storage(["b.test", "a\n.test", "c,d.test"]) == "a.test,b.test,cd.test"


def test_source_key_prefix_distinguishes_owner_and_reporter() -> None:
    assert len({build_source_key_prefix(owner, by) for owner in ("web", "mail") for by in ("web", "mail")}) == 4


def test_certificate_of_the_embedded_storage_is_not_discovered() -> None:
    served = issue_node_certificate(bytes(32), "acme.example.com").certificate.decode()
    items = (
        DiscoveryReportItem(certificate=served[served.index("-----BEGIN CERTIFICATE") :], place="127.0.0.1:8201"),
        DiscoveryReportItem(certificate=pem(LEAF), place="127.0.0.1:443"),
    )
    discovered = parse_discovery_report(DiscoveryReport(by="agent on acme", found=items), "alice", NOW)
    assert [certificate.place for certificate in discovered.values()] == ["127.0.0.1:443"]
