"""Finds out what clients get, and who renews those certificates. Uses no code of the product."""

from __future__ import annotations

import re
import socket
import ssl
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, suppress
from http.client import HTTPException
from pathlib import Path
from typing import Any

import attrs
import trio
import yaml
from cryptography import x509

from tests.integration.commands.sites import HTTP_PORT, HTTPS_PORT, SITES, Site, SiteFiles
from tests.integration.health.server import Server
from tests.integration.install.host import Host
from tests.integration.install.observer import Answer, request_page
from tests.support import closing_check
from tests.support.key_exchange import use_fast_key_exchange
from tests.support.program import LOOPBACK, WAIT_TIMEOUT_SECONDS

AGENT_CONFIG = Path("/etc/acme-manager/client-config.yml")
_AGENT_TOKEN = Path("/etc/acme-manager/token")
_KEY_TYPES = ("ECDSA", "RSA")


@attrs.frozen
class Visit:
    """A request by a client that accepts only one key type. Without a key type, the client uses no TLS."""

    site: Site
    name: str
    port: int
    key_type: str = ""

    def __str__(self) -> str:
        return f"the {self.key_type or 'HTTP'} client of {self.name}:{self.port}"


Answers = Mapping[Visit, Answer]


class Observer:
    """Visits the sites, and reads certbot's renewal files, the agent's configuration and the server's API."""

    def __init__(self, server: Server, host: Host, files: SiteFiles, roots: str) -> None:
        self._server = server
        self._host = host
        self._files = files
        self._contexts = {}
        for key_type in _KEY_TYPES:
            context = use_fast_key_exchange(ssl.create_default_context(cadata=roots))
            context.check_hostname = False  # the default site answers for a name without a site
            context.maximum_version = ssl.TLSVersion.TLSv1_2  # whose cipher suites select the key type
            context.set_ciphers(f"ECDHE+a{key_type}")
            self._contexts[key_type] = context

    async def visit_sites(self) -> Answers:
        """Return the answers of the visits that succeed."""
        answers = await trio.to_thread.run_sync(lambda: {visit: self._fetch(visit) for visit in self._list_visits()})
        return {visit: answer for visit, answer in answers.items() if answer.response}

    def find_outages(self, answers: Answers) -> Iterator[str]:
        """Yield each name that has lost its page, or the valid certificate that the site had at the start."""
        for site in SITES.values():
            for name in site.names:
                for port in (HTTP_PORT, HTTPS_PORT) if site.certbot_key_type else (HTTP_PORT,):
                    received = [answer for visit, answer in answers.items() if (visit.name, visit.port) == (name, port)]
                    expected = {f"200 {site.name}", f"301 https://{name}/"}
                    if not received or any(answer.response not in expected for answer in received):
                        yield f"{name}:{port} answers with {list(map(str, received))}"
                    elif port == HTTPS_PORT and not all(answer.is_trusted for answer in received):
                        yield f"{name}:{port} has a certificate for other names"

    async def find_unrenewed(self, answers: Answers) -> set[str]:
        """Return a description of each served certificate that neither certbot nor the agent renews."""
        renewed = set(await self.list_installed_certificates())
        for serial, site in self._files.certbot_sites.items():
            if not re.search(r"(?mi)^autorenew *= *false", self._host.locate(site.renewal_file).read_text()):
                renewed.add(serial)
        return {
            f"nothing renews {self._describe(answer.serial)}, which port {visit.port} serves"
            for visit, answer in answers.items()
            if answer.serial and answer.serial not in renewed
        }

    async def find_false_alerts(self, answers: Answers) -> list[str]:
        """Return the server's complaints, except those about a certificate that one of its sites does not serve."""
        excused = []
        for serial, certificate in (await self.list_installed_certificates()).items():
            names = {certificate["domain"], *certificate.get("san", "").split(",")} - {""}
            addresses = {(name, HTTPS_PORT) for name in names}
            addresses |= {(visit.name, visit.port) for visit in answers if visit.key_type and visit.name in names}
            served = {(visit.name, visit.port) for visit, answer in answers.items() if answer.serial == serial}
            if addresses - served:
                excused += [get_identity(certificate), *names]
        problems = await trio.to_thread.run_sync(list, closing_check.find_problems(self._server.node.read_api))
        return [
            f"the server reports {problem.code}: {problem.description}"
            for problem in problems
            if not any(name in problem.description for name in excused)
        ]

    async def list_installed_certificates(self) -> dict[int, Mapping[str, Any]]:
        """Return, by serial number, the server's certificates that have an entry and that the host's token can read."""
        config_file = self._host.locate(AGENT_CONFIG)
        token_file = self._host.locate(_AGENT_TOKEN)
        if not (config_file.exists() and token_file.exists()):
            return {}
        entries = set(map(get_identity, yaml.safe_load(config_file.read_text()).get("certificate") or ()))
        async with self._server.node.client(token_file.read_text().strip()) as client:
            response = await client.get("/api/v1/certificate/metadata")
        return {
            int(certificate["serial"], 16): certificate
            for certificate in (response.json() if response.is_success else ())
            if get_identity(certificate) in entries
        }

    def _describe(self, serial: int) -> str:
        site = self._files.certbot_sites.get(serial)
        return f"certbot's certificate {site.name}" if site else f"the server's certificate {hex(serial)[:8]}"

    def _list_visits(self) -> Iterator[Visit]:
        for site in SITES.values():
            for offset in (0, site.port_offset) if site in self._files.copies else (0,):
                for name in site.names:
                    yield Visit(site, name, HTTP_PORT + offset)
                    yield from (Visit(site, name, HTTPS_PORT + offset, key_type) for key_type in _KEY_TYPES)

    def _fetch(self, visit: Visit) -> Answer:
        with suppress(OSError, HTTPException), ExitStack() as stack:
            connection = stack.enter_context(socket.create_connection((LOOPBACK, visit.port), WAIT_TIMEOUT_SECONDS))
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if not visit.key_type:
                return Answer(request_page(connection, visit.name))
            context = self._contexts[visit.key_type]
            tls = stack.enter_context(context.wrap_socket(connection, server_hostname=visit.name))
            serial = x509.load_der_x509_certificate(tls.getpeercert(binary_form=True)).serial_number
            has_name = ("DNS", visit.name) in tls.getpeercert()["subjectAltName"]
            return Answer(request_page(tls, visit.name), serial, is_trusted=has_name)
        return Answer()


def get_identity(certificate: Mapping[str, Any]) -> str:
    """Return the name by which the agent knows one of its entries, or a certificate of the server."""
    return certificate.get("install") or certificate.get("name") or f"{certificate['issuer']}/{certificate['domain']}"


def describe_differences(before: Answers, after: Answers) -> list[str]:
    """Return a line for each visit whose answer has changed."""
    return [
        f"{visit} got {before.get(visit, Answer())}, and now gets {after.get(visit, Answer())}"
        for visit in {**before, **after}
        if before.get(visit) != after.get(visit)
    ]
