"""Actions of commands and followers reach the audit log exactly once, despite failures."""

from __future__ import annotations

import os
import pwd
import socket
from pathlib import Path

import pytest
import structlog.testing
import trio
import trio.testing
from trio.testing import MockClock

from acme_manager.common.errors import Conflict, StorageUnavailable
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.audit.entries import AuditRecord
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.services.audit.outbox import AuditedCommand, AuditInbox, describe_invoking_user
from tests.unit.server.services.audit.nodes import copy_of, files, leader, node

INBOX = keys.AUDIT_INBOX.build_path("certificates")


def done(object: str, at: int = 1) -> AuditRecord:
    return AuditRecord(at=at, action="key.read", object=object, node="other")


async def test_inbox_entry_is_logged_once(autojump_clock: MockClock) -> None:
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
    await inbox.submit_batch([done("three"), done("four")])  # as if the leader had died before it removed the batches
    async with leader(copy_of(first.cluster), first.storage) as second:
        await trio.sleep(30)
        assert await second.stored() == ["one", "two", "three", "four"]
        assert await second.whole()


@pytest.mark.exhaustive
async def test_large_inbox_is_processed_in_batches_without_loss(autojump_clock: MockClock) -> None:
    async with leader() as node_under_test:
        node_under_test.storage.max_strings = 10_000  # a real one gets long lists as one text
        inbox = AuditInbox(node_under_test.storage, "certificates")
        for number in range(0, 3000, 200):
            await inbox.submit_batch([done(f"{number + index}", at=10**12 + number) for index in range(200)])
        await trio.sleep(600)
        assert await node_under_test.stored() == [f"{number}" for number in range(3000)]
        assert node_under_test.metric("entries_lost_total") == 0


async def test_entries_survive_a_storage_outage_and_a_killed_node(autojump_clock: MockClock, tmp_path: Path) -> None:
    async with node(folder=tmp_path) as node_under_test:
        node_under_test.cluster.leading = False
        node_under_test.storage.down = StorageUnavailable("sealed")
        with structlog.testing.capture_logs() as logged:
            async with run_in_background(node_under_test.audit.outbox.deliver_forever):
                node_under_test.does("one")
                await trio.sleep(5)
                node_under_test.does("two")
        assert any("not saved to storage" in line["event"] for line in logged)
        assert node_under_test.metric("entries_waiting") == 2
    node_under_test.storage.down = None
    async with (
        node(storage=node_under_test.storage, folder=tmp_path) as again,
        run_in_background(again.audit.outbox.deliver_forever),
    ):
        again.cluster.leading = False
        again.does("three")
        await trio.sleep(5)
        assert files(tmp_path) == []
    async with leader(storage=node_under_test.storage) as other:
        await trio.sleep(30)
        assert await other.stored() == ["one", "two", "three"]


async def test_command_entry_records_user_and_host(autojump_clock: MockClock) -> None:
    async with leader() as node_under_test:
        inbox = AuditInbox(node_under_test.storage, "certificates")
        await inbox.submit_batch(
            [
                AuditedCommand(
                    "backup", "storage.backup", Ref(kind=ObjectKind.FILE, name="/backups/today.age")
                ).to_audit_record()
            ]
        )
        await inbox.submit_batch(
            [AuditedCommand("restore", "storage.restore").to_audit_record(Conflict("there is something already"))]
        )
        with structlog.testing.capture_logs() as logged:
            await trio.sleep(30)
        assert {line["action"] for line in logged if line["event"] == "audit"} == {"storage.backup", "storage.restore"}
        whole, failed = sorted(node_under_test.audit._slots.values(), key=lambda entry: entry.action)
        assert (
            whole.actor == f"{describe_invoking_user(os.environ)} on {socket.gethostname()}, acme-manager-server backup"
        )
        assert (whole.object, whole.source, whole.refused) == ("/backups/today.age", socket.gethostname(), False)
        assert (failed.error, failed.refused) == ("there is something already", True)


def test_command_entry_names_the_original_login_user(tmp_path: Path) -> None:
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


@pytest.mark.exhaustive
async def test_inbox_waits_until_the_leader_has_capacity(autojump_clock: MockClock) -> None:
    async with leader() as node_under_test:
        node_under_test.storage.max_strings = 100_000
        inbox = AuditInbox(node_under_test.storage, "certificates")
        for number in range(3):
            await inbox.submit_batch([done(f"{number} {index}", at=10**12 + number) for index in range(200)])
        node_under_test.storage.down = StorageUnavailable("sealed")
        for number in range(900):
            node_under_test.does(f"own {number}")
        await trio.sleep(60)
        node_under_test.storage.down = None
        await trio.sleep(120)
        assert (node_under_test.metric("entries_lost_total"), len(await node_under_test.stored())) == (0, 1500)
