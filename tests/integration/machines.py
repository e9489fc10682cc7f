"""Machines with systemd on a private network, with the product installed as its packages do."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path

import attrs
import pytest

from scripts.packages.system import DebianContainer
from tests.integration.agent.booted_machine import (
    ROOT,
    SHOW_CHECKOUT_SCRIPT,
    booted_machine,
    booted_machine_with_preloaded_agent,
)
from tests.integration.agent.trimmed_etc import TRIM_ETC_SCRIPT
from tests.support.namespace_hosts import open_hosts, why_no_hosts
from tests.support.network_location import Place
from tests.support.program import WAIT_TIMEOUT_SECONDS, new_folder

SETTLE_TIMEOUT_SECONDS = 3 * WAIT_TIMEOUT_SECONDS  # some workers of the server run once a minute
_INSTALL_SCRIPT = f"""
ln -sf {sys.prefix}/bin/acme-manager* /usr/bin/
cp {ROOT}/config/systemd/*.service {ROOT}/config/systemd/*.socket /etc/systemd/system/
{SHOW_CHECKOUT_SCRIPT}
cp {ROOT}/config/packages/files/*/etc/default/* /etc/default/
systemd-sysusers {ROOT}/config/packages/files/acme-manager-server/usr/lib/sysusers.d/acme-manager.conf
install -d -m 2750 -g acme-manager /etc/acme-manager
"""


@attrs.define(eq=False)
class Machine:
    """A container with its own host name, address and files."""

    name: str
    address: str
    _container: DebianContainer
    _variables: dict[str, str] = attrs.field(factory=lambda: {"HOME": "/root"})

    def run(self, script: str) -> str:
        """Run a script as root in /srv, and return its output. Raises Failed."""
        return self._container.run(f"cd /srv; export {_format_assignments(self._variables)}\n{script}")

    def run_on_terminal(self, command: str, answer: str = "") -> str:
        """Run a command on a terminal, and give the same answer to all questions. Raises Failed."""
        script = f"script --quiet --return --command {shlex.quote(command)} /dev/null"
        return self.run(f"yes '{answer}' | head | PATH=/usr/bin:$PATH {script}")  # a preloaded agent has no terminal

    def wait_for(self, command: str) -> None:
        """Repeat a command until the command succeeds. Raises Failed, with the machine's journal."""
        loop = shlex.quote(f"until ({command}) >last-attempt 2>&1; do sleep 1; done")
        self.run(f"timeout {SETTLE_TIMEOUT_SECONDS} sh -c {loop} || {{ cat last-attempt; journalctl -n 30; exit 1; }}")

    def set_environment(self, variables: Mapping[str, str]) -> None:
        """Set variables for all scripts and services that start from now on."""
        self.run(f"systemctl set-environment {_format_assignments(variables)}")
        self._variables.update(variables)

    def file(self, path: str | Path) -> Path:
        """Return the path through which the test reaches a file of this machine."""
        return Path(f"/proc/{self._container.leader}/root{path}")

    def find_processes(self, program: str) -> Iterator[int]:
        """Yield the IDs, as the test sees them, of this machine's processes that run a program."""
        pending = [self._container.leader]
        while pending:
            pid = pending.pop()
            with suppress(FileNotFoundError, ProcessLookupError):
                if Path(f"/proc/{pid}/comm").read_text().strip() == program:
                    yield pid
                for thread in Path(f"/proc/{pid}/task").iterdir():
                    with suppress(FileNotFoundError, ProcessLookupError):
                        pending += map(int, (thread / "children").read_text().split())


def _format_assignments(variables: Mapping[str, str]) -> str:
    return shlex.join(f"{name}={value}" for name, value in variables.items())


@asynccontextmanager
async def open_machines(
    folder: Path, dns_names: Mapping[str, str], programs: Sequence[str] = ()
) -> AsyncIterator[dict[str, Machine]]:
    """Boot one machine for each host name in `dns_names`, whose values are further names separated by spaces.

    See `booted_machine` for `programs`.
    """
    if reason := why_no_hosts():
        pytest.skip(reason)
    async with open_hosts(folder, list(dns_names)) as network:
        addresses = "".join(f"{host.address} {host.name} {dns_names[host.name]}\n" for host in network.hosts)
        with ExitStack() as stack:
            yield {
                host.name: stack.enter_context(boot_machine(folder, host, addresses, programs=programs))
                for host in network.hosts
            }


@contextmanager
def boot_machine(
    folder: Path,
    place: Place,
    hosts_lines: str = "",
    *,
    programs: Sequence[str] = (),
    preloads_agent: bool = False,
    saves_cpu_time: bool = True,
) -> Iterator[Machine]:
    """Boot a machine in the network namespace of a place. `hosts_lines` go into /etc/hosts.

    `preloads_agent` saves the imports of the agent's commands, which then can't get another clock or release.
    With `saves_cpu_time`, the machine lacks the public roots, and has a cheap key exchange.
    """
    options = [
        f"--machine={place.name}-{os.getpid()}",
        f"--network-namespace-path=/proc/{os.getpid()}/fd/{place.namespace}",
    ]
    boot = booted_machine_with_preloaded_agent if preloads_agent else booted_machine
    with boot(new_folder(folder, place.name), "systemd-nspawn", *programs, nspawn_options=options) as container:
        machine = Machine(place.name, place.address, container)
        machine.run(f"hostname {place.name}; systemctl stop '*.timer'")
        machine.run(f"rm -f /etc/hosts; echo '{hosts_lines}127.0.0.1 localhost' >/etc/hosts")
        machine.run(_INSTALL_SCRIPT)
        if saves_cpu_time:
            machine.run(TRIM_ETC_SCRIPT)
        yield machine
