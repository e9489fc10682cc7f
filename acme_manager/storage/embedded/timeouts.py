"""How long a disk that hangs, and an OpenBao that does not answer, are waited for, in seconds.

Whoever gives up first decides what happens. So these depend on each other, and on how long the cluster's leader goes on
without storage (ring/election/leases.py): tests/laws/test_slow_disk.py says how.
"""

from acme_manager.storage.embedded import parent_watchdog

ANSWER = 3.0  # for each phase of a request to OpenBao
PULSE = 4.0  # between two writes of the node that leads the storage, which show whether its disk takes any
WRITE = 12.0  # for one of them; then nobody vouches for this OpenBao any more
VOUCHED = parent_watchdog.SILENCE  # 20 s after the last time, its tether ends it, and another node takes over
SILENCE = 30.0  # without any answer, until OpenBao is killed and started again
