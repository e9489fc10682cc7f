"""The part of Vault's HTTP API that nodes use, on in-memory storage, with latency and faults.

The faults act below the product's storage client, so its timeouts and retries take part in the simulation.
"""

from __future__ import annotations

import enum
import json
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import attrs
import httpx
import trio

from acme_manager.common.errors import StaleVersion
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.storage import SecretVersionInfo
from acme_manager.common.util.concurrency import temporarily_append
from tests.fakes.storage import MemoryStorage
from tests.simulation.full_stack.network import Exchange

ENGINE = "secret"
_READ_SECONDS = (0.0005, 0.004)
_WRITE_SECONDS = (0.003, 0.03)
_FIXED_RESPONSES: dict[str, dict[str, Any]] = {
    "auth/approle/login": {"auth": {"client_token": "simulated", "lease_duration": 0}},
    "auth/token/revoke-self": {},
    "sys/health": {"version": "2.7.0"},
    f"sys/internal/ui/mounts/{ENGINE}": {"data": {"type": "kv", "options": {"version": "2"}}},
}


class WriteFault(enum.StrEnum):
    """What happens to an intercepted write. Storage applies the write in every case, if check-and-set allows."""

    RESPONSE_LOST = "response-lost"
    RESPONSE_LATE = "response-late"
    REQUEST_LATE = "request-late"


@attrs.define(eq=False)
class Interception:
    """Applies a fault to the next write of a matching key. A late message is held until `released` is set."""

    fault: WriteFault
    key_suffix: str
    triggered: trio.Event = attrs.field(factory=trio.Event)
    released: trio.Event = attrs.field(factory=trio.Event)


class Vault:
    """A linearizable KV version 2 engine that accepts every login."""

    def __init__(self, clock: Clock, rng: random.Random, trace: Callable[[str], None]) -> None:
        self._storage = MemoryStorage(clock)
        self._rng = rng
        self._trace = trace
        self._interceptions: list[Interception] = []
        self.round_trip_seconds = 0.0  # to a distant active node; a write needs a second round trip for its replication

    @contextmanager
    def intercept_write(self, fault: WriteFault, key_suffix: str) -> Iterator[Interception]:
        """Intercept one write while the block runs. A message that is still held is released when the block ends."""
        interception = Interception(fault, key_suffix)
        with temporarily_append(interception, self._interceptions):
            try:
                yield interception
            finally:
                interception.released.set()

    async def handle(self, exchange: Exchange) -> None:
        """Serve a request. A write that has arrived is carried out even if its client has disconnected."""
        request = exchange.request
        path = request.url.path.removeprefix("/v1/")
        if not path.startswith(f"{ENGINE}/"):
            body = _FIXED_RESPONSES.get(path)
            exchange.response = _build_error(403, "permission denied") if body is None else _build_response(200, body)
            return
        _, endpoint, key = path.split("/", 2)
        if request.method in {"GET", "LIST"}:
            await trio.sleep(self._rng.uniform(*_READ_SECONDS) + self.round_trip_seconds)
            exchange.response = await self._read(request, endpoint, key)
            return
        interception = self._trigger_interception(exchange.client_host, key)
        if interception and interception.fault is WriteFault.REQUEST_LATE:
            await interception.released.wait()
        await trio.sleep(self._rng.uniform(*_WRITE_SECONDS) + 2 * self.round_trip_seconds)
        response = await self._write(request, endpoint, key)
        self._trace(f"storage: {request.method} {endpoint}/{key} from {exchange.client_host}: {response.status_code}")
        if interception and interception.fault is WriteFault.RESPONSE_LATE:
            await interception.released.wait()
        if not (interception and interception.fault is WriteFault.RESPONSE_LOST):
            exchange.response = response

    def _trigger_interception(self, writer_host: str, key: str) -> Interception | None:
        for interception in self._interceptions:
            if not interception.triggered.is_set() and key.endswith(interception.key_suffix):
                self._trace(f"fault: {interception.fault} for the write of {key} from {writer_host}")
                interception.triggered.set()
                return interception
        return None

    async def _read(self, request: httpx.Request, endpoint: str, key: str) -> httpx.Response:
        if request.method == "LIST" or "list" in request.url.params:
            folder = key.rstrip("/") + "/"
            paths = (path.removeprefix(folder) for path in await self._storage.list(folder))
            names = sorted({"".join(path.partition("/")[:2]) for path in paths})
            return _build_response(200, {"data": {"keys": names}}) if names else _build_error(404)
        if endpoint == "metadata":
            versions = {info.version: _describe_version(info) for info in await self._storage.list_versions(key)}
            return _build_response(200, {"data": {"versions": versions}}) if versions else _build_error(404)
        stored = await self._storage.get(key, int(request.url.params.get("version", 0)))
        body = {"data": {"data": stored.value, "metadata": {"version": stored.version}}}
        return _build_response(404 if stored.value is None else 200, body)

    async def _write(self, request: httpx.Request, endpoint: str, key: str) -> httpx.Response:
        body = json.loads(request.content or "{}")
        match request.method, endpoint:
            case "POST", "data":
                try:
                    version = await self._storage.put(key, body["data"], expected=body["options"]["cas"])
                except StaleVersion:
                    return _build_error(400, "check-and-set parameter did not match the current version")
                return _build_response(200, {"data": {"version": version}})
            case "DELETE", "data":
                await self._storage.delete(key)
            case "DELETE", "metadata":
                await self._storage.purge(key)
            case "POST", "destroy":
                await self._storage.destroy_versions(key, body["versions"])
            case "POST", "undelete":
                await self._storage.undelete(key, *body["versions"])
            case _:
                raise NotImplementedError(f"the simulated Vault does not support {request.method} {endpoint}/{key}")
        return httpx.Response(204)


def _describe_version(info: SecretVersionInfo) -> dict[str, Any]:
    created = info.created.isoformat()
    return {"created_time": created, "deletion_time": created if info.deleted else "", "destroyed": info.destroyed}


def _build_response(status: int, body: dict[str, Any]) -> httpx.Response:
    return httpx.Response(status, json=body)


def _build_error(status: int, *reasons: str) -> httpx.Response:
    return _build_response(status, {"errors": reasons})
