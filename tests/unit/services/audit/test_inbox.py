"""What commands and other nodes have done gets into the log, once, whatever happens on the way."""

from __future__ import annotations

import os
import pwd
import socket
from pathlib import Path

import structlog.testing
import trio
import trio.testing
from trio.testing import MockClock

from acme_manager.domain.audit import AuditRecord
from acme_manager.errors import Conflict, StorageUnavailable
from acme_manager.services.audit.outbox import AuditedCommand, AuditInbox, describe_invoking_user
from acme_manager.storage import keys
from acme_manager.util.concurrency import run_in_background
from tests.unit.services.audit.test_log import copy_of, files, leader, node

INBOX = keys.AUDIT_INBOX.build_path("certificates")


def done(object: str, at: int = 1) -> AuditRecord:
    return AuditRecord(at=at, action="key.read", object=object, node="other")


async def test_what_was_left_for_the_leader_is_in_the_log_once(autojump_clock: MockClock) -> None:
    async with leader() as first:
        inbox = AuditInbox(first.storage, "certificates")
        await inbox.submit_batch([done("one"), done("two")])
        await trio.sleep(30)
        assert await first.stored() == ["one", "two"]
        assert await first.storage.list(INBOX) == []
        await inbox.submit_batch([done("two")], redelivered=True)  # its node does not know whether storage has got it
        await inbox.submit_batch([done("three")])
        await trio.sleep(30)
        assert await first.stored() == ["one", "two", "three"]
        first.cluster.leading = False
    await inbox.submit_batch([done("three"), done("four")])  # as if the leader had died before it removed them
    async with leader(copy_of(first.cluster), first.storage) as second:
        await trio.sleep(30)
        assert await second.stored() == ["one", "two", "three", "four"]
        assert await second.whole()


async def test_many_are_taken_in_turns_and_none_is_lost(autojump_clock: MockClock) -> None:
    async with leader() as it:
        it.storage.most_strings = 10_000  # a real one gets long lists as one text
        inbox = AuditInbox(it.storage, "certificates")
        for number in range(0, 3000, 200):
            await inbox.submit_batch([done(f"{number + one}", at=10**12 + number) for one in range(200)])
        await trio.sleep(600)
        assert await it.stored() == [f"{number}" for number in range(3000)]
        assert it.metric("entries_lost_total") == 0


async def test_while_storage_is_away_a_node_keeps_what_it_has_done_also_when_it_is_killed(
    autojump_clock: MockClock, tmp_path: Path
) -> None:
    async with node(folder=tmp_path) as it:
        it.cluster.leading = False
        it.storage.down = StorageUnavailable("sealed")
        with structlog.testing.capture_logs() as logged:
            async with run_in_background(it.audit.outbox.deliver_forever):
                it.does("one")
                await trio.sleep(5)
                it.does("two")
        assert any("not saved to storage" in line["event"] for line in logged)
        assert it.metric("entries_waiting") == 2
    it.storage.down = None
    async with (
        node(storage=it.storage, folder=tmp_path) as again,
        run_in_background(again.audit.outbox.deliver_forever),
    ):
        again.cluster.leading = False
        again.does("three")
        await trio.sleep(5)
        assert files(tmp_path) == []
    async with leader(storage=it.storage) as other:
        await trio.sleep(30)
        assert await other.stored() == ["one", "two", "three"]


async def test_a_command_is_in_the_log_with_who_has_run_it_where(autojump_clock: MockClock) -> None:
    async with leader() as it:
        inbox = AuditInbox(it.storage, "certificates")
        await inbox.submit_batch([AuditedCommand("backup", "storage.backup", "/backups/today.age").to_audit_record()])
        await inbox.submit_batch(
            [AuditedCommand("restore", "storage.restore").to_audit_record(Conflict("there is something already"))]
        )
        with structlog.testing.capture_logs() as logged:
            await trio.sleep(30)
        assert {line["action"] for line in logged if line["event"] == "audit"} == {"storage.backup", "storage.restore"}
        whole, failed = sorted(it.audit._slots.values(), key=lambda one: one.action)
        assert (
            whole.actor == f"{describe_invoking_user(os.environ)} on {socket.gethostname()}, acme-manager-server backup"
        )
        assert (whole.object, whole.source, whole.refused) == ("/backups/today.age", socket.gethostname(), False)
        assert (failed.error, failed.refused) == ("there is something already", True)


def test_whoever_has_become_another_user_is_named(tmp_path: Path) -> None:
    own, nobody = pwd.getpwuid(os.geteuid()).pw_name, pwd.getpwnam("nobody")
    login = tmp_path / "loginuid"
    assert describe_invoking_user({}, login) == own
    assert describe_invoking_user({"SUDO_USER": "anna"}, login) == f"anna as {own}"
    assert describe_invoking_user({"SUDO_USER": own}, login) == own
    login.write_text("4294967295")  # nobody has logged in
    assert describe_invoking_user({"DOAS_USER": "anna"}, login) == f"anna as {own}"
    login.write_text(f"{nobody.pw_uid}")
    assert describe_invoking_user({"SUDO_USER": "somebody else"}, login) == f"nobody as {own}"
    login.write_text("12345678")
    assert describe_invoking_user({}, login) == f"user 12345678 as {own}"


async def test_what_others_have_done_waits_until_the_leader_has_room_for_it(autojump_clock: MockClock) -> None:
    async with leader() as it:
        it.storage.most_strings = 100_000
        inbox = AuditInbox(it.storage, "certificates")
        for number in range(3):
            await inbox.submit_batch([done(f"{number} {one}", at=10**12 + number) for one in range(200)])
        it.storage.down = StorageUnavailable("sealed")
        for number in range(900):
            it.does(f"own {number}")
        await trio.sleep(60)
        it.storage.down = None
        await trio.sleep(120)
        assert (it.metric("entries_lost_total"), len(await it.stored())) == (0, 1500)
