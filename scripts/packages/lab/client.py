"""Uses the API of the nodes in the lab, and sends continuous reads and writes while a check disrupts the nodes."""

from __future__ import annotations

import json
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from http.client import HTTPException, HTTPSConnection
from itertools import count
from typing import Any

import msgspec

from scripts.packages.lab import ca
from scripts.packages.lab.processes import require, wait_until
from scripts.packages.release import print_build_step
from scripts.packages.system import Failed

ISSUER = "pebble"
_CONNECT_TIMEOUT_SECONDS = 5.0
_RESPONSE_TIMEOUT_SECONDS = 30.0  # a node holds a write for up to 25 s during an election
_ORDER_TIMEOUT_SECONDS = 120.0
_REQUEST_PAUSE_SECONDS = 0.3
_HANDSHAKE_PAUSE_SECONDS = 1.0
_TRAFFIC_AFTER_DISRUPTION_SECONDS = 5.0
_REPLICATION_SECONDS = 3.0  # only the node that answered a write is certain to have its result at once
_REPLICATION_TIMEOUT_SECONDS = 30.0


class ApiClient:
    """Sends each request once, on a new connection. Only a failed connection attempt moves on to the next host."""

    def __init__(self, hosts: Sequence[str], api_key: str, port: int = 8989) -> None:
        self._hosts = hosts
        self._port = port
        self._api_key = api_key
        self._request_numbers = count()
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._tls.check_hostname = False
        self._tls.verify_mode = ssl.CERT_NONE
        self.token = ""

    def create_token(self, owner: str) -> str:
        """Create a token with all scopes, and return the token once the other nodes have it too."""
        body = {"username": owner, "scope": ["create", "read", "update", "delete"], "duration": "90d"}
        token = self._send("POST", "/token", {"X-API-Key": self._api_key}, body)["token"]
        time.sleep(_REPLICATION_SECONDS)
        return token

    def order_certificate(self, domain: str) -> None:
        """Order a certificate from the lab's CA."""
        body = {"issuer": ISSUER, "domain": domain}
        self._send("POST", "/certificate", self._token_header, body, _ORDER_TIMEOUT_SECONDS)

    def read_certificate(self, domain: str) -> dict[str, Any]:
        """Return a certificate with its private key, which the node reads from storage."""
        return self._send("GET", f"/certificate/{ISSUER}/{domain}", self._token_header)

    def wait_for_replication(self, domain: str) -> None:
        """Wait until every host returns a certificate. Raises Failed after a timeout."""
        for host in self._hosts:
            host_client = ApiClient([host], self._api_key, self._port)
            host_client.token = self.token
            read = partial(host_client.read_certificate, domain)
            wait_until(f"{host} has the certificate for {domain}", read, _REPLICATION_TIMEOUT_SECONDS)

    def set_labels(self, domain: str, labels: str) -> None:
        """Change a certificate's labels, which the leader writes to storage without contacting the CA."""
        self._send("PUT", "/certificate", self._token_header, {"issuer": ISSUER, "domain": domain, "labels": labels})

    def renew_certificate(self, domain: str) -> None:
        """Renew a certificate now."""
        body = {"issuer": ISSUER, "domain": domain}
        self._send("POST", "/certificate/renew", self._token_header, body, _ORDER_TIMEOUT_SECONDS)

    def create_install_command(self, owner: str, domain: str, target: str) -> str:
        """Return a new install command for a target of the catalogue."""
        body = {"issuer": ISSUER, "domain": domain, "target": target}
        return self._send("POST", f"/enrollments?owner={owner}", {"X-API-Key": self._api_key}, body)["install_command"]

    def rename_certificate(self, certificate_id: str, new_id: str) -> None:
        """Rename a certificate as an administrator."""
        self._send(
            "POST", "/certificate/rename", {"X-API-Key": self._api_key}, {"id": certificate_id, "new_id": new_id}
        )

    @property
    def _token_header(self) -> Mapping[str, str]:
        return {"Authorization": f"Bearer {self.token}"}

    def _send(
        self,
        method: str,
        path: str,
        headers: Mapping[str, str],
        body: object = None,
        timeout_seconds: float = _RESPONSE_TIMEOUT_SECONDS,
    ) -> Any:
        try:
            with closing(self._connect()) as connection:
                connection.sock.settimeout(timeout_seconds)
                connection.request(method, f"/api/v1{path}", json.dumps(body) if body else None, headers)
                response = connection.getresponse()
                content = response.read()
        except (OSError, HTTPException) as error:
            raise Failed(f"{method} {path}: {error!r}") from None
        require(response.status in {200, 201}, f"{method} {path}: status {response.status}: {content[:400]!r}")
        return json.loads(content)

    def _connect(self) -> HTTPSConnection:
        """Connect to the hosts in turn, as a load balancer does."""
        first_index = next(self._request_numbers) % len(self._hosts)
        errors = []
        for host in [*self._hosts[first_index:], *self._hosts[:first_index]]:
            connection = HTTPSConnection(host, self._port, timeout=_CONNECT_TIMEOUT_SECONDS, context=self._tls)
            try:
                connection.connect()
            except OSError as error:
                connection.close()
                errors.append(f"{host}: {error!r}")
            else:
                return connection
        raise ConnectionError("; ".join(errors))


