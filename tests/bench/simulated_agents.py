"""Thousands of idle agents in one process, with real TLS connections and the agent's requests and intervals.

An agent asks for an event stream, and reports every hour. If the server answers with a long poll instead, the agent
also fetches the list of certificates on a new connection every five minutes. The agents start at random points of all
these cycles, as in a fleet that has run for hours.
"""

from __future__ import annotations

import json
import random
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any
from urllib.parse import urlsplit

import attrs
import h11
import trio

from acme_manager.agent.run.daemon import LongPollTimings
from acme_manager.agent.server.client import _MAX_CONNECTION_AGE_SECONDS
from acme_manager.agent.server.connection import CONNECT_TIMEOUT_SECONDS, PreferredServerSelector
from acme_manager.agent.server.event_stream import _MAX_RECONNECT_SPREAD_SECONDS
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.event_stream import MAX_STREAM_SECONDS, StreamEvent, parse_stream_line
from acme_manager.domain.hosts.host_report import (
    AgentHostReport,
    InstalledCertificate,
    ServedCertificateProbe,
    host_report_to_json,
)
from tests.bench.servers import BenchFailed

_TIMINGS = LongPollTimings()
_LIST_INTERVAL_SECONDS = 300.0
_REPORT_INTERVAL_SECONDS = 3600.0
_MAX_CONCURRENT_HANDSHAKES = 128  # with more, this single process would cause its own timeouts
REQUEST_ERRORS = (BenchFailed, OSError, trio.BrokenResourceError, trio.TooSlowError, h11.ProtocolError)


class Connection:
    """An HTTP/1.1 connection that costs far less memory than the agent's client."""

    def __init__(self, stream: trio.abc.Stream, token: str, base_path: str) -> None:
        self._stream = stream
        self._base_path = base_path
        self._http = h11.Connection(h11.CLIENT)
        self._headers = [
            ("Host", "localhost"),
            ("Authorization", f"Bearer {token}"),
            ("User-Agent", "acme-manager-client"),
        ]

    async def request(
        self, method: str, path: str, document: Any = None, on_event: Callable[[StreamEvent], None] | None = None
    ) -> Any:
        """Send a request, and return the JSON response; None for an event stream. Raises one of REQUEST_ERRORS."""
        body = b"" if document is None else json.dumps(document).encode()
        headers = [*self._headers, ("Content-Length", str(len(body)))]
        events = (
            h11.Request(method=method, target=f"{self._base_path}{path}", headers=headers),
            h11.Data(body),
            h11.EndOfMessage(),
        )
        await self._stream.send_all(b"".join(self._http.send(event) for event in events))
        status = 0
        content = b""
        while not isinstance(event := self._http.next_event(), h11.EndOfMessage):
            if event is h11.NEED_DATA:
                self._http.receive_data(await self._stream.receive_some())
            elif isinstance(event, h11.Response):
                status = event.status_code
            elif isinstance(event, h11.Data):
                content += event.data
                if on_event and event.chunk_end and (stream_event := parse_stream_line(content.decode())):
                    on_event(stream_event)
                    content = b""
        if status >= 300:
            raise BenchFailed(f"{method} {path} responded with status {status}: {content[:300]!r}")
        if self._http.our_state is h11.DONE:
            self._http.start_next_cycle()
        return json.loads(content or "null")


@asynccontextmanager
async def connect(url: str, tls: ssl.SSLContext, token: str, base_path: str = "/api/v1") -> AsyncIterator[Connection]:
    """Open a connection for the duration of a block. Raises one of REQUEST_ERRORS."""
    address = urlsplit(url)
    with trio.fail_after(CONNECT_TIMEOUT_SECONDS):
        stream = await trio.open_tcp_stream(address.hostname, address.port)
    with stream.socket:
        if address.scheme == "https":
            stream = trio.SSLStream(stream, tls)
            with trio.fail_after(CONNECT_TIMEOUT_SECONDS):
                await stream.do_handshake()
        yield Connection(stream, token, base_path)


def build_report(number: int, certificate: Certificate) -> AgentHostReport:
    """Return the report of a host that serves one certificate."""
    installed = InstalledCertificate(
        issuer=certificate.issuer,
        domain=certificate.domain,
        fingerprint=certificate.fingerprint,
        served=ServedCertificateProbe(ok=True),
    )
    return AgentHostReport(host=f"host-{number:05}", version="bench", certificates=(installed,))


@attrs.define(kw_only=True)
class Fleet:
    """The agents' shared settings. `counts` has the numbers of their requests, events and errors, by kind."""

    urls: Sequence[str]
    tokens: Sequence[str]
    tls: ssl.SSLContext
    certificates: Sequence[Certificate]  # the certificate that each token may read
    selector_class: type[PreferredServerSelector]
    connected: dict[int, str] = attrs.field(factory=dict)  # by agent number: the URL of the node that has answered
    digests: list[str] = attrs.field(factory=list)  # of the response of /events, for each token
    counts: Counter[str] = attrs.field(factory=Counter)
    handshakes: trio.Semaphore = attrs.field(factory=lambda: trio.Semaphore(_MAX_CONCURRENT_HANDSHAKES))

    async def fetch_digests(self) -> None:
        """Fetch the digest with which the agents of each token wait for changes."""
        for token in self.tokens:
            async with connect(self.urls[0], self.tls, token) as connection:
                self.digests.append((await connection.request("GET", "/events"))["digest"])


