"""One install command sets up a host with any web server, and one command reverts the setup.

The host is a container with this machine's programs and files, as in test_services.py.
"""

from __future__ import annotations

import sys
from pathlib import Path

from scripts.packages.system import DebianContainer
from tests.integration.agent.booted_machine import UNIT, booted_machine_with_preloaded_agent
from tests.integration.agent.machine_server import DOMAIN, MachineServer, open_machine_server
from tests.integration.site import case

PREPARE = f"""
mkdir -p /srv/deb/DEBIAN /srv/deb/usr/bin /srv/deb/usr/lib/systemd/system
ln -s {sys.prefix}/bin/acme-manager-client /srv/deb/usr/bin/
cp {UNIT} /srv/deb/usr/lib/systemd/system/
printf '%s: 1\n' Version Maintainer Description >/srv/deb/DEBIAN/control
printf '%s\n' 'Package: acme-manager-client' 'Architecture: all' >>/srv/deb/DEBIAN/control
dpkg-deb --build /srv/deb /srv/agent.deb
printf '\\nfrontend web\\n\\tbind *:80\\n' >>/etc/haproxy/haproxy.cfg
cp -a /etc /srv/etc
"""
INSTALL_PACKAGE = """
dpkg --install /srv/agent.deb
systemctl daemon-reload
mkdir -p /etc/acme-manager/set-ups
touch /etc/acme-manager/set-ups/installed # as web/hosts/install.sh does
"""
WEB_SERVERS = [  # the value of --web-server, the service, and the file that setup edits
    ("apache", "apache2", "/etc/apache2/sites-enabled/000-default.conf"),
    ("nginx", "nginx", "/etc/nginx/sites-enabled/default"),
    ("haproxy", "haproxy", "/etc/haproxy/haproxy.cfg"),
    ("caddy", "caddy", "/etc/caddy/Caddyfile"),
]


def test_undo_restores_each_web_server_and_the_agent(tmp_path: Path) -> None:
    programs = ("systemd-nspawn", "nginx", "apachectl", "haproxy", "caddy")
    with (
        booted_machine_with_preloaded_agent(tmp_path, *programs) as machine,
        open_machine_server(machine, tmp_path) as server,
    ):
        machine.run(PREPARE)
        for name, service, file in WEB_SERVERS:
            with case(name):
                machine.run(f"{INSTALL_PACKAGE}systemctl start {service}")
                install_and_undo(machine, server, name, file)
                machine.run(f"systemctl stop {service}; rm -r /var/lib/acme-manager-client")


def install_and_undo(machine: DebianContainer, server: MachineServer, web_server: str, file: str) -> None:
    machine.run(f"{server.create_install_command()} -s -- --yes --web-server={web_server}")
    handshake = f"openssl s_client -connect 127.0.0.1:443 -servername {DOMAIN} </dev/null 2>&1"
    machine.expect(handshake, f"CN = {DOMAIN}")
    machine.run(f"systemctl is-active acme-manager-client; echo '# mine' >>{file}")
    machine.expect("acme-manager-client setup --undo --yes", "The agent is stopped")
    machine.expect("systemctl is-active acme-manager-client || true", "inactive")
    machine.run("test ! -e /usr/bin/acme-manager-client")
    machine.expect(f"tail -1 {file}", "# mine")
    machine.run(f"sed -i --follow-symlinks '$d' {file}; rmdir /etc/acme-manager")
    machine.run("diff -r --no-dereference /srv/etc /etc")
