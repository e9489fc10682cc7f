"""Timeouts for a hanging disk and an unresponsive OpenBao.

The first timeout to expire decides what happens. They therefore depend on each other, and on how long the cluster's
leader continues without storage (ring/election/leases.py). tests/property/test_slow_disk.py states the constraints.
The time from the last heartbeat until the watchdog stops OpenBao is `HEARTBEAT_TIMEOUT_SECONDS` in parent_watchdog.py.
"""

REQUEST_TIMEOUT_SECONDS = 3.0  # for each phase of a request to OpenBao
DISK_PROBE_INTERVAL_SECONDS = 4.0  # between two test writes of the storage leader
DISK_PROBE_TIMEOUT_SECONDS = 12.0  # for a test write; then the heartbeats to the watchdog stop
RESTART_TIMEOUT_SECONDS = 15.0  # for a command that finds the server starting or restarting its OpenBao
UNRESPONSIVE_TIMEOUT_SECONDS = 30.0  # without any response; then OpenBao is killed and restarted