class SimulatedAgent:
    """An idle agent that knows all nodes."""

    def __init__(self, fleet: Fleet, number: int) -> None:
        self._fleet = fleet
        self._number = number
        self._token_index = number % len(fleet.tokens)
        self._selector = fleet.selector_class(fleet.urls[number % len(fleet.urls)])
        self._random = random.Random(number)
        self._last_event: StreamEvent | None = None  # of the open stream
        self._reconnect_within = 0
        self._failures = 0

    async def wait_for_changes(self, ramp_up_end: float) -> None:
        """Keep a stream or long poll open, and fail over like the agent. No wait ends before `ramp_up_end`."""
        ramp_up_seconds = max(0, ramp_up_end - trio.current_time())
        poll_seconds = ramp_up_seconds + self._random.uniform(0, _TIMINGS.poll_timeout)
        stream_seconds = min(ramp_up_seconds + self._random.uniform(1, 0.95 * MAX_STREAM_SECONDS), MAX_STREAM_SECONDS)
        reused_until = ramp_up_end + self._random.uniform(
            -MAX_STREAM_SECONDS, _MAX_CONNECTION_AGE_SECONDS - MAX_STREAM_SECONDS
        )
        while True:
            try:
                async with self._connect() as connection:
                    while True:
                        await self._wait_once(connection, poll_seconds, stream_seconds)
                        poll_seconds = _TIMINGS.poll_timeout
                        stream_seconds = MAX_STREAM_SECONDS * self._random.uniform(0.9, 1)
                        # An agent with long polls continues on the connection of its last list request.
                        if self._last_event and trio.current_time() > reused_until:
                            break
            except REQUEST_ERRORS:
                poll_seconds = _TIMINGS.poll_timeout
                stream_seconds = _TIMINGS.poll_timeout
                await self._fail_over()
            reused_until = trio.current_time() + _MAX_CONNECTION_AGE_SECONDS

    async def check_periodically(self) -> None:
        """Send the requests of the periodic runs. Never returns."""
        await trio.sleep(self._random.uniform(0, _LIST_INTERVAL_SECONDS))
        while True:
            needs_list = not (self._last_event and self._last_event.list_version)
            needs_report = self._random.random() < _LIST_INTERVAL_SECONDS / _REPORT_INTERVAL_SECONDS
            try:
                if needs_list or needs_report:
                    await self._check_once(needs_list=needs_list, needs_report=needs_report)
            except REQUEST_ERRORS:
                self._fleet.counts["failed checks"] += 1
            await trio.sleep(_LIST_INTERVAL_SECONDS)

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[Connection]:
        fleet = self._fleet
        fleet.counts["connections"] += 1
        async with AsyncExitStack() as stack:
            async with fleet.handshakes:
                connection = await stack.enter_async_context(
                    connect(self._selector.url, fleet.tls, fleet.tokens[self._token_index])
                )
            yield connection

    async def _wait_once(self, connection: Connection, poll_seconds: float, stream_seconds: float) -> None:
        self._last_event = None
        path = (
            f"/events?digest={self._fleet.digests[self._token_index]}&wait={poll_seconds:.1f}"
            f"&stream={stream_seconds:.1f}&host=host-{self._number:05}"
        )
        is_long_poll = await connection.request("GET", path, on_event=self._record_event) is not None
        if not is_long_poll and not (self._last_event and self._last_event.final):
            raise BenchFailed("the stream was interrupted")
        self._record_answer()
        self._fleet.counts["polls" if is_long_poll else "streams"] += 1

    def _record_event(self, event: StreamEvent) -> None:
        self._last_event = event
        self._reconnect_within = min(event.reconnect_within, _MAX_RECONNECT_SPREAD_SECONDS)
        self._record_answer()
        self._fleet.counts["events"] += 1

    def _record_answer(self) -> None:
        self._failures = 0
        self._fleet.connected[self._number] = self._selector.url

    async def _fail_over(self) -> None:
        self._fleet.counts["failed waits"] += 1
        self._fleet.connected.pop(self._number, None)
        self._selector.url = self._selector.order_urls(self._fleet.urls)[1]
        if self._last_event is None:
            self._failures += 1
            rounds, tried_nodes = divmod(self._failures, len(self._fleet.urls))
            if tried_nodes:
                return
            await trio.sleep(_TIMINGS.compute_retry_delay(rounds))
        self._last_event = None
        await trio.sleep(self._random.uniform(0, self._reconnect_within))

    async def _check_once(self, *, needs_list: bool, needs_report: bool) -> None:
        async with self._connect() as connection:
            if needs_list:
                await connection.request("GET", "/certificate/metadata")
                self._fleet.counts["lists"] += 1
            if needs_report:
                certificate = self._fleet.certificates[self._token_index]
                report = build_report(self._number, certificate)
                await connection.request("POST", "/certificate/report", host_report_to_json(report))
                self._fleet.counts["reports"] += 1
