"""Removals and undos that the server does not confirm: the command fails, and a later command finishes it."""

from __future__ import annotations

import json
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from acme_manager.agent.cli import setup_undo, sync
from acme_manager.agent.cli.service_flags import ServiceRemoveFlags
from acme_manager.agent.cli.service_remove import remove_service
from acme_manager.agent.cli.sync_flags import SyncFlags
from acme_manager.agent.operations.access_release import HostAccess
from acme_manager.agent.server.client import HostEnrollment, ServerClient
from acme_manager.agent.server.errors import ServerRejectedRequest, ServerUnavailable
from acme_manager.agent.setup.apply import request_undo
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.inventory.model import Candidate
from acme_manager.agent.setup.journal.changes import ChangeMetadata, CommandKind, RecordedBinding
from acme_manager.agent.setup.journal.recording import CommandRecorder
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.sync import runner as sync_runner
from acme_manager.agent.setup.sync.model import SyncOptions, SyncPlan, SyncTask
from acme_manager.agent.setup.sync.session import create_sync_request
from acme_manager.common.errors import Conflict
from acme_manager.domain.hosts.migration import MigrationState, MigrationStatus, OrderState, SelectedCertificate
from tests.unit.agent.cli.installing_host import InstallingHost

pytestmark = pytest.mark.exhaustive

UNDO = ("--undo", "--yes", "--force")
STATUS = MigrationStatus(id="id", state=MigrationState.FINISHED, owner="web", issuer="le")


class UnreliableServer:
    """Records what it has done. With the `fault` "down" it does nothing, and with "lost" its responses don't arrive."""

    def __init__(self, monkeypatch):
        self.fault = ""
        self.released = {}  # the token, by identity
        self.removed_uids = {}  # by request
        self.restoration_warnings = ()
        self.previous_names = ("a.test", "old.a.test")
        self.order_fault = ""  # "refused" by the CA, or "lost" in a restart

        async def release(access, removed, _remaining):
            self._respond(lambda: self.released.update(dict.fromkeys(removed, access.credentials.token)))
            return ""

        async def submit(_client, _path, params, _response_type):
            self._respond(lambda: self.removed_uids.update({params.id: params.removed_uids}))
            return replace(STATUS, deleted_uids=params.removed_uids)

        monkeypatch.setattr(HostAccess, "release", release)
        monkeypatch.setattr(
            HostAccess, "can_read", AsyncMock(side_effect=lambda identity: identity not in self.released)
        )
        monkeypatch.setattr(ServerClient, "send_sync_request", submit)
        monkeypatch.setattr(ServerClient, "send_migration_request", self._continue_sync)

    def _respond(self, act):
        if self.fault != "down":
            act()
        if self.fault:
            raise ServerUnavailable("no answer")

    async def _continue_sync(self, path, params):
        if path == "/results" and params.results[0].key.startswith("removed:"):
            if params.id not in self.removed_uids:
                raise ServerRejectedRequest("no such migration", 404)
            return replace(STATUS, warnings=self.restoration_warnings)
        if path == "/results":
            self._respond(self._revert_names)
        selection = SelectedCertificate(key="1", names=("a.test",), previous_names=self.previous_names)
        warnings = ("the CA says no",) if self.order_fault == "refused" else ()
        return replace(STATUS, certificates=(selection,), warnings=warnings)

    def _revert_names(self):
        if not self.order_fault:
            self.previous_names = ()


@pytest.fixture(name="host")
def fixture_host(tmp_path, monkeypatch, capsys):
    """A host with one install command for a.test, and then one for b.test."""
    host = InstallingHost(tmp_path / "root", monkeypatch, capsys)
    for name in ("a.test", "b.test"):
        host.add_site(name, file=host.add_lineage(name))
        assert host.install(name) == 0, host.output
    return host


@pytest.fixture(name="server")
def fixture_server(host, monkeypatch):
    return UnreliableServer(monkeypatch)


