"""Finds the services on this host and in its containers that listen on TCP ports or read certificate files.

This needs root. /proc lists the listening sockets and the services that own them. fanotify(7) reports which process
opens a certificate file: a service that has read a new certificate may serve it from then on. That is no proof, since
copy commands and configuration tests open files as well, but it is a reason to probe.
"""

from __future__ import annotations

import ctypes
import os
import re
import socket
import struct
import sys
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec
import structlog
import trio

from acme_manager.agent.verification.probe import ServiceCheck

_log = structlog.get_logger(__name__)

_PROC = Path("/proc")
_LISTENS = "0A"
_ANY = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 services may ban other sources
_IPV6_LOOPBACK = "1".zfill(32)  # as /proc/net/if_inet6 writes ::1
# A container's cgroup is named after its runtime, or is directly below its pod (the kubelet's cgroupfs driver).
_CONTAINER = re.compile(
    r"(?:(?:docker|libpod|libpod-payload|crio|cri-containerd)[-/]|/pod[0-9a-f-]{32,36}/)([0-9a-f]{12})[0-9a-f]{52}"
)
_UNIT = re.compile(r"^\d+:[^:]*:/(?!user\.slice).*?([^/\n]+)\.service\b", re.MULTILINE)
# These programs only forward connections to containers, whose services are probed directly.
_PASSES_ON = frozenset(
    {"docker-proxy", "rootlesskit", "kube-proxy"}
    | {"conmon", "rootlessport", "slirp4netns", "pasta", "pasta.avx2", "passt", "passt.avx2"}  # Podman
)
_SYSTEMD = 1


class Service(msgspec.Struct, frozen=True):
    """Identifies a service on this host by its systemd unit, its container, or else its process session."""

    unit: str = ""
    container: str = ""  # the first digits of its ID
    session: int = 0


class Listener(msgspec.Struct, frozen=True):
    """A listening TCP socket, with the service and the processes that own it."""

    service: Service
    program: str
    address: str
    port: int
    processes: frozenset[tuple[int, int]]  # PID and start time of each process that holds the socket
    network: Path | None = None  # a container's network namespace; None: the host's

    def __str__(self) -> str:
        if self.service.container:
            return f"{self.program} in container {self.service.container}"
        return self.service.unit.partition("@")[0] or self.program

    def place(self, protocol: str = "") -> ServiceCheck:
        """Return the probe target for this listener. `protocol` is the STARTTLS protocol; empty for direct TLS."""
        return ServiceCheck(host=self.address, port=self.port, protocol=protocol, network=self.network)


def listeners() -> list[Listener]:
    """Return the TCP listeners whose service can be identified, one per service and port. This function blocks."""
    listeners_by_port: dict[tuple[Service, int], Listener] = {}
    own_namespace = (_PROC / "self/ns/net").readlink()
    for namespace, process in _namespaces(own_namespace).items():
        sockets = dict(_sockets(process))
        for inode, holders in _holders(sockets).items():
            # A connection to a socket that only systemd has would start the service.
            main_pid = min(holders - {_SYSTEMD}, default=_SYSTEMD)
            service = service_of(main_pid)
            program = _program(main_pid)
            if main_pid == _SYSTEMD or service is None or program in _PASSES_ON:
                continue
            address, port = sockets[inode]
            listener = Listener(
                service=service,
                program=program,
                address=_address_to_probe(address, process),
                port=port,
                processes=frozenset((pid, _began(pid)) for pid in holders),
                network=None if namespace == own_namespace else process / "ns/net",
            )
            existing = listeners_by_port.setdefault((service, port), listener)
            if address in _ANY and existing.address not in _ANY.values():
                listeners_by_port[service, port] = listener
    return list(listeners_by_port.values())


def _address_to_probe(address: str, process: Path) -> str:
    """Return the address at which a socket is reached. With IPv6 disabled, a socket at `::` still serves IPv4."""
    if address == "::":
        with suppress(OSError):
            if _IPV6_LOOPBACK not in (process / "net/if_inet6").read_text():
                return "127.0.0.1"
    return _ANY.get(address, address)


def _is_confined(own_network: Path) -> bool:
    """Return True if the agent runs in a network namespace other than the host's."""
    try:
        return (_PROC / str(_SYSTEMD) / "ns/net").readlink() != own_network
    except OSError:
        return False


def _processes() -> Iterator[int]:
    return (int(name) for name in os.listdir(_PROC) if name.isdigit())  # noqa: PTH208 much faster


def _namespaces(own: Path) -> Mapping[Path, Path]:
    """Return the /proc folder of one process in the agent's network namespace and in each container's.

    An agent that was confined to a network namespace stays in that namespace.
    """
    if _is_confined(own):
        return {own: _PROC / "self"}
    processes: dict[Path, Path | None] = {own: _PROC / "self"}
    for pid in _processes():
        with suppress(OSError):
            network = (_PROC / str(pid) / "ns/net").readlink()
            if network not in processes:
                service = service_of(pid)
                processes[network] = _PROC / str(pid) if service is not None and service.container else None
    return {network: process for network, process in processes.items() if process is not None}


