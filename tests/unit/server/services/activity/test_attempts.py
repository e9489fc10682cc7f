from __future__ import annotations

import json
from contextlib import suppress

import pytest
import trio
from trio.testing import MockClock

from acme_manager.common.errors import AcmeProblemDocument, DnsFailed, IssuanceFailed
from acme_manager.common.ports.issuance import IssuanceStep
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.server.dns.challenge import TxtQueryResult, TxtRecord
from acme_manager.server.dns.query import DnsServer
from acme_manager.server.services.activity.attempts import IssuanceAttemptLog, IssuanceStepPublisher
from tests.fakes.dns import MemoryLookup, memory_dns
from tests.fakes.single_node import SingleNode
from tests.unit.server.dns.fakes import MemoryProvider
from tests.unit.server.services.harness import ALICE, MovableClock, certificate_params, open_harness

ID = CertificateId("alice", "test", "example.com")
NS = DnsServer("192.0.2.1", 53, "ns1.example.com")
WHEN = "2026-11-24T12:00:00Z"


def attempts(
    cluster: SingleNode | None = None, progress: IssuanceStepPublisher | None = None, clock: MovableClock | None = None
) -> IssuanceAttemptLog:
    return IssuanceAttemptLog(cluster or SingleNode(), progress or IssuanceStepPublisher(), clock or MovableClock())


async def test_attempt_records_steps_and_outcome() -> None:
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params())
        (noted,) = harness.certificates.get_attempts(ID)
    assert noted["outcome"] == "issued"
    assert noted["reason"] == "requested"
    assert noted["issuer"] == "test"
    assert noted["began"] == noted["ended"] == WHEN
    assert noted["steps"][-1] == {"step": "stored", "at": WHEN}


async def test_steps_go_to_the_attempt_of_their_certificate_only() -> None:
    progress = IssuanceStepPublisher()
    tracker, other = attempts(progress=progress), CertificateId("bob", "test", "example.org")
    with tracker.subscribed(), tracker.record_attempt(ID, "a"), tracker.record_attempt(other, "b"):
        progress.publish_step(ID, IssuanceStep.ORDERED)
    assert [step["step"] for step in tracker.latest_attempts(ID)[0]["steps"]] == ["ordered"]
    assert tracker.latest_attempts(other)[0]["steps"] == []


async def test_steps_of_a_slow_attempt_are_published(autojump_clock: MockClock) -> None:
    cluster, progress = SingleNode(), IssuanceStepPublisher()
    tracker, reader = attempts(cluster, progress), attempts(cluster)
    async with run_in_background(tracker.publish_slow_steps_forever):
        with tracker.subscribed(), tracker.record_attempt(ID, "requested"):
            tracker.observe_solver(ID, "test", MemoryProvider())
            assert reader.latest_attempts(ID) == []
            await trio.sleep(0.3)  # the CA does not answer yet
            progress.publish_step(ID, IssuanceStep.ORDERED)
            progress.publish_step(ID, IssuanceStep.PRESENTED)
            assert [attempt["steps"] for attempt in reader.latest_attempts(ID)] == [[]]
            assert [step["step"] for step in tracker.latest_attempts(ID)[0]["steps"]] == [
                "ordered",
                "challenge presented",
            ]
            await trio.sleep(0.3)
            assert [step["step"] for step in reader.latest_attempts(ID)[0]["steps"]] == [
                "ordered",
                "challenge presented",
            ]
            written = cluster.get_statistics()["writes"]
            progress.publish_step(ID, IssuanceStep.STORED)
        await trio.sleep(1)
    assert cluster.get_statistics()["writes"] == written + 1
    assert len(reader.latest_attempts(ID)[0]["steps"]) == 3


async def test_failure_records_the_ca_error_and_last_three_attempts_are_retained() -> None:
    tracker = attempts()
    for number in range(5):
        with pytest.raises(IssuanceFailed), tracker.record_attempt(ID, f"attempt {number}"):
            raise IssuanceFailed(
                "the order failed", AcmeProblemDocument("urn:ietf:params:acme:error:dns", "no such record")
            )
    latest = tracker.latest_attempts(ID)
    assert [attempt["reason"] for attempt in latest] == ["attempt 4", "attempt 3", "attempt 2"]
    assert latest[0]["outcome"] == "failed"
    assert latest[0]["error"] == "the order failed"
    assert latest[0]["problem"] == "no such record (urn:ietf:params:acme:error:dns)"


