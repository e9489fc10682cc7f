"""Runs the example services of docs/reference/agent-configuration.md, with the packaged systemd unit.

It boots the files of this machine, below a layer in memory for everything that is written, and has no network.
"""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from scripts.packages.system import DebianContainer
from scripts.support.markdown_pages import blocks
from tests.integration.agent.booted_machine import ROOT, UNIT, booted_machine, wait_for_shell_condition
from tests.integration.agent.machine_server import OWNER, open_machine_server
from tests.integration.agent.trimmed_etc import TRIM_ETC_SCRIPT
from tests.support.mutual_tls import SERVER_ISSUER

pytestmark = pytest.mark.starts_first

PAGE = (ROOT / "docs/reference/agent-configuration.md").read_text(encoding="utf-8")
NOT_STARTED = ("Apache",)  # the headings of services that this test does not run
CONFIG = "".join(
    block.text
    for block in blocks("docs/reference/agent-configuration.md")
    if block.language == "yaml" and block.heading not in NOT_STARTED
)
FILES = re.findall(r"(?ms)^`(/\S+)`[^\n]*:\n\n```\n(.*?)^```", PAGE)

PROGRAMS = ("systemd-nspawn", "nginx", "haproxy", "pg_createcluster", "mariadbd", "redis-server")

# Where services show a certificate, in the words of `openssl s_client`.
SERVICE_ENDPOINTS = (
    ("www", "127.0.0.1:443"),
    ("www", "[::1]:443"),
    ("app", "127.0.0.1:8443"),
    ("app", "[::1]:8443"),
    ("postgres", "127.0.0.1:5432 -starttls postgres"),
    ("mariadb", "127.0.0.1:3306 -starttls mysql"),
    ("redis", "127.0.0.1:6380"),
)

# One more certificate, whose command inspects its environment and leaves a process running.
OWN = """
  - name: own
    domain: own.example.com
    issuer: letsencrypt
    post_cmd_run: sh -c 'echo "$HOME" >/root/home; sleep 1000 & echo $! >/root/left'
"""

# What made commands work in the unit of earlier releases, which had lists to add to.
DROP_IN = """[Service]
CapabilityBoundingSet=CAP_SETGID CAP_SETUID
ReadWritePaths=/etc/nginx
RestrictAddressFamilies=AF_NETLINK
SystemCallFilter=@resources
"""

# Fresh data for the services.
PREPARE = f"""
{TRIM_ETC_SCRIPT}
for folder in /var/lib/postgresql /var/lib/mysql /var/lib/redis /etc/postgresql; do
    owner=$(stat --format=%U:%G $folder)
    mount -t tmpfs -o mode=755 tmpfs $folder
    chown $owner $folder
done
pg_createcluster $(ls /usr/lib/postgresql | tail -1) main
mariadb-install-db --user=mysql --auth-root-authentication-method=socket --skip-test-db
ln -s {sys.prefix}/bin/acme-manager-client /usr/bin/
"""
START = "systemctl start nginx haproxy postgresql mariadb redis-server"
# Wait until a service serves the newly installed certificate, and print its serial number.
PROBE_SCRIPT = """
for _ in $(seq 150); do
    shown=$(openssl s_client -servername {name}.example.com -connect {where} </dev/null 2>/dev/null |
        openssl x509 -noout -serial) || true
    installed=$(openssl x509 -noout -serial -in /var/lib/acme-manager-client/certificates/{name}.crt)
    if [ "$shown" = "$installed" ] && [ "$shown" != "{before}" ]; then echo "$shown"; exit; fi
    sleep 0.5
done
echo "{name} at {where}: $shown instead of $installed"; journalctl --unit=acme-manager-client; exit 1
"""


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[DebianContainer]:
    with booted_machine(tmp_path, *PROGRAMS) as system:
        yield system


def write(system: DebianContainer, path: str, text: str) -> None:
    """Append to a file."""
    system.run(f"mkdir -p $(dirname {path}); printf %s {shlex.quote(text)} | tee -a {path}")


def served_certificates(system: DebianContainer, before: Mapping[tuple[str, str], str]) -> dict[tuple[str, str], str]:
    return {
        (name, where): system.run(
            PROBE_SCRIPT.format(name=name, where=where, before=before.get((name, where), "")).strip()
        )
        for name, where in SERVICE_ENDPOINTS
    }


def test_each_service_shows_its_renewed_certificate(machine: DebianContainer, tmp_path: Path) -> None:
    machine.run(PREPARE)
    with open_machine_server(machine, tmp_path, sections={}) as server:
        token = server.post("/token", username=OWNER, scope=["create", "read", "update", "delete"])["token"]
        check_services(machine, f"{server.node.url}/api/v1", token)


def check_services(machine: DebianContainer, url: str, token: str) -> None:
    write(machine, "/etc/acme-manager/token", token)
    machine.run("chmod 600 /etc/acme-manager/token")
    write(machine, "/etc/acme-manager/client-config.yml", (CONFIG + OWN).replace("letsencrypt", SERVER_ISSUER))
    write(machine, "/etc/default/acme-manager-client", f"ACME_MANAGER_URL={url}")
    write(machine, "/etc/systemd/system/acme-manager-client.service", UNIT.read_text())
    write(machine, "/etc/systemd/system/acme-manager-client.service.d/mine.conf", DROP_IN)
    machine.run("systemctl daemon-reload; systemctl start acme-manager-client")
    wait_for_shell_condition(machine, "[ -s /root/left ]")
    machine.expect("cat /root/home", "/root\n")
    left = machine.run("cat /root/left")

    for path, lines in FILES:
        write(machine, path, lines)
    machine.run(START)
    machine.run(
        "rm -r /etc/systemd/system/*.d/mine.conf; systemctl daemon-reload; systemctl restart acme-manager-client"
    )
    machine.run(f"kill {left}")
    before = served_certificates(machine, {})
    # All commands have succeeded, and the agent's own checks.
    wait_for_shell_condition(
        machine, "curl -s http://127.0.0.1:8990/metrics | grep 'client_last_run_timestamp_seconds [1-9]'"
    )

    asking = f"curl -sSf -H 'Authorization: Bearer {token}' {url}"
    renew = asking + """/certificate/renew -d '{"name":"%s"}'"""
    for name in {name for name, _ in SERVICE_ENDPOINTS}:
        machine.run(renew % name)
    served_certificates(machine, before)

    # HAProxy is not reloaded: the agent detects this and suggests the command.
    machine.run("sed -i 's/systemctl reload haproxy/sleep 0/' /etc/acme-manager/client-config.yml")
    machine.run(renew % "app")
    reports = f"{asking}/certificate/reports?name=app"
    wait_for_shell_condition(machine, f"{reports} | grep 'haproxy serves an outdated certificate'")
    [remedy] = set(re.findall(r"To fix this: ([^\";]+)", machine.run(reports)))
    assert remedy == "systemctl reload haproxy"
    home = asking.removesuffix("/api/v1") + "/ui/"
    wait_for_shell_condition(machine, f"{home} | grep 'haproxy serves an outdated certificate'")
    machine.run(remedy)
    wait_for_shell_condition(machine, f"! {reports} | grep 'serves an outdated'")

    # It can do that by itself.
    machine.run("sed -i 's/cmd_enabled: true/&\\n  reload: true/' /etc/acme-manager/client-config.yml")
    machine.run(renew % "app")
    wait_for_shell_condition(machine, "journalctl --unit=acme-manager-client | grep 'service reloaded'")
    wait_for_shell_condition(machine, f"! {reports} | grep 'serves an outdated'")
