"""A TLS client without product code, which validates the certificate of every endpoint again and again."""

from __future__ import annotations

import socket
import ssl
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import cycle
from threading import Event
from typing import NamedTuple

from tests.support.key_exchange import use_fast_key_exchange
from tests.support.network_location import Place
from tests.support.program import WAIT_TIMEOUT_SECONDS

SMTP_PORT = 25
_PAUSE_SECONDS = 0.5  # between two handshakes, which take CPU time for as long as a test runs


class Endpoint(NamedTuple):
    name: str
    address: str
    port: int = 443


class Observer:
    """Connects from one place, and trusts one root. With `version`, the observer offers only that TLS version."""

    def __init__(
        self, place: Place, root_pem: str, endpoints: Sequence[Endpoint], version: ssl.TLSVersion | None = None
    ) -> None:
        self._place = place
        self._context = use_fast_key_exchange(ssl.create_default_context(cadata=root_pem))
        if version:
            self._context.minimum_version = version
            self._context.maximum_version = version
        self._endpoints = endpoints

    def read_serials(self) -> Mapping[Endpoint, int]:
        """Return the serial number that each endpoint serves. Raises OSError."""
        return {endpoint: self._read_serial(endpoint) for endpoint in self._endpoints}

    @contextmanager
    def expect_no_failed_handshake(self) -> Iterator[None]:
        """Connect to the endpoints in turn while the block runs."""
        stopped = Event()
        with ThreadPoolExecutor(1) as executor:
            watching = executor.submit(self._collect_failures, stopped)
            try:
                yield
            finally:
                stopped.set()
        failures = watching.result()
        assert not failures, "\n".join(failures)

    def _collect_failures(self, stopped: Event) -> Sequence[str]:
        failures = []
        endpoints = cycle(self._endpoints)
        while not stopped.wait(_PAUSE_SECONDS):
            endpoint = next(endpoints)
            try:
                self._read_serial(endpoint)
            except OSError as error:
                failures.append(f"{time.strftime('%X')} {endpoint}: {error!r}")
        return failures

    def _read_serial(self, endpoint: Endpoint) -> int:
        with self._place.socket(socket.AF_INET, socket.SOCK_STREAM) as connection:
            connection.settimeout(WAIT_TIMEOUT_SECONDS)
            connection.connect((endpoint.address, endpoint.port))
            if endpoint.port == SMTP_PORT:
                _start_tls_in_smtp(connection)
            with self._context.wrap_socket(connection, server_hostname=endpoint.name) as secured:
                return int(secured.getpeercert()["serialNumber"], 16)


def _start_tls_in_smtp(connection: socket.socket) -> None:
    with connection.makefile("rb") as replies:
        for command in (b"", b"EHLO observer.test\r\n", b"STARTTLS\r\n"):
            connection.sendall(command)
            while replies.readline()[3:4] == b"-":  # the reply has more lines
                pass
