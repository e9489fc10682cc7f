"""Delays the CA, so that tests can observe an order in progress."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from tests.browser.environment import Stage
from tests.browser.server_thread import ServerThread
from tests.integration.cluster.api_requests import no_order_is_left
from tests.integration.site import eventually
from tests.support.faults import Hold


@contextmanager
def hold_next_finalization(behind: ServerThread[Stage]) -> Iterator[None]:
    """Hold the next order at finalization for the duration of the block."""
    hold, cluster = Hold(), behind.value.cluster
    behind.call(eventually, partial(no_order_is_left, cluster))
    behind.run(lambda: cluster.to_ca.plan(hold, on="finalize-order"))
    try:
        yield
    finally:
        behind.run(hold.release.set)
