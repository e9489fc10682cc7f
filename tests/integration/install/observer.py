"""Records what clients get from a web server, and the web server's files. Uses no code of the product."""

from __future__ import annotations

import enum
import socket
import ssl
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, suppress
from http.client import HTTPException, HTTPResponse
from itertools import product
from pathlib import Path

import attrs
import trustme
from cryptography import x509

from tests.integration.health.layouts import ANY_ADDRESS, Listener, SiteOption
from tests.integration.install.scenarios import Scenario
from tests.support.key_exchange import use_fast_key_exchange
from tests.support.program import LOOPBACK, WAIT_TIMEOUT_SECONDS

UNKNOWN_LABEL = "unknown"  # replaces the asterisk of a wildcard in requests
_PROXY_HEADER = b"PROXY TCP4 127.0.0.1 127.0.0.1 50000 443\r\n"


class Client(enum.Enum):
    HTTP = "HTTP client"
    MODERN = "modern client"
    TLS_1_2 = "TLS 1.2 client"
    WITH_CERTIFICATE = "client with a certificate"


@attrs.frozen
class Visit:
    listener: Listener
    name: str
    client: Client

    def __str__(self) -> str:
        return f"{self.client.value} of {self.name} at {self.listener}"


@attrs.frozen
class Answer:
    """The result of a visit. `response` is the HTTP status with the page or redirect; empty if the request failed."""

    response: str = ""
    serial: int | None = None
    is_trusted: bool = False
    is_handshake_refused: bool = attrs.field(default=False, eq=False)  # for a client, the same as a closed port

    def __str__(self) -> str:
        if self.serial is None:
            return self.response or "no connection"
        return f"{self.response} ({'valid' if self.is_trusted else 'invalid'} certificate {hex(self.serial)[:8]})"


@attrs.frozen
class Observation:
    answers: Mapping[Visit, Answer]
    files: Mapping[str, tuple[int, bytes]]  # the mode, which tells links from files, and the content


class Observer:
    """Visits every name at every listener, and reads the files below a web server's folder."""

    def __init__(self, scenario: Scenario, folder: Path, roots: str, client_certificate: trustme.LeafCert) -> None:
        self._visits = list(_list_visits(scenario))
        self._has_proxy_protocol = scenario.layout.has_proxy_protocol
        self._folder = folder
        self._contexts = {}
        for client, validates in product(set(Client) - {Client.HTTP}, (True, False)):
            context = use_fast_key_exchange(ssl.create_default_context(cadata=roots))
            if not validates:
                context.check_hostname = False
                context.verify_mode = ssl.CERT_NONE
            if client is Client.TLS_1_2:
                context.maximum_version = ssl.TLSVersion.TLSv1_2
            if client is Client.WITH_CERTIFICATE:
                client_certificate.configure_cert(context)
            self._contexts[client, validates] = context

    def observe(self) -> Observation:
        files = {
            str(path.relative_to(self._folder)): (path.lstat().st_mode, path.read_bytes())
            for path in self._folder.glob("*/**/*")
            if path.is_file()
        }
        return Observation({visit: self._fetch(visit, validates=True) for visit in self._visits}, files)

    def _fetch(self, visit: Visit, *, validates: bool) -> Answer:
        address = (visit.listener.address.replace(ANY_ADDRESS, LOOPBACK), visit.listener.port)
        with suppress(OSError, HTTPException), ExitStack() as stack:
            connection = stack.enter_context(socket.create_connection(address, WAIT_TIMEOUT_SECONDS))
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if visit.client is Client.HTTP:
                return Answer(request_page(connection, visit.name))
            if self._has_proxy_protocol:
                connection.sendall(_PROXY_HEADER)
            context = self._contexts[visit.client, validates]
            try:
                tls = stack.enter_context(context.wrap_socket(connection, server_hostname=visit.name))
            except ssl.SSLCertVerificationError:
                return self._fetch(visit, validates=False)
            except ssl.SSLError:
                return Answer(is_handshake_refused=True)
            serial = x509.load_der_x509_certificate(tls.getpeercert(binary_form=True)).serial_number
            return Answer(request_page(tls, visit.name), serial, is_trusted=validates)
        return Answer()


def _list_visits(scenario: Scenario) -> Iterator[Visit]:
    layout = scenario.layout
    names = {f"*.{layout.domain}", *scenario.installations[-1].names}
    tls_clients = [Client.MODERN, Client.TLS_1_2]
    for site in layout.sites:
        names.update(site.names, *(scenario.certificates[label].names for label in site.certificates))
        if SiteOption.CLIENT_CERTIFICATES in site.options:
            tls_clients.append(Client.WITH_CERTIFICATE)
    for listener, name in product(layout.listeners, sorted(names)):
        is_tls = all(site.certificates for site in layout.list_sites_at(listener))
        for client in tls_clients if is_tls else [Client.HTTP]:
            yield Visit(listener, name.replace("*", UNKNOWN_LABEL), client)


def request_page(connection: socket.socket, name: str) -> str:
    connection.sendall(f"GET / HTTP/1.1\r\nHost: {name}\r\nConnection: close\r\n\r\n".encode())
    with HTTPResponse(connection) as response:
        response.begin()
        first_line = response.read().decode().partition("\n")[0].strip()
        return f"{response.status} {response.getheader('Location', first_line)}"
