"""`service list`, `update` and `remove`, and repeated install commands, with a real agent and an in-memory server."""

from __future__ import annotations

import hashlib
import json
import os
import re
import shlex
from pathlib import Path
from unittest.mock import Mock

import attrs
import pytest
import trio
import yaml

from acme_manager.agent.cli import main, setup_host
from acme_manager.agent.config_file.load import load_agent_config
from acme_manager.agent.files.permissions import read_file_permissions
from acme_manager.agent.server.errors import ServerRejectedRequest
from acme_manager.agent.setup.apply import services as applied_services
from acme_manager.agent.setup.enrollment import installed
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.targets import local, local_owners
from acme_manager.agent.state.state_file import open_state_file
from acme_manager.common.installation.files import FLAGS_VARIABLE
from tests.unit.agent.certbot_files import write
from tests.unit.agent.harness import Host, host
from tests.unit.agent.setup.recorded_changes import record_agent_files

__all__ = ["host"]
pytestmark = pytest.mark.exhaustive

CONFIG = """\
common:
  certificate_dir: {root}/certificates
  cmd_enabled: true
  look: false
certificate:
  - install: www
    service: site
    post_cmd_run: record site
    exports:
      - folder: {root}/db  # written manually
        formats: [jks]
        format_password: old-secret
        owner: '{uid}'
        post_cmd_run: record db
      - folder: {root}/app
        post_cmd_run: docker restart app
    destinations: [nas]
  - install: other
destinations:
  - name: nas
    program: {root}/bin/deliver
    checksum: '{checksum}'
    timeout: 77
    env: {{API_TOKEN: old-secret, ZONE: a}}
"""
PROGRAMS = {
    "record": 'echo "$1" >>{root}/calls',
    "docker": 'case "$*" in *typo) exit 1;; restart*) record "$2";; *Pid*) echo 0:;; *) echo true;; esac',
    "deliver": '[ "$1" = deploy ] || exec echo {{}}; [ "$ZONE" != wrong ] && echo "nas:$API_TOKEN" >>{root}/calls',
}


@attrs.frozen
class Machine:
    root: Path
    capsys: pytest.CaptureFixture[str]

    @property
    def config(self) -> str:
        return AgentInstallation(self.root).config.read_text()

    def run(self, command: str, exit_code: int = 0) -> str:
        self.capsys.readouterr()
        try:
            code = main.main([*shlex.split(command.format(root=self.root)), f"--root={self.root}"])
        except SystemExit as error:
            code = error.code
        output = "".join(self.capsys.readouterr())
        assert code == exit_code, output
        assert not re.search("(old|new)-secret", output)
        return output

    def install(self, flags: str, exit_code: int = 0) -> str:
        return self.run(f"setup --server=https://acme.test --yes {flags}", exit_code)

    def list_services(self) -> dict[str, dict]:
        rows, _ = json.JSONDecoder().raw_decode(self.run("service list --json"))
        return {row["name"]: row for row in rows}

    def take_calls(self) -> list[str]:
        calls = (self.root / "calls").read_text().split()
        (self.root / "calls").write_text("")
        return calls


