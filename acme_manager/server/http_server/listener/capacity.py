"""Limits a node's connections and concurrent requests, to leave capacity for the node itself and for all owners."""

from __future__ import annotations

import resource
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

import msgspec
from quart import current_app

from acme_manager.common.errors import NodeBusy
from acme_manager.server.http_server.requests.request import ApiRequest, current_request

REQUEST_LIMITER_EXTENSION = "acme_manager_shares"
_MAX_CONNECTIONS = 7000  # so that two of three nodes hold 10,000 agents; a waiting connection takes up to 0.1 MB
_RESERVED_OPEN_FILES = 1000  # for storage, gossip, CAs, DNS, plugins and the node's other work
_HEADROOM_DIVISOR = 8  # requests may exceed a limit by an eighth if event streams have filled the limit
_MAX_WATCHED_CERTIFICATES_PER_OWNER = 250_000  # in all waiting requests together; each takes about 200 bytes
_MAX_WATCHED_CERTIFICATES_PER_NODE = 1_000_000
_ALWAYS_ADMITTED_WATCHED_CERTIFICATES = 100  # per request, so that a full node still admits ordinary agents


class ConnectionLimits(msgspec.Struct, frozen=True, kw_only=True):
    """A node's limits on open connections and concurrent requests."""

    max_connections: int
    spare_connections: int  # accepted beyond `max_connections`, for one response each
    max_requests: int  # in progress, for all owners together
    max_requests_per_owner: int

    @classmethod
    def from_open_file_limit(cls, max_open_files: int) -> ConnectionLimits:
        """Compute the limits that fit into `max_open_files`, of which up to half are reserved for the node itself."""
        reserved_files = min(_RESERVED_OPEN_FILES, max_open_files // 2)
        connections = min(_MAX_CONNECTIONS, max_open_files - reserved_files)
        return cls(
            max_connections=connections,
            spare_connections=reserved_files // 10,
            max_requests=connections * 4 // 5,
            max_requests_per_owner=connections * 2 // 5,
        )

    @classmethod
    def for_current_process(cls) -> ConnectionLimits:
        """Compute the limits from this process's limit on open files."""
        max_open_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return cls.from_open_file_limit(
            max_open_files if max_open_files != resource.RLIM_INFINITY else 2 * _MAX_CONNECTIONS
        )


class ConcurrentRequestLimiter:
    """Counts and limits the token-authenticated requests in progress, per owner and in total.

    Most of these requests are waiting for a change or for a CA. Event streams count too, but always leave room for
    other requests.
    """

    def __init__(self, limits: ConnectionLimits) -> None:
        self._limits = limits
        self._count_by_owner = Counter[str]()
        self._total_count = 0
        self._streams_by_owner = Counter[str]()
        self._total_streams = 0
        self._watched_by_owner = Counter[str]()
        self._total_watched = 0

    def acquire_slot(self, request: ApiRequest, owner: str) -> None:
        """Count a request until `release_slot`. Raises Busy if the owner's limit or the node's limit is reached."""
        if request.slot_owner:
            return
        self._require_room(
            owner,
            max(0, self._streams_by_owner[owner] - self._limits.max_requests_per_owner // _HEADROOM_DIVISOR),
            max(0, self._total_streams - self._limits.max_requests // _HEADROOM_DIVISOR),
        )
        self._count_by_owner[owner] += 1
        self._total_count += 1
        request.slot_owner = owner

    def release_slot(self, request: ApiRequest) -> None:
        """Stop counting a request that has been answered."""
        owner = request.slot_owner
        if owner:
            request.slot_owner = ""
            self._count_by_owner[owner] -= 1
            self._total_count -= 1
            if not self._count_by_owner[owner]:
                del self._count_by_owner[owner]

    def require_room_for_stream(self, owner: str) -> None:
        """Raise NodeBusy if the owner's limit or the node's limit allows no further event stream."""
        self._require_room(owner, self._streams_by_owner[owner], self._total_streams)

    @contextmanager
    def count_stream(self, owner: str) -> Iterator[None]:
        """Count an event stream while the block runs. Raises NodeBusy."""
        self.require_room_for_stream(owner)
        self._streams_by_owner[owner] += 1
        self._total_streams += 1
        try:
            yield
        finally:
            self._streams_by_owner[owner] -= 1
            self._total_streams -= 1
            if not self._streams_by_owner[owner]:
                del self._streams_by_owner[owner]

    def require_room_to_watch(self, owner: str, certificate_count: int) -> None:
        """Raise NodeBusy if the owner's long polls and event streams may not watch that many more certificates."""
        if self._watched_by_owner[owner] + certificate_count > _MAX_WATCHED_CERTIFICATES_PER_OWNER:
            raise NodeBusy(
                f"the waiting requests of '{owner}' would exceed the limit of {_MAX_WATCHED_CERTIFICATES_PER_OWNER} "
                "watched certificates on this node: retry later, or omit 'certificate' to watch all certificates"
            )
        if (
            certificate_count > _ALWAYS_ADMITTED_WATCHED_CERTIFICATES
            and self._total_watched + certificate_count > _MAX_WATCHED_CERTIFICATES_PER_NODE
        ):
            raise NodeBusy(
                f"this node would exceed its limit of {_MAX_WATCHED_CERTIFICATES_PER_NODE} watched certificates: use "
                "another node, or omit 'certificate' to watch all certificates"
            )

    @contextmanager
    def count_watched_certificates(self, owner: str, certificate_count: int) -> Iterator[None]:
        """Count the certificates that a long poll or event stream names, while the block runs. Raises NodeBusy."""
        self.require_room_to_watch(owner, certificate_count)
        self._watched_by_owner[owner] += certificate_count
        self._total_watched += certificate_count
        try:
            yield
        finally:
            self._watched_by_owner[owner] -= certificate_count
            self._total_watched -= certificate_count
            if not self._watched_by_owner[owner]:
                del self._watched_by_owner[owner]

    def _require_room(self, owner: str, owner_streams: int, total_streams: int) -> None:
        if self._count_by_owner[owner] + owner_streams >= self._limits.max_requests_per_owner:
            raise NodeBusy(
                f"'{owner}' has reached the limit of {self._limits.max_requests_per_owner} concurrent requests on "
                "this node: retry in a few seconds, and send fewer requests in parallel"
            )
        if self._total_count + total_streams >= self._limits.max_requests:
            raise NodeBusy(
                f"this node has reached its limit of {self._limits.max_requests} concurrent requests: retry in a few "
                "seconds, or use another node"
            )


def current_request_limiter() -> ConcurrentRequestLimiter:
    """Return the limiter of the application that is serving the request."""
    limiter: ConcurrentRequestLimiter = current_app.extensions[REQUEST_LIMITER_EXTENSION]
    return limiter


def acquire_request_slot(owner: str) -> None:
    """Count the current request against an owner's concurrency limit. Raises Busy."""
    current_request_limiter().acquire_slot(current_request(), owner)
