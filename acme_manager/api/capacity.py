"""How many connections and requests a node takes, so that enough is left for itself and for everybody else."""

from __future__ import annotations

import resource
from collections import Counter

import msgspec
from quart import current_app

from acme_manager.api.request import ApiRequest, current_request
from acme_manager.errors import Busy

EXTENSION = "acme_manager_shares"
_MOST = 5000  # connections; those that wait take 0.1 MB each
_OWN = 1000  # open files for storage, the ring, CAs, DNS, plugins and whatever else the node does


class Capacity(msgspec.Struct, frozen=True, kw_only=True):
    """`spare` connections are taken beyond `connections`, for an answer each."""

    connections: int
    spare: int
    requests: int  # in progress, of all owners
    of_one: int  # of one owner

    @classmethod
    def of(cls, files: int) -> Capacity:
        """Return what fits into this number of open files, of which up to a half is for the node itself."""
        own = min(_OWN, files // 2)
        connections = min(_MOST, files - own)
        return cls(connections=connections, spare=own // 10, requests=connections * 4 // 5, of_one=connections * 2 // 5)

    @classmethod
    def here(cls) -> Capacity:
        """Return what this process may hold."""
        files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return cls.of(files if files != resource.RLIM_INFINITY else 2 * _MOST)


class Shares:
    """The requests in progress that have come with tokens, by owner. Most of them wait: for a change, or for a CA."""

    def __init__(self, capacity: Capacity) -> None:
        self._capacity, self._of, self._all = capacity, Counter[str](), 0

    def take(self, request: ApiRequest, owner: str) -> None:
        """Count a request until `leave`. Raises Busy if its owner, or all owners together, have too many."""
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
        """Forget a request that has been answered."""
        if owner := request.counts_for:
            self._of[owner] -= 1
            self._all -= 1
            if not self._of[owner]:
                del self._of[owner]


def take_share(owner: str) -> None:
    """Count the current request for an owner. Raises Busy."""
    shares: Shares = current_app.extensions[EXTENSION]
    shares.take(current_request(), owner)
