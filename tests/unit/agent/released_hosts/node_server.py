"""The real server, in memory, for the hosts with automatic sync and host keys. `FakeServer` supports neither."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from datetime import datetime, timedelta
from typing import Any

import httpx
import pytest
import trio

from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.hosts.sync import HttpsResult
from acme_manager.server.services.hosts.access import https_check
from tests.fakes.ca import MemoryCa
from tests.fakes.dns import MemoryLookup
from tests.support.recorded_storage import dump_storage, load_storage
from tests.unit.agent.released_hosts.server import ISSUER, NOT_AFTER, OWNER, URL, Document
from tests.unit.server.api.harness import ADMIN, Api, open_api

_TIMEOUT_SECONDS = 120
_TIME_SINCE_RECORDING = timedelta(minutes=10)


class NodeServer:
    """Runs in its own thread, because the agent's commands block. Certificates are by their only name.

    Every name in DNS reaches the host, on ports 80 and 443.
    """

    def __init__(self, api: Api, lookup: MemoryLookup, nursery: trio.Nursery) -> None:
        self._api = api
        self._lookup = lookup
        self._nursery = nursery
        self._trio_token = trio.lowlevel.current_trio_token()

    @property
    def state(self) -> Document:
        """The server's part of a recording."""
        self._call(self._api.harness.base.collections.flush)
        return {
            "time": SystemClock().now().isoformat(),
            "dns": self._lookup.records_of,
            "storage": self._call(dump_storage, self._api.harness.storage),
        }

    @property
    def granted_names(self) -> set[str]:
        """The certificates that the host may download."""
        state = self._api.harness.state
        return {
            certificate.domain
            for certificate in state.certificates.records()
            if any(token.read_access.covers(certificate) for token in self._api.harness.tokens.list_tokens())
        }

    def find_certificate(self, name: str) -> str | None:
        """Return the current version of a certificate, in PEM."""
        return self._read_secret(name).get("cert")

    def has_private_key(self, name: str) -> bool:
        return bool(self._read_secret(name).get("private_key"))

    def add_to_dns(self, *names: str) -> None:
        self._lookup.records_of |= {f"{name} A": ["192.0.2.1"] for name in names}

    def renew(self, name: str) -> None:
        self.send("POST", f"/certificate/renew?owner={OWNER}", issuer=ISSUER, domain=name)

    def send(self, method: str, path: str, **body: object) -> Any:
        """Send an administrator's request, which must succeed, and return the response's JSON."""
        response = self.respond(httpx.Request(method, f"{URL}/api/v1{path}", json=body or None, headers=ADMIN))
        assert response.is_success, response.text
        return response.json()

    def respond(self, request: httpx.Request) -> httpx.Response:
        return self._call(self._respond, request)

    def stop(self) -> None:
        self._trio_token.run_sync_soon(self._nursery.cancel_scope.cancel)

    def _read_secret(self, name: str) -> Document:
        return self._call(self._api.harness.storage.get, f"certificates/{OWNER}/{ISSUER}/{name}").value or {}

    async def _respond(self, request: httpx.Request) -> httpx.Response:
        response = await httpx.ASGITransport(self._api.app).handle_async_request(request)
        content = b"".join([chunk async for chunk in response.stream])
        return httpx.Response(response.status_code, headers=response.headers, content=content)

    def _call(self, function: Callable[..., Awaitable[Any]], *arguments: object) -> Any:
        """Run a function in the server's thread. `trio.from_thread` refuses calls from the agent's event loop."""
        result = Future[Any]()

        async def run() -> None:
            try:
                result.set_result(await function(*arguments))
            except Exception as error:  # noqa: BLE001 the caller raises the error
                result.set_exception(error)

        self._trio_token.run_sync_soon(self._nursery.start_soon, run)
        return result.result(_TIMEOUT_SECONDS)


@contextmanager
def open_node_server(monkeypatch: pytest.MonkeyPatch, state: Document | None = None) -> Iterator[NodeServer]:
    """Run a new server, or the server of a recording.

    For a recording, the clocks of the server and the agent go back to the recording's time, so that nothing expires.
    """

    async def complete_handshake(_name: str, _address: str) -> HttpsResult:
        return HttpsResult(is_reachable=True)

    monkeypatch.setattr(https_check, "_try_handshake", complete_handshake)
    if state:
        _set_clock(monkeypatch, datetime.fromisoformat(state["time"]) + _TIME_SINCE_RECORDING)
    started = Future[NodeServer]()
    with ThreadPoolExecutor(1) as executor:
        running = executor.submit(trio.run, _serve, state or {"dns": {}, "storage": {}}, started)
        wait([started, running], return_when=FIRST_COMPLETED)
        if running.done():
            running.result()  # raises the error that has prevented the start
        server = started.result()
        try:
            if not state:
                server.send("PUT", f"/issuers/{ISSUER}", ca_dir_url="https://ca.test/dir", http_challenge="builtin")
            yield server
        finally:
            server.stop()
            running.result()


def _set_clock(monkeypatch: pytest.MonkeyPatch, start: datetime) -> None:
    read_real_time = SystemClock.now
    offset = start - SystemClock().now()
    monkeypatch.setattr(SystemClock, "now", lambda clock: read_real_time(clock) + offset)


async def _serve(state: Document, started: Future[NodeServer]) -> None:
    clock = SystemClock()
    ca = MemoryCa()
    ca.now = clock.now
    ca.own_end = NOT_AFTER
    ca.lifetime = NOT_AFTER - clock.now()
    lookup = MemoryLookup(state["dns"])
    storage = await load_storage(state["storage"], clock)
    async with open_api(storage=storage, clock=clock, ca=ca, lookup=lookup) as api, trio.open_nursery() as nursery:
        started.set_result(NodeServer(api, lookup, nursery))
        await trio.sleep_forever()
