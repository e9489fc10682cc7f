"""Checks the shipped units with systemd's own tools, which start nothing here."""

from __future__ import annotations

import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from acme_manager.agent.flags import AgentFlags
from acme_manager.common.cli.failure import EXIT_CONFIG_INVALID
from acme_manager.common.cli.goflags import parse_flags_or_exit, split_arguments_and_flags
from acme_manager.common.config.model import Flags
from acme_manager.common.util.systemd import SystemdNotifier
from acme_manager.server.workers import process

ROOT = Path(__file__).parents[3]
UNIT = ROOT / "config/systemd/acme-manager.service"
AGENT = ROOT / "config/systemd/acme-manager-client.service"
BACKUP = ROOT / "config/systemd/acme-manager-backup.service"

# Issues a certificate in a process where writable memory can't become executable.
_CONFINED = """
import ctypes, errno, os, sys, trio
libc = ctypes.CDLL(None, use_errno=True)
if libc.prctl(65, 1, 0, 0, 0):  # PR_SET_MDWE, PR_MDWE_REFUSE_EXEC_GAIN
    sys.exit(77 if ctypes.get_errno() == errno.EINVAL else 1)
if libc.mmap(0, 4096, 7, 0x22, -1, 0) not in (-1, None):  # all of PROT_*, MAP_PRIVATE | MAP_ANONYMOUS
    sys.exit("the confinement does not work")
from tests.unit.server.api.socket_server import open_server
async def issue():
    async with open_server() as server, server.client() as client:
        body = {"domain": "a.example", "issuer": "test", "key_type": "rsa2048"}
        answer = await client.post("/api/v1/certificate", json=body, headers=server.api.token())
        assert answer.status_code == 201, answer.text
trio.run(issue)
"""


@pytest.fixture(params=[UNIT, AGENT, BACKUP], ids=lambda file: file.stem)
def unit(tmp_path: Path, request: pytest.FixtureRequest) -> Path:
    """A copy of the unit whose program exists, because systemd checks that."""
    shipped: Path = request.param
    name = "acme-manager-client" if shipped == AGENT else "acme-manager-server"
    program = tmp_path / name
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    copy = tmp_path / shipped.name
    copy.write_text(shipped.read_text().replace(f"/usr/bin/{name}", str(program)))
    return copy


