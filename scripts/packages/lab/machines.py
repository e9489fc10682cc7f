"""Boots fresh Debian machines in the lab: containers with systemd, sshd and a user with sudo.

To add machines to a kept lab, run this module there, with arguments of the form NAME:ADDRESS:SUITE.
"""

from __future__ import annotations

import hashlib
import shutil
import subprocess
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from scripts.packages.lab.processes import HOST_ADDRESS, make_lab_subfolder, run, start_daemon, wait_until
from scripts.packages.system import SUITES, build_boot_command

_PACKAGES = "python3,systemd,dbus,ca-certificates,curl,iproute2,openssh-server,sudo,nginx-light"
_USER = "deploy"
_NETWORK_UNIT = """\
[Service]
Type=oneshot
ExecStart=ip address add {address}/24 dev host0
ExecStart=ip link set host0 up
[Install]
WantedBy=multi-user.target
"""


class Machine(NamedTuple):
    """A container on the lab's bridge."""

    name: str
    address: str
    suite: str

    def run(self, script: str) -> str:
        """Run a shell script as root, and return its output. Raises Failed."""
        return run("ssh", self.address, "sudo sh -e", stdin=script)

    def locate_root(self) -> Path:
        """Return the machine's root directory, as the lab sees it."""
        return make_lab_subfolder(f"machines/{self.name}/root")


def prepare_base_systems() -> None:
    """Download the Debian systems that an earlier run has not left in the virtual environment. Needs the network."""
    for suite in SUITES:
        base = _locate_base_system(suite)
        if base.exists():
            continue
        incomplete = base.with_suffix(".incomplete")
        shutil.rmtree(incomplete, ignore_errors=True)
        base.parent.mkdir(exist_ok=True)
        command = ["mmdebstrap", "--quiet", "--variant=minbase", "--format=directory", f"--include={_PACKAGES}"]
        subprocess.run([*command, suite, incomplete], check=True)
        incomplete.rename(base)


def _locate_base_system(suite: str) -> Path:
    return Path(sys.prefix, "lab-debian", f"{suite}-{hashlib.sha256(_PACKAGES.encode()).hexdigest()[:8]}")


def boot_machines(machines: Sequence[Machine]) -> None:
    """Boot machines, and wait until `ssh ADDRESS` and `ssh NAME` work. Raises Failed."""
    public_key = _configure_ssh_client()
    for machine in machines:
        root = _create_root(machine, public_key)
        with Path("/etc/hosts").open("a") as hosts:
            hosts.write(f"{machine.address} {machine.name}\n")
        options = (f"--machine={machine.name}", "--network-bridge=lab0")
        start_daemon(machine.name, *build_boot_command(root, machine.name, *options))
    for machine in machines:
        wait_until(f"{machine.name} accepts SSH logins", partial(machine.run, "hostname"))


def _configure_ssh_client() -> str:
    """Make the lab's SSH client log in to the machines, and return its public key."""
    folder = make_lab_subfolder("ssh")
    key = folder / "key"
    if not key.exists():
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key)
        # ssh ignores $HOME, and must not use the settings and keys of the real root user.
        users = Path("/etc/passwd")  # the lab's copy
        users.write_text(users.read_text().replace(":/root:", f":{Path.home()}:"))
        settings = [f"User {_USER}", f"IdentityFile {key}", "StrictHostKeyChecking accept-new", "ConnectTimeout 30"]
        Path("/etc/ssh/ssh_config").write_text("\n".join([*settings, ""]))
    return key.with_suffix(".pub").read_text()


def _create_root(machine: Machine, public_key: str) -> Path:
    root = machine.locate_root()
    upper, work = (make_lab_subfolder(f"machines/{machine.name}/{part}") for part in ("upper", "work"))
    layers = f"lowerdir={_locate_base_system(machine.suite)},upperdir={upper},workdir={work}"
    run("mount", "-t", "overlay", "-o", layers, "overlay", root)
    run("chroot", root, "useradd", "--create-home", "--shell=/bin/bash", _USER)
    files = {
        "etc/hostname": f"{machine.name}\n",
        "etc/hosts": f"127.0.0.1 localhost\n127.0.1.1 {machine.name}\n",
        "etc/resolv.conf": f"nameserver {HOST_ADDRESS}\n",
        "etc/apt/sources.list": "",
        "etc/sudoers.d/lab": f"{_USER} ALL=(ALL) NOPASSWD: ALL\n",
        "etc/systemd/system/lab-network.service": _NETWORK_UNIT.format(address=machine.address),
        f"home/{_USER}/.ssh/authorized_keys": public_key,
    }
    for name, text in files.items():
        path = root / name
        path.parent.mkdir(exist_ok=True)
        path.unlink(missing_ok=True)
        path.write_text(text)
    run("chroot", root, "systemctl", "enable", "lab-network")
    return root


if __name__ == "__main__":
    boot_machines([Machine(*argument.split(":")) for argument in sys.argv[1:]])
