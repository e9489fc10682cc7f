"""Records what a client gets for one name at one address: the handshakes, and the response for `/`."""

from __future__ import annotations

import re
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from http import HTTPStatus

import attrs
import h11
import trio

from acme_manager.common.tls_probe.handshake import (
    PROXY_HEADER,
    TLS_VERSIONS,
    TlsStream,
    fetch_served_certificate,
    fetch_tls12_certificate,
    inspect_handshake,
    open_tcp_connection,
)
from acme_manager.common.tls_probe.leaf import ECDSA, RSA, LeafCertificate
from acme_manager.common.tls_probe.starttls import ProbeInconclusive, TlsUnavailable
from acme_manager.common.tls_probe.target import ProbeTarget
from acme_manager.domain.certificates.keys import UNREADABLE_X509
from acme_manager.domain.certificates.wildcards import is_name_covered

_RESPONSE_TIMEOUT_SECONDS = 3.0
_DEFAULT_PORTS = frozenset({80, 443})


@attrs.define(kw_only=True)
class Visit:
    """The answers to a client. `leaves` and `errors` are by the kind of client, such as `TLS 1.2`."""

    leaves: dict[str, LeafCertificate] = attrs.field(factory=dict)
    errors: dict[str, str] = attrs.field(factory=dict)
    browser_key_type: str = ""  # only if the name has certificates of both key types
    requests_client_certificate: bool = False
    status: int = 0  # 0: no HTTP response
    location: str = ""  # of a redirect, without the query, which may have secrets

    @property
    def fingerprints(self) -> set[bytes]:
        """The fingerprints of the served certificates."""
        return {leaf.fingerprint for leaf in self.leaves.values()}

    def list_key_types(self, name: str) -> set[str]:
        """Return the key types of the served certificates that cover a name."""
        return {leaf.key_type for leaf in self.leaves.values() if is_name_covered(leaf.names, name)}

    @property
    def is_redirect(self) -> bool:
        """Whether the response sends clients to another URL."""
        return bool(self.location) and HTTPStatus.MULTIPLE_CHOICES <= self.status < HTTPStatus.BAD_REQUEST

    @property
    def response(self) -> str:
        """The HTTP response, for display."""
        if not self.status:
            return "no HTTP response"
        return f"status {self.status} to {self.location}" if self.location else f"status {self.status}"


async def visit_tls_site(target: ProbeTarget, name: str, expected_key_types: Collection[str]) -> Visit:
    """Connect with each TLS version, and for each key type that an ordinary client doesn't get.

    With TLS 1.3, asking for a key type takes a process, so only the `expected_key_types` are requested that way too.
    """
    visit = Visit()

    async def request_once(stream: TlsStream) -> None:
        if not visit.leaves:
            await _request_start_page(stream, target, name, visit)

    for client, version in TLS_VERSIONS.items():
        try:
            visit.leaves[client], is_requested = await inspect_handshake(target, name, version, request_once)
            visit.requests_client_certificate |= is_requested
        except (TlsUnavailable, *UNREADABLE_X509) as error:
            visit.errors[client] = str(error)
    if not (visit.list_key_types(name) or expected_key_types):
        return visit
    for key_type in {RSA, ECDSA} - {leaf.key_type for leaf in visit.leaves.values()}:
        with suppress(TlsUnavailable, ProbeInconclusive, *UNREADABLE_X509):
            if key_type in expected_key_types:
                visit.leaves[key_type] = await fetch_served_certificate(target, name, key_type)
                continue
            leaf = await fetch_tls12_certificate(target, name, key_type)
            if is_name_covered(leaf.names, name):  # and is not the default certificate of another site
                visit.leaves[key_type] = leaf
    if len(visit.list_key_types(name)) > 1:  # HAProxy chooses differently if a client offers only one TLS version
        with suppress(TlsUnavailable, ProbeInconclusive, *UNREADABLE_X509):
            visit.browser_key_type = (await fetch_served_certificate(target, name)).key_type
    return visit


async def visit_https_start_page(target: ProbeTarget, name: str) -> Visit:
    """Request the start page with the first TLS version that the site accepts."""
    visit = Visit()
    request = partial(_request_start_page, target=target, name=name, visit=visit)
    for client, version in TLS_VERSIONS.items():
        try:
            visit.leaves[client], _ = await inspect_handshake(target, name, version, request)
            break
        except (TlsUnavailable, *UNREADABLE_X509) as error:
            visit.errors[client] = str(error)
    return visit


async def visit_plain_site(target: ProbeTarget, name: str) -> Visit:
    """Request the start page without TLS."""
    visit = Visit()
    with trio.move_on_after(_RESPONSE_TIMEOUT_SECONDS), suppress(OSError, trio.BrokenResourceError):
        async with await open_tcp_connection(target) as stream:
            if target.proxy_protocol:
                await stream.send_all(PROXY_HEADER)
            await _request_start_page(stream, target, name, visit)
    return visit


async def _request_start_page(stream: trio.abc.Stream, target: ProbeTarget, name: str, visit: Visit) -> None:
    """Add the response's status and redirect to a visit. The body is not read."""
    if not name or "*" in name or target.application_protocol:
        return
    host = f"[{name}]" if ":" in name else name
    if target.port not in _DEFAULT_PORTS:
        host += f":{target.port}"
    headers = [("Host", host), ("User-Agent", "acme-manager"), ("Accept", "*/*"), ("Connection", "close")]
    client = h11.Connection(h11.CLIENT)
    with trio.move_on_after(_RESPONSE_TIMEOUT_SECONDS), suppress(trio.BrokenResourceError, h11.ProtocolError):
        await stream.send_all(client.send(h11.Request(method="GET", target="/", headers=headers)))
        event = client.next_event()
        while not isinstance(event, h11.Response):
            if event is h11.NEED_DATA:
                client.receive_data(bytes(await stream.receive_some()))
            event = client.next_event()
        visit.status = event.status_code
        path, separator, _ = dict(event.headers).get(b"location", b"").partition(b"?")
        visit.location = re.sub(rb"[^!-~]", b"_", path + separator).decode()
