from __future__ import annotations

from typing import Any

import pytest
import trio
from dns.message import Message
from trio.testing import MockClock

from acme_manager.config.model import DnsConfig, DnsZone
from acme_manager.dns.challenge import TxtQueryResult
from acme_manager.dns.lookup import DnsLookup
from acme_manager.dns.propagation import (
    DnsPropagationChecker,
    ExpectedTxtRecord,
    PropagationTiming,
    find_displaced_values,
    make_propagation_timeout_error,
)
from acme_manager.dns.query import DnsServer
from acme_manager.errors import DnsFailed
from tests.fakes.clock import elapsed
from tests.fakes.zones import ServedLookup

FIRST, SECOND = DnsServer("192.0.2.1", 53, "ns1.test"), DnsServer("192.0.2.2", 53, "ns2.test")
NO = TxtQueryResult(has_all_values=False, description="says no")
YES = TxtQueryResult(has_all_values=True, description="returns the record")


def test_the_error_names_only_servers_that_did_not_show_the_record() -> None:
    error = make_propagation_timeout_error({("a.test", FIRST): YES, ("a.test", SECOND): NO}, 60)
    expected = "ns2.test (192.0.2.2:53) does not return the TXT record of a.test: it says no"
    remedy = "If propagation is just slow, increase dns_zones.ZONE.timeout (seconds) in the server's config.yml"
    assert str(error) == f"TXT record not visible in DNS after 60 s: {expected}. {remedy}"
    assert error.server == str(SECOND)


def test_a_long_list_of_complaints_is_cut() -> None:
    error = make_propagation_timeout_error({(f"{number}.test", FIRST): NO for number in range(20)}, 60)
    assert str(error).count("does not return") == 5
    assert "; and 15 more." in str(error)


def partly(*values: str, **more: bool) -> TxtQueryResult:
    return TxtQueryResult(has_all_values=False, description="", values=frozenset(values), **more)


@pytest.mark.parametrize(
    ("first", "second", "gone"),
    [
        (partly("b"), partly("b"), {"a"}),
        (partly("b"), partly("b", "of another order"), {"a"}),
        (partly("b"), partly(is_inconclusive=True), {"a"}),
        (partly("b"), YES, set()),  # one server is slow
        (partly("b"), partly("a"), set()),
        (partly("b"), partly(), set()),
        (partly("of another order"), partly("of another order"), set()),
        (partly(is_inconclusive=True), partly(is_inconclusive=True), set()),
    ],
)
def test_a_value_counts_as_replaced_only_if_every_server_has_another_one_instead(
    first: TxtQueryResult, second: TxtQueryResult, gone: set[str]
) -> None:
    answers = {("a.test", FIRST): first, ("a.test", SECOND): second}
    records = {"a.test": ExpectedTxtRecord({"a", "b"}, PropagationTiming())}
    assert find_displaced_values(["a.test"], answers, records) == {("a.test", value) for value in gone}


def test_an_address_of_version_6_is_written_with_brackets() -> None:
    assert str(DnsServer("2001:db8::1", 5353)) == "[2001:db8::1]:5353"


async def test_lost_time_before_any_server_is_known_says_so(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def never(_self: DnsLookup, _name: str) -> tuple[DnsServer, ...]:
        await trio.sleep_forever()
        raise AssertionError("not reached")

    monkeypatch.setattr(DnsLookup, "find_authoritative_servers", never)
    with pytest.raises(Exception, match="could not be found within 7 s"):
        await DnsPropagationChecker(DnsLookup(DnsConfig())).wait_for_propagation(
            {"a.test": ExpectedTxtRecord({"v"}, PropagationTiming(timeout=7))}, print
        )


async def test_resolvers_are_asked_within_the_time_out_however_long_the_pauses_are(autojump_clock: MockClock) -> None:
    config = DnsConfig(resolvers=(("127.0.0.1", 53),), ask_authoritative=False, ask_resolvers=True)
    lookup = ServedLookup({"a.test": "_acme-challenge TXT v"}, config)
    await DnsPropagationChecker(lookup).wait_for_propagation(
        {"_acme-challenge.a.test": ExpectedTxtRecord({"v"}, PropagationTiming(timeout=7, interval=60))}, print
    )
    assert elapsed() == 3.5


@pytest.mark.parametrize(("serial", "told"), [(1, True), (2, False)])
async def test_a_record_that_came_without_a_new_serial_is_told(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, serial: int, told: bool
) -> None:
    """PowerDNS does that in zones that were not made over its API: secondaries never fetch the record."""
    zone = DnsZone(name="a.test", servers=(("192.0.2.1", 53), ("192.0.2.2", 53)))
    lookup = ServedLookup({"a.test": ""}, DnsConfig(zones={"a.test": zone}))
    primary, secondary = ServedLookup({"a.test": "_acme-challenge TXT v"}, serial=serial), lookup.ask

    async def ask(server: DnsServer, *asked: Any, **how: Any) -> Message:
        return await (primary.ask if server.address == "192.0.2.1" else secondary)(server, *asked, **how)

    monkeypatch.setattr(lookup.client, "query_server", ask)
    with pytest.raises(DnsFailed) as caught:
        await DnsPropagationChecker(lookup).wait_for_propagation(
            {"_acme-challenge.a.test": ExpectedTxtRecord({"v"}, PropagationTiming(timeout=7))}, print
        )
    assert ("the same SOA serial" in str(caught.value)) is told
