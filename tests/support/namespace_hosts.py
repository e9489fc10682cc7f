"""Hosts in their own network namespaces, on a switch that can drop and delay frames, and cut links.

The namespaces are unnamed: the kernel removes them when their last process exits, however the test ends. They have no
route to this machine's network. The addresses are from 192.0.2.0/24 (RFC 5737).
"""

from __future__ import annotations

import errno
import json
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from itertools import permutations, product
from pathlib import Path

import attrs
import trio

from tests.support.network_location import Place, new_namespace, use_places
from tests.support.program import PATH, NotInstalled, Program, ProgramFailed, new_folder

_SUBNET = "192.0.2"
_SERVICES = 100  # last octet of the services' address; hosts are numbered from 1
_SWITCH = Path(__file__).with_name("softswitch.py")
_SWITCH_TIMEOUT_SECONDS = 5.0
# Packets of a blocked port are routed to a gateway that does not exist. Unlike with a `blackhole` rule, the sender gets
# no error, as with a firewall that drops packets.
_DROP_TABLE = 100
_DROP_ROUTE = (
    f"neighbour replace {_SUBNET}.254 lladdr 02:00:00:00:00:fe dev eth0 nud permanent",
    f"route replace default via {_SUBNET}.254 table {_DROP_TABLE}",
)

Way = tuple[Place, Place]


def why_no_hosts() -> str:
    """Return the reason why hosts can't be created here, for a skip message; empty if they can."""
    if shutil.which("ip", path=PATH) is None:
        return str(NotInstalled("ip"))
    try:
        os.close(new_namespace())
    except OSError as error:
        if error.errno in {errno.EPERM, errno.ENOSYS, errno.EINVAL, errno.ENOSPC}:
            return f"network namespaces can't be made here: {error} (it takes root, or CAP_SYS_ADMIN and CAP_NET_ADMIN)"
        raise
    return ""


@attrs.define(eq=False)
class Network:
    """Hosts on a switch. `services` is an extra host for the servers that all hosts share.

    Faults accumulate until they are healed, except that each direction has only the loss and the delay that were set
    last.
    """

    hosts: Sequence[Place]
    services: Place
    _control: trio.socket.SocketType
    _ports: Mapping[Place, str]
    _loss: dict[Way, float] = attrs.field(factory=dict)
    _delay: dict[Way, float] = attrs.field(factory=dict)
    _has_blocked_ports: bool = False

    @property
    def everybody(self) -> Sequence[Place]:
        """Return all hosts, including `services`."""
        return (*self.hosts, self.services)

    async def cut(self, one: Place, *others: Place) -> None:
        """Drop all frames between one place and the given others."""
        await self._set(self._loss, 1.0, [way for other in others for way in ((one, other), (other, one))])

    async def cut_off(self, host: Place) -> None:
        """Drop all frames to and from a host, as if its cable were pulled."""
        await self.cut(host, *(other for other in self.everybody if other is not host))

    async def one_way(self, source: Place, to: Place) -> None:
        """Drop all frames from `source` to `to`. The other direction still works."""
        await self._set(self._loss, 1.0, [(source, to)])

    def block_port(self, host: Place, port: int) -> None:
        """Drop all TCP and UDP packets with this source or destination port between a host and all other places."""
        others = [place for place in self.everybody if place is not host]
        destinations = {host: "all"} | dict.fromkeys(others, host.address)
        for place, destination in destinations.items():
            rules = [
                f"to {destination} ipproto {protocol} {side} {port} table {_DROP_TABLE}"
                for protocol, side in product((socket.IPPROTO_TCP, socket.IPPROTO_UDP), ("sport", "dport"))
            ]
            _ip(place, [*_DROP_ROUTE, *(f"rule add {rule}" for rule in rules)])
        self._has_blocked_ports = True

    async def loss(self, share: float, among: Sequence[Place] = ()) -> None:
        """Drop a share of the frames in each direction between these places, by default between the hosts."""
        await self._set(self._loss, share, permutations(among or self.hosts, 2))

    async def delay(self, seconds: float, among: Sequence[Place] = ()) -> None:
        """Delay every frame between these places, by default between the hosts."""
        await self._set(self._delay, seconds, permutations(among or self.hosts, 2))

    async def heal(self) -> None:
        """Remove all faults."""
        self._loss.clear()
        self._delay.clear()
        if self._has_blocked_ports:
            for place in self.everybody:
                _ip(place, [f"rule flush table {_DROP_TABLE}"])
            self._has_blocked_ports = False
        await self._send_plan()

    async def settle(self) -> None:
        """Wait until the switch has passed on what was sent before, unless that is delayed."""
        for _ in range(2):  # the first answer may come before the last frames of the same turn
            await self._send_plan()

    async def _set(self, settings: dict[Way, float], value: float, ways: Sequence[Way] | Iterator[Way]) -> None:
        settings.update(dict.fromkeys(ways, value))
        await self._send_plan()

    async def _send_plan(self) -> None:
        plan = [
            (self._ports[way[0]], self._ports[way[1]], self._loss.get(way, 0.0), self._delay.get(way, 0.0))
            for way in {*self._loss, *self._delay}
        ]
        with trio.fail_after(_SWITCH_TIMEOUT_SECONDS):
            await self._control.send(json.dumps(plan).encode())
            if await self._control.recv(16) != b"ok":
                raise ProgramFailed("the switch has ended")


