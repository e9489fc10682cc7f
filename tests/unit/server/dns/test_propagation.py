from __future__ import annotations

from typing import Any

import pytest
import trio
from dns.message import Message
from trio.testing import MockClock

from acme_manager.common.config.model import DnsConfig, DnsZone
from acme_manager.common.errors import DnsFailed
from acme_manager.server.dns.challenge import TxtQueryResult
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.propagation import (
    DnsPropagationChecker,
    ExpectedTxtRecord,
    PropagationTiming,
    find_displaced_values,
    make_propagation_timeout_error,
)
from acme_manager.server.dns.query import DnsServer
from tests.fakes.clock import elapsed
from tests.fakes.zones import ServedLookup

FIRST = DnsServer("192.0.2.1", 53, "ns1.test")
SECOND = DnsServer("192.0.2.2", 53, "ns2.test")
NO = TxtQueryResult(has_all_values=False, description="says no")
YES = TxtQueryResult(has_all_values=True, description="returns the record")


def test_the_error_names_only_servers_that_did_not_show_the_record() -> None:
    error = make_propagation_timeout_error({("a.test", FIRST): YES, ("a.test", SECOND): NO}, 60)
    expected = "ns2.test (192.0.2.2:53) does not return the TXT record of a.test: it says no"
    remedy = "If propagation is just slow, increase dns_zones.ZONE.timeout (seconds) in the server's config.yml"
    assert str(error) == f"TXT record not visible in DNS after 60 s: {expected}. {remedy}"
    assert error.server == str(SECOND)


def test_timeout_error_truncates_long_server_list() -> None:
    error = make_propagation_timeout_error({(f"{number}.test", FIRST): NO for number in range(20)}, 60)
    assert str(error).count("does not return") == 5
    assert "; and 15 more." in str(error)


def partly(*values: str, **more: bool) -> TxtQueryResult:
    return TxtQueryResult(has_all_values=False, description="", values=frozenset(values), **more)


@pytest.mark.parametrize(
    ("first", "second", "displaced"),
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
def test_value_is_displaced_only_if_every_server_has_another_value(
    first: TxtQueryResult, second: TxtQueryResult, displaced: set[str]
) -> None:
    results = {("a.test", FIRST): first, ("a.test", SECOND): second}
    records = {"a.test": ExpectedTxtRecord({"a", "b"}, PropagationTiming())}
    assert find_displaced_values(["a.test"], results, records) == {("a.test", value) for value in displaced}


def test_an_address_of_version_6_is_written_with_brackets() -> None:
    assert str(DnsServer("2001:db8::1", 5353)) == "[2001:db8::1]:5353"


async def test_timeout_while_finding_name_servers_is_reported(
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


async def test_resolvers_are_queried_before_timeout_despite_long_interval(autojump_clock: MockClock) -> None:
    config = DnsConfig(resolvers=(("127.0.0.1", 53),), ask_authoritative=False, ask_resolvers=True)
    lookup = ServedLookup({"a.test": "_acme-challenge TXT v"}, config)
    await DnsPropagationChecker(lookup).wait_for_propagation(
        {"_acme-challenge.a.test": ExpectedTxtRecord({"v"}, PropagationTiming(timeout=7, interval=60))}, print
    )
    assert elapsed() == 3.5


@pytest.mark.parametrize(("serial", "mentioned"), [(1, True), (2, False)])
async def test_error_mentions_unchanged_soa_serial(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, serial: int, mentioned: bool
) -> None:
    """PowerDNS keeps the serial in zones that were not created through its API, so secondaries never get the record."""
    zone = DnsZone(name="a.test", servers=(("192.0.2.1", 53), ("192.0.2.2", 53)))
    lookup = ServedLookup({"a.test": ""}, DnsConfig(zones={"a.test": zone}))
    primary = ServedLookup({"a.test": "_acme-challenge TXT v"}, serial=serial)
    secondary = lookup.ask

    async def ask(server: DnsServer, *args: Any, **kwargs: Any) -> Message:
        return await (primary.ask if server.address == "192.0.2.1" else secondary)(server, *args, **kwargs)

    monkeypatch.setattr(lookup.client, "query_server", ask)
    with pytest.raises(DnsFailed) as caught:
        await DnsPropagationChecker(lookup).wait_for_propagation(
            {"_acme-challenge.a.test": ExpectedTxtRecord({"v"}, PropagationTiming(timeout=7))}, print
        )
    assert ("the same SOA serial" in str(caught.value)) is mentioned