@pytest.fixture(name="run_sync")
def fixture_run_sync(host, monkeypatch):
    """Return a function that runs `sync --yes --prune` after the site b.test was removed."""

    def plan_sync(facts, *_):
        installed = HostEnrollment("web", ["b.test"], {}, "", "ec256", uid="uid-b")
        is_installed = "b.test" in facts.config.certificates_by_identity
        return SyncPlan(tasks=[SyncTask(identity="b.test", installed=installed, is_unused=True)] * is_installed)

    def run_sync():
        host.sites.write_text("server {" + host.sites.read_text().split("server {")[1])
        return sync._run_command(SyncFlags(yes=True, prune=True, root=str(host.root)), SyncOptions())

    monkeypatch.setattr(sync_runner, "plan_sync", plan_sync)
    monkeypatch.setattr(sync, "require_root_agent", lambda _: None)
    return run_sync


def remove(host, name):
    return remove_service(host.places, name, ServiceRemoveFlags(yes=True, force=True))


def list_entries(host):
    return set(host.places.load_config(pull_only=True).certificates_by_identity)


def list_pending(host):
    return Journal(host.places).list_pending_changes()


@pytest.mark.parametrize(
    ("is_undo", "next_command", "fault"),
    [
        (False, "same", "lost"),
        (True, "same", "down"),
        (True, "retry", "lost"),
        (False, "install", "down"),
        pytest.param(False, "same", "down", marks=pytest.mark.long),
        pytest.param(False, "retry", "down", marks=pytest.mark.long),
        pytest.param(False, "retry", "lost", marks=pytest.mark.long),
        pytest.param(False, "install", "lost", marks=pytest.mark.long),
        pytest.param(True, "same", "lost", marks=pytest.mark.long),
        pytest.param(True, "retry", "down", marks=pytest.mark.long),
        pytest.param(True, "install", "down", marks=pytest.mark.long),
        pytest.param(True, "install", "lost", marks=pytest.mark.long),
    ],
)
def test_unconfirmed_change_fails_until_a_command_finishes_it(host, server, is_undo, next_command, fault):
    commands = {
        "same": lambda: host.setup(*UNDO) if is_undo else remove(host, "b.test"),
        "retry": lambda: host.setup("--retry"),
        "install": lambda: host.install("a.test"),
    }
    server.fault = fault
    assert commands["same"]() == 3
    assert commands[next_command]() != 0
    server.fault = ""
    server.released.clear()
    assert commands[next_command]() == 0, host.output
    assert (set(server.released), list_entries(host), list_pending(host)) == ({"b.test"}, {"a.test"}, [])


@pytest.mark.parametrize("flags", [(*UNDO, "--all"), ("--retry",)])
def test_retired_host_finishes_with_its_deleted_token_and_only_then_loses_the_package(host, server, monkeypatch, flags):
    uninstall = Mock()
    monkeypatch.setattr(setup_undo, "uninstall_agent_package", uninstall)
    (host.places.journal / "installed").touch()
    token = host.places.read_existing_api_token()
    server.fault = "down"
    assert remove(host, "b.test") == 3
    assert (host.setup(*UNDO, "--all"), host.places.token.exists(), uninstall.called) == (3, False, False)
    server.fault = ""
    assert (host.setup(*UNDO, "--all", "--dry-run"), server.released) == (0, {})
    assert host.setup(*flags) == 0, host.output
    assert (server.released, uninstall.called) == ({"a.test": token, "b.test": token}, True)
    assert not list(host.places.journal.rglob("*.json"))


def test_host_leaves_a_server_that_is_gone(host, server):
    server.fault = "down"
    assert host.setup(*UNDO, "--all") == 3
    assert "setup --discard-pending" in host.output
    assert (host.setup("--discard-pending", "--dry-run"), len(list_pending(host))) == (0, 1)
    assert host.setup("--discard-pending", "--yes") == 0
    assert "may still download a.test, b.test" in host.output
    assert not list(host.places.journal.rglob("*.json"))
    assert host.install("a.test") == 0, host.output


