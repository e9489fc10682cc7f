"""Keeps private keys and backups off unencrypted connections to other machines.

The node that the client has reached judges the connection, and sends a negative result to the leader with the request.
Any client can forge the headers that count here, but exposes only its own response.
"""

from __future__ import annotations

import re

from acme_manager.common.errors import ConnectionUnencrypted
from acme_manager.common.portable.no_proxy import is_loopback
from acme_manager.domain.access.throttle import normalize_client_address
from acme_manager.server.http_server.requests.request import (
    HOP_HEADER,
    INTERNAL_HEADER_PREFIX,
    ApiRequest,
    current_request,
    current_services,
    get_source_addresses,
)

UNENCRYPTED_CLIENT_HEADER = INTERNAL_HEADER_PREFIX + "Unencrypted-Client"
_FORWARDED_HTTPS = re.compile(r'(^|;)\s*proto="?https"?\s*(;|$)', re.IGNORECASE)  # RFC 7239


def is_connection_protected(request: ApiRequest) -> bool:
    """Return whether the response to a request may contain a private key or a backup."""
    if HOP_HEADER in request.headers:
        return UNENCRYPTED_CLIENT_HEADER not in request.headers
    return (
        request.scheme == "https"
        or current_services().settings.config.tls.allow_plain_http
        or _proxy_states_https(request)
        or _is_from_this_machine(request)
    )


def require_protected_connection() -> None:
    """Raise ConnectionUnencrypted, and start an alert, unless the response may contain a private key or a backup.

    Call this after the authorization, so that strangers can't start the alert, and before any change.
    """
    request = current_request()
    services = current_services()
    monitor = services.activity.plain_http
    is_protected = is_connection_protected(request)
    if is_protected and not monitor.has_refusals:
        return
    address, _ = get_source_addresses(request, services.cluster)
    if is_protected:
        monitor.forget_refusal(address, request.actor)
        return
    monitor.record_refusal(address, request.actor, request.owner, request.headers.get("User-Agent", ""))
    raise ConnectionUnencrypted


def _proxy_states_https(request: ApiRequest) -> bool:
    """Return whether the client has used HTTPS. Each proxy appends a value, so the first value is the client's."""
    if request.forwarded_scheme:
        return request.forwarded_scheme == "https"
    return bool(_FORWARDED_HTTPS.search(request.headers.get("Forwarded", "").partition(",")[0]))


def _is_from_this_machine(request: ApiRequest) -> bool:
    """Return whether the client runs on this machine. A local proxy must name a local client."""
    client = request.scope.get("client")
    if not client:  # the request has not come through a network socket
        return True
    addresses = [client[0]]
    if request.is_proxied:
        addresses += ",".join(request.headers.getlist("X-Forwarded-For")).split(",")
    server = request.scope.get("server")
    own_address = normalize_client_address(server[0]) if server else None
    return all(
        address == own_address or is_loopback(str(address)) for address in map(normalize_client_address, addresses)
    )
