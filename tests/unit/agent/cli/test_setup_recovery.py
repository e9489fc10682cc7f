"""Setup commands beside other commands and edits, and after a kill. A kill is a copy of the host's files."""

from __future__ import annotations

import shutil

import pytest
import trio

from acme_manager.agent.cli import setup_install
from acme_manager.agent.cli.service_change import change_service
from acme_manager.agent.cli.service_flags import ServiceChangeFlags
from acme_manager.agent.setup.apply import agent_files, runner
from acme_manager.agent.setup.desired.model import DesiredState
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.plan.planner import plan_host
from acme_manager.agent.state.state_file import open_state_file
from acme_manager.common.errors import Conflict
from acme_manager.domain.certificates.certificate import Certificate
from tests.unit.agent.certbot_files import write
from tests.unit.agent.cli.installing_host import InstallingHost

pytestmark = pytest.mark.exhaustive


@pytest.fixture(name="host")
def fixture_host(tmp_path, monkeypatch, capsys):
    """A host with the sites a.test and b.test, of which the first has the agent's certificate."""
    host = InstallingHost(tmp_path / "root", monkeypatch, capsys)
    for name in ("a.test", "b.test"):
        host.add_site(name, file=host.add_lineage(name))
    assert host.install("a.test") == 0, host.output
    return host


def kill_after_the_agent_files(host, monkeypatch, command):
    """Run a command, and put back the host's files from the moment at which the configuration was written."""
    snapshot = host.root.with_name("snapshot")
    write_agent_files = runner.write_agent_files

    def write_and_copy(*arguments):
        notices = write_agent_files(*arguments)
        shutil.copytree(host.root, snapshot)
        return notices

    with monkeypatch.context() as patches:
        patches.setattr(runner, "write_agent_files", write_and_copy)
        command()
    host.restore(snapshot)
    host.released.clear()


def test_killed_undo_of_a_removal_gets_its_route_with_the_next_undo(host, monkeypatch):
    assert host.install("b.test") == 0
    host.remove("b.test")
    kill_after_the_agent_files(host, monkeypatch, host.undo)
    host.undo()
    assert host.list_routed_sites() == {"a.test", "b.test"}


@pytest.mark.parametrize("is_undo", [False, True])
def test_access_ends_with_the_command_after_a_kill(host, monkeypatch, is_undo):
    assert host.install("b.test") == 0
    kill_after_the_agent_files(host, monkeypatch, host.undo if is_undo else lambda: host.remove("b.test"))
    assert host.install("a.test") == 0
    assert (host.released, host.list_routed_sites()) == ({"b.test"}, {"a.test"})


def test_agent_forgets_the_certificate_of_an_undone_install_command(host):
    """Otherwise the agent takes the site's older certificate for a use of the removed one, and raises an alert."""
    assert host.install("b.test") == 0
    common = host.places.load_config(pull_only=True).common
    state_file = trio.run(open_state_file, common)
    trio.run(state_file.mark_as_created_here, "b.test", Certificate(issuer="le", domain="b.test"))
    host.undo()
    assert not trio.run(open_state_file, common).entries
    assert "b.test.* remain, but are no longer renewed" in host.output


def test_entry_that_a_running_agent_stores_during_an_undo_is_forgotten(host, monkeypatch):
    assert host.install("b.test") == 0
    common = host.places.load_config(pull_only=True).common

    def finish_run_of_old_agent(*_arguments):
        state_file = trio.run(open_state_file, common)
        trio.run(state_file.mark_as_created_here, "b.test", Certificate(issuer="le", domain="b.test"))

    monkeypatch.setattr(agent_files, "_restart_or_stop_agent", finish_run_of_old_agent)
    host.undo()
    assert not trio.run(open_state_file, common).entries


def test_undo_keeps_an_edit_that_follows_a_kill(host):
    snapshot = host.root.with_name("snapshot")
    host.on_event = lambda: snapshot.exists() or shutil.copytree(host.root, snapshot)
    original = host.places.config.read_text()
    assert host.install("b.test") == 0
    host.restore(snapshot)
    host.places.config.write_text(f"# my edit\n{host.places.config.read_text()}")
    host.undo()
    assert host.places.config.read_text() == f"# my edit\n{original}"


def test_edit_during_the_confirmation_is_not_overwritten(host, monkeypatch):
    edited = f"{host.places.config.read_text()}# my edit\n"
    monkeypatch.setattr(setup_install, "confirm", lambda *_, **_options: host.places.config.write_text(edited))
    assert (host.install("b.test"), host.places.config.read_text()) == (1, edited)
    assert "has changed since the plan was made" in host.output


def test_every_command_is_refused_while_another_runs(host):
    with Journal(host.places).lock():
        for flags in (["--undo"], ["--retry"], ["--stop-old-client"], ["--copy-tls-options"], ["--migrate"], []):
            assert (host.setup(*flags), "another command" in host.output) == (1, True), flags
        with pytest.raises(Conflict, match="another command"):
            host.remove("a.test")
        with pytest.raises(Conflict, match="another command"):
            change_service(host.places, "a.test", ServiceChangeFlags(yes=True))
        assert host.setup("--undo", "--dry-run") == 0
    facts = HostFacts(host.places)
    with pytest.raises(RuntimeError, match="without the journal's lock"):
        runner.apply_plan(facts, plan_host(facts, DesiredState()), list)


def test_stop_of_the_last_competitor_gives_the_relay_port_80_again(tmp_path, monkeypatch, capsys):
    host = InstallingHost(tmp_path, monkeypatch, capsys)
    host.http_server = None
    write(host.root, {"etc/app.conf": f"cert {host.add_lineage('a.test', authenticator='standalone')}\n"})
    assert (host.migrate(), host.list_sockets()) == (3, [])
    (host.root / "etc/app.conf").unlink()
    assert host.setup("--stop-old-client", "--yes") == 0, host.output
    assert (host.list_stopped_renewals(), host.list_sockets()) == ({"a.test"}, ["PUBLIC"])