def _sockets(process: Path) -> Iterator[tuple[str, tuple[str, int]]]:
    """Yield the inode, address and port of each listening socket in the process's network namespace."""
    for name in ("tcp", "tcp6"):
        with suppress(OSError):
            for line in (process / "net" / name).read_text().splitlines()[1:]:
                _, local, _, state, *_, inode = line.split()[:10]
                if state == _LISTENS:
                    address, port = local.split(":")
                    yield inode, (_readable(address), int(port, 16))


def _readable(address: str) -> str:
    """Decode an IP address that the kernel wrote as hexadecimal 32-bit words in host byte order."""
    words = (int(address[offset : offset + 8], 16).to_bytes(4, sys.byteorder) for offset in range(0, len(address), 8))
    octets = b"".join(words)
    return socket.inet_ntop(socket.AF_INET if len(octets) == 4 else socket.AF_INET6, octets)


def _holders(inodes: Collection[str]) -> Mapping[str, set[int]]:
    """Return the processes that have each socket open."""
    pids_by_inode: dict[str, set[int]] = defaultdict(set)
    for pid in _processes():
        with suppress(OSError), os.scandir(_PROC / str(pid) / "fd") as descriptors:
            for descriptor in descriptors:
                with suppress(OSError):
                    target = os.readlink(descriptor.path)  # noqa: PTH115 much faster
                    if target.startswith("socket:[") and target[8:-1] in inodes:
                        pids_by_inode[target[8:-1]].add(pid)
    return pids_by_inode


def service_of(pid: int) -> Service | None:
    """Return the service that a process belongs to, or None if the process has exited. This function blocks."""
    try:
        cgroups = (_PROC / str(pid) / "cgroup").read_text()
        if container := _CONTAINER.search(cgroups):
            return Service(container=container[1])
        if unit := _UNIT.search(cgroups):
            return Service(unit=unit[1])
        return Service(session=int(_status(pid)[3]))
    except OSError:
        return None


def _program(pid: int) -> str:
    with suppress(OSError):
        return (_PROC / str(pid) / "comm").read_text().strip()
    return ""


def _began(pid: int) -> int:
    """Return a process's start time in kernel ticks, or 0 if it has exited."""
    with suppress(OSError):
        return int(_status(pid)[19])
    return 0


def _status(pid: int) -> list[str]:
    """Return the fields of a process's status (proc_pid_stat(5)) from the third one on."""
    return (_PROC / str(pid) / "stat").read_text().rpartition(")")[2].split()


# for fanotify_init(2)
_CLOSE_ON_EXEC = 0x1
_NON_BLOCKING = 0x2
# for fanotify_mark(2)
_ADD = 0x1
_OPEN = 0x20
_THIS_FOLDER = -100
_PAUSE = 1.0  # some services open a certificate for each connection
_EVENT = struct.Struct("IBBHQii")  # length, version, reserved, metadata length, mask, descriptor, PID


class Readers:
    """Reports which services open certificate files, using fanotify.

    `on_open` is called with the service, which is empty if unknown, and the certificate's identity.
    """

    def __init__(self, heard: Callable[[Service, str], None]) -> None:
        self._heard = heard
        # By device and inode, since a container opens the same file under another path.
        self._identities: dict[tuple[int, int], str] = {}
        self._libc = ctypes.CDLL(None, use_errno=True)
        self._events = -1

    async def run(self) -> None:
        """Monitor file access until cancelled. If fanotify is unavailable, log that and return immediately."""
        if os.geteuid():
            _log.info(
                "the agent is not running as root and may not find all services that use its certificates. To verify "
                "a service, add 'check: host:port' to the certificate's entry in the agent's configuration"
            )
            return
        self._events = self._libc.fanotify_init(_CLOSE_ON_EXEC | _NON_BLOCKING, os.O_RDONLY | os.O_CLOEXEC)
        if self._events < 0:
            reason = os.strerror(ctypes.get_errno())
            _log.info("fanotify is unavailable, so the agent notices service reloads only at its next run", err=reason)
            return
        try:
            while True:
                await trio.lowlevel.wait_readable(self._events)
                for service, identity in await trio.to_thread.run_sync(lambda: set(self._read())):
                    self._heard(service, identity)
                await trio.sleep(_PAUSE)
        finally:
            os.close(self._events)
            self._events = -1

    def watch(self, identity: str, files: Iterable[Path]) -> None:
        """Add a certificate's files to the monitored files. This method blocks."""
        if self._events < 0:
            return
        for file in files:
            with suppress(OSError):
                status = file.stat()
                self._identities[status.st_dev, status.st_ino] = identity
                self._libc.fanotify_mark(self._events, _ADD, ctypes.c_uint64(_OPEN), _THIS_FOLDER, os.fsencode(file))

    def _read(self) -> Iterator[tuple[Service, str]]:
        try:
            octets = os.read(self._events, 65536)
        except BlockingIOError:
            return
        while octets:
            length, *_, descriptor, pid = _EVENT.unpack_from(octets)
            octets = octets[length:]
            if descriptor < 0:
                continue  # the kernel's event queue overflowed
            try:
                status = os.fstat(descriptor)
            finally:
                os.close(descriptor)
            identity = self._identities.get((status.st_dev, status.st_ino))
            if pid != os.getpid() and identity is not None:
                # Some services read their configuration in a process that exits immediately.
                yield service_of(pid) or Service(), identity
