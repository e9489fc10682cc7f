"""Limits a node's connections and concurrent requests, to leave capacity for the node itself and for all owners."""

from __future__ import annotations

import resource
from collections import Counter

import msgspec
from quart import current_app

from acme_manager.api.request import ApiRequest, current_request
from acme_manager.errors import NodeBusy

REQUEST_LIMITER_EXTENSION = "acme_manager_shares"
_MAX_CONNECTIONS = 5000  # a waiting connection takes 0.1 MB
_RESERVED_OPEN_FILES = 1000  # for storage, gossip, CAs, DNS, plugins and the node's other work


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

    Most of these requests are waiting for a change or for a CA.
    """

    def __init__(self, limits: ConnectionLimits) -> None:
        self._limits = limits
        self._count_by_owner = Counter[str]()
        self._total_count = 0

    def acquire_slot(self, request: ApiRequest, owner: str) -> None:
        """Count a request until `release_slot`. Raises Busy if the owner's limit or the node's limit is reached."""
        if request.slot_owner:
            return
        if self._count_by_owner[owner] >= self._limits.max_requests_per_owner:
            raise NodeBusy(
                f"'{owner}' has reached the limit of {self._limits.max_requests_per_owner} concurrent requests on "
                "this node: retry in a few seconds, and send fewer requests in parallel"
            )
        if self._total_count >= self._limits.max_requests:
            raise NodeBusy(
                f"this node has reached its limit of {self._limits.max_requests} concurrent requests: retry in a few "
                "seconds, or use another node"
            )
        self._count_by_owner[owner] += 1
        self._total_count += 1
        request.slot_owner = owner

    def release_slot(self, request: ApiRequest) -> None:
        """Stop counting a request that has been answered."""
        owner = request.slot_owner
        if owner:
            self._count_by_owner[owner] -= 1
            self._total_count -= 1
            if not self._count_by_owner[owner]:
                del self._count_by_owner[owner]


def acquire_request_slot(owner: str) -> None:
    """Count the current request against an owner's concurrency limit. Raises Busy."""
    limiter: ConcurrentRequestLimiter = current_app.extensions[REQUEST_LIMITER_EXTENSION]
    limiter.acquire_slot(current_request(), owner)
