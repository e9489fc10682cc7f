"""What a certificate is to this server, by what was seen of it."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.structs import replace

from acme_manager.domain.certificate import Certificate
from acme_manager.domain.discovery import (
    DAY_SECONDS,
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
from acme_manager.errors import InvalidRequest
from acme_manager.util.pki_files import PkiFile
from tests.unit.domain.test_pem_files import BEGIN, END, LEAF, made, pem, scan

NOW = int(BEGIN.timestamp()) + 30 * DAY_SECONDS
AT = {"place": "10.0.0.4:443"}
LOG = {"place": "https://log.example/2026#7"}


def seen(at: int = NOW, **where: str) -> DiscoveredCertificate:
    told = DiscoveryReport(by="nmap", found=(DiscoveryReportItem(certificate=pem(LEAF), **where),))
    (one,) = parse_discovery_report(told, "alice", at).values()
    return one


def ours(serial: str, issued: int) -> Certificate:
    return Certificate(owner="alice", domain="www.example.com", serial=serial, issued_at=issued * 1000)


CURRENT, RENEWED = ours("4d", NOW - 9 * DAY_SECONDS), ours("99", NOW - 2 * DAY_SECONDS)


@pytest.mark.parametrize(
    ("where", "same", "newer", "left", "verdict"),
    [
        (AT, None, None, None, "unknown"),
        (AT, None, None, DiscoveryIgnoreRule(why="x", by="y", until=NOW + 1), "known"),
        (AT, None, None, DiscoveryIgnoreRule(why="x", by="y", until=NOW - 1), "unknown"),
        (AT, CURRENT, None, None, "ours"),
        (AT, RENEWED, None, None, "old"),
        (LOG, RENEWED, None, None, "ours"),
        (AT, None, RENEWED, None, "old"),  # it was taken over
        (LOG, None, RENEWED, None, "unknown"),  # anybody can have got it
        ({"file": "web1:/etc/www.pem"}, None, RENEWED, None, "ours"),  # what the one before it has left
        (AT, ours("99", NOW - DAY_SECONDS // 2), None, None, "ours"),  # the new one is on its way
    ],
)
def test_what_it_is_follows_from_where_it_was_seen_and_what_we_have(
    where: dict[str, str],
    same: Certificate | None,
    newer: Certificate | None,
    left: DiscoveryIgnoreRule | None,
    verdict: str,
) -> None:
    assert classify_discovered_certificate([seen(**where)], same, newer, left, NOW) == verdict


def test_expired_certificate_in_use_has_no_grace_period() -> None:
    now = int(END.timestamp()) + 60
    just_issued = ours("99", now - 30)
    assert classify_discovered_certificate([seen(now, **AT)], None, just_issued, None, now) == "old"
    assert classify_discovered_certificate([seen(now - 120, **AT)], None, just_issued, None, now) == "ours", (
        "it was valid when it was seen"
    )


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
    sighting = replace(seen(**AT), names=discovered)
    records = [replace(RENEWED, domain=names.partition(",")[0], san=names.partition(",")[2]) for names in managed]
    found = find_managed_successor(sighting, records)
    assert (found and found.domain) == successor
    older = [replace(record, issued_at=(sighting.begins - 1) * 1000) for record in records]
    assert find_managed_successor(sighting, older) is None


def test_it_is_forgotten_when_nobody_sees_it_any_more_or_its_end_has_come() -> None:
    end = int(END.timestamp())
    for one, over in (
        (seen(**AT), NOW + 30 * DAY_SECONDS),
        (seen(**LOG), end),
        (seen(file="a.pem"), NOW + 30 * DAY_SECONDS),
    ):
        assert not one.is_obsolete(over)
        assert one.is_obsolete(over + 1)
    late = replace(seen(**AT), seen=end + DAY_SECONDS)
    assert not late.is_obsolete(end + 2 * DAY_SECONDS), "clients get an expired one"


def test_what_is_in_a_file_is_told_with_its_name_and_reaches_every_node_as_it_is() -> None:
    told = build_discovery_report_from_file(PkiFile(pem(LEAF).encode()), BEGIN, "web1:/etc/www.pem")
    assert (told.by, told.found[0].file) == ("files", "web1:/etc/www.pem")
    scanned = build_discovery_report_from_file(PkiFile(scan(pem(LEAF)).encode()), BEGIN, "scan.xml")
    assert (scanned.by, scanned.found[0].file, scanned.found[0].program) == ("nmap", "", "nginx")
    (one,) = parse_discovery_report(scanned, "alice", NOW).values()
    assert (one.program, decode_discovered_certificate("", msgspec.json.encode(one))) == ("nginx", one)
    assert len(compute_short_hash("half of a character: \ud800")) == 12
    odd = DiscoveryReportItem(place="a\n", file="b\n", program="c\n")
    assert (odd.place, odd.file, odd.program, DiscoveryReport(by="d\n").by) == ("a ", "b ", "c ", "d ")


def test_people_decide_about_a_certificate_and_all_that_replace_it() -> None:
    others = [made(name, name, by="E7", serial=78) for name in ("www.example.com", "shop.example.com")]
    told = DiscoveryReport(by="x", found=tuple(DiscoveryReportItem(certificate=pem(one)) for one in others))
    newer, other = parse_discovery_report(told, "alice", NOW).values()
    assert newer.issuer == "E7"
    assert seen().subject == newer.subject != other.subject


def test_an_expired_certificate_counts_only_where_clients_get_it() -> None:
    assert build_discovery_report_from_file(PkiFile(scan(pem(LEAF)).encode()), END).found
    with pytest.raises(InvalidRequest, match="only certificates that have expired"):
        build_discovery_report_from_file(PkiFile(pem(LEAF).encode()), END)


def test_what_is_no_certificate_is_refused_with_its_place() -> None:
    told = DiscoveryReport(
        by="x", found=(DiscoveryReportItem(certificate=pem(LEAF)), DiscoveryReportItem(certificate="nonsense"))
    )
    with pytest.raises(InvalidRequest, match="found/1/certificate"):
        parse_discovery_report(told, "alice", NOW)
    with pytest.raises(InvalidRequest, match="missing 'by'"):
        parse_discovery_report(DiscoveryReport(), "alice", NOW)
    assert (
        parse_discovery_report(DiscoveryReport(by="x", found=told.found[:1]), "alice", int(END.timestamp()) + 1) == {}
    )


def test_an_odd_certificate_is_told_by_its_subject_and_a_long_one_by_some_names() -> None:
    many = made("x", *(f"host{number}.example.com" for number in range(500)))
    for leaf, start in ((made("John Doe", by="Staff"), "John Doe"), (many, "host0.example.com,host1.example.com,")):
        (one,) = parse_discovery_report(
            DiscoveryReport(by="x", found=(DiscoveryReportItem(certificate=pem(leaf)),)), "alice", NOW
        ).values()
        assert one.names.startswith(start)
        assert len(one.names) <= 1000
        assert one.names.endswith((".example.com", " Doe"))


def test_names_from_a_certificate_do_not_break_the_list_that_they_are_in() -> None:
    assert join_names_for_storage(["b.test", "a\n.test", "c,d.test"]) == "a.test,b.test,cd.test"


def test_owners_and_those_who_tell_are_told_apart() -> None:
    assert len({build_source_key_prefix(owner, by) for owner in ("web", "mail") for by in ("web", "mail")}) == 4
