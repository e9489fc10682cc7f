"""Sends requests to the public HTTP API of a cluster's nodes, and records them in a history."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import attrs
import httpx
import trio

from tests.consistency.history import (
    CHANGES,
    NOT_CONNECTED,
    TIMED_OUT,
    Action,
    Fields,
    History,
    Operation,
    Outcome,
    ReadinessProbe,
)

REQUEST_TIMEOUT_SECONDS = 45.0  # longer than a node holds a request during an election
AcknowledgementHook = Callable[[Operation], Awaitable[None]]


class NoResponse(Exception):
    """A request got no response. The message is the `problem` to record."""


@attrs.frozen
class Request:
    """A request to a path below `/api/v1`. Without a `bearer` token, the request has the admin API key."""

    method: str
    path: str
    body: Mapping[str, Any] | None = None
    bearer: str = attrs.field(default="", repr=False)


@attrs.define(kw_only=True, eq=False)
class RecordingApi:
    """The API of all nodes. `clients` has a client with a base URL and without credentials for each node's name.

    `after_acknowledgement` is called for each acknowledged change, before the record is used or changed again.
    """

    clients: Mapping[str, httpx.AsyncClient]
    api_key: str = attrs.field(repr=False)
    history: History = attrs.field(factory=History)
    acknowledged: dict[str, str] = attrs.field(factory=dict)  # the changes that need an audit entry, by request ID
    after_acknowledgement: AcknowledgementHook | None = None

    async def perform(
        self,
        node: str,
        request: Request,
        *,
        record: str,
        action: Action,
        arguments: Fields | None = None,
        on_success: Callable[[Operation, Any], None] | None = None,
    ) -> Operation:
        """Send a request, and record it. `on_success` completes the operation from the body of a successful response.

        If the caller is cancelled, the operation stays in the history with an unknown outcome.
        """
        operation = Operation(
            record=record, action=action, node=node, start=trio.current_time(), arguments=arguments or {}
        )
        self.history.operations.append(operation)
        try:
            response = await self.send(node, request)
        except NoResponse as error:
            operation.problem = str(error)
        else:
            operation.status = response.status_code
            if not response.is_success:
                document = _parse_problem(response)
                operation.problem = str(document.get("type", "")).rpartition("/")[2]
                operation.nothing_changed = document.get("nothing_changed", False)
            elif on_success is not None:
                on_success(operation, response.json())
            # The response to an approval request does not say whether the request existed already.
            if response.is_success and action in CHANGES - {Action.REQUEST_APPROVAL}:
                self.acknowledged[response.headers["X-Request-ID"]] = f"{action} of {record}"
        operation.end = trio.current_time()
        if self.after_acknowledgement and action in CHANGES and operation.outcome is Outcome.ACKNOWLEDGED:
            await self.after_acknowledgement(operation)
        return operation

    async def send(self, node: str, request: Request) -> httpx.Response:
        """Send a request without recording it. Raises NoResponse."""
        headers = {"Authorization": f"Bearer {request.bearer}"} if request.bearer else {"X-API-Key": self.api_key}
        return await self._send(node, request.method, f"/api/v1{request.path}", headers=headers, json=request.body)

    async def probe_readiness(self, node: str) -> None:
        """Request `/ready`, and record the response if there is one."""
        start = trio.current_time()
        try:
            response = await self._send(node, "GET", "/ready")
        except NoResponse:
            return
        self.history.readiness_probes.append(
            ReadinessProbe(node=node, start=start, end=trio.current_time(), is_ready=response.is_success)
        )

    async def _send(self, node: str, method: str, path: str, **options: Any) -> httpx.Response:
        try:
            with trio.fail_after(REQUEST_TIMEOUT_SECONDS):  # not every transport applies the timeouts of httpx
                return await self.clients[node].request(method, path, timeout=None, **options)
        except trio.TooSlowError as error:
            raise NoResponse(TIMED_OUT) from error
        except (httpx.ConnectError, httpx.ConnectTimeout) as error:
            raise NoResponse(NOT_CONNECTED) from error
        except httpx.TransportError as error:
            raise NoResponse(type(error).__name__) from error


def _parse_problem(response: httpx.Response) -> Mapping[str, Any]:
    if "json" not in response.headers.get("Content-Type", ""):
        return {}
    return dict(response.json())
