"""Keeps the requests of a plan within the server's limits, without letting waiting sites starve the others."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import attrs

from acme_manager.agent.setup.sync.decisions import TaskReview
from acme_manager.agent.setup.sync.model import SyncTask
from acme_manager.domain.hosts.migration import MAX_PROPOSED_CERTIFICATES, MAX_PROPOSED_NAMES


@attrs.define
class RequestCapacity:
    """Counts the certificates and names of one request."""

    _certificate_count: int = 0
    _name_count: int = 0

    def fits(self, task: SyncTask) -> bool:
        """Return True if the request can also have this task."""
        has_place = self._certificate_count < MAX_PROPOSED_CERTIFICATES
        return has_place and self._name_count + len(task.names) <= MAX_PROPOSED_NAMES

    def add(self, task: SyncTask) -> None:
        """Count a task."""
        self._certificate_count += 1
        self._name_count += len(task.names)


def split_into_requests(reviews: Sequence[TaskReview]) -> Iterator[Sequence[TaskReview]]:
    """Yield the reviews in groups that each fit into one request. The orders that can succeed now come first."""
    group = list[TaskReview]()
    capacity = RequestCapacity()
    for review in sorted(reviews, key=lambda review: (not review.task.needs_order, review.is_waiting)):
        if group and not capacity.fits(review.task):
            yield group
            group = []
            capacity = RequestCapacity()
        group.append(review)
        capacity.add(review.task)
    if group:
        yield group
