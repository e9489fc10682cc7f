from __future__ import annotations

import dns.flags
import dns.message
import dns.name
import dns.opcode
import dns.query
import dns.rcode
import dns.rdataclass
import dns.rdatatype
import dns.tsig
import dns.update
import pytest
from hypothesis import given
from hypothesis import strategies as st

from acme_manager.server.dev.zone import InMemoryDnsZones, get_zone_name

KEY = dns.tsig.Key("dev", "c2VjcmV0LXNlY3JldC1zZWNyZXQtc2VjcmV0", "hmac-sha256")
OTHER = dns.tsig.Key("dev", "b3RoZXItb3RoZXItb3RoZXItb3RoZXItb3RoZXI=", "hmac-sha256")
NAME = "_acme-challenge.www.example.test."


@pytest.fixture
def zones() -> InMemoryDnsZones:
    return InMemoryDnsZones(KEY)


def ask(zones: InMemoryDnsZones, name: str, kind: str, limit: int = 65535, **options: int) -> dns.message.Message:
    query = dns.message.make_query(name, kind, **options)  # type: ignore[arg-type]
    wire = zones.respond_to_dns_message(query.to_wire(), limit)
    assert wire is not None
    assert len(wire) <= limit or "payload" in options
    answer = dns.message.from_wire(wire)
    assert query.is_response(answer)
    return answer


def change(zone: str = "example.test.", key: dns.tsig.Key | None = KEY) -> dns.update.UpdateMessage:
    update = dns.update.UpdateMessage(zone)
    if key is not None:
        update.use_tsig(key)
    return update


def send(zones: InMemoryDnsZones, update: dns.update.UpdateMessage) -> dns.rcode.Rcode:
    wire = zones.respond_to_dns_message(update.to_wire())
    assert wire is not None
    keyring = {KEY.name: KEY} if update.keyring else None
    return dns.message.from_wire(wire, keyring=keyring, request_mac=update.mac or b"").rcode()


def texts(zones: InMemoryDnsZones, name: str = NAME) -> set[str]:
    return {rdata.to_text() for rrset in ask(zones, name, "TXT").answer for rdata in rrset}


@pytest.mark.parametrize(
    ("name", "zone"),
    [
        ("a.b.example.test.", "example.test."),
        ("example.test.", "example.test."),
        ("host.", "host."),
        (".", "."),
    ],
)
def test_a_zone_is_the_last_two_labels(name: str, zone: str) -> None:
    assert get_zone_name(dns.name.from_text(name)) == dns.name.from_text(zone)


def test_soa_is_in_the_answer_at_the_apex_and_in_the_authority_section_elsewhere(zones: InMemoryDnsZones) -> None:
    apex, below = ask(zones, "example.test.", "SOA"), ask(zones, NAME, "SOA")
    assert [rrset.rdtype for rrset in apex.answer] == [dns.rdatatype.SOA]
    assert not below.answer
    assert [rrset.name.to_text() for rrset in below.authority] == ["example.test."]
    assert apex.flags & below.flags & dns.flags.AA


def test_the_zones_name_server_has_our_address(zones: InMemoryDnsZones) -> None:
    [server] = ask(zones, "example.test.", "NS").answer[0]
    [address] = ask(zones, server.to_text(), "A").answer[0]
    assert address.to_text() == "127.0.0.1"


@pytest.mark.parametrize("kind", ["AAAA", "CNAME", "MX", "CAA", "TXT"])
def test_missing_record_type_is_not_an_error(zones: InMemoryDnsZones, kind: str) -> None:
    answer = ask(zones, "example.test.", kind)
    assert answer.rcode() == dns.rcode.NOERROR
    assert not answer.answer


@pytest.mark.parametrize("name", [".", "test."])
def test_short_names_have_zones_too(zones: InMemoryDnsZones, name: str) -> None:
    assert ask(zones, name, "SOA").answer
    assert ask(zones, name, "NS").answer


def test_a_signed_update_adds_values_and_removes_one_of_them(zones: InMemoryDnsZones) -> None:
    for value in ("one", "two"):
        update = change()
        update.add(NAME, 60, "TXT", value)
        assert send(zones, update) == dns.rcode.NOERROR
    assert texts(zones) == {'"one"', '"two"'}
    update = change()
    update.delete(NAME, "TXT", "one")
    assert send(zones, update) == dns.rcode.NOERROR
    assert texts(zones) == {'"two"'}


@pytest.mark.parametrize("kinds", [(), ("TXT",)])
def test_a_name_can_be_emptied(zones: InMemoryDnsZones, kinds: tuple[str, ...]) -> None:
    update = change()
    update.add(NAME, 60, "TXT", "one")
    send(zones, update)
    update = change()
    update.delete(NAME, *kinds)
    assert send(zones, update) == dns.rcode.NOERROR
    assert texts(zones) == set()


