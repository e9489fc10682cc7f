"""Keeps the server's certificate list for as long as an open event stream confirms the list's version."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime

import attrs
import trio

from acme_manager.agent.config.model import ListedCertificate
from acme_manager.agent.server.client import ServerClient
from acme_manager.domain.hosts.event_stream import StreamEvent


@attrs.frozen
class _ListState:
    """A version of the list, the URL and the token for which it is valid, and the nodes that the server announced."""

    version: str
    source: tuple[str, str] = attrs.field(repr=False)
    node_urls: frozenset[str]

    @classmethod
    def of(cls, client: ServerClient, version: str) -> _ListState:
        return cls(version, client.configured_url_and_token, frozenset(client.node_urls or ()))


class ServerListCache:
    """Saves the periodic run its request for the list. Without an open stream, every run fetches the list."""

    def __init__(self) -> None:
        self._certificates: Sequence[ListedCertificate] = ()
        self._fetched: _ListState | None = None
        self._confirmed: _ListState | None = None
        self._server_clock_offset = 0.0  # the server's Unix time minus Trio's time

    async def fetch_list(self, client: ServerClient) -> Sequence[ListedCertificate]:
        """Fetch the list, and keep it. Raises ServerUnavailable and ServerRejectedRequest."""
        self._fetched = None
        self._certificates = await client.list_certificates()
        if client.list_version and not client.renewal_due:
            self._fetched = _ListState.of(client, client.list_version)
        return self._certificates

    def reuse_list(self, client: ServerClient) -> Sequence[ListedCertificate] | None:
        """Return the kept list if it is current, and set the client's `server_time` as a response would."""
        fetched = self._fetched
        if fetched is None or fetched != self._confirmed or fetched.source != client.configured_url_and_token:
            return None
        client.server_time = datetime.fromtimestamp(trio.current_time() + self._server_clock_offset, UTC)
        return self._certificates

    def discard(self) -> None:
        """Have the next run fetch the list: the list version doesn't cover the server's requests for CSRs."""
        self._fetched = None

    def record_heartbeat(self, client: ServerClient, event: StreamEvent) -> None:
        """Record the list version and the time in an event that `client` has just received."""
        self._confirmed = _ListState.of(client, event.list_version)
        self._server_clock_offset = event.time - trio.current_time()

    def withdraw_confirmation(self) -> None:
        """Record that the stream has ended, so that a change could go unnoticed."""
        self._confirmed = None
