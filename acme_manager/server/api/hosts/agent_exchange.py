"""The parts of responses that let an idle agent send almost no requests: event streams, list versions and node URLs."""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator, Collection
from contextlib import aclosing, suppress
from http import HTTPStatus
from typing import Any

from quart import Response

from acme_manager.common.errors import NodeBusy
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.token import Token
from acme_manager.domain.hosts.event_stream import (
    EVENT_STREAM_MEDIA_TYPE,
    HEARTBEAT_INTERVAL_SECONDS,
    encode_stream_event,
)
from acme_manager.domain.hosts.host_report import validate_host_name
from acme_manager.domain.hosts.machine_id import validate_machine_id
from acme_manager.server.actions.certificates.listing import CertificateListQuery
from acme_manager.server.http_server.listener.capacity import ConcurrentRequestLimiter, current_request_limiter
from acme_manager.server.http_server.requests.auth import RouteHandler, parse_bearer_token
from acme_manager.server.http_server.requests.request import HOP_HEADER, current_request, current_services
from acme_manager.server.services.hosts.reports.machines import Agent
from acme_manager.server.services.hosts.streams.streams import AgentStreams, StreamRequest

# A proxy acknowledges heartbeats even if the host has vanished, so only the next request shows that the agent is alive.
_MAX_PROXIED_STREAM_SECONDS = 600
_STREAM_HEADERS = {"Cache-Control": "no-store, no-transform", "X-Accel-Buffering": "no"}


def build_event_stream_response(
    caller: Token, digest: str, watched_keys: Collection[str], *, seconds: float, host: str, machine_id: str
) -> Response:
    """Return the event stream for the current request. Raises InvalidRequest and NodeBusy."""
    if host:
        validate_host_name(host)
    validate_machine_id(machine_id)
    if _may_be_behind_proxy():
        seconds = min(seconds, _MAX_PROXIED_STREAM_SECONDS)
    request = current_request()
    limiter = current_request_limiter()
    limiter.release_slot(request)  # the stream takes the request's place
    limiter.require_room_for_stream(caller.username)
    limiter.require_room_to_watch(caller.username, len(watched_keys))
    request.is_event_stream = True
    stream_request = StreamRequest(
        token=caller,
        bearer=parse_bearer_token(request.headers["Authorization"]),
        access=caller.read_access,
        digest=digest,
        watched_keys=watched_keys,
        seconds=0 if request.method == "HEAD" else seconds,
        agent=Agent(caller.username, caller.id, host, machine_id),
        announced_urls=_list_announced_urls(),
    )
    response = Response(
        _encode_events(current_services().hosts.streams, limiter, stream_request),
        headers={**_STREAM_HEADERS, "Cluster-Nodes": ",".join(stream_request.announced_urls or ())},
        content_type=EVENT_STREAM_MEDIA_TYPE,
    )
    response.timeout = seconds + HEARTBEAT_INTERVAL_SECONDS
    return response


async def _encode_events(
    streams: AgentStreams, limiter: ConcurrentRequestLimiter, request: StreamRequest
) -> AsyncIterator[bytes]:
    # The stream is counted only here, because the body is never started if the client disconnects first.
    with (
        suppress(NodeBusy),
        limiter.count_stream(request.token.username),
        limiter.count_watched_certificates(request.token.username, len(request.watched_keys)),
    ):
        async with aclosing(streams.generate_events(request)) as events:
            async for event in events:
                yield encode_stream_event(event)  # noqa: ASYNC119 Quart closes the body


async def compute_list_version(access: CertificateAccessFilter, query: CertificateListQuery) -> str:
    """Return the current list version if the request asks for a token's complete list; otherwise an empty string."""
    if current_request().token is None or query != CertificateListQuery():
        return ""
    changes = current_services().activity.changes
    await changes.prepare_list_version(access)
    return changes.get_list_version(access)


def _may_be_behind_proxy() -> bool:
    return current_request().is_proxied or bool(current_services().settings.config.ui.external_url)


def format_cluster_nodes_header() -> str:
    """Return the comma-separated URLs of all nodes, so that an agent can fail over if its configured node is down."""
    return ",".join(_list_announced_urls() or ())


def announces_nodes(handler: RouteHandler) -> RouteHandler:
    """Decorate a route of `setup`, so that a successful response has the header `Cluster-Nodes`.

    Put this decorator above `runs_on_leader`: only the node that the host has contacted sees a proxy in between.
    """

    @functools.wraps(handler)
    async def run_and_announce(**arguments: Any) -> Response:
        response = await handler(**arguments)
        if response.status_code == HTTPStatus.OK and HOP_HEADER not in current_request().headers:
            response.headers["Cluster-Nodes"] = format_cluster_nodes_header()
        return response

    return run_and_announce


def _list_announced_urls() -> tuple[str, ...] | None:
    """Return the nodes' URLs; None if the agent should keep using its configured URL, such as a proxy's."""
    request = current_request()
    if request.is_proxied or request.scheme != "https":
        return None
    node_urls = current_services().hosts.streams.refresh_nodes()
    # A proxy that adds no headers shows only in the address that the agent has used.
    address = _get_address(f"https://{request.host}")
    uses_external_url = address == _get_address(current_services().settings.config.ui.external_url)
    if uses_external_url and address not in map(_get_address, node_urls):
        return None
    return node_urls


def _get_address(url: str) -> str:
    """Return the host and port of a URL, without the default port of HTTPS."""
    return url.partition("://")[2].partition("/")[0].lower().removesuffix(":443")
