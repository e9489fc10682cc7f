"""Process file descriptors, also on portable builds of Python, which lack `os.pidfd_open`."""

from __future__ import annotations

import ctypes
import os

_SYS_PIDFD_OPEN = 434  # the same on all architectures that we support


def open_pidfd(pid: int) -> int:
    """Return a descriptor that becomes readable when a process exits. Raises OSError."""
    descriptor = ctypes.CDLL(None, use_errno=True).syscall(_SYS_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor
