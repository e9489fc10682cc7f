"""Boots a Debian root directory under its own systemd, to check the installation of a release."""

from __future__ import annotations

import os
import shlex
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

SUITES = ("bookworm", "trixie")  # Debian 12 and 13
_BOOT_TIMEOUT_SECONDS = 180.0  # booting normally takes 1 second
_SHUTDOWN_TIMEOUT_SECONDS = 60.0
_CGROUP_ROOT = Path("/sys/fs/cgroup")
# Kernel arguments for hosts with cgroup v1.
_CGROUP_V1_ARGUMENTS = ("systemd.unified_cgroup_hierarchy=0", "SYSTEMD_CGROUP_ENABLE_LEGACY_FORCE=1")
# Two concurrent systemd instances would otherwise share their cgroups, and could not stop the processes in them.
# The first hierarchy exists with cgroup v2, and the other two with cgroup v1.
_ISOLATE_CGROUP_SCRIPT = """
for hierarchy in /sys/fs/cgroup /sys/fs/cgroup/unified /sys/fs/cgroup/systemd; do
    [ ! -e $hierarchy/cgroup.procs ] || { mkdir "$hierarchy/$0"; echo $$ >"$hierarchy/$0/cgroup.procs"; }
done
exec "$@"
"""


class Failed(Exception):
    """A check of the installed release failed."""


class DebianContainer:
    """A running Debian container without a network."""

    def __init__(self, root: Path, leader: int) -> None:
        self.root = root
        self.leader = leader
        self.typed: list[str] = []
        self.nsenter_command = [
            "nsenter",
            f"--target={leader}",
            "--mount",
            "--uts",
            "--ipc",
            "--net",
            "--pid",
            "--root",
            "--wd",
        ]

    def run(self, script: str, *, fails: bool = False) -> str:
        """Run a shell script in the container and return its output.

        Raises Failed if the script fails, or if it succeeds although `fails` is set.
        """
        environ = {
            "PATH": "/usr/sbin:/usr/bin:/sbin:/bin",
            "SHELL": "/bin/bash",
            "DEBIAN_FRONTEND": "noninteractive",
            "LC_ALL": "C.UTF-8",
        }
        process = subprocess.run(
            [*self.nsenter_command, "/bin/sh", "-ec", script],
            env=environ,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=600,
            check=False,
        )
        if (process.returncode != 0) != fails:
            raise Failed(f"exit code {process.returncode}: {script.strip()}\n{process.stdout}")
        return process.stdout

    def type(self, command: str, *answers: str) -> str:
        """Run a command on a terminal in the release directory, and answer its prompts."""
        self.typed.append(command)
        quoted_answers = shlex.join(f"{answer}\n" for answer in answers)
        script = (
            f"cd /srv/release; printf %s {quoted_answers} | script --quiet --return --command {shlex.quote(command)} "
            "/dev/null"
        )
        return self.run(script).replace("\r\n", "\n")

    def expect(self, script: str, *wanted: str, fails: bool = False) -> None:
        """Run a script, and raise Failed unless its output contains every expected text."""
        output = self.run(script, fails=fails)
        if missing := [text for text in wanted if text not in output]:
            raise Failed(f"{missing} is not in the output of: {script.strip()}\n{output}")


def build_boot_command(root: Path, cgroup: str, *more: str, via: Sequence[str] = ()) -> list[str]:
    """Return the command that boots a Debian root directory in a new cgroup. See `boot_container`."""
    command = [*via, "systemd-nspawn", "--quiet", f"--directory={root}", "--register=no", "--keep-unit"]
    command += ["--private-network", "--boot", "--console=pipe", *more]
    if not (_CGROUP_ROOT / "cgroup.controllers").exists():
        command += _CGROUP_V1_ARGUMENTS
    return ["sh", "-ec", _ISOLATE_CGROUP_SCRIPT, cgroup, *command]


@contextmanager
def boot_container(root: Path, *more: str, via: Sequence[str] = ()) -> Iterator[DebianContainer]:
    """Boot a Debian root directory, and shut the container down after the block.

    `more` holds options of systemd-nspawn, then kernel arguments. The command `via` must exec its arguments.
    """
    group = f"booted-{os.getpid()}-{root.parent.name}"
    command = build_boot_command(root, group, *more, via=via)
    with (root.parent / "console").open("wb") as console:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=console, stderr=console)
    try:
        system = DebianContainer(root, _wait_for_init_pid(process))
        system.run("until systemctl is-system-running --wait | grep -E 'running|degraded'; do sleep 0.2; done")
        yield system
        # Like `systemctl poweroff`, which would first start logind. A later start of a service can't cancel the job.
        system.run("systemctl start --no-block --job-mode=replace-irreversibly poweroff.target")
        process.wait(_BOOT_TIMEOUT_SECONDS)
    finally:
        _stop_container(process)
        _remove_cgroup(group)


def _remove_cgroup(name: str) -> None:
    """Remove a cgroup with its children, from the hierarchy of cgroup v2 or from each hierarchy of cgroup v1."""
    for cgroup in (_CGROUP_ROOT / name, *_CGROUP_ROOT.glob(f"*/{name}")):
        for folder, _, _ in os.walk(cgroup, topdown=False):
            Path(folder).rmdir()


def _stop_container(process: subprocess.Popen[bytes]) -> None:
    """Stop systemd-nspawn. Its first SIGTERM requests a shutdown, which systemd ignores early in the boot."""
    process.terminate()
    try:
        process.wait(_SHUTDOWN_TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired:
        process.terminate()  # the second SIGTERM kills the container
        process.wait(_SHUTDOWN_TIMEOUT_SECONDS)


def _wait_for_init_pid(process: subprocess.Popen[bytes]) -> int:
    """Wait until the container's systemd runs, and return its process ID."""
    children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
    deadline = time.monotonic() + _BOOT_TIMEOUT_SECONDS
    while time.monotonic() < deadline and process.poll() is None:
        for child_pid in children.read_text().split():
            with suppress(FileNotFoundError, ProcessLookupError):  # the children that prepare the container exit
                if Path(f"/proc/{child_pid}/comm").read_text() == "systemd\n":
                    return int(child_pid)
        time.sleep(0.1)
    raise Failed("systemd-nspawn doesn't boot; see `systemd-nspawn --boot`")