def fetch_served_certificate(address: str, domain: str) -> dict[str, Any]:
    """Make a handshake that verifies the chain and the name, and return the certificate. Raises Failed."""
    context = ssl.create_default_context(cadata=ca.fetch_root_certificate())
    try:
        with (
            socket.create_connection((address, 443), timeout=_RESPONSE_TIMEOUT_SECONDS) as connection,
            context.wrap_socket(connection, server_hostname=domain) as stream,
        ):
            return stream.getpeercert()
    except OSError as error:
        raise Failed(f"handshake with {domain}: {error!r}") from None


class _RequestStatistics(msgspec.Struct):
    sent: int = 0
    slowest_seconds: float = 0.0
    errors: list[str] = []


@contextmanager
def require_no_failed_request(
    client: ApiClient, domain: str, pause_seconds: float = _REQUEST_PAUSE_SECONDS
) -> Iterator[None]:
    """Read and change a certificate continuously during the block. Raises Failed if a request or a write is lost."""
    client.wait_for_replication(domain)
    stop = threading.Event()
    acknowledged_labels = []

    def write() -> None:
        labels = f"written={time.monotonic_ns()}"
        client.set_labels(domain, labels)
        acknowledged_labels.append(labels)

    with ThreadPoolExecutor() as pool:
        readers = pool.submit(_repeat_request, lambda: client.read_certificate(domain), stop, pause_seconds)
        writers = pool.submit(_repeat_request, write, stop, pause_seconds)
        try:
            yield
            time.sleep(_TRAFFIC_AFTER_DISRUPTION_SECONDS)
        finally:
            stop.set()
    reads = readers.result()
    writes = writers.result()
    errors = sorted([*reads.errors, *writes.errors])
    print_build_step(
        f"  {reads.sent} reads, {writes.sent} writes, {len(errors)} failed; "
        f"slowest read {reads.slowest_seconds:.1f} s, slowest write {writes.slowest_seconds:.1f} s"
    )
    require(not errors, "\n".join(["requests have failed:", *errors]))
    time.sleep(_REPLICATION_SECONDS)
    stored_labels = client.read_certificate(domain)["labels"]
    require(stored_labels == acknowledged_labels[-1], f"the last write was lost: the labels are {stored_labels}")


@contextmanager
def require_no_failed_handshake(handshakes: Sequence[Callable[[], object]]) -> Iterator[None]:
    """Repeat each handshake continuously during the block. Raises Failed if any handshake has raised Failed."""
    stop = threading.Event()
    with ThreadPoolExecutor(len(handshakes)) as pool:
        clients = [pool.submit(_repeat_request, handshake, stop, _HANDSHAKE_PAUSE_SECONDS) for handshake in handshakes]
        try:
            yield
        finally:
            stop.set()
    errors = sorted(error for client in clients for error in client.result().errors)
    print_build_step(f"  {sum(client.result().sent for client in clients)} handshakes, {len(errors)} failed")
    require(not errors, "\n".join(["handshakes have failed:", *errors]))


def _repeat_request(send: Callable[[], object], stop: threading.Event, pause_seconds: float) -> _RequestStatistics:
    statistics = _RequestStatistics()
    while not stop.is_set():
        start = time.monotonic()
        try:
            send()
        except Failed as error:
            statistics.errors.append(f"{time.strftime('%H:%M:%S')} after {time.monotonic() - start:.1f} s: {error}")
        statistics.sent += 1
        statistics.slowest_seconds = max(statistics.slowest_seconds, time.monotonic() - start)
        stop.wait(pause_seconds)
    return statistics