def test_removing_a_missing_record_is_not_an_error(zones: InMemoryDnsZones) -> None:
    update = change()
    update.delete(NAME, "TXT", "one")
    assert send(zones, update) == dns.rcode.NOERROR


def test_names_are_case_insensitive(zones: InMemoryDnsZones) -> None:
    update = change()
    update.add(NAME.upper(), 60, "TXT", "one")
    send(zones, update)
    assert texts(zones, NAME) == {'"one"'}


def test_an_unsigned_update_is_refused(zones: InMemoryDnsZones) -> None:
    update = change(key=None)
    update.add(NAME, 60, "TXT", "one")
    assert send(zones, update) == dns.rcode.REFUSED
    assert texts(zones) == set()


@pytest.mark.parametrize("key", [OTHER, dns.tsig.Key("who", KEY.secret, "hmac-sha256")])
def test_an_update_signed_with_another_key_is_not_authorized(zones: InMemoryDnsZones, key: dns.tsig.Key) -> None:
    update = change(key=key)
    update.add(NAME, 60, "TXT", "one")
    wire = zones.respond_to_dns_message(update.to_wire())
    assert wire is not None
    assert dns.message.from_wire(wire).rcode() == dns.rcode.NOTAUTH
    assert texts(zones) == set()


def test_non_txt_change_rejects_the_whole_update(zones: InMemoryDnsZones) -> None:
    update = change()
    update.add(NAME, 60, "TXT", "one")
    update.add("www.example.test.", 60, "A", "127.0.0.2")
    assert send(zones, update) == dns.rcode.REFUSED
    assert texts(zones) == set()


def test_a_prerequisite_is_refused(zones: InMemoryDnsZones) -> None:
    update = change()
    update.present("www.example.test.")
    update.add(NAME, 60, "TXT", "one")
    assert send(zones, update) == dns.rcode.REFUSED


def test_a_name_outside_the_updated_zone_is_refused(zones: InMemoryDnsZones) -> None:
    update = change("example.test.")
    update.add(dns.name.from_text("_acme-challenge.other.test."), 60, "TXT", "one")
    assert send(zones, update) == dns.rcode.NOTZONE


def test_unknown_zone_is_refused(zones: InMemoryDnsZones) -> None:
    update = change("www.example.test.")
    update.add(NAME, 60, "TXT", "one")
    assert send(zones, update) == dns.rcode.NOTAUTH


def test_oversized_response_is_truncated_and_flagged(zones: InMemoryDnsZones) -> None:
    for number in range(20):
        update = change()
        update.add(NAME, 60, "TXT", f"{number:0>60}")
        send(zones, update)
    assert ask(zones, NAME, "TXT", 512).flags & dns.flags.TC
    for whole in (ask(zones, NAME, "TXT"), ask(zones, NAME, "TXT", 512, use_edns=0, payload=4096)):
        assert not whole.flags & dns.flags.TC
        assert len(whole.answer[0]) == 20


def test_zone_transfers_and_other_opcodes_are_refused(zones: InMemoryDnsZones) -> None:
    assert ask(zones, "example.test.", "AXFR").rcode() == dns.rcode.REFUSED
    notify = dns.message.make_query("example.test.", "SOA")
    notify.set_opcode(dns.opcode.NOTIFY)
    wire = zones.respond_to_dns_message(notify.to_wire())
    assert wire is not None
    assert dns.message.from_wire(wire).rcode() == dns.rcode.NOTIMP


def test_responses_are_ignored(zones: InMemoryDnsZones) -> None:
    response = dns.message.make_response(dns.message.make_query("example.test.", "A"))
    assert zones.respond_to_dns_message(response.to_wire()) is None


@pytest.mark.exhaustive
@given(st.binary(max_size=600))
def test_arbitrary_bytes_raise_no_exception(wire: bytes) -> None:
    answer = InMemoryDnsZones(KEY).respond_to_dns_message(wire, 512)
    assert answer is None or answer[:2] == wire[:2]


@given(
    st.integers(0, 200),
    st.binary(max_size=40),
    st.booleans(),
)
def test_corrupted_messages_raise_no_exception(at: int, junk: bytes, update: bool) -> None:
    message: dns.message.Message = dns.message.make_query(NAME, "TXT", use_edns=0)
    if update:
        message = change()
        message.add(NAME, 60, "TXT", "one")
    wire = bytearray(message.to_wire())
    wire[at : at + len(junk)] = junk
    answer = InMemoryDnsZones(KEY).respond_to_dns_message(bytes(wire), 512)
    assert answer is None or answer[:2] == bytes(wire[:2])