@pytest.mark.parametrize("fault", ["down", "lost"])
def test_next_sync_finishes_a_removal_with_the_same_request(host, server, run_sync, fault):
    server.fault = fault
    assert run_sync() == 3
    with pytest.raises(Conflict, match="has not confirmed the sync of b"):
        run_sync()
    server.fault = ""
    assert run_sync() == 0
    assert (list(server.removed_uids.values()), list_pending(host)) == ([("uid-b",)], [])


@pytest.mark.parametrize("fault", ["down", "lost"])
def test_undo_cancels_an_unconfirmed_removal(host, server, run_sync, fault):
    server.fault = fault
    assert run_sync() == 3
    server.fault = ""
    submitted = dict(server.removed_uids)
    assert host.setup("--undo", "--yes") == 0, host.output
    assert (list_entries(host), list_pending(host)) == ({"a.test", "b.test"}, [])
    assert (server.removed_uids, server.released) == (submitted, {})


def test_undo_of_a_removal_fails_unless_the_server_restores_the_certificate(host, server, run_sync):
    assert run_sync() == 0
    server.restoration_warnings = ("the archive is unavailable",)
    assert (host.setup("--undo", "--yes"), list_entries(host)) == (1, {"a.test"})
    assert "the archive is unavailable" in host.output
    assert (host.setup(*UNDO), list_entries(host)) == (0, {"a.test", "b.test"})


@pytest.mark.parametrize(("fault", "order_fault"), [("down", ""), ("lost", ""), ("", "refused"), ("", "lost")])
def test_repeated_undo_of_changed_names_undoes_no_earlier_command(host, server, monkeypatch, fault, order_fault):
    verify_names = Mock()
    monkeypatch.setattr(request_undo, "verify_names", verify_names)
    record_changed_names(host)
    server.fault = fault
    server.order_fault = order_fault
    assert [host.setup(*UNDO), host.setup(*UNDO)] == [3, 3]
    assert verify_names.call_args_list[0].args[1] == ["old.a.test"]
    server.fault = ""
    server.order_fault = ""
    assert host.setup(*UNDO) == 0, host.output
    assert (server.previous_names, list_entries(host), list_pending(host)) == ((), {"a.test", "b.test"}, [])


def test_undo_that_fails_for_an_earlier_removal_is_not_repeated_either(host, server):
    server.fault = "down"
    assert remove(host, "b.test") == 3
    journal = Journal(host.places)
    with CommandRecorder(
        journal, ChangeMetadata(kind=CommandKind.INSTALL, name="x", description="x", own=[str(host.places.config)])
    ).recording():
        host.places.config.write_text(f"# changed\n{host.places.config.read_text()}")
    assert host.setup(*UNDO) == 3
    server.fault = ""
    assert (host.setup(*UNDO), list_entries(host)) == (0, {"a.test"})


def test_release_that_the_last_release_has_recorded_is_finished(host, server):
    record = {"version": 1, "released_identities": ["gone.test", "a.test"]}
    (Journal(host.places).create_folder() / "request.json").write_text(json.dumps(record))
    assert (host.setup("--retry"), set(server.released), list_pending(host)) == (0, {"gone.test"}, [])


def record_changed_names(host):
    """Record a sync that has dropped a name of a.test."""
    request = create_sync_request(HostEnroller.for_enrolled_host(host.places))
    request.candidates = {"1": Candidate(names=["a.test"], users=[], installed_uid="uid-a")}
    request.selections = {"1": SelectedCertificate(key="1", names=("a.test",), order=OrderState.ISSUED)}
    journal = Journal(host.places)
    journal.save_host_request(request)
    metadata = ChangeMetadata(
        kind=CommandKind.SYNC,
        name="a.test",
        description="the sync of a.test",
        request_id=request.id,
        group="group",
        bindings=[RecordedBinding(names=("a.test",), identity="a.test", request_key="1")],
    )
    with CommandRecorder(journal, metadata).recording():
        pass
