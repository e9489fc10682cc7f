"""A software switch that drops and delays frames: `python softswitch.py FD PORT…`, in the ports' network namespace.

A bridge with netem would do the same, but not every kernel has netem. FD is a SOCK_SEQPACKET socket. Each message is a
JSON list of `[from, to, loss, delay]` (port names, a share of the frames, seconds); directions that are not listed have
no faults. The switch replies `ok`, and exits when the peer closes the socket.

The program imports none of our modules, so that it starts in a few milliseconds.
"""

from __future__ import annotations

import heapq
import json
import random
import select
import socket
import sys
import time
from contextlib import suppress

_PACKET_VNET_HDR = 15  # <linux/if_packet.h>
_SOL_PACKET = 263
_EVERYTHING = 3  # ETH_P_ALL
# The kernel prefixes each frame with its checksum and segmentation state, and reads that header back from us. So
# neither has to be finished here, and nothing has to be turned off at the hosts.
_HEADER = 10
_MAX_FRAME_BYTES = 1 << 17
_BATCH = 64  # frames of one port before the others have their turn
_MAX_DELAYED_FRAMES = 20_000  # further frames are dropped, as in any switch


class Switch:
    """A learning switch: it maps MAC addresses to ports from the frames that it sees."""

    def __init__(self, names: list[str]) -> None:
        self._ports = {name: _open(name) for name in names}
        self._where: dict[bytes, str] = {}
        self._plan: dict[tuple[str, str], tuple[float, float]] = {}
        self._late: list[tuple[float, int, str, bytes]] = []
        self._count = 0
        self._random = random.Random()

    def run(self, control: socket.socket) -> None:
        """Forward frames until the peer closes `control`."""
        poll = select.epoll()
        poll.register(control, select.EPOLLIN)
        names = {port.fileno(): name for name, port in self._ports.items()}
        for number in names:
            poll.register(number, select.EPOLLIN)
        while True:
            wait = self._late[0][0] - time.monotonic() if self._late else 1.0
            for number, _ in poll.poll(max(wait, 0.0)):
                if number in names:
                    self._read(names[number])
                elif not self._obey(control):
                    return
            self._send_late()

    def _obey(self, control: socket.socket) -> bool:
        message = control.recv(_MAX_FRAME_BYTES)
        if not message:
            return False
        self._plan = {(source, to): (loss, delay) for source, to, loss, delay in json.loads(message)}
        control.send(b"ok")
        return True

    def _read(self, source: str) -> None:
        port = self._ports[source]
        for _ in range(_BATCH):
            try:
                frame, address = port.recvfrom(_MAX_FRAME_BYTES)
            except BlockingIOError:
                return
            if address[2] == socket.PACKET_OUTGOING:
                continue
            to, sender = frame[_HEADER : _HEADER + 6], frame[_HEADER + 6 : _HEADER + 12]
            self._where[sender] = source
            learned_port = self._where.get(to)
            for target in [learned_port] if learned_port else self._ports:
                if target != source:
                    self._pass_on(source, target, frame)

    def _pass_on(self, source: str, target: str, frame: bytes) -> None:
        loss, delay = self._plan.get((source, target), (0.0, 0.0))
        if self._random.random() < loss:
            return
        if delay == 0.0:
            self._send(target, frame)
        elif len(self._late) < _MAX_DELAYED_FRAMES:
            self._count += 1
            heapq.heappush(self._late, (time.monotonic() + delay, self._count, target, frame))

    def _send_late(self) -> None:
        while self._late and self._late[0][0] <= time.monotonic():
            _, _, target, frame = heapq.heappop(self._late)
            self._send(target, frame)

    def _send(self, target: str, frame: bytes) -> None:
        with suppress(OSError):  # a full queue, a host that is gone: the frame is lost
            self._ports[target].send(frame)


def _open(name: str) -> socket.socket:
    port = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_EVERYTHING))
    port.setsockopt(_SOL_PACKET, _PACKET_VNET_HDR, 1)
    port.bind((name, 0))
    port.setblocking(False)
    return port


if __name__ == "__main__":
    Switch(sys.argv[2:]).run(socket.socket(fileno=int(sys.argv[1])))
