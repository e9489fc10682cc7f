"""Timeouts for a hanging disk and an unresponsive OpenBao.

The first timeout to expire decides what happens. They therefore depend on each other, and on how long the cluster's
leader continues without storage (ring/election/leases.py). tests/property/test_slow_disk.py states the constraints.
"""

from acme_manager.server.embedded_storage import parent_watchdog

REQUEST_TIMEOUT_SECONDS = 3.0  # for each phase of a request to OpenBao
DISK_PROBE_INTERVAL_SECONDS = 4.0  # between two test writes of the storage leader
DISK_PROBE_TIMEOUT_SECONDS = 12.0  # for a test write; then the heartbeats to the watchdog stop
# Counted after the last heartbeat; then the watchdog stops OpenBao, and another node takes over.
WATCHDOG_TIMEOUT_SECONDS = parent_watchdog.HEARTBEAT_TIMEOUT_SECONDS
RESTART_TIMEOUT_SECONDS = 15.0  # for a command that finds the server starting or restarting its OpenBao
UNRESPONSIVE_TIMEOUT_SECONDS = 30.0  # without any response; then OpenBao is killed and restarted