@pytest.fixture(name="machine")
def fixture_machine(host: Host, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Machine:
    root = host.folder
    for name in ("www", "other"):
        host.server.add_certificate({"issuer": "ca", "domain": f"{name}.example.com", "name": name, "uid": name})
    (root / "bin").mkdir()
    for name, script in PROGRAMS.items():
        (root / "bin" / name).write_text(f"#!/bin/sh\n{script.format(root=root)}\n")
        (root / "bin" / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(root / "bin"), prepend=":")
    places = AgentInstallation(root)
    places.journal.mkdir(parents=True)
    checksum = hashlib.sha256((root / "bin/deliver").read_bytes()).hexdigest()
    places.config.write_text(CONFIG.format(root=root, uid=os.getuid(), checksum=checksum))
    (root / "password").write_text("new-secret")

    def create_runner(_enroller):
        return attrs.evolve(host.runner(config_path=str(places.config)), environ=os.environ)

    monkeypatch.setattr(HostEnroller, "create_agent_runner", create_runner)
    monkeypatch.setattr(installed, "read_agent_flags", lambda *_: create_runner(None).flags)
    enroller = HostEnroller.for_enrolled_host(places)
    assert not enroller.run_agent_once().problems
    enrollment = trio.run(enroller.fetch_installed_enrollments)["www"]
    monkeypatch.setenv("ACME_MANAGER_CODE", "gwu7-a3ub-vcgi-tric-gj2g-yvjm")
    monkeypatch.setattr(HostEnroller, "submit_enrollment_token", lambda *_: enrollment)
    monkeypatch.setattr(HostEnroller, "refresh_enrollment", lambda _, earlier: earlier)
    monkeypatch.setattr(setup_host, "_attach_stdin_to_terminal", lambda: False)
    monkeypatch.setattr(local, "START_WAIT_SECONDS", 0.0)
    monkeypatch.setattr(applied_services, "START_WAIT_SECONDS", 0.0)
    machine = Machine(root, capsys)
    assert sorted(machine.take_calls()) == ["app", "db", "nas:old-secret", "site"]
    return machine


def test_list_needs_no_server(machine: Machine, host: Host) -> None:
    host.server.away = True
    services = machine.list_services()
    assert list(services) == ["site", "db", "app", "other", "nas"]
    assert (services["db"]["owner"], services["app"]["owner"]) == (str(os.getuid()), machine.root.owner())
    output = machine.run("service list db")
    assert all(text in output for text in ("www", "db/keystore.jks", "record db", "last check"))
    assert "nas" not in output


@pytest.mark.parametrize(
    ("arguments", "plan", "old", "new", "calls"),
    [
        ("db --reload-command='record x'", "record db -> record x", "record db", "record x", ["x"]),
        ("site --reload-command='record x'", "record site -> record x", "record site", "record x", ["x"]),
        ("site --name=web", "site -> web", "service: site", "service: web", []),
        ("db --keystore-password-file={root}/password", "* keystore", "word: old-", "word: new-", ["db"]),
        ("db --folder={root}/db/tls", "move is not verified", "/db ", "/db/tls ", ["db"]),
        ("db --reload-command=none", "record db -> none", "        post_cmd_run: record db\n", "", []),
    ],
)
def test_change_touches_one_setting_and_one_service(machine: Machine, arguments, plan, old, new, calls) -> None:
    before = machine.config
    assert plan in machine.run(f"service update {arguments} --yes")
    assert (machine.config, machine.take_calls()) == (before.replace(old, new), calls)
    machine.run("setup --undo --yes")
    assert machine.config == before


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
@pytest.mark.parametrize(
    ("command", "key_file"),
    [
        ("service update app", "app/privkey.pem"),
        ("service update site", "certificates/www.key"),
        ("setup --server=https://acme.test --target=container --container=app", "app/privkey.pem"),
    ],
)
def test_undo_takes_the_key_back_from_a_new_owner(machine: Machine, command: str, key_file: str) -> None:
    key = machine.root / key_file
    os.chown(key, 4711, 4711)
    before = read_file_permissions(key)
    machine.run(f"{command} --owner=4712:4712 --yes")
    assert key.stat().st_uid == 4712
    machine.run("setup --undo --yes")
    assert read_file_permissions(key) == before


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_plan_says_who_can_read_the_key(machine: Machine) -> None:
    machine.run("service update app --owner=daemon:daemon --yes")
    output = machine.run("service update app --owner=none --yes")
    assert all(text in output for text in ("with the owner daemon:", "--owner=root", "group daemon loses"))
    (machine.root / "app/privkey.pem").chmod(0o640)
    assert "none -> daemon:daemon" in machine.run("service update app --folder={root}/moved --dry-run --yes")


def test_undo_names_the_change_and_verifies_the_service(machine: Machine) -> None:
    machine.run("service update db --keystore-password-file={root}/password --yes")
    (machine.root / "bin/record").write_text("#!/bin/sh\nexit 1\n")
    output = machine.run("setup --undo --yes", 3)
    assert "undoes the change of db, which was:\n  * keystore-password" in output
    assert "start the service" in output


def test_java_service_needs_a_readable_key_and_a_unit_that_has_not_failed(machine: Machine) -> None:
    systemctl = machine.root / "bin/systemctl"
    systemctl.write_text("#!/bin/sh\necho LoadState=loaded; echo User=4711; echo ActiveState=failed\n")
    systemctl.chmod(0o755)
    output = machine.run("service update db --reload-command='systemctl try-restart shop' --yes", 3)
    assert "`sudo systemctl start shop`" in output
    assert "pass --owner=4711" in machine.run("service update db --owner=4712 --yes", 1)
    assert "Warning: shop runs as 4711" in machine.run("service update db --owner=root --dry-run --yes")


def test_undo_needs_no_server(machine: Machine, host: Host) -> None:
    before = machine.config
    machine.run("service update db --keystore-password-file={root}/password --yes")
    machine.take_calls()
    host.server.away = True
    machine.run("setup --undo --yes")
    assert (machine.config, machine.take_calls()) == (before, ["db"])


def test_failed_change_names_the_renamed_service_and_offers_the_undo(machine: Machine) -> None:
    before = machine.config
    output = machine.run("service update db --name=sql --reload-command=false --yes", 3)
    assert "settings of sql" in output
    assert "Configure the service" not in output
    assert "setup --undo" in output
    machine.run("setup --undo --yes")
    assert machine.config == before


def test_undo_warns_before_it_restores_a_keystore_password(machine: Machine) -> None:
    machine.run("service update db --name=sql --yes")
    assert "previous password" not in machine.run("setup --undo --dry-run")
    machine.run("service update sql --keystore-password-file={root}/password --yes")
    assert "keystore of sql gets its previous password" in machine.run("setup --undo --dry-run")


def test_undo_of_a_change_that_was_edited_afterwards_is_refused(machine: Machine, tmp_path: Path) -> None:
    before = machine.config
    machine.run("service update db --reload-command='record x' --yes")
    changed = machine.config
    config_file = AgentInstallation(tmp_path).config
    config_file.write_text(changed.replace("record x", "record y"))
    machine.run("setup --undo --yes", 1)
    assert "keeps all its services" in machine.run("setup --undo --all --dry-run")
    config_file.write_text(changed)
    machine.run("setup --undo --yes")
    assert machine.config == before


def test_undo_keeps_the_retry_of_another_service(machine: Machine) -> None:
    machine.install("--target=container --container=typo --folder={root}/first --check=none", 3)
    machine.run("service update db --name=sql --yes")
    machine.run("setup --undo --yes")
    machine.run("setup --retry --dry-run")
    machine.run("service update typo --folder={root}/second --yes", 3)
    machine.run("setup --undo --yes", 3)
    assert "service update NAME" in machine.run("setup --retry --yes", 1)


def test_refusals_and_dry_runs_change_nothing(machine: Machine) -> None:
    before = machine.config
    for command, exit_code, message in [
        ("update dv --yes", 1, "choose one of site, db"),
        ("update db --address=a --yes", 2, "does not apply to db"),
        ("update db --owner= --yes", 2, "'none' to clear"),
        ("update db --certificate=missing --yes", 1, "one of www, other"),
        ("update db --folder={root}/app --yes", 1, "files of the service app"),
        ("update db --reload-command=default --yes", 1, "has no default"),
        ("update site --certificate=other --yes", 1, "named after its certificate"),
        ("update db --name=app --yes", 1, "choose another --name"),
        ("update db --name=nas --yes", 1, "choose another --name"),
        ("update nas --name=new --yes", 1, "can't rename"),
        ("update db --owner=none", 1, "add --yes"),
        ("update db --owner=none --dry-run", 0, "-> none"),
        ("remove site@www --dry-run", 0, "no longer run: record site"),
        ("remove db", 1, "add --yes"),
        ("remove nas --dry-run", 0, "Nothing was changed"),
    ]:
        assert message in machine.run(f"service {command}", exit_code)
    assert (machine.config, machine.take_calls()) == (before, [])


def test_enter_keeps_each_answer(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    before = machine.config
    monkeypatch.setattr("sys.stdin", Mock(isatty=lambda: True))
    monkeypatch.setattr("builtins.input", lambda _: "")
    monkeypatch.setattr("acme_manager.common.cli.prompts.getpass", lambda _: "")
    for name in machine.list_services():
        exit_code = 3 if name == "nas" else 0  # nothing can verify that destination
        assert "will serve the certificate" in machine.run(f"service update {name}", exit_code)
    assert (machine.config, machine.take_calls()) == (before, [])


def test_warning_has_the_command_that_corrects_an_old_hook(machine: Machine) -> None:
    def find_commands() -> list[str]:
        warnings = load_agent_config(AgentInstallation(machine.root).config, {}).warnings
        return re.findall("`sudo acme-manager-client (.+?)`", " ".join(map(str, warnings)))

    [command] = find_commands()
    assert command in machine.run("service list")
    machine.run(command)
    assert "State.Running" in machine.list_services()["app"]["reload_command"]
    assert (find_commands(), machine.take_calls()) == ([], [])


def test_service_moves_between_certificates_with_all_its_settings(machine: Machine) -> None:
    export = yaml.safe_load(machine.config)["certificate"][0]["exports"][0]
    assert "www -> other" in machine.run("service update db --certificate=other.example.com --yes")
    assert yaml.safe_load(machine.config)["certificate"][1]["exports"] == [export]
    assert (machine.root / "db/privkey.pem").read_text() == (machine.root / "certificates/other.key").read_text()
    assert machine.take_calls() == ["db"]

    assert "add --replace" in machine.install("--target=files --folder={root}/db", 1)
    assert "service remove other" in machine.install("--target=files --folder={root}/db --replace")
    assert export in yaml.safe_load(machine.config)["certificate"][0]["exports"]


def test_second_install_command_keeps_the_answers(machine: Machine) -> None:
    before = machine.config
    machine.install("--target=files --folder={root}/db")
    assert machine.config == before
    machine.install("--target=container --container=app --folder={root}/moved")
    assert machine.list_services()["app"]["files"][0] == f"{machine.root}/moved/privkey.pem"
    assert ("State.Running" in machine.config, f"{machine.root}/app" in machine.config) == (True, False)


def test_retry_replaces_its_service_and_respects_later_commands(machine: Machine) -> None:
    machine.install("--target=container --container=typo --folder={root}/first --check=none", 3)
    machine.run("setup --retry --yes --folder={root}/second", 3)
    machine.run("service update typo --yes --folder={root}/third", 3)
    machine.run("setup --retry --yes --container=shop")
    [_, _, export] = yaml.safe_load(machine.config)["certificate"][0]["exports"]
    assert export.pop("post_cmd_run").endswith("restart shop'")
    assert export == {"folder": f"{machine.root}/third", "service": "shop"}

    machine.install("--target=container --container=typo --folder={root}/first --check=none", 3)
    machine.run("service remove typo --yes")
    assert "no unfinished setup" in machine.run("setup --retry --yes", 1)


def test_destination_is_saved_only_after_a_delivery(machine: Machine) -> None:
    before = machine.config
    variables = machine.root / "variables"
    variables.write_text("API_TOKEN=new-secret\nZONE=wrong")
    assert "a -> wrong" in machine.run(f"service update nas --variables={variables} --yes", 1)
    assert machine.config == before
    variables.write_text("API_TOKEN=new-secret")
    machine.run(f"service update nas --variables={variables} --yes", 3)  # nothing can verify this program
    assert machine.take_calls() == ["nas:new-secret"]
    [destination] = yaml.safe_load(machine.config)["destinations"]
    assert (destination["timeout"], destination["env"]["ZONE"]) == (77, "a")

    login = Path(destination["env"]["API_TOKEN"].removeprefix("file:"))
    assert "`acme-manager host remove nas`" in machine.run("service remove nas --yes")
    assert not login.exists()
    assert "undoes the removal of nas" in machine.run("setup --undo --yes")
    assert (login.read_text(), login.stat().st_mode & 0o007) == ("new-secret\n", 0)


def test_each_removal_leaves_the_other_services_and_the_files(machine: Machine, host: Host) -> None:
    before = machine.config
    for name, remaining in [
        ("site", "db app other nas"),
        ("db", "app other nas"),
        ("nas", "app other"),
        ("app", "www other"),
        ("www", "other"),
        ("other", ""),
    ]:
        assert "problems" not in machine.run(f"service remove {name} --yes")
        assert list(machine.list_services()) == remaining.split()
    assert (machine.take_calls(), list(host.server.stored)) == ([], ["www", "other"])
    assert not host.server.reports[-1].get("certificates")
    assert all((machine.root / file).exists() for file in ("db/privkey.pem", "certificates/www.key"))
    assert host.server.released == {"www", "other"}
    host.server.released.clear()
    machine.run("setup --undo --all --yes")
    assert machine.config == before
    assert "problems" not in machine.run("service update db --yes")


def test_removal_ends_the_access_that_its_undo_needs(machine: Machine, host: Host) -> None:
    before = machine.config
    machine.run("service remove site --yes")
    machine.run("service remove other --dry-run")
    assert not host.server.released
    machine.run("setup --undo --yes")
    assert "can no longer download other" in machine.run("service remove other --yes")
    assert host.server.released == {"other"}
    assert "Run a new install command" in machine.run("setup --undo --yes", 1)
    host.server.released.clear()
    machine.run("setup --undo --yes")
    assert machine.config == before


def test_agent_forgets_the_entries_of_an_undone_first_setup(machine: Machine) -> None:
    places = AgentInstallation(machine.root)
    common = places.load_config(pull_only=True).common
    config = machine.config
    places.config.unlink()
    with record_agent_files(places, places.config, was_enabled=True):
        places.config.write_text(config)
    assert trio.run(open_state_file, common).entries.keys() == {"www", "other"}
    machine.run("setup --undo --yes")
    assert not trio.run(open_state_file, common).entries


def test_undo_reports_a_removed_entry_on_a_host_without_systemd(machine: Machine, host: Host) -> None:
    places = AgentInstallation(machine.root)
    config = machine.config
    places.config.write_text(config.replace("  - install: other\n", ""))
    with record_agent_files(places, places.config, was_enabled=True):
        places.config.write_text(config)
    host.server.reports.clear()
    machine.run("setup --undo --yes")
    assert "www.example.com" in str(host.server.reports[-1])
    assert "other.example.com" not in str(host.server.reports[-1])


def test_undo_ends_the_access_unless_another_entry_has_the_certificate(machine: Machine, host: Host) -> None:
    places = AgentInstallation(machine.root)
    places.config.write_text(machine.config.replace("  - install: other\n", ""))
    for identity in ("other", "alice/other"):
        with record_agent_files(places, places.config, was_enabled=True):
            places.config.write_text(
                machine.config.replace("certificate:\n", f"certificate:\n  - install: {identity}\n")
            )
    assert "keeps its access to alice/other" in machine.run("setup --undo --yes")
    assert not host.server.released
    assert "can no longer download other" in machine.run("setup --undo --yes")
    assert host.server.released == {"other"}


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (ServerRejectedRequest("not found", 404), "not found"),
        (ServerRejectedRequest("other hosts may use it", 409), "other hosts may use it"),
        (None, "with --client.pull-only, the agent installs"),
    ],
)
def test_removal_names_the_command_if_the_access_stays(machine: Machine, host: Host, error, reason: str) -> None:
    host.server.release_error = error
    if error is None:
        write(machine.root, {"etc/default/acme-manager-client": f"{FLAGS_VARIABLE}=--client.pull-only\n"})
    output = machine.run("service remove other --yes")
    assert (reason in output, "`acme-manager token update t`" in output, host.server.released) == (True, True, set())


