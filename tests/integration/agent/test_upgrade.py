"""A host installs and upgrades the agent with apt, from a server that requires client certificates.

The host is a container with this machine's programs and its own network, as in test_services.py.
"""

from __future__ import annotations

import re
import shlex
import sys

from tests.integration.agent.booted_machine import UNIT, booted_machine, wait_for_shell_condition

NAME = "demo.example.test"  # the first certificate in development mode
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
systemd-run --quiet --property=StandardOutput=file:/srv/server {sys.prefix}/bin/acme-manager-server -dev \\
  -server.agent-packages=/srv/packages -server.tls-cert-file=/srv/server.pem -server.tls-key-file=/srv/server.key \\
  -server.tls-client-ca-file=/srv/root.pem
mkdir -p deb/DEBIAN deb/usr/bin deb/usr/lib/systemd/system
ln -s {sys.prefix}/bin/acme-manager-client deb/usr/bin/
cp {UNIT} deb/usr/lib/systemd/system/
timeout 90 sh -c "until grep 'Press Ctrl-C' /srv/server; do sleep 0.1; done"
"""
OFFER = """
printf '%s\\n' 'Package: acme-manager-client' 'Version: {0}' 'Architecture: all' 'Maintainer: m' 'Description: d' \\
  >/srv/deb/DEBIAN/control
dpkg-deb --build /srv/deb /srv/packages/acme-manager-client_{0}_$(dpkg --print-architecture).deb
"""
COMMAND_FROM_PAGE = """
import html, re, ssl, sys, httpx
tls = ssl.create_default_context(cafile="/srv/root.pem")
tls.load_cert_chain("/etc/acme-manager/client.crt", "/etc/acme-manager/client.key")
with httpx.Client(base_url=sys.argv[1], follow_redirects=True, timeout=60, verify=tls) as client:
    def send(page, **fields):
        token = re.search(r'name="form_token" value="([^"]+)"', client.get(page).text)
        return client.post(page, data={"form_token": token[1], **fields}).text
    send("login", secret=sys.argv[2])
    page = send("host-add", certificate=sys.argv[3]) if sys.argv[3:] else client.get("hosts").text
    print(html.unescape(re.search("<pre[^>]*>(curl .*)</pre>", page)[1]).replace("sudo ", ""))
"""


def test_agent_is_installed_and_upgraded_with_a_client_certificate(tmp_path):
    with booted_machine(tmp_path, "systemd-nspawn", "nginx", "apt-get") as machine:
        machine.run(f"{PREPARE}{OFFER.format('1.9.0')}systemctl start nginx")
        url, key = re.findall(r"(?m)^  (?:Web UI|Admin API key) +(\S+)", machine.run("cat /srv/server"))

        def command_from_page(*certificate):
            words = [f"{sys.prefix}/bin/python", "-c", COMMAND_FROM_PAGE, url, key, *certificate]
            return machine.run(shlex.join(words)).strip()

        def installed_version():
            return machine.run("dpkg-query --show --showformat='${Version}' acme-manager-client")

        install = command_from_page(f"dev/dev/{NAME}")
        assert install.startswith(CURL)
        assert f"{NAME} is installed" in machine.run(f"{install} -s -- -yes -web-server=nginx")
        wait_for_shell_condition(machine, "systemctl is-active acme-manager-client && acme-manager-client status")
        assert "is up to date" in machine.run("acme-manager-client upgrade")

        machine.run(OFFER.format("1.10.0"))
        assert "would be upgraded" in machine.run("acme-manager-client upgrade -dry-run")
        assert installed_version() == "1.9.0"
        assert "upgraded from 1.9.0 to 1.10.0" in machine.run("acme-manager-client upgrade")
        assert installed_version() == "1.10.0"

        machine.run(OFFER.format("1.10.0+3.gabc123"))
        machine.run(command_from_page())
        assert installed_version() == "1.10.0+3.gabc123"
        machine.run("acme-manager-client -client.once")