@asynccontextmanager
async def open_hosts(folder: Path, names: Sequence[str]) -> AsyncIterator[Network]:
    """Create the named hosts, `services` and the switch between them. The block runs on the host `services`.

    Raises ProgramFailed. Call `why_no_hosts` first to check whether hosts can be created here.
    """
    use_places()
    with ExitStack() as stack:
        numbered = [(name, number) for number, name in enumerate(names, 1)] + [("services", _SERVICES)]
        places = [stack.enter_context(_namespace(name, f"{_SUBNET}.{last}")) for name, last in numbered]
        switch = stack.enter_context(_namespace("switch", ""))
        ports = {place: f"v{number}" for number, place in enumerate(places)}
        _connect(switch, ports)
        ours, its = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with switch.here():
            program = Program(
                argv=(sys.executable, "-I", str(_SWITCH), str(its.fileno()), *ports.values()),
                folder=new_folder(folder, "switch"),
                passed=(its.fileno(),),
            )
        with ours, its:
            program.start()
            stack.callback(program.kill)
            network = Network(places[:-1], places[-1], trio.socket.from_stdlib_socket(ours), ports)
            await program.ready(network.heal)
            with network.services.here():
                yield network


@contextmanager
def _namespace(name: str, address: str) -> Iterator[Place]:
    try:
        place = Place(name, address, new_namespace())
    except OSError as error:
        raise ProgramFailed(f"no network namespace for {name}: {error}") from error
    try:
        yield place
    finally:
        assert place.namespace is not None
        os.close(place.namespace)


def _connect(switch: Place, ports: Mapping[Place, str]) -> None:
    """Connect each place's `eth0` to a port of the switch."""
    cables = [
        f"link add {port} type veth peer name eth0 netns /proc/self/fd/{place.namespace}\nlink set {port} up"
        for place, port in ports.items()
    ]
    _ip(switch, cables, [place.namespace for place in ports if place.namespace is not None])
    for place in ports:
        _ip(place, ["link set lo up", f"addr add {place.address}/24 dev eth0", "link set eth0 up"])


def _ip(place: Place, commands: Sequence[str], passed: Sequence[int] = ()) -> None:
    with place.entered():
        done = subprocess.run(
            [shutil.which("ip", path=PATH) or "ip", "-batch", "-"],
            input="\n".join(commands),
            text=True,
            capture_output=True,
            pass_fds=passed,
            check=False,
        )
    if done.returncode:
        raise ProgramFailed(f"ip has failed at {place.name}: {done.stderr}")
