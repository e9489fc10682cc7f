"""The relay under a real systemd: behind Debian's Apache, on port 80, and through the package's scripts."""

from __future__ import annotations

import shlex
import sys

import pytest

from acme_manager.agent.relay.settings import SETTINGS_FILE
from acme_manager.agent.setup.challenges.relay_service import RELAY_SERVICE
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH, PROBE_TOKEN
from tests.integration.agent.booted_machine import (
    ROOT,
    SHOW_CHECKOUT_SCRIPT,
    UNIT,
    booted_machine,
    wait_for_shell_condition,
)
from tests.integration.agent.machine_server import open_machine_server

pytestmark = pytest.mark.starts_first

PREPARE = f"""
ln -s {sys.prefix}/bin/acme-manager-client /usr/bin/
cp {UNIT.parent}/acme-manager-client* /usr/lib/systemd/system/
{SHOW_CHECKOUT_SCRIPT}
echo "127.0.0.1 localhost $(hostname)" >/etc/hosts
mkdir -p /usr/lib/acme-manager-client
for script in set-up compile; do ln -sf /bin/true /usr/lib/acme-manager-client/$script; done
for script in postinst prerm postrm; do
    sed -E 's/@(UNIT|PACKAGE)@/acme-manager-client/g' {ROOT}/config/packages/debian/program/DEBIAN/$script >/$script
    sed -i '1a export DPKG_MAINTSCRIPT_PACKAGE=acme-manager-client' /$script
done
systemctl daemon-reload
"""
ENABLE_RELAY = """
import subprocess
from pathlib import Path
from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.challenges.relay_service import *
from acme_manager.agent.setup.challenges.route_check import find_unrouted_names
from acme_manager.agent.setup.challenges.routes import find_http_web_server, plan_routes
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.transaction.apply import Interruption, TrustStore, WebServerTransaction

places = AgentInstallation(Path("/"))
address = places.read_server_address()
host = HostEnroller(places=places, url=address.url, tls=AgentFlags(tls_pinned_key=address.pinned_key))
names = ["mail.example.test"]

assert find_http_web_server() is None
for socket in (RelaySocket.PUBLIC, RelaySocket.PUBLIC, RelaySocket.LOOPBACK):
    enable_relay(host, socket)
    assert not (failures := find_unrouted_names(names)), failures
disable_relay(places, RelaySocket.PUBLIC)

subprocess.run(["systemctl", "start", "apache2"], check=True)
assert "uses port 80" in explain_unavailable_relay(places, RelaySocket.PUBLIC, host.tls)
server = find_http_web_server()
change = plan_routes(server, add=names)
WebServerTransaction(server=server, change=change, trust=TrustStore(()), interruption=Interruption()).run()
assert not (failures := find_unrouted_names(names, change)), failures
"""
IS_RELAYED = f"curl -sm 30 127.0.0.1:402{ACME_CHALLENGE_PATH}{PROBE_TOKEN} | grep -q 'challenge id'"
HAS_NO_PORT = """[ -z "$(ss -Hltn 'sport = 402 or sport = 80')" ]"""


def test_relay_is_unprivileged_follows_the_agent_and_listens_only_when_enabled(tmp_path):
    with booted_machine(tmp_path, "apache2") as machine:
        machine.run(PREPARE)
        machine.run(f"sh /postinst configure 0.4.0; systemctl start {RELAY_SERVICE}-public.socket; {HAS_NO_PORT}")
        with open_machine_server(machine, tmp_path) as server:
            machine.run(f"{server.create_install_command()} -s -- --yes --web-server=none")
            machine.run(f"{sys.executable} -c {shlex.quote(ENABLE_RELAY)} || ! journalctl -u {RELAY_SERVICE}")

            process = f"/proc/$(systemctl show --value -p MainPID {RELAY_SERVICE})"
            status = machine.run(f"{IS_RELAYED}; cat {process}/status; [ ! -e {process}/root/etc/acme-manager/token ]")
            assert "Uid:\t0\t" not in status
            assert "CapBnd:\t0000000000000000" in status

            machine.run(f"systemctl stop apache2 {UNIT.name}; sed -i s/:8989/:1/ {SETTINGS_FILE}; ! {IS_RELAYED}")
            machine.run(f"systemctl start {UNIT.name}")
            wait_for_shell_condition(machine, IS_RELAYED)
        machine.run(f"sh /prerm upgrade; ! {HAS_NO_PORT}")
        machine.run(f"sh /prerm remove; sh /postrm remove; {HAS_NO_PORT}")
        machine.run(f"sh /postinst configure 0.4.0; ! {HAS_NO_PORT}")
        machine.run(f"sh /prerm remove; sh /postrm purge; {HAS_NO_PORT}; ! ls -d /var/lib/*-relay")
