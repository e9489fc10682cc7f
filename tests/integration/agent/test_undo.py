"""One install command sets up a host with any web server, and one command reverts the setup.

The host is a container with this machine's programs and files, as in test_services.py.
"""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.packages.system import DebianContainer
from tests.integration.agent.booted_machine import UNIT, booted_machine

NAME = "demo.example.test"  # the first certificate in development mode
PREPARE = f"""
systemd-run --quiet --property=StandardOutput=file:/srv/server {sys.prefix}/bin/acme-manager-server -dev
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
timeout 60 sh -c "until grep 'Press Ctrl-C' /srv/server; do sleep 0.1; done"
"""
# An administrator who uses the web UI.
LINE = """
import re, sys, httpx
with httpx.Client(base_url=sys.argv[1], follow_redirects=True, timeout=60) as client:
    def send(page, **fields):
        token = re.search(r'name="form_token" value="([^"]+)"', client.get(page).text)
        return client.post(page, data={"form_token": token[1], **fields}).text
    send("login", secret=sys.argv[2])
    print(re.search(r"/install/[\\w-]+", send("host-add", certificate=sys.argv[3]))[0])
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
    machine: DebianContainer, name: str, service: str, file: str
) -> None:
    machine.run(f"{PREPARE}systemctl start {service}")
    url, key = re.findall(r"(?m)^  (?:Web UI|Admin API key) +(\S+)", machine.run("cat /srv/server"))
    words = shlex.join([f"{sys.prefix}/bin/python", "-c", LINE, url, key, f"dev/dev/{NAME}"])
    line = f"curl -fsS {url.removesuffix('/ui/')}{machine.run(words).strip()}"
    machine.run(f"{line} | sh -s -- -yes -web-server={name}")
    machine.expect(f"openssl s_client -connect 127.0.0.1:443 -servername {NAME} </dev/null 2>&1", f"CN = {NAME}")
    machine.run(f"systemctl is-active acme-manager-client; echo '# mine' >>/etc/{file}")
    machine.expect("acme-manager-client setup -undo -yes", "The agent is stopped")
    machine.expect("systemctl is-active acme-manager-client || true", "inactive")
    machine.run("test ! -e /usr/bin/acme-manager-client")
    machine.expect(f"tail -1 /etc/{file}", "# mine")
    machine.run(f"sed -i --follow-symlinks '$d' /etc/{file}; rmdir /etc/acme-manager")
    machine.run("diff -r --no-dereference /srv/etc /etc")
