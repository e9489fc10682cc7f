"""Every command in the agent's table either changes nothing, or has a dry run that lists its objects."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest
import trio

from acme_manager.agent.cli import setup_host, upgrade_agent
from acme_manager.agent.cli.commands import AGENT
from acme_manager.agent.cli.main import main
from acme_manager.agent.run.runner import AgentRunResult
from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.sync.model import SyncPlan, SyncTask
from acme_manager.domain.access.token import encode_bearer_token
from tests.unit.agent.conftest import cheap_files, no_services
from tests.unit.agent.fake_server import Server
from tests.unit.agent.harness import Host, host
from tests.unit.agent.setup.recorded_changes import record_agent_files

pytestmark = pytest.mark.exhaustive

__all__ = ["cheap_files", "host", "no_services"]

# Command lines, and a text that their dry run must print. The empty name stands for the program without a command.
DESTRUCTIVE = {
    "": [("--client.once", "also revoked"), ("--import={folder}/certbot", "moved would be imported")],
    "renew": [("renew www", "www would be renewed")],
    "revoke": [("revoke www www --yes", "www would be revoked and deleted")],
    "delete": [("delete www --yes", "certificates/.acme-manager/www.d")],
    "accept-server-key": [("accept-server-key www", "www would get the server's key")],
    "deliver": [("deliver nas", "nas www")],
    "run-hooks": [("run-hooks www", "www hook would run")],
    "report": [("report {folder}/certbot", "certbot/moved.crt")],
    "setup": [
        ("setup --server=https://acme.test --web-server=none --yes", "client-config.yml"),
        ("setup --undo --yes", "Delete {folder}/root/etc/acme-manager/token"),
    ],
    "service": [
        ("service update www --reload-command=true --yes", "none -> true"),
        ("service remove nas --yes", "removes nas"),
    ],
    "sync": [("sync --yes --prune", "moved: stop installing the certificate")],
    "upgrade": [("upgrade", "would upgrade")],
}
READ_ONLY = {
    "relay": "relay",
    "status": "status",
    "list": "list",
    "get": "get www",
    "eab": "eab",
    "help": "help",
    "version": "version",
}


def entry(name: str, **settings: object) -> dict[str, object]:
    return {"name": name, "domain": f"{name}.example.com", "issuer": "ca", "key_type": "ec256", **settings}


@pytest.fixture
def run(host: Host, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]):
    """Prepare a host on which every command has something to change. Return a function that runs a command line."""
    folder = host.folder
    host.configure(entry("www"), entry("old"), entry("moved"))
    trio.run(host.run)
    (folder / "certbot").mkdir()
    for name in ("moved.crt", "moved.key"):
        (folder / "certbot" / name).write_text(host.text(name))
    del host.server.stored["moved"]
    (host.certificates / ".acme-manager/www.d/host-key").touch()
    (folder / "bin").mkdir()
    (folder / "bin/ssh").write_text("#!/bin/sh\nexec /bin/sh -s\n")
    (folder / "bin/ssh").chmod(0o755)
    env = {"PATH": f"{folder}/bin:/usr/bin:/bin", "SSH_HOST": "nas.test", "KEY_PATH": f"{folder}/nas.key"}
    host.configure(
        entry("www", destinations=["nas"]),
        entry("moved"),
        destinations=[{"name": "nas", "program": "ssh", "env": env}],
        revoke_on_delete=True,
        cmd_enabled=True,
        post_cmd_run=f"touch {folder}/reloaded",
    )
    monkeypatch.setattr("acme_manager.agent.run.runner.SystemClock", lambda: host.clock)
    monkeypatch.setenv("ACME_MANAGER_TOKEN", encode_bearer_token("t", "s"))
    places = AgentInstallation(folder)
    places.config.parent.mkdir(parents=True)
    places.config.symlink_to(folder / "client-config.yml")
    places.token.write_text(encode_bearer_token("t", "s"))
    prepare_setup(host, monkeypatch)
    prepare_upgrade(host, monkeypatch)
    removal = SyncPlan(tasks=[SyncTask(identity="moved", is_unused=True)])
    monkeypatch.setattr("acme_manager.agent.setup.sync.runner.plan_sync", lambda *_arguments: removal)

    def run_command_line(line: str) -> str:
        words = line.format(folder=folder).split()
        root = {"setup": folder / "root", "service": folder, "sync": folder}.get(words[0])
        own_files = f"--root={root}" if root else f"--client.config-path={folder}/client-config.yml"
        try:
            main([*words, own_files])
        except SystemExit as exit_request:
            sys.stdout.write(f"exit {exit_request.code}")
        return " ".join("".join(capfd.readouterr()).split())

    return run_command_line


def prepare_setup(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    places = AgentInstallation(host.folder / "root")
    with record_agent_files(places, places.token):
        places.token.write_text("token")

    def enroll(_host: object, _token: str, consume: bool = False, _error: str = "") -> HostEnrollment:
        host.server.calls += ["enroll"] * consume
        return HostEnrollment("alice", ["a.test"], {"issuer": "ca", "domain": "a.test"}, "")

    monkeypatch.setenv("ACME_MANAGER_CODE", "gwu7-a3ub-vcgi-tric-gj2g-yvjm")
    monkeypatch.setattr(setup_host, "_attach_stdin_to_terminal", lambda: False)
    monkeypatch.setattr(HostEnroller, "submit_enrollment_token", enroll)
    monkeypatch.setattr(HostEnroller, "run_agent_once", lambda *_: AgentRunResult())


def prepare_upgrade(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the server's upgrade script, which has its own tests."""

    async def fetch_script(_server: Server) -> str:
        return ""

    def run_script(_shell: str, arguments: list[str], _environ: object) -> None:
        if "--dry-run" in arguments:
            sys.stdout.write("would upgrade")
        else:
            host.server.calls.append("upgrade")
        raise SystemExit(0)

    monkeypatch.setattr(Server, "fetch_upgrade_script", fetch_script, raising=False)
    monkeypatch.setattr(upgrade_agent, "os", type("Os", (), {"geteuid": lambda: 0, "execve": run_script}))


