"""Creates the lab: namespaces and cgroups in which container engines can't change or leave this machine.

The lab's network has no route to the outside, and its system folders are overlays. All processes, mounts and networks
of the lab disappear when its first process is killed.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from scripts.packages.lab.processes import HOST_ADDRESS, wait_until
from scripts.packages.system import Failed

_INIT_SCRIPT = Path(__file__).with_name("init.sh")
_CGROUP_ROOT = Path("/sys/fs/cgroup")
_NAMESPACE_OPTIONS = ("--net", "--mount", "--uts", "--ipc", "--cgroup", "--pid")
_CPU_SHARES = 4096  # the weight of four processes, because probes and leases time out if the lab gets too little CPU
_STOP_TIMEOUT_SECONDS = 60.0


@contextmanager
def open_lab(folder: Path) -> Iterator[Path]:
    """Start a lab that keeps its files in `folder`. Yield a script that runs its arguments in the lab."""
    if os.geteuid() != 0:
        raise Failed("only root can create the lab's namespaces")
    if (_CGROUP_ROOT / "cgroup.controllers").exists():
        raise Failed("the lab needs cgroup v1: boot with systemd.unified_cgroup_hierarchy=0")
    (folder / "logs").mkdir()
    with _create_cgroups(folder.name) as cgroups:
        join_cgroups = "".join(f"echo $$ >{shlex.quote(str(cgroup / 'cgroup.procs'))}\n" for cgroup in cgroups)
        with _run_init_process(folder, join_cgroups) as init_pid:
            command = ["nsenter", f"--target={init_pid}", *_NAMESPACE_OPTIONS, f"--wdns={Path.cwd()}"]
            command += ["env", "--ignore-environment", *_list_variables(folder)]
            script = folder / "enter"
            script.write_text(f'#!/bin/sh -e\n{join_cgroups}exec {shlex.join(command)} "$@"\n')
            script.chmod(0o700)
            yield script


def _list_variables(folder: Path) -> Sequence[str]:
    """Return the lab's whole environment. No setting of the user must point a client to a real engine or cluster."""
    return [
        f"PATH={os.environ['PATH']}",
        f"HOME={folder / 'home'}",
        f"KUBECONFIG={folder / 'kubernetes/super-admin.conf'}",
        f"LAB_FOLDER={folder}",
        "LANG=C.UTF-8",
    ]


@contextmanager
def _create_cgroups(name: str) -> Iterator[Sequence[Path]]:
    """Create a child of each of this process's cgroups, so that their limits also apply to the lab."""
    cgroups = []
    try:
        for line in Path("/proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            parent = _CGROUP_ROOT / (controllers.removeprefix("name=") or "unified") / path.lstrip("/")
            cgroup = parent / name
            cgroup.mkdir()
            cgroups.append(cgroup)
            if controllers == "cpuset":  # a new cpuset has no CPUs and no memory
                for setting in ("cpuset.cpus", "cpuset.mems"):
                    (cgroup / setting).write_text((parent / setting).read_text())
            if "cpu" in controllers.split(","):
                (cgroup / "cpu.shares").write_text(str(_CPU_SHARES))
        yield cgroups
    finally:
        wait_until("the lab's cgroups are removed", lambda: all(map(_remove_cgroup, cgroups)), _STOP_TIMEOUT_SECONDS)


def _remove_cgroup(cgroup: Path) -> bool:
    for folder, _, _ in os.walk(cgroup, topdown=False):
        with suppress(OSError):  # a process in it is still exiting
            Path(folder).rmdir()
    return not cgroup.exists()


@contextmanager
def _run_init_process(folder: Path, join_cgroups: str) -> Iterator[int]:
    """Start the lab's first process, and yield its ID. The process also dies if this program is killed."""
    command = ["sh", "-ec", f'{join_cgroups}exec "$@"', "sh", "setpriv", "--pdeathsig=KILL"]
    command += ["unshare", *_NAMESPACE_OPTIONS, "--fork", "--kill-child", "--mount-proc"]
    command += ["bash", _INIT_SCRIPT, folder, HOST_ADDRESS]
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=sys.stderr, start_new_session=True)
    try:
        wait_until("the lab has started", lambda: (folder / "started").exists() or process.poll() is not None)
        if process.poll() is not None:
            raise Failed(f"the lab did not start: {_INIT_SCRIPT.name} exited with code {process.returncode}")
        yield int(Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text())
    finally:
        process.kill()
        process.wait(_STOP_TIMEOUT_SECONDS)
