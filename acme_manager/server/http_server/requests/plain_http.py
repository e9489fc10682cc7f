"""Keeps private keys, backups, logins and enrollments off unencrypted connections to other machines.

The node that the client has reached judges the connection, and sends a negative result to the leader with the request.
Any client can forge the headers that count here, but exposes only its own response.
"""

from __future__ import annotations

import itertools
import re
from urllib.parse import urlsplit

from acme_manager.common.errors import ConnectionUnencrypted
from acme_manager.common.portable.no_proxy import is_local_host, is_loopback
from acme_manager.common.tls_probe.handshake import is_ip_address
from acme_manager.domain.access.throttle import normalize_client_address
from acme_manager.server.http_server.requests.request import (
    HOP_HEADER,
    INTERNAL_HEADER_PREFIX,
    ApiRequest,
    current_request,
    current_services,
    get_source_addresses,
)
from acme_manager.server.services.wiring import Services

UNENCRYPTED_CLIENT_HEADER = INTERNAL_HEADER_PREFIX + "Unencrypted-Client"
_HTTP_PORT = 80
_FORWARDED_HTTPS = re.compile(r'(^|;)\s*proto="?https"?\s*(;|$)', re.IGNORECASE)  # RFC 7239


def is_connection_protected(request: ApiRequest) -> bool:
    """Return whether a request and its response may contain secrets."""
    return _is_protected(request, current_services())


def _is_protected(request: ApiRequest, services: Services) -> bool:
    if HOP_HEADER in request.headers:
        return UNENCRYPTED_CLIENT_HEADER not in request.headers
    return (
        request.scheme == "https"
        or services.settings.config.tls.allow_plain_http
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


def refuse_over_plain_http(action: str) -> None:
    """Raise ConnectionUnencrypted unless the connection is protected. `action` is, for example, `accepts no login`.

    A person sees this refusal, so no alert starts.
    """
    if not is_connection_protected(current_request()):
        raise ConnectionUnencrypted(action)


def require_protected_enrollment() -> None:
    """Raise ConnectionUnencrypted if others could read a new host's token."""
    refuse_over_plain_http("enrolls no host")


def record_exposed_credentials(services: Services, request: ApiRequest) -> None:
    """Record an API client whose valid credentials have crossed the network without TLS, or no longer do."""
    if not request.actor or not ("X-API-Key" in request.headers or "Authorization" in request.headers):
        return
    callers = services.activity.plain_http.exposed_callers
    is_protected = _is_protected(request, services)
    if is_protected and not callers.has_local_callers:
        return
    peer, forwarded_for = get_source_addresses(request, services.cluster)
    forwarded_address = str(normalize_client_address(forwarded_for.rpartition(",")[2]))
    address = forwarded_address if is_ip_address(forwarded_address) else peer
    update = callers.forget if is_protected else callers.record
    update(address, request.owner, request.headers.get("User-Agent", ""))


def _proxy_states_https(request: ApiRequest) -> bool:
    """Return whether the client has used HTTPS. Each proxy appends a value, so the first value is the client's."""
    if request.forwarded_scheme:
        return request.forwarded_scheme == "https"
    return bool(_FORWARDED_HTTPS.search(request.headers.get("Forwarded", "").partition(",")[0]))


def _is_from_this_machine(request: ApiRequest) -> bool:
    """Return whether the client runs on this machine. A proxy on this machine is no such client."""
    client = request.scope.get("client")
    if not client:  # the request has not come through a network socket
        return True
    server = request.scope.get("server")
    own_address = normalize_client_address(server[0]) if server else None
    client_address = normalize_client_address(client[0])
    if client_address != own_address and not is_loopback(str(client_address)):
        return False
    return not (request.is_proxied or _is_from_nginx(request) or _names_other_listener(request))


def _is_from_nginx(request: ApiRequest) -> bool:
    """Return whether a request starts with the two headers that nginx puts before those of its client.

    By default, nginx adds no header that names the client, and replaces `Host` with this server's address.
    """
    first_names = [name.lower() for name, _value in itertools.islice(request.scope["headers"], 2)]
    return first_names == [b"host", b"connection"] and request.headers["Connection"].lower() == "close"


def _names_other_listener(request: ApiRequest) -> bool:
    """Return whether `Host` shows that the client has connected to a proxy, such as HAProxy, that keeps this header.

    A loopback address with another port is the end of a tunnel, as from `ssh -L` or `kubectl port-forward`.
    """
    server = request.scope.get("server")
    try:
        requested = urlsplit(f"//{request.host}")
        requested_port = requested.port or _HTTP_PORT
    except ValueError:
        return True
    host = requested.hostname or ""
    if not server or is_local_host(host):
        return False
    is_other_address = is_ip_address(host) and normalize_client_address(host) != normalize_client_address(server[0])
    return is_other_address or requested_port != server[1]