async def test_progress_is_published_at_most_every_two_seconds(autojump_clock: MockClock) -> None:
    cluster = SingleNode()
    tracker, reader = attempts(cluster), attempts(cluster)
    dns = memory_dns(MemoryLookup({}), {"memory": lambda _name, _environ, _lookup: MemoryProvider()})
    solver = dns.create_solver("memory")
    with tracker.record_attempt(ID, "requested"):
        tracker.observe_solver(ID, "test", solver)
        solver.observer.on_record_written(
            TxtRecord("memory", "_acme-challenge.example.com", "value", credentials="corp")
        )
        assert reader.latest_attempts(ID) == []
        await trio.sleep(2)
        solver.observer.on_server_queried(
            "_acme-challenge.example.com", NS, TxtQueryResult(has_all_values=False, description="returns no TXT record")
        )
        (noted,) = reader.latest_attempts(ID)
        assert noted["outcome"] == "running"
        assert "ended" not in noted
        solver.observer.on_server_queried(
            "_acme-challenge.example.com", NS, TxtQueryResult(has_all_values=True, description="shows the record")
        )
        solver.observer.on_record_written(
            TxtRecord("memory", "_acme-challenge.example.com", "value", credentials="corp")
        )
    (noted,) = reader.latest_attempts(ID)
    assert noted["records"] == [
        {
            "name": "_acme-challenge.example.com",
            "value": "value",
            "provider": "memory",
            "credentials": "corp",
            "servers": [{"server": str(NS), "complete": True, "words": "shows the record", "since": WHEN}],
        }
    ]


async def test_a_cancelled_attempt_is_interrupted_and_so_is_one_whose_leader_vanished() -> None:
    cluster = SingleNode()
    with trio.CancelScope() as scope, attempts(cluster).record_attempt(ID, "first"):
        scope.cancel()
        await trio.sleep_forever()
    assert attempts(cluster).latest_attempts(ID)[0]["outcome"] == "interrupted"
    steps = [{"step": "ordered", "at": WHEN}]
    cluster.put("attempt/" + ID.key, json.dumps([{"began": WHEN, "outcome": "running", "steps": steps}]).encode())
    with attempts(cluster).record_attempt(ID, "second"):
        pass
    assert [attempt["outcome"] for attempt in attempts(cluster).latest_attempts(ID)] == ["issued", "interrupted"]


async def test_an_announcement_is_shown_until_the_attempt_itself_takes_its_place() -> None:
    tracker = attempts()
    for reason in ("first", "second"):
        tracker.announce_attempt(ID, reason)
        assert (tracker.latest_attempts(ID)[0]["outcome"], tracker.latest_attempts(ID)[0]["reason"]) == (
            "running",
            reason,
        )
        with tracker.record_attempt(ID, reason):
            pass
    assert [(attempt["outcome"], attempt["reason"]) for attempt in tracker.latest_attempts(ID)] == [
        ("issued", "second"),
        ("issued", "first"),
    ]


async def test_attempt_entry_size_is_bounded() -> None:
    cluster = SingleNode()
    tracker = attempts(cluster)
    solver = memory_dns(MemoryLookup({}), {"memory": lambda _name, _environ, _lookup: MemoryProvider()}).create_solver(
        "memory"
    )
    for _ in range(3):
        with suppress(DnsFailed), tracker.record_attempt(ID, "requested"):
            tracker.observe_solver(ID, "test", solver)
            for number in range(100):
                solver.observer.on_record_written(TxtRecord("memory", f"{number}.example.com", "v" * 43))
                for server in range(20):
                    sight = TxtQueryResult(has_all_values=False, description="é" * 1000)
                    solver.observer.on_server_queried(f"{number}.example.com", DnsServer(f"192.0.2.{server}"), sight)
            raise DnsFailed("x" * 5000)
    value = cluster.get("attempt/" + ID.key)
    assert value is not None
    assert len(value) <= 16 * 1024
    assert 0 < len(tracker.latest_attempts(ID)[0]["records"]) <= 20
    assert len(tracker.latest_attempts(ID)[0]["error"]) == 500


async def test_entry_from_another_version_is_tolerated() -> None:
    cluster = SingleNode()
    cluster.put("attempt/" + ID.key, b"\xff")
    with attempts(cluster).record_attempt(ID, "requested"):
        pass
    assert len(attempts(cluster).latest_attempts(ID)) == 1


async def test_attempts_are_forgotten_after_two_weeks() -> None:
    clock = MovableClock()
    tracker = attempts(clock=clock)
    with tracker.record_attempt(ID, "requested"):
        pass
    clock.at = clock.at.replace(day=30)
    await tracker.delete_expired_attempts()
    assert len(tracker.latest_attempts(ID)) == 1
    clock.at = clock.at.replace(month=12, day=9)
    await tracker.delete_expired_attempts()
    assert tracker.latest_attempts(ID) == []


async def test_all_nodes_show_the_error_only_while_a_dns_write_is_retried(autojump_clock: MockClock) -> None:
    cluster = SingleNode()
    tracker, reader = attempts(cluster), attempts(cluster)
    shown = []

    class UnreachableProvider(MemoryProvider):
        async def put_txt(self, name: str, value: str) -> None:
            shown.extend(attempt.get("retry_error") for attempt in reader.latest_attempts(ID))
            raise DnsFailed("connection refused", cause="unavailable")

    dns = memory_dns(MemoryLookup({}), {"memory": lambda _name, _environ, _lookup: UnreachableProvider()})
    solver = dns.create_solver("memory")
    with suppress(DnsFailed), tracker.record_attempt(ID, "requested"):
        tracker.observe_solver(ID, "test", solver)
        async with solver.present([TxtRecord("memory", "_acme-challenge.example.com", "value").to_challenge_record()]):
            pytest.fail("the record can't be written")
    assert set(shown) == {"connection refused"}
    assert "retry_error" not in reader.latest_attempts(ID)[0]