@pytest.mark.parametrize(
    ("service", "setting"),
    [
        ("db", "keystore = {root}/db/keystore.jks"),
        ("app", "volumes: [{root}/app:/certs:ro]"),
        ("other", "key = {root}/certificates/other.key"),
        ("other", "key = {root}/linked.key"),
    ],
)
def test_removal_needs_force_while_a_service_reads_the_files(machine: Machine, service: str, setting: str) -> None:
    before = machine.config
    (machine.root / "linked.key").symlink_to(machine.root / "certificates/other.key")
    setting = setting.format(root=machine.root)
    write(machine.root, {"etc/shop/shop.conf": f"# {setting}\n{setting}\n"})
    output = machine.run(f"service remove {service} --yes", 1)
    assert (re.findall(r"shop.conf:(\d+): shop reads", output), machine.config) == (["2"], before)
    machine.run("service remove site --yes")  # the certificate stays for its exports
    assert "shop.conf:2" in machine.run(f"service remove {service} --yes --force")
    assert service not in machine.list_services()


@pytest.mark.parametrize("is_valid", [True, False])
def test_undo_of_an_install_command_is_refused_while_a_service_reads_the_files(machine: Machine, is_valid) -> None:
    machine.install("--target=files --folder={root}/new")
    settings = "etc/shop/shop.conf"
    write(machine.root, {settings: f"key = {machine.root}/new/privkey.pem\nca = {machine.root}/app/fullchain.pem"})
    if not is_valid:
        AgentInstallation(machine.root).config.write_text(machine.config.replace("timeout: 77", "timeout: never"))
    assert re.findall(r"shop.conf:(\d+)", machine.run("setup --undo --yes", 1)) == ["1"]
    write(machine.root, {settings: f"key = {machine.root}/app/privkey.pem"})
    machine.run("setup --undo --yes")
    assert f"{machine.root}/new" not in machine.config


@pytest.mark.parametrize(
    ("inspection", "owner"),
    [("0:1000:50", "1000"), ("0:", ""), ("0:root", ""), ("0:node", ""), ("self:4711", str(os.geteuid() or ""))],
)
def test_container_user_is_proposed_as_the_host_sees_it(monkeypatch, capsys, inspection, owner) -> None:
    monkeypatch.setattr(local_owners, "run_host_command", lambda _: inspection)
    assert local_owners.find_container_user("docker", "app") == owner
    assert ("is unknown" in capsys.readouterr().out) == (inspection == "0:node")
