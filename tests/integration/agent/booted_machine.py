"""Boots this machine's file system in a container with systemd."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from scripts.packages.system import DebianContainer, boot_container
from tests.support import closing_check
from tests.support.namespace_hosts import why_no_hosts
from tests.support.preloaded_script import preloaded
from tests.support.program import find_program
from tests.support.python_roots import list_trust_store_mounts

ROOT = Path(__file__).parents[3]
UNIT = ROOT / "config/systemd/acme-manager-client.service"
_CHECKOUT_FOLDERS = sorted({str(ROOT), sys.prefix, sys.base_prefix} - {"/usr"})  # may be on other disks
# These units hide /home, /root and /tmp, where the checkout or its Python may be.
SHOW_CHECKOUT_SCRIPT = f"""
for unit in acme-manager acme-manager-backup acme-manager-client-relay; do
    mkdir -p /etc/systemd/system/$unit.service.d
    cat >/etc/systemd/system/$unit.service.d/checkout.conf <<END
[Service]
ProtectHome=tmpfs
BindReadOnlyPaths={" ".join(_CHECKOUT_FOLDERS)}
END
done
"""
# Each command of the agent reads all of /etc, most of which belongs to the programs of other tests.
_UNUSED_SETTINGS = "/etc/X11 /etc/alternatives/*.gz /etc/fonts /etc/init.d/* /etc/rc?.d/* /etc/ssh /etc/xrdp"
_SETTINGS_BY_PROGRAM = {
    "freeradius": "/etc/freeradius",
    "java": "/etc/java-* /etc/alternatives/j* /etc/alternatives/keytool",
    "mariadbd": "/etc/mysql",
    "pg_createcluster": "/etc/postgresql*",
    "redis-server": "/etc/redis",
}
_AGENT_PROGRAM = Path(sys.executable).with_name("acme-manager-client")
_AGENT_IMPORTS = """
import cryptography.hazmat.backends.openssl, httpcore
from acme_manager.agent.cli import main, service_main, setup_host, sync
from acme_manager.agent.cli import subcommands
"""


class _CheckedContainer(DebianContainer):
    """A container whose commands for the agent involve the closing check. Scripts search `first_path` first."""

    def __init__(self, container: DebianContainer, first_path: Path | None = None) -> None:
        super().__init__(container.root, container.leader)
        self._path_assignment = f"PATH={first_path}:$PATH\n" if first_path else ""

    def run(self, script: str, *, fails: bool = False) -> str:
        closing_check.before_command(script)
        return super().run(self._path_assignment + script, fails=fails)


@contextmanager
def booted_machine(tmp_path: Path, *programs: str, nspawn_options: Sequence[str] = ()) -> Iterator[DebianContainer]:
    """Boot the files of this machine, unless it lacks programs: then the test is skipped.

    The container has the settings of a program in `_SETTINGS_BY_PROGRAM` only if `programs` names that program.
    """
    for program in programs:
        find_program(program)
    if reason := why_no_hosts():
        pytest.skip(reason)
    root = tmp_path / "root"
    root.mkdir()
    mounted = ("unshare", "--mount", "sh", "-ec", 'mount --bind / "$0"; exec "$@"', str(root))
    options = [
        "--system-call-filter=fanotify_init fanotify_mark",
        "--volatile=overlay",
        "--tmpfs=/var/lib/apt/lists",  # or each call of apt spends seconds on indexing the packages of the mirrors
        # A recursive bind would repeat all mounts below `root`, which slows down the start of each sandboxed service.
        f"--bind={tmp_path}:/srv:norbind",
        *(f"--bind-ro={folder}" for folder in _CHECKOUT_FOLDERS),
        *(f"--bind-ro={source}:{target}" for source, target in list_trust_store_mounts(tmp_path)),
        *nspawn_options,
    ]
    with boot_container(
        root, *options, "systemd.unit=basic.target", via=("setpriv", "--pdeathsig=KILL", *mounted)
    ) as system:
        other_settings = [paths for program, paths in _SETTINGS_BY_PROGRAM.items() if program not in programs]
        system.run(f"rm -rf {_UNUSED_SETTINGS} {' '.join(other_settings)}")
        yield _CheckedContainer(system)


@contextmanager
def booted_machine_with_preloaded_agent(
    tmp_path: Path, *programs: str, nspawn_options: Sequence[str] = ()
) -> Iterator[DebianContainer]:
    """Like `booted_machine`, but the test's scripts fork the agent's commands from a preloaded process.

    These commands have no terminal. Services still start the real program.
    """
    options = [f"--bind={tmp_path}:{tmp_path}:norbind", *nspawn_options]
    with booted_machine(tmp_path, *programs, nspawn_options=options) as machine:
        # As an orphan in the container, the preloaded process exits with the container.
        via = (*machine.nsenter_command, "env", "-C", str(ROOT), "setsid", "--fork")
        with preloaded(tmp_path, _AGENT_PROGRAM, _AGENT_IMPORTS, via=via) as stand_in:
            yield _CheckedContainer(machine, first_path=stand_in.parent)


def wait_for_shell_condition(system: DebianContainer, condition: str) -> None:
    system.run(f"for _ in $(seq 300); do if {condition}; then exit; fi; sleep 1; done; journalctl; exit 1")
