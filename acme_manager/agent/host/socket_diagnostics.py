"""Asks the kernel for the listening TCP sockets, as `ss` does. See sock_diag(7).

Reading /proc/net/tcp makes the kernel walk its whole table of connections, which takes 10 ms even on an idle host.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterator

_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_DUMP_REQUEST_FLAGS = 0x301
_TCP_LISTEN_STATE_MASK = 1 << 10
_HEADER = struct.Struct("=IHHII")  # length, type, flags, sequence number, sender
_REQUEST = struct.Struct("=BB2xI48x")  # family, protocol, states
_SOCKET = struct.Struct("=4x2s2x16s44xI")  # port, address, inode
_STATUS = struct.Struct("=i")  # of the last message: 0, or a negative error number
_ADDRESS_BYTES_BY_FAMILY = {socket.AF_INET: 4, socket.AF_INET6: 16}
_MAX_DATAGRAM_BYTES = 65536
_TIMEOUT_SECONDS = 5.0


def query_listening_sockets() -> list[tuple[str, tuple[str, int]]]:
    """Return the inode, address and port of each listening socket in this network namespace. Blocks.

    Raises OSError if the kernel or a sandbox refuses the query.
    """
    sockets = []
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.settimeout(_TIMEOUT_SECONDS)
        for family, address_bytes in _ADDRESS_BYTES_BY_FAMILY.items():
            header = _HEADER.pack(_HEADER.size + _REQUEST.size, _SOCK_DIAG_BY_FAMILY, _DUMP_REQUEST_FLAGS, 0, 0)
            kernel.send(header + _REQUEST.pack(family, socket.IPPROTO_TCP, _TCP_LISTEN_STATE_MASK))
            for port, address, inode in _receive_sockets(kernel):
                sockets.append((str(inode), (socket.inet_ntop(family, address[:address_bytes]), int.from_bytes(port))))
    return sockets


def _receive_sockets(kernel: socket.socket) -> Iterator[tuple[bytes, bytes, int]]:
    """Yield the sockets in the answer to one request. Raises OSError."""
    while True:
        datagram = kernel.recv(_MAX_DATAGRAM_BYTES)
        while datagram:
            length, message_type, *_ = _HEADER.unpack_from(datagram)
            if message_type != _SOCK_DIAG_BY_FAMILY:
                (status,) = _STATUS.unpack_from(datagram, _HEADER.size)
                if status:
                    raise OSError(-status, os.strerror(-status))
                return
            yield _SOCKET.unpack_from(datagram, _HEADER.size)
            datagram = datagram[length:]