def observe(host: Host) -> object:
    """Return the state of the server and of every file."""

    def describe(path: Path) -> object:
        if path.is_symlink():
            return os.fspath(path.readlink())
        return path.stat().st_mode, path.is_file() and path.read_bytes()

    server = host.server
    files = {path: describe(path) for path in host.folder.rglob("*")}
    return files, dict(server.stored), list(server.calls), len(server.reports), dict(server.discovery_report)


def test_every_command_is_classified() -> None:
    assert sorted([*DESTRUCTIVE, *READ_ONLY]) == sorted(["", *(command.name for command in AGENT.commands)])


@pytest.mark.parametrize(("line", "listed"), [case for cases in DESTRUCTIVE.values() for case in cases])
def test_dry_run_lists_the_objects_and_changes_nothing(host: Host, run, line: str, listed: str) -> None:
    before = observe(host)
    assert listed.format(folder=host.folder) in run(f"{line} --dry-run")
    assert observe(host) == before
    run(line)
    assert observe(host) != before


def test_help_of_destructive_commands_shows_the_dry_run(run) -> None:
    for command in DESTRUCTIVE:
        assert "--dry-run" in run(f"{command} --help")


def test_damaged_folder_is_not_repaired_by_reading(host: Host, run) -> None:
    (host.certificates / ".acme-manager-client.json").write_text("{")
    (host.certificates / "www.key").unlink()
    before = observe(host)
    for line in (*READ_ONLY.values(), *(f"{line} --dry-run" for cases in DESTRUCTIVE.values() for line, _ in cases)):
        run(line)
        assert observe(host) == before, line


def test_input_that_a_command_cannot_honor_is_refused(host: Host, run) -> None:
    before = observe(host)
    for line in (
        "revoke www --yes --client.pull-only",
        "revoke www old --yes --client.max-deletions=1",
        "delete www --yes --client.max-deletions=0",
        "delete www --yes --import={folder}/certbot",
        "upgrade 1.2.3",
        "setup --reload=nginx --dry-run",
        "setup --reload=none",
        "setup --undo --yes --web-server=apache",
    ):
        assert "exit 2" in run(line), line
        assert observe(host) == before, line
