from __future__ import annotations

import json
from contextlib import suppress

import pytest
import trio
from trio.testing import MockClock

from acme_manager.dns.challenge import TxtQueryResult, TxtRecord
from acme_manager.dns.query import DnsServer
from acme_manager.domain.certificate import CertificateId
from acme_manager.errors import AcmeProblemDocument, DnsFailed, IssuanceFailed
from acme_manager.ports.issuance import IssuanceStep
from acme_manager.services.activity.attempts import IssuanceAttemptLog, IssuanceStepPublisher
from acme_manager.util.concurrency import run_in_background
from tests.fakes.dns import MemoryLookup, memory_dns
from tests.fakes.single_node import SingleNode
from tests.unit.dns.fakes import MemoryProvider
from tests.unit.services.world import ALICE, MovableClock, open_world, wish

ID = CertificateId("alice", "test", "example.com")
NS = DnsServer("192.0.2.1", 53, "ns1.example.com")
WHEN = "2026-11-24T12:00:00Z"


def attempts(
    cluster: SingleNode | None = None, progress: IssuanceStepPublisher | None = None, clock: MovableClock | None = None
) -> IssuanceAttemptLog:
    return IssuanceAttemptLog(cluster or SingleNode(), progress or IssuanceStepPublisher(), clock or MovableClock())


async def test_an_issuance_is_noted_with_its_steps_and_its_end() -> None:
    async with open_world() as world:
        await world.certificates.request(ALICE, wish())
        (noted,) = world.certificates.get_attempts(ID)
    assert noted["outcome"] == "issued"
    assert noted["reason"] == "requested"
    assert noted["issuer"] == "test"
    assert noted["began"] == noted["ended"] == WHEN
    assert noted["steps"][-1] == {"step": "stored", "at": WHEN}


async def test_steps_go_to_the_attempt_of_their_certificate_only() -> None:
    progress = IssuanceStepPublisher()
    kept, other = attempts(progress=progress), CertificateId("bob", "test", "example.org")
    with kept.subscribed(), kept.record_attempt(ID, "a"), kept.record_attempt(other, "b"):
        progress.publish_step(ID, IssuanceStep.ORDERED)
    assert [one["step"] for one in kept.latest_attempts(ID)[0]["steps"]] == ["ordered"]
    assert kept.latest_attempts(other)[0]["steps"] == []


async def test_others_see_the_steps_of_an_attempt_that_takes_longer_than_a_moment(autojump_clock: MockClock) -> None:
    cluster, progress = SingleNode(), IssuanceStepPublisher()
    kept, reader = attempts(cluster, progress), attempts(cluster)
    async with run_in_background(kept.publish_slow_steps_forever):
        with kept.subscribed(), kept.record_attempt(ID, "requested"):
            kept.observe_solver(ID, "test", MemoryProvider())
            assert reader.latest_attempts(ID) == []
            await trio.sleep(0.3)  # the CA does not answer yet
            progress.publish_step(ID, IssuanceStep.ORDERED)
            progress.publish_step(ID, IssuanceStep.PRESENTED)
            assert [one["steps"] for one in reader.latest_attempts(ID)] == [[]]
            assert [one["step"] for one in kept.latest_attempts(ID)[0]["steps"]] == ["ordered", "challenge presented"]
            await trio.sleep(0.3)
            assert [one["step"] for one in reader.latest_attempts(ID)[0]["steps"]] == ["ordered", "challenge presented"]
            written = cluster.get_statistics()["writes"]
            progress.publish_step(ID, IssuanceStep.STORED)
        await trio.sleep(1)
    assert cluster.get_statistics()["writes"] == written + 1
    assert len(reader.latest_attempts(ID)[0]["steps"]) == 3


async def test_a_failure_is_noted_with_what_the_ca_said_and_the_last_three_are_kept() -> None:
    kept = attempts()
    for number in range(5):
        with pytest.raises(IssuanceFailed), kept.record_attempt(ID, f"attempt {number}"):
            raise IssuanceFailed(
                "the order failed", AcmeProblemDocument("urn:ietf:params:acme:error:dns", "no such record")
            )
    found = kept.latest_attempts(ID)
    assert [one["reason"] for one in found] == ["attempt 4", "attempt 3", "attempt 2"]
    assert found[0]["outcome"] == "failed"
    assert found[0]["error"] == "the order failed"
    assert found[0]["problem"] == "no such record (urn:ietf:params:acme:error:dns)"


