"""DNS records that an order could not remove are removed later, across leader changes."""

from __future__ import annotations

from datetime import timedelta
from itertools import pairwise
from unittest.mock import Mock

import pytest
import trio
from msgspec.structs import replace
from structlog.testing import capture_logs
from trio.testing import MockClock

from acme_manager.common.errors import DnsFailed, InvalidRequest
from acme_manager.common.ports.issuance import PlacedOrder
from acme_manager.server.dns.challenge import parse_txt_challenge_record
from acme_manager.server.dns.propagation import DnsPropagationChecker
from acme_manager.server.services.orders.records import OrderRecord
from acme_manager.server.services.orders.request import IssuanceRequest
from tests.fakes.zones import ServedLookup
from tests.unit.server.dns.samples import challenge_records
from tests.unit.server.services.harness import ALICE, certificate_params, open_harness
from tests.unit.server.services.orders.leftover_records import LeftoverRecordSite, leave_records

LEFT = "certificates/.acme-manager/left-records"


@pytest.fixture
def site() -> LeftoverRecordSite:
    return LeftoverRecordSite()


async def test_next_leader_removes_leftover_records(site: LeftoverRecordSite, autojump_clock: MockClock) -> None:
    first = site.leader()
    await leave_records(first, site.provider, *"abcdefg")
    assert await first.run_once() == {"removed": 0, "left": 7}

    site.provider.failing.clear()
    site.provider.delay, site.provider.busiest = 1.0, 0
    second = site.leader()
    with capture_logs() as logs:
        assert await second.run_once() == {"removed": 7, "left": 0}
    removed = ("leftover challenge TXT record removed on retry", "memory")
    assert [(entry["event"], entry["provider"]) for entry in logs[-7:]] == [removed] * 7
    assert (site.provider.records, site.provider.busiest) == (set(), 4)
    assert await site.storage.list(LEFT) == []
    assert site.registry.get_sample_value("acme_manager_dns_records_removed_later_total", {"provider": "memory"}) == 7


async def test_removal_is_retried_with_backoff_until_it_succeeds(
    site: LeftoverRecordSite, autojump_clock: MockClock
) -> None:
    leader = site.leader()
    await leave_records(leader, site.provider, "a")
    tried: list[int] = []
    for minute in range(300):
        before = len(site.provider.calls)
        await leader.run_once()
        tried += [minute] * (len(site.provider.calls) - before)
        await trio.sleep(60)
    assert tried[:5] == [0, 1, 3, 7, 15]
    assert max(after - earlier for earlier, after in pairwise(tried)) == 60

    site.provider.failing.clear()
    await trio.sleep(3600)
    assert await leader.run_once() == {"removed": 1, "left": 0}
    assert await leader.run_once() == {"removed": 0, "left": 0}


async def test_record_absent_from_dns_counts_as_removed_despite_a_provider_error(site: LeftoverRecordSite) -> None:
    """NS1 and others remove all records of a name with the first, and then don't find the second."""
    await leave_records(leader := site.leader(), site.provider, "a", "b")
    leader.solvers.lookup = ServedLookup(
        {"a.test": "_acme-challenge 5 IN TXT other", "b.test": "_acme-challenge TXT b"}
    )
    leader.solvers.propagation = DnsPropagationChecker(leader.solvers.lookup)
    await leader.save()
    site.clock.at += timedelta(minutes=59)
    assert await leader.run_once() == {"removed": 0, "left": 2}  # DNS may not show them yet
    site.clock.at += timedelta(minutes=2)
    successor = site.leader()
    successor.solvers.lookup, successor.solvers.propagation = leader.solvers.lookup, leader.solvers.propagation
    assert await successor.run_once() == {"removed": 1, "left": 1}


async def test_provider_bug_is_handled_like_other_errors(site: LeftoverRecordSite) -> None:
    await leave_records(leader := site.leader(), site.provider, "a")
    site.provider.broken = True
    with capture_logs() as logs:
        assert await leader.run_once() == {"removed": 0, "left": 1}
    failed, still = logs
    assert ("provider failed" in failed["event"], failed["provider"]) == (True, "memory")
    assert ("removal will be retried" in still["event"], still["next_in"]) == (True, 60)


async def test_removal_is_abandoned_after_a_month(site: LeftoverRecordSite) -> None:
    await leave_records(first := site.leader(), site.provider, "a")
    await first.run_once()
    site.clock.at += timedelta(days=31)
    with capture_logs() as logs:
        assert await site.leader().run_once() == {"removed": 1, "left": 0}
    assert (logs[-1]["event"].startswith("giving up"), logs[-1]["reason"]) == (True, "can't remove a")
    assert site.follow_ups.record.await_args.args[0] == "leftover_txt_record"
    assert await site.storage.list(LEFT) == []


async def test_record_needed_by_another_order_is_removed_with_that_order(site: LeftoverRecordSite) -> None:
    leader = site.leader()
    await leave_records(leader, site.provider, "a")
    site.provider.failing.clear()
    async with leader.solvers.create_solver("memory").present(challenge_records("a")):
        await leader.run_once()
        assert site.provider.records == {("_acme-challenge.a.test", "a")}
    assert site.provider.records == set()


async def test_unremovable_records_of_an_earlier_process_are_tracked(site: LeftoverRecordSite) -> None:
    leader = site.leader()
    site.provider.failing.add(("remove", "a"))
    with pytest.raises(DnsFailed):
        await leader.solvers.create_solver("memory").remove_records(challenge_records("a"))
    assert await leader.run_once() == {"removed": 0, "left": 1}


async def test_leftover_records_are_stored_before_the_order_record_is_removed() -> None:
    async with open_harness() as harness:
        orders, order = harness.issuing.open_orders, PlacedOrder("https://ca/1")
        left = orders.orphaned_txt_records.solvers.record_state.leftover_records
        left.update(dict.fromkeys(map(parse_txt_challenge_record, challenge_records("a", "b"))))
        stored = await harness.certificates.request(ALICE, certificate_params())
        assert len(await harness.storage.list(LEFT)) == 2
        left.update(dict.fromkeys(map(parse_txt_challenge_record, challenge_records("c"))))
        await orders.write(OrderRecord(certificate=stored.certificate, csr=b"csr", expected=1, order=order))
        await orders.withdraw(stored.certificate.id)
        assert len(await harness.storage.list(LEFT)) == 3


@pytest.mark.parametrize("is_resumed", [True, False])
async def test_records_of_an_interrupted_order_are_tracked_after_its_issuer_was_deleted(is_resumed: bool) -> None:
    async with open_harness() as harness:
        orders = harness.issuing.open_orders
        stored = await harness.certificates.request(ALICE, certificate_params())
        requested = replace(stored.certificate, issuer="deleted")
        order = PlacedOrder("https://ca/1", traces=tuple(challenge_records("a", "b")))
        await orders.write(OrderRecord(certificate=requested, csr=b"csr", expected=0, order=order))
        if is_resumed:
            with pytest.raises(InvalidRequest, match="deleted"):
                await harness.issuing.issue(IssuanceRequest(certificate=requested, reason="resumed"), Mock())
        else:
            await orders.withdraw(requested.id)
        await orders.orphaned_txt_records.save()
        assert len(await harness.storage.list(LEFT)) == 2
