"""Moves a pytest process into a network namespace of its own, which has only loopback.

Every program that a test starts inherits the namespace. So the agent can discover and probe only services that the
tests have started, and no test reaches anything outside the run.
"""

from __future__ import annotations

import fcntl
import socket
import struct

from tests.support.network_location import call_libc

_NEW_NETWORK = 0x40000000  # CLONE_NEWNET
_SET_INTERFACE_FLAGS = 0x8914  # SIOCSIFFLAGS
_UP_AND_RUNNING = 0x41  # IFF_UP | IFF_RUNNING


def enter_private_network() -> bool:
    """Enter the namespace. Call this before any thread starts. Return False without the privilege to create one."""
    try:
        call_libc("unshare", _NEW_NETWORK)
    except OSError:
        return False
    with socket.socket() as control:
        fcntl.ioctl(control, _SET_INTERFACE_FLAGS, struct.pack("16sH22x", b"lo", _UP_AND_RUNNING))
    return True