async def test_what_goes_on_is_shown_to_others_every_two_seconds_at_most(autojump_clock: MockClock) -> None:
    cluster = SingleNode()
    kept, reader = attempts(cluster), attempts(cluster)
    dns = memory_dns(MemoryLookup({}), {"memory": lambda _name, _environ, _lookup: MemoryProvider()})
    solver = dns.create_solver("memory")
    with kept.record_attempt(ID, "requested"):
        kept.observe_solver(ID, "test", solver)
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
    assert [one["outcome"] for one in attempts(cluster).latest_attempts(ID)] == ["issued", "interrupted"]


async def test_a_new_leader_notes_that_what_nobody_goes_on_with_was_interrupted() -> None:
    cluster, other = SingleNode(), CertificateId("bob", name="web")
    kept = attempts(cluster)
    for id in (ID, other):
        kept.announce_attempt(id, "begun by a leader that died")
    cluster.put("attempt/odd", b'["running"]')
    await kept.mark_abandoned_as_interrupted(lambda key: key == other.key)
    assert [kept.latest_attempts(id)[0]["outcome"] for id in (ID, other)] == ["interrupted", "running"]
    before = cluster.get_statistics()["writes"]
    await kept.mark_abandoned_as_interrupted(lambda key: key == other.key)
    assert cluster.get_statistics()["writes"] == before


async def test_an_announcement_is_shown_until_the_attempt_itself_takes_its_place() -> None:
    kept = attempts()
    for reason in ("first", "second"):
        kept.announce_attempt(ID, reason)
        assert (kept.latest_attempts(ID)[0]["outcome"], kept.latest_attempts(ID)[0]["reason"]) == ("running", reason)
        with kept.record_attempt(ID, reason):
            pass
    assert [(one["outcome"], one["reason"]) for one in kept.latest_attempts(ID)] == [
        ("issued", "second"),
        ("issued", "first"),
    ]


async def test_however_much_happens_an_entry_stays_small() -> None:
    cluster = SingleNode()
    kept = attempts(cluster)
    solver = memory_dns(MemoryLookup({}), {"memory": lambda _name, _environ, _lookup: MemoryProvider()}).create_solver(
        "memory"
    )
    for _ in range(3):
        with suppress(DnsFailed), kept.record_attempt(ID, "requested"):
            kept.observe_solver(ID, "test", solver)
            for number in range(100):
                solver.observer.on_record_written(TxtRecord("memory", f"{number}.example.com", "v" * 43))
                for server in range(20):
                    sight = TxtQueryResult(has_all_values=False, description="é" * 1000)
                    solver.observer.on_server_queried(f"{number}.example.com", DnsServer(f"192.0.2.{server}"), sight)
            raise DnsFailed("x" * 5000)
    value = cluster.get("attempt/" + ID.key)
    assert value is not None
    assert len(value) <= 16 * 1024
    assert 0 < len(kept.latest_attempts(ID)[0]["records"]) <= 20
    assert len(kept.latest_attempts(ID)[0]["error"]) == 500


async def test_what_another_version_wrote_hinders_nothing() -> None:
    cluster = SingleNode()
    cluster.put("attempt/" + ID.key, b"\xff")
    with attempts(cluster).record_attempt(ID, "requested"):
        pass
    assert len(attempts(cluster).latest_attempts(ID)) == 1


async def test_attempts_are_forgotten_after_two_weeks() -> None:
    clock = MovableClock()
    kept = attempts(clock=clock)
    with kept.record_attempt(ID, "requested"):
        pass
    clock.at = clock.at.replace(day=30)
    await kept.delete_expired_attempts()
    assert len(kept.latest_attempts(ID)) == 1
    clock.at = clock.at.replace(month=12, day=9)
    await kept.delete_expired_attempts()
    assert kept.latest_attempts(ID) == []
