"""One install command sets up a host with any web server, and one command reverts the setup.

The host is a container with this machine's programs and files, as in test_services.py.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.packages.system import DebianContainer
from tests.integration.agent.booted_machine import UNIT, booted_machine
from tests.integration.agent.machine_server import DOMAIN, open_machine_server

PREPARE = f"""
mkdir -p /srv/deb/DEBIAN /srv/deb/usr/bin /srv/deb/usr/lib/systemd/system
ln -s {sys.prefix}/bin/acme-manager-client /srv/deb/usr/bin/
cp {UNIT} /srv/deb/usr/lib/systemd/system/
printf '%s: 1\n' Version Maintainer Description >/srv/deb/DEBIAN/control
printf '%s\n' 'Package: acme-manager-client' 'Architecture: all' >>/srv/deb/DEBIAN/control
dpkg-deb --build /srv/deb /srv/agent.deb
dpkg --install /srv/agent.deb
systemctl daemon-reload
printf '\\nfrontend web\\n\\tbind *:80\\n' >>/etc/haproxy/haproxy.cfg
cp -a /etc /srv/etc
mkdir -p /etc/acme-manager/set-ups
touch /etc/acme-manager/set-ups/installed # as web/hosts/install.sh does
"""


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[DebianContainer]:
    with booted_machine(tmp_path, "systemd-nspawn", "nginx", "apachectl", "haproxy", "caddy") as system:
        yield system


@pytest.mark.parametrize(
    ("name", "service", "file"),
    [
        ("apache", "apache2", "apache2/sites-enabled/000-default.conf"),
        ("nginx", "nginx", "nginx/sites-enabled/default"),
        ("haproxy", "haproxy", "haproxy/haproxy.cfg"),
        ("caddy", "caddy", "caddy/Caddyfile"),
    ],
)
def test_undo_restores_the_web_server_and_the_agent(
    machine: DebianContainer, tmp_path: Path, name: str, service: str, file: str
) -> None:
    machine.run(f"{PREPARE}systemctl start {service}")
    with open_machine_server(machine, tmp_path) as server:
        machine.run(f"{server.create_install_command()} -s -- --yes --web-server={name}")
        handshake = f"openssl s_client -connect 127.0.0.1:443 -servername {DOMAIN} </dev/null 2>&1"
        machine.expect(handshake, f"CN = {DOMAIN}")
        machine.run(f"systemctl is-active acme-manager-client; echo '# mine' >>/etc/{file}")
        machine.expect("acme-manager-client setup --undo --yes", "The agent is stopped")
        machine.expect("systemctl is-active acme-manager-client || true", "inactive")
        machine.run("test ! -e /usr/bin/acme-manager-client")
    machine.expect(f"tail -1 /etc/{file}", "# mine")
    machine.run(f"sed -i --follow-symlinks '$d' /etc/{file}; rmdir /etc/acme-manager")
    machine.run("diff -r --no-dereference /srv/etc /etc")