def analyze(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    """Run systemd-analyze, and drop its warnings about the units of this machine's packages."""
    result = subprocess.run(["systemd-analyze", *arguments], capture_output=True, text=True, timeout=30, check=False)
    result.stderr = re.sub(r"(?m)^(/usr)?/lib/systemd/system/.*\n", "", result.stderr)
    return result


def test_units_pass_systemd_verification(unit: Path) -> None:
    verified = analyze("verify", unit)
    assert (verified.returncode, verified.stderr) == (0, "")


def test_the_timer_is_for_the_backup(tmp_path: Path) -> None:
    timer = BACKUP.with_suffix(".timer")
    (tmp_path / timer.name).write_text(timer.read_text())
    (tmp_path / BACKUP.name).write_text("[Service]\nType=oneshot\nExecStart=/bin/true\n")
    verified = analyze("verify", tmp_path / timer.name)
    assert (verified.returncode, verified.stderr) == (0, "")


@pytest.mark.parametrize("unit", [UNIT], indirect=True)
@pytest.mark.parametrize(
    ("right", "broken"),
    [("ProtectHome=", "ProtectHom="), ("UMask=0", "UMask=all"), ("/acme-manager-", "/no-such-program-")],
)
def test_systemd_verification_detects_broken_units(unit: Path, right: str, broken: str) -> None:
    """The exit code alone does not reveal unknown keys or invalid values."""
    unit.write_text(unit.read_text().replace(right, broken))
    assert analyze("verify", unit).stderr != ""


@pytest.mark.parametrize("unit", [UNIT, BACKUP], indirect=True, ids=lambda file: file.stem)
def test_the_server_is_confined(unit: Path) -> None:
    """At most 3.0 of 10 on systemd's scale of exposure. The agent can't be: its commands would be, too."""
    judged = analyze("security", "--offline=yes", "--threshold=30", unit)
    assert judged.returncode == 0, judged.stdout
    unit.write_text(re.sub(r"(?m)^(Protect|Restrict|SystemCall|Capability).*\n", "", unit.read_text()))
    assert analyze("security", "--offline=yes", "--threshold=30", unit).returncode != 0


def test_its_command_line_is_understood_and_can_be_extended() -> None:
    program, *arguments, more = settings()["ExecStart"].split()
    assert program == "/usr/bin/acme-manager-server"
    flags = parse_flags_or_exit(Flags, program, arguments)
    assert (flags.config_path, flags.env_config_path) == (f"{settings()['WorkingDirectory']}/config.yml", ".env")
    assert not flags.ring_instance_id, "%H is the host's name from before DHCP has given it one"
    assert (more, settings()["EnvironmentFile"]) == ("$FLAGS", "-/etc/default/acme-manager")


def test_backup_interval_matches_the_timer_and_backups_stay_for_30_days() -> None:
    words = settings(BACKUP)["ExecStart"].split()
    given, others = split_arguments_and_flags(Flags, words[1:])
    flags = parse_flags_or_exit(Flags, words[0], others)
    assert given == ["backup", f"%S/{settings(BACKUP)['StateDirectory']}"]
    assert (settings(BACKUP.with_suffix(".timer"))["OnCalendar"], flags.backup_interval) == ("daily", 86400)
    assert (flags.backup_keep, flags.backup_keep_for) == (7, 30 * 86400)
    assert "ExecStartPre" not in settings(BACKUP)  # only the command can tell the backups of clusters apart


def test_systemd_lets_the_server_stop_its_own_programs_and_waits_longer_than_that_takes() -> None:
    assert settings()["KillMode"] == "mixed"
    assert int(settings()["TimeoutStopSec"].removesuffix("s")) > process.SHUTDOWN_TIMEOUT_SECONDS


@pytest.mark.parametrize("unit", [UNIT, AGENT], ids=lambda file: file.stem)
def test_configuration_errors_prevent_restart(unit: Path) -> None:
    assert settings(unit)["Type"] == "notify"  # otherwise the programs don't exit with 78
    assert settings(unit)["RestartPreventExitStatus"].split() == ["2", str(EXIT_CONFIG_INVALID)]


@pytest.mark.parametrize("unit", [UNIT, AGENT], ids=lambda file: file.stem)
def test_restarts_are_unlimited(unit: Path) -> None:
    assert settings(unit)["StartLimitIntervalSec"] == "0"
    assert int(settings(unit)["RestartSec"].removesuffix("s")) >= 5  # an immediate failure still gets the restart delay


@pytest.mark.parametrize("unit", [UNIT, AGENT], ids=lambda file: file.stem)
def test_the_signal_for_a_reload_needs_no_program_but_the_shell(unit: Path, tmp_path: Path) -> None:
    first, *_ = re.findall(r"(?m)^ExecReload=(.*)$", unit.read_text())
    shell, option, command = shlex.split(first)
    with subprocess.Popen(["/bin/sleep", "60"]) as service:
        env = {"PATH": "", "MAINPID": str(service.pid), "STATE_DIRECTORY": str(tmp_path)}
        subprocess.run([shell, option, command], env=env, timeout=30, check=True)
        assert service.wait(30) == -signal.SIGHUP


@pytest.mark.parametrize(("unit", "flags"), [(UNIT, Flags), (AGENT, AgentFlags)], ids=["server", "agent"])
def test_reload_checks_the_configuration_that_the_service_uses(
    unit: Path, flags: type[Flags] | type[AgentFlags]
) -> None:
    commands = re.findall(r"(?m)^Exec(?:Start|Reload)=(.*)$", unit.read_text().replace("\\\n", ""))
    (program, *started, more), _, (checker, *checked, same), *_ = map(str.split, commands)
    assert (program, more) == (checker, same)
    service, check = (parse_flags_or_exit(flags, program, words) for words in (started, checked))
    assert check.config_check
    assert check.config_check_lenient, "a server that runs with a value goes on with it"
    assert check.config_path == service.config_path


@pytest.mark.parametrize("error", ["", "issuer.le: the CA is away"])
def test_reload_fails_with_the_servers_error(tmp_path: Path, error: str) -> None:
    begin, _, verdict = (shlex.split(command) for command in re.findall(r"(?m)^ExecReload=(.*)$", UNIT.read_text()))
    env = {"PATH": "/usr/bin:/bin", "STATE_DIRECTORY": str(tmp_path), "NOTIFY_SOCKET": f"{tmp_path}/none"}
    server = SystemdNotifier(env)
    server.notify_running("")
    subprocess.run([*begin[:2], begin[2].partition(";")[0]], env=env, check=True)
    with subprocess.Popen(verdict, env=env, stderr=subprocess.PIPE, text=True) as waiting:
        with pytest.raises(subprocess.TimeoutExpired):
            waiting.wait(0.5)
        server.notify_reloading()
        server.notify_reloaded(error)
        _, stderr = waiting.communicate(timeout=30)
    assert (waiting.returncode, stderr.strip()) == (int(bool(error)), error)


def test_the_example_s_folders_can_be_written_to() -> None:
    folder = f"/var/lib/{settings()['StateDirectory']}/"
    common = yaml.safe_load((ROOT / "config/examples/example.yml").read_text())["common"]
    assert [common[name].startswith(folder) for name in ("rootpath_account", "rootpath_certificate")] == [True, True]


def test_the_server_needs_no_memory_that_is_writable_and_executable() -> None:
    assert settings()["MemoryDenyWriteExecute"] == "yes"
    run = subprocess.run(
        [sys.executable, "-c", _CONFINED], cwd=ROOT, capture_output=True, text=True, timeout=60, check=False
    )
    if run.returncode == 77:
        pytest.skip("this kernel can't deny it to a process (PR_SET_MDWE, Linux 6.3)")
    assert run.returncode == 0, run.stderr


def settings(unit: Path = UNIT) -> dict[str, str]:
    """The last value of every key."""
    text = unit.read_text().replace("\\\n", "")
    return dict(re.findall(r"(?m)^(\w+)=(.*)$", text))
