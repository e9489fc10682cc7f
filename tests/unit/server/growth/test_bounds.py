"""Costs that grow only linearly, but need a bound: concurrent work, repeated work, and records that accumulate."""

from __future__ import annotations

import threading
from contextlib import suppress
from datetime import datetime, timedelta
from unittest import mock

import msgspec
import pytest
import trio
import trio.testing

from acme_manager.common.errors import NameNotAllowed, RateLimited
from acme_manager.common.util.concurrency import run_in_thread_if
from acme_manager.domain.access.session import LoginMethod, LoginSession
from acme_manager.domain.access.team import Team
from acme_manager.domain.text.go_json import stream_json_array, stream_object_with_list
from acme_manager.server.services.access.install_commands import InstallCommandCreator
from acme_manager.server.services.certificates import deleted_counts
from acme_manager.server.services.hosts.status import index as host_index
from tests.unit.domain.discovery.samples import make_certificate, pem
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.harness import ALICE, NOW, MovableClock, certificate_params, open_harness

REPORT = "/api/v1/certificate/report"


class RunningClock(MovableClock):
    """A clock that advances between any two readings, like a real clock."""

    def now(self) -> datetime:
        self.at += timedelta(microseconds=10)
        return self.at


async def test_failing_host_is_not_evaluated_again_for_each_request():
    async with open_api(clock=RunningClock()) as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        installed = {"issuer": "test", "domain": "example.com", "check": "web:443", "served": {"why": "refused"}}
        await api.client.post(REPORT, json={"host": "web", "certificates": [installed]}, headers=api.token())
        with mock.patch.object(host_index, "build_host_row", wraps=host_index.build_host_row) as build_row:
            for _ in range(3):
                assert (await api.client.get("/api/v1/hosts", headers=ADMIN)).status_code == 200
        assert build_row.call_count == 1


@pytest.mark.parametrize(("path", "field"), [("/api/v1/discovery", "found"), (REPORT, "crls")])
async def test_body_with_too_many_objects_is_refused_while_it_is_parsed(path, field):
    unfinished_body = f'{{"{field}": [' + "{}," * 20_001
    async with open_api() as api:
        response = await api.client.post(path, data=unfinished_body, headers=api.token())
        assert response.status_code == 400
        assert "limit of 20000 JSON objects" in (await response.get_json())["detail"]


async def test_expensive_computations_run_one_at_a_time():
    finish = threading.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_in_thread_if, True, finish.wait, 60)
        await trio.testing.wait_all_tasks_blocked()
        with trio.move_on_after(0.05) as second_call:  # a call that has started can't be cancelled
            await run_in_thread_if(True, int)
        finish.set()
    assert second_call.cancelled_caught


@pytest.mark.exhaustive
async def test_nested_limit_shortens_entries_and_keeps_their_counts():
    certificate = pem(make_certificate("shop.example.com", "shop.example.com", by="Other CA"))
    found = [{"certificate": certificate, "place": f"web{number}:443"} for number in range(300)]
    installed = [{"name": f"c{number}"} for number in range(300)]
    async with open_api() as api:
        await api.client.post("/api/v1/discovery", json={"by": "nmap", "found": found}, headers=api.token())
        await api.client.post(REPORT, json={"host": "web", "certificates": installed}, headers=api.token())
        for path, noun in (("/api/v1/discovery", "location"), ("/api/v1/hosts", "deployment")):
            [whole] = await (await api.client.get(path, headers=ADMIN)).get_json()
            [short] = await (await api.client.get(f"{path}?nested_limit=2", headers=ADMIN)).get_json()
            assert len(whole[f"{noun}s"]) == whole[f"{noun}_count"] == 300
            assert short == whole | {f"{noun}s": whole[f"{noun}s"][:2]}


def test_long_entry_is_encoded_while_it_is_sent():
    class Entry(msgspec.Struct):
        elements: list[int]

    elements = iter(range(100_000))
    next(stream_json_array([stream_object_with_list(Entry([]), elements)]))
    assert next(elements) < 20_000


async def test_install_commands_of_members_are_limited_per_team_and_hour(monkeypatch):
    monkeypatch.setattr("acme_manager.server.services.access.invitations.MAX_MEMBER_INSTALL_COMMANDS_PER_HOUR", 2)
    clock = MovableClock()
    async with open_harness(clock=clock) as harness:
        stored = await harness.certificates.request(ALICE, certificate_params())
        access = harness.services.access

        async def create_command(owner="alice", admin=False):
            login = LoginSession(
                id="1", proof=LoginMethod.OIDC, ground="", name="a", expires_at=NOW, owner=owner, admin=admin
            )
            creator = InstallCommandCreator(actor="oidc a", login=login)
            await harness.services.hosts.enrollment.create_enrollment_code(stored.certificate, creator)

        async def try_to_create_command():
            with suppress(RateLimited):
                await create_command()

        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(try_to_create_command)
        first, _second = await access.invitations.list_unused_invitations()
        await access.invitations.cancel_invitation(first.id, "a")
        with pytest.raises(RateLimited, match="2 install commands per hour"):
            await create_command()
        await create_command(admin=True)
        await create_command(owner="bob")
        clock.at += timedelta(minutes=61)
        await create_command()


async def test_limit_on_deleted_certificates_refuses_only_new_certificates(monkeypatch):
    monkeypatch.setattr(deleted_counts, "MAX_DELETED_CERTIFICATES_PER_TEAM", 2)
    monkeypatch.setattr(deleted_counts, "MAX_DELETED_CERTIFICATES_QUOTA_FACTOR", 1)
    async with open_harness() as harness:
        counter = harness.services.certificates.authorization.get_reached_deletion_limit.__self__
        await harness.services.access.teams.save_team("alice", Team(max_certificates=2))
        for name, revoke in (("revoked", True), ("deleted", False)):
            stored = await harness.certificates.request(ALICE, certificate_params(name=name))
            await harness.removal.delete(stored.certificate.id, revoke=revoke)
            await counter.run_once()
        with pytest.raises(NameNotAllowed, match="limit of 2 deleted certificates"):
            await harness.certificates.request(ALICE, certificate_params(name="new"))

        for quota, reached_limit in ((0, None), (3, None), (2, 2)):
            await harness.services.access.teams.save_team("alice", Team(max_certificates=quota))
            assert counter.get_reached_limit("alice") == reached_limit

        restored = await harness.services.certificates.restoration.restore(stored.certificate.id, ALICE)
        assert restored.private_key == stored.private_key
        await harness.certificates.update(ALICE, certificate_params(name="deleted", san="www.example.com"))
        await counter.run_once()
        await harness.certificates.request(ALICE, certificate_params(name="new"))
