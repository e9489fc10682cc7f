"""Pastes the lines that the install command prints for a generated site into Debian's configuration, as printed."""

from __future__ import annotations

import re
from pathlib import Path

import attrs
import pytest
from cryptography import x509

from tests.integration.agent.web_host import TLS
from tests.integration.health.server import Server, open_server, retry
from tests.integration.install.certificates import create_install_command, issue_new_certificate, read_roots
from tests.integration.install.host import ROOTS_FILE, Host, build_stop_script, open_host
from tests.integration.site import case
from tests.support.mounts import MOUNTS
from tests.support.namespace_hosts import why_no_hosts
from tests.support.program import find_program
from tests.support.self_signed import write_certificate
from tests.support.source_tree import THIS_CHECKOUT

pytestmark = [
    pytest.mark.skipif(bool(why_no_hosts()), reason="the web servers need ports 80 and 443 of an isolated network"),
    MOUNTS,
]

NAME = "printed.example.test"
OLD_FILE = "/etc/ssl/old.pem"
OLD_CHAIN_LINE = f"SSLCertificateChainFile {OLD_FILE}\n"
INCOMPLETE_EXIT_CODE = 3


@attrs.frozen(kw_only=True)
class GeneratedSite:
    """`template` is appended to `file`, with `old_lines` or the printed lines in place of LINES."""

    file: str
    template: str
    old_lines: str
    start_command: str
    pid_file: str
    protocol: str = "http/1.1"  # that the site negotiates


SITES = {
    "nginx": GeneratedSite(
        file="/etc/nginx/sites-available/default",
        template=f"server {{\nlisten 443 ssl;\nserver_name {NAME};\nLINES\n}}\n",
        old_lines=f"ssl_certificate {OLD_FILE};\nssl_certificate_key {OLD_FILE};",
        start_command="nginx",
        pid_file="/run/nginx.pid",
    ),
    "apache2": GeneratedSite(
        file="/etc/apache2/sites-available/000-default.conf",
        template=f"<VirtualHost *:443>\nServerName {NAME}\nSSLEngine on\nLINES\n{OLD_CHAIN_LINE}</VirtualHost>\n",
        old_lines=f"SSLCertificateFile {OLD_FILE}\nSSLCertificateKeyFile {OLD_FILE}",
        start_command="a2enmod -q ssl; apachectl start",
        pid_file="/run/apache2/apache2.pid",
    ),
    "haproxy": GeneratedSite(
        file="/etc/haproxy/haproxy.cfg",
        template="frontend web\n  bind :443 ssl LINES alpn http/1.0\n",
        old_lines=f"crt {OLD_FILE}",
        start_command="mkdir -p /run/haproxy; haproxy -D -f /etc/haproxy/haproxy.cfg -p /run/haproxy.pid",
        pid_file="/run/haproxy.pid",
        protocol="http/1.0",  # shows that the option after the pasted text still applies
    ),
    "caddy": GeneratedSite(
        file="/etc/caddy/Caddyfile",
        template=f"{NAME} {{\nLINES\n}}\n",
        old_lines=f"tls {OLD_FILE} {OLD_FILE}",
        start_command="HOME=/var/lib/caddy caddy start --config /etc/caddy/Caddyfile --pidfile /run/caddy.pid",
        pid_file="/run/caddy.pid",
    ),
}


async def run(host: Host, script: str, expected_exit_code: int = 0) -> str:
    exit_code, output = await host.run(script)
    assert exit_code == expected_exit_code, output
    return output


async def follow_printed_steps(server: Server, host: Host, site: GeneratedSite) -> None:
    file = Path(site.file)
    template = f"# Ansible managed\n{host.locate(file).read_text()}\n{site.template}"
    start = f"{site.start_command}; until [ -s {site.pid_file} ]; do sleep 0.05; done"
    stop = build_stop_script(site.pid_file)
    host.write_file(file, template.replace("LINES", site.old_lines))
    await run(host, start)

    output = await run(host, await create_install_command(server, "printed"), INCOMPLETE_EXIT_CODE)
    [printed_lines] = re.findall(r"(?s)To configure .*?:\n(    .*?)\nThen reload", output)
    if "Remove SSLCertificateChainFile" in output:
        template = template.replace(OLD_CHAIN_LINE, "")
    host.write_file(file, template.replace("LINES", printed_lines))
    await run(host, f"{stop}; {start}")

    client = f"openssl s_client -connect 127.0.0.1:443 -servername {NAME} -showcerts -alpn {site.protocol}"
    handshake = await retry(lambda: run(host, client))
    [chain_file] = re.findall(r"/\S+\.pem", printed_lines)
    installed = await run(host, f"cat {chain_file}")
    assert x509.load_pem_x509_certificates(handshake.encode()) == x509.load_pem_x509_certificates(installed.encode())
    assert f"ALPN protocol: {site.protocol}" in handshake
    await run(host, "acme-manager-client --client.once")
    await run(host, stop)


async def test_printed_lines_serve_the_certificate_with_its_own_chain(tmp_path: Path) -> None:
    for program in SITES:
        find_program(program)
    async with open_server(tmp_path, sections=TLS) as server, open_host(tmp_path, THIS_CHECKOUT) as host:
        host.write_file(ROOTS_FILE, await read_roots(server))
        write_certificate(host.locate(Path(OLD_FILE)), "ECDSA", [NAME])
        await issue_new_certificate(server, "printed", [NAME], exists=False)
        for program, site in SITES.items():
            with case(program):
                await run(host, "rm -rf /etc/acme-manager /var/lib/acme-manager-client; mkdir /etc/acme-manager")
                await run(host, f"hostname {program}")
                await follow_printed_steps(server, host, site)
