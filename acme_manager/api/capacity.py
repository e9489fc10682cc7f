"""Limits a node's connections and concurrent requests, to leave capacity for the node itself and for all owners."""

from __future__ import annotations

import resource
from collections import Counter

import msgspec
from quart import current_app

from acme_manager.api.request import ApiRequest, current_request
from acme_manager.errors import Busy

EXTENSION = "acme_manager_shares"
_MOST = 5000  # a waiting connection takes 0.1 MB
_OWN = 1000  # for storage, gossip, CAs, DNS, plugins and the node's other work


class Capacity(msgspec.Struct, frozen=True, kw_only=True):
    """A node's limits on open connections and concurrent requests."""

    connections: int
    spare: int  # accepted beyond `max_connections`, for one response each
    requests: int  # in progress, for all owners together
    of_one: int

    @classmethod
    def of(cls, files: int) -> Capacity:
        """Compute the limits that fit into `max_open_files`, of which up to half are reserved for the node itself."""
        reserved_files = min(_OWN, files // 2)
        connections = min(_MOST, files - reserved_files)
        return cls(
            connections=connections,
            spare=reserved_files // 10,
            requests=connections * 4 // 5,
            of_one=connections * 2 // 5,
        )

    @classmethod
    def here(cls) -> Capacity:
        """Compute the limits from this process's limit on open files."""
        max_open_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return cls.of(max_open_files if max_open_files != resource.RLIM_INFINITY else 2 * _MOST)


class Shares:
    """Counts and limits the token-authenticated requests in progress, per owner and in total.

    Most of these requests are waiting for a change or for a CA.
    """

    def __init__(self, capacity: Capacity) -> None:
        self._capacity = capacity
        self._of = Counter[str]()
        self._all = 0

    def take(self, request: ApiRequest, owner: str) -> None:
        """Count a request until `release_slot`. Raises Busy if the owner's limit or the node's limit is reached."""
        if request.counts_for:
            return
        if self._of[owner] >= self._capacity.of_one:
            raise Busy(
                f"'{owner}' has reached the limit of {self._capacity.of_one} concurrent requests on this node: retry "
                "in a few seconds, and send fewer requests in parallel"
            )
        if self._all >= self._capacity.requests:
            raise Busy(
                f"this node has reached its limit of {self._capacity.requests} concurrent requests: retry in a few "
                "seconds, or use another node"
            )
        self._of[owner] += 1
        self._all += 1
        request.counts_for = owner

    def leave(self, request: ApiRequest) -> None:
        """Stop counting a request that has been answered."""
        owner = request.counts_for
        if owner:
            self._of[owner] -= 1
            self._all -= 1
            if not self._of[owner]:
                del self._of[owner]


def take_share(owner: str) -> None:
    """Count the current request against an owner's concurrency limit. Raises Busy."""
    limiter: Shares = current_app.extensions[EXTENSION]
    limiter.take(current_request(), owner)
