"""What a certificate is to this server, by what was seen of it."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.structs import replace

from acme_manager.domain.certificate import Certificate
from acme_manager.domain.discovery import (
    DAY,
    Findings,
    Found,
    Left,
    Sighting,
    findings_in,
    judge,
    read_findings,
    read_sighting,
    safe_names,
    short,
    source_of,
    successor_of,
)
from acme_manager.errors import InvalidRequest
from acme_manager.util.pki_files import PkiFile
from tests.unit.domain.test_pem_files import BEGIN, END, LEAF, made, pem, scan

NOW = int(BEGIN.timestamp()) + 30 * DAY
AT = {"place": "10.0.0.4:443"}
LOG = {"place": "https://log.example/2026#7"}


def seen(at: int = NOW, **where: str) -> Sighting:
    told = Findings(by="nmap", found=(Found(certificate=pem(LEAF), **where),))
    (one,) = read_findings(told, "alice", at).values()
    return one


def ours(serial: str, issued: int) -> Certificate:
    return Certificate(owner="alice", domain="www.example.com", serial=serial, issued_at=issued * 1000)


CURRENT, RENEWED = ours("4d", NOW - 9 * DAY), ours("99", NOW - 2 * DAY)


@pytest.mark.parametrize(
    ("where", "same", "newer", "left", "verdict"),
    [
        (AT, None, None, None, "unknown"),
        (AT, None, None, Left(why="x", by="y", until=NOW + 1), "known"),
        (AT, None, None, Left(why="x", by="y", until=NOW - 1), "unknown"),
        (AT, CURRENT, None, None, "ours"),
        (AT, RENEWED, None, None, "old"),
        (LOG, RENEWED, None, None, "ours"),
        (AT, None, RENEWED, None, "old"),  # it was taken over
        (LOG, None, RENEWED, None, "unknown"),  # anybody can have got it
        ({"file": "web1:/etc/www.pem"}, None, RENEWED, None, "ours"),  # what the one before it has left
        (AT, ours("99", NOW - DAY // 2), None, None, "ours"),  # the new one is on its way
    ],
)
def test_what_it_is_follows_from_where_it_was_seen_and_what_we_have(
    where: dict[str, str], same: Certificate | None, newer: Certificate | None, left: Left | None, verdict: str
) -> None:
    assert judge([seen(**where)], same, newer, left, NOW) == verdict


def test_expired_certificate_in_use_has_no_grace_period() -> None:
    now = int(END.timestamp()) + 60
    just_issued = ours("99", now - 30)
    assert judge([seen(now, **AT)], None, just_issued, None, now) == "old"
    assert judge([seen(now - 120, **AT)], None, just_issued, None, now) == "ours", "it was valid when it was seen"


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
    found = successor_of(sighting, records)
    assert (found and found.domain) == successor
    older = [replace(record, issued_at=(sighting.begins - 1) * 1000) for record in records]
    assert successor_of(sighting, older) is None


def test_it_is_forgotten_when_nobody_sees_it_any_more_or_its_end_has_come() -> None:
    end = int(END.timestamp())
    for one, over in ((seen(**AT), NOW + 30 * DAY), (seen(**LOG), end), (seen(file="a.pem"), NOW + 30 * DAY)):
        assert not one.is_over(over)
        assert one.is_over(over + 1)
    late = replace(seen(**AT), seen=end + DAY)
    assert not late.is_over(end + 2 * DAY), "clients get an expired one"


def test_what_is_in_a_file_is_told_with_its_name_and_reaches_every_node_as_it_is() -> None:
    told = findings_in(PkiFile(pem(LEAF).encode()), BEGIN, "web1:/etc/www.pem")
    assert (told.by, told.found[0].file) == ("files", "web1:/etc/www.pem")
    scanned = findings_in(PkiFile(scan(pem(LEAF)).encode()), BEGIN, "scan.xml")
    assert (scanned.by, scanned.found[0].file, scanned.found[0].program) == ("nmap", "", "nginx")
    (one,) = read_findings(scanned, "alice", NOW).values()
    assert (one.program, read_sighting("", msgspec.json.encode(one))) == ("nginx", one)
    assert len(short("half of a character: \ud800")) == 12
    odd = Found(place="a\n", file="b\n", program="c\n")
    assert (odd.place, odd.file, odd.program, Findings(by="d\n").by) == ("a ", "b ", "c ", "d ")


def test_people_decide_about_a_certificate_and_all_that_replace_it() -> None:
    others = [made(name, name, by="E7", serial=78) for name in ("www.example.com", "shop.example.com")]
    told = Findings(by="x", found=tuple(Found(certificate=pem(one)) for one in others))
    newer, other = read_findings(told, "alice", NOW).values()
    assert newer.issuer == "E7"
    assert seen().subject == newer.subject != other.subject


def test_an_expired_certificate_counts_only_where_clients_get_it() -> None:
    assert findings_in(PkiFile(scan(pem(LEAF)).encode()), END).found
    with pytest.raises(InvalidRequest, match="only certificates that have expired"):
        findings_in(PkiFile(pem(LEAF).encode()), END)


def test_what_is_no_certificate_is_refused_with_its_place() -> None:
    told = Findings(by="x", found=(Found(certificate=pem(LEAF)), Found(certificate="nonsense")))
    with pytest.raises(InvalidRequest, match="found/1/certificate"):
        read_findings(told, "alice", NOW)
    with pytest.raises(InvalidRequest, match="missing 'by'"):
        read_findings(Findings(), "alice", NOW)
    assert read_findings(Findings(by="x", found=told.found[:1]), "alice", int(END.timestamp()) + 1) == {}


def test_an_odd_certificate_is_told_by_its_subject_and_a_long_one_by_some_names() -> None:
    many = made("x", *(f"host{number}.example.com" for number in range(500)))
    for leaf, start in ((made("John Doe", by="Staff"), "John Doe"), (many, "host0.example.com,host1.example.com,")):
        (one,) = read_findings(Findings(by="x", found=(Found(certificate=pem(leaf)),)), "alice", NOW).values()
        assert one.names.startswith(start)
        assert len(one.names) <= 1000
        assert one.names.endswith((".example.com", " Doe"))


def test_names_from_a_certificate_do_not_break_the_list_that_they_are_in() -> None:
    assert safe_names(["b.test", "a\n.test", "c,d.test"]) == "a.test,b.test,cd.test"


def test_owners_and_those_who_tell_are_told_apart() -> None:
    assert len({source_of(owner, by) for owner in ("web", "mail") for by in ("web", "mail")}) == 4
