"""Sets up a server and four hosts with the commands and files of the manual.

The test supplies only what the pages leave to the reader: names, secrets, the issuer, and the sites of nginx.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any

import yaml

from scripts.support.markdown_pages import ROOT, blocks
from tests.integration.machines import Machine
from tests.support.manual import steps
from tests.support.program import WAIT_TIMEOUT_SECONDS

_MUTUAL_TLS = "docs/certificates/mutual-tls.md"
_SHARED_CERTIFICATE = "docs/deployment/install.md"
_PRIVATE_CA = "docs/certificates/private-ca.md"
_AGENT = "docs/deployment/agent.md"
_ACME_SERVER = "docs/deployment/acme-server.md"
_ACME_CLIENTS = "docs/deployment/acme-clients.md"

SITES = {"www": "www.example.com", "api": "api.internal", "store": "store.example.test"}
"""The name that nginx serves on each host."""
DNS_NAMES = {"server": "acme-manager.example.com acme.example.com", "worker": "", **SITES}
CERTIFICATE_DIR = "/var/lib/acme-manager-client/certificates"
ACME_DIRECTORY = "https://acme.example.com:8443/acme/directory"
_URL = "https://acme-manager.example.com:8989"
_ISSUER = "private-server"


class Installation:
    """The server, and one host for each way to get a certificate.

    - `www` has nginx, and the agent from the install command.
    - `api` has nginx, which requires client certificates and checks CRLs, and a manually configured agent.
    - `worker` has the client certificate, from a manually configured agent.
    - `store` has nginx with certbot, and an agent that only maintains trust files.
    """

    def __init__(self, machines: Mapping[str, Machine]) -> None:
        self.server = machines["server"]
        self.hosts = {name: machine for name, machine in machines.items() if machine is not self.server}
        self._api_key = ""
        self._pin = ""

    def set_up(self) -> None:
        """Do everything that a person does."""
        self._set_up_server()
        self._set_up_install_command()
        self._set_up_mutual_tls()
        self._set_up_certbot()

    def get(self, path: str) -> Any:
        """Read from the API as an administrator. Raises Failed."""
        curl = f"curl -fsSk --max-time {WAIT_TIMEOUT_SECONDS} -H 'X-API-Key: {self._api_key}'"
        return json.loads(self.server.run(f"{curl} {_URL}/api/v1{path}"))

    def _set_up_server(self) -> None:
        output = self.server.run_on_terminal(_read_command(_MUTUAL_TLS, "acme-manager-server init"))
        self._api_key = _extract(r"shown only now:\s+(\S+)", output)
        self._pin = _extract(r"(sha256//\S+)", output)
        with self.server.file("/etc/acme-manager/config.yml").open("a") as config:
            config.write(f"{_read_block(_ACME_SERVER, 'acme_server:')}  issuer: {_ISSUER}\n")
        self.server.run("systemctl restart acme-manager")
        self.server.wait_for(f"curl -fsSk {_URL}/api/v1/issuers/{_ISSUER}/root.crt")
        login = _read_command(_MUTUAL_TLS, "acme-manager login")
        self.server.run(f"URL={_URL} API_KEY={self._api_key} PIN={self._pin}\n{login}")
        self.server.run("acme-manager get-started --dismiss backup")  # the machine has no second disk

    def _set_up_install_command(self) -> None:
        host = self.hosts["www"]
        _start_nginx(host, "listen 80;")
        self.server.run(f"{_read_command(_SHARED_CERTIFICATE, 'certificate request')} --issuer {_ISSUER}")
        output = self.server.run(_read_command(_SHARED_CERTIFICATE, "host add"))
        host.run_on_terminal(_extract("(curl .*)", output).replace("| sudo ", "| "))

    def _set_up_mutual_tls(self) -> None:
        self.server.run(_read_block(_MUTUAL_TLS, "-o api.token"))
        self._start_agent("worker", yaml.safe_load(_read_block(_MUTUAL_TLS, "trust: [private-server]")))

        api = self.hosts["api"]
        api.run(_read_block(_MUTUAL_TLS, "cat > api.yml"))
        config = yaml.safe_load(_read_block(_MUTUAL_TLS, "trust: [private-client]"))
        config["certificate"] = yaml.safe_load(api.run("cat api.yml"))["certificate"]
        _start_nginx(api, "listen 80;")
        self._start_agent("api", config)
        files = f"{CERTIFICATE_DIR}/{_ISSUER}/{SITES['api']}"
        api.wait_for(f"test -e {files}.crt")
        tls = f"listen 443 ssl;\nssl_certificate {files}.crt;\nssl_certificate_key {files}.key;\n"
        _start_nginx(api, tls + _read_block(_MUTUAL_TLS, "ssl_verify_client on"))

    def _set_up_certbot(self) -> None:
        host = self.hosts["store"]
        create_token = _extract("`(acme-manager token create NAME .*?)`", (ROOT / _MUTUAL_TLS).read_text("utf-8"))
        self.server.run(f"{create_token.replace('NAME', 'storefront/trust')} >store.token")
        self._start_agent("store", {"common": {"trust": [_ISSUER]}})
        host.run(_read_block(_PRIVATE_CA, "update-ca-certificates"))
        host.wait_for(f"curl -fsS {ACME_DIRECTORY}")

        output = self.server.run(f"{_read_command(_ACME_SERVER, 'acme-client add')} --issuer {_ISSUER}")
        placeholders = {
            "DIRECTORY": _extract(r"Directory: +(\S+)", output),
            "KID": _extract(r"Key ID: +(\S+)", output),
            "HMAC_KEY": _extract(r"HMAC key: +(\S+)", output),
            "www.example.com": SITES["store"],
        }
        words = _read_command(_ACME_CLIENTS, "certbot --nginx").split()
        _start_nginx(host, "listen 80;")
        host.run(" ".join(placeholders.get(word, word) for word in words))

    def _start_agent(self, name: str, config: Mapping[str, Any]) -> None:
        """Follow "Configure the agent manually", and wait for the trust files."""
        host = self.hosts[name]
        token = host.file("/etc/acme-manager/token")
        token.touch(0o600)
        token.write_text(self.server.run(f"cat {name}.token"))
        variables = _read_block(_AGENT, "ACME_MANAGER_PINNED_KEY=").replace("sha256//…", self._pin)
        host.file("/etc/default/acme-manager-client").write_text(variables)
        common = yaml.safe_load(_read_block(_AGENT, "certificate_dir:"))["common"] | config["common"]
        host.file("/etc/acme-manager/client-config.yml").write_text(yaml.safe_dump({**config, "common": common}))
        host.run("systemctl enable --now acme-manager-client")
        host.wait_for(f"ls {CERTIFICATE_DIR}/*/CA.pem {CERTIFICATE_DIR}/*/CA.crl")


def _start_nginx(host: Machine, directives: str) -> None:
    site = f"server {{\nserver_name {SITES[host.name]};\n{directives}\nlocation / {{ return 200; }}\n}}\n"
    host.file("/etc/nginx/conf.d/site.conf").write_text(site)
    host.run("systemctl reload-or-restart nginx")


def _read_block(page: str, text: str) -> str:
    """Return the first code block of a page that contains a text."""
    for block in blocks(page):
        if text in block.text:
            return block.text
    raise AssertionError(f"{page} has no code block with '{text}'")


def _read_command(page: str, text: str) -> str:
    """Return the first command of a page that contains a text, on one line."""
    for block in blocks(page):
        for step in steps(block):
            for command in step.command.replace("\\\n", "").splitlines():
                if text in command:
                    return command
    raise AssertionError(f"{page} has no command with '{text}'")


def _extract(pattern: str, output: str) -> str:
    match = re.search(pattern, output)
    assert match, output
    return match[1]
