"""Checks the relations between the timeouts that tolerate a slow disk."""

from __future__ import annotations

from acme_manager.server.embedded_storage.parent_watchdog import HEARTBEAT_TIMEOUT_SECONDS
from acme_manager.server.embedded_storage.timeouts import (
    DISK_PROBE_INTERVAL_SECONDS,
    DISK_PROBE_TIMEOUT_SECONDS,
    REQUEST_TIMEOUT_SECONDS,
    UNRESPONSIVE_TIMEOUT_SECONDS,
)
from acme_manager.server.ring.election.leases import LeaseConfig


def test_disk_that_recovers_in_time_causes_no_leader_change() -> None:
    ring = LeaseConfig()
    assert ring.storage_outage_timeout > DISK_PROBE_TIMEOUT_SECONDS
    # One sign of life may be lost.
    assert ring.fence_heartbeat_interval + ring.fence_write_timeout < ring.storage_outage_timeout


def test_a_node_whose_disk_goes_on_in_time_is_vouched_for_again_before_its_storage_ends() -> None:
    assert (
        DISK_PROBE_INTERVAL_SECONDS + REQUEST_TIMEOUT_SECONDS + DISK_PROBE_TIMEOUT_SECONDS < HEARTBEAT_TIMEOUT_SECONDS
    )


def test_storage_fails_over_before_unresponsive_node_is_restarted() -> None:
    assert HEARTBEAT_TIMEOUT_SECONDS < UNRESPONSIVE_TIMEOUT_SECONDS
