"""How many orders fit into one request to the server, and into one `sync`."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import TypeVar

import attrs

from acme_manager.domain.hosts.migration import MAX_PROPOSED_CERTIFICATES, MAX_PROPOSED_NAMES
from acme_manager.domain.hosts.sync import MAX_SYNCED_CERTIFICATES, MAX_SYNCED_NAMES

_Order = TypeVar("_Order")


@attrs.define
class OrderCapacity:
    """The certificates and names for which there is still room."""

    _certificate_count: int
    _name_count: int

    @classmethod
    def for_request(cls) -> OrderCapacity:
        """Return the capacity of a proposal, or of one part of a request."""
        return cls(MAX_PROPOSED_CERTIFICATES, MAX_PROPOSED_NAMES)

    @classmethod
    def for_permitted_sync(cls) -> OrderCapacity:
        """Return the capacity of a command that needs no confirmation."""
        return cls(MAX_SYNCED_CERTIFICATES, MAX_SYNCED_NAMES)

    def fits(self, names: Collection[str]) -> bool:
        """Return True if there is room for a certificate with these names."""
        return self._certificate_count > 0 and len(names) <= self._name_count

    def add(self, names: Collection[str]) -> None:
        """Count a certificate."""
        self._certificate_count -= 1
        self._name_count -= len(names)


def split_into_requests(
    orders: Iterable[_Order], get_names: Callable[[_Order], Collection[str]]
) -> Iterator[Sequence[_Order]]:
    """Yield the orders in consecutive groups that each fit into one request."""
    group = list[_Order]()
    capacity = OrderCapacity.for_request()
    for order in orders:
        if group and not capacity.fits(get_names(order)):
            yield group
            group = []
            capacity = OrderCapacity.for_request()
        group.append(order)
        capacity.add(get_names(order))
    if group:
        yield group
