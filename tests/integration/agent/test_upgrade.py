"""A host installs and upgrades the agent with apt, from a server that requires client certificates.

The host is a container with this machine's programs and its own network, as in test_services.py.
"""

from __future__ import annotations

import re
import ssl
import sys
from contextlib import contextmanager
from html import unescape

from tests.integration.agent.booted_machine import UNIT, booted_machine, wait_for_shell_condition
from tests.integration.agent.machine_server import DOMAIN, open_machine_server

CURL = "curl -fsS --cert /etc/acme-manager/client.crt --key /etc/acme-manager/client.key"
PREPARE = f"""
mkdir -p /srv/packages /etc/acme-manager
cd /srv
new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30'
$new -subj /CN=root -keyout root.key -out root.pem -addext keyUsage=keyCertSign
leaf="$new -CA root.pem -CAkey root.key -addext basicConstraints=CA:FALSE"
$leaf -subj /CN=server -keyout server.key -out server.pem -addext subjectAltName=DNS:localhost,IP:127.0.0.1
$leaf -subj /CN=host -keyout /etc/acme-manager/client.key -out /etc/acme-manager/client.crt
cp root.pem /usr/local/share/ca-certificates/root.crt
cat root.pem >>/etc/ssl/certs/ca-certificates.crt
ln -s /srv/root.pem /etc/ssl/certs/$(openssl x509 -noout -hash -in root.pem).0
cat /etc/acme-manager/client.crt /etc/acme-manager/client.key >client.pem
mkdir -p deb/DEBIAN deb/usr/bin deb/usr/lib/systemd/system
ln -s {sys.prefix}/bin/acme-manager-client deb/usr/bin/
cp {UNIT} deb/usr/lib/systemd/system/
"""
OFFER = """
printf '%s\\n' 'Package: acme-manager-client' 'Version: {0}' 'Architecture: all' 'Maintainer: m' 'Description: d' \\
  >/srv/deb/DEBIAN/control
dpkg-deb --build /srv/deb /srv/packages/acme-manager-client_{0}_$(dpkg --print-architecture).deb
"""


@contextmanager
def open_server_with_client_authentication(machine, folder):
    machine.run(f"{PREPARE}{OFFER.format('1.9.0')}")
    client_tls = ssl.create_default_context(cafile=folder / "root.pem")
    client_tls.load_cert_chain(folder / "client.pem")
    flags = (
        f"--server.agent-packages={folder}/packages",
        f"--server.tls-cert-file={folder}/server.pem",
        f"--server.tls-key-file={folder}/server.key",
        f"--server.tls-client-ca-file={folder}/root.pem",
    )
    with open_machine_server(machine, folder, client_tls=client_tls, sections={}, flags=flags) as server:
        yield server


def read_upgrade_command_from_page(server):
    with server.node.open_sync_client(server.client_tls) as client:
        page = client.get("/ui/hosts").raise_for_status().text
    return unescape(re.search("<pre[^>]*>(curl .*)</pre>", page)[1]).replace("sudo ", "")


def test_agent_is_installed_and_upgraded_with_a_client_certificate(tmp_path):
    with (
        booted_machine(tmp_path, "systemd-nspawn", "nginx", "apt-get") as machine,
        open_server_with_client_authentication(machine, tmp_path) as server,
    ):
        machine.run("systemctl start nginx")

        def installed_version():
            return machine.run("dpkg-query --show --showformat='${Version}' acme-manager-client")

        install = server.create_install_command()
        assert install.startswith(CURL)
        assert f"{DOMAIN} is installed" in machine.run(f"{install} -s -- --yes --web-server=nginx")
        wait_for_shell_condition(machine, "systemctl is-active acme-manager-client && acme-manager-client status")
        assert "is up to date" in machine.run("acme-manager-client upgrade")

        machine.run(OFFER.format("1.10.0"))
        assert "would be upgraded" in machine.run("acme-manager-client upgrade --dry-run")
        assert installed_version() == "1.9.0"
        assert "upgraded from 1.9.0 to 1.10.0" in machine.run("acme-manager-client upgrade")
        assert installed_version() == "1.10.0"

        machine.run(OFFER.format("1.10.0+3.gabc123"))
        machine.run(read_upgrade_command_from_page(server))
        assert installed_version() == "1.10.0+3.gabc123"
        machine.run("acme-manager-client --client.once")
