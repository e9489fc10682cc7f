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
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv6Address
from pathlib import Path

import msgspec
import structlog
import trio
from msgspec.structs import replace

from acme_manager.agent.host.socket_diagnostics import query_listening_sockets
from acme_manager.common.tls_probe.target import ProbeTarget

_log = structlog.get_logger(__name__)

CONTAINER_SEPARATOR = " in a container of "  # between the address and the program in `TcpListener.endpoint`
_PROC = Path("/proc")
_OWN_PROCESS = Path("/proc/self")
_TCP_LISTEN_STATE = "0A"
_LOOPBACK_BY_WILDCARD = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 services may ban other sources
_IPV6_LOOPBACK = "1".zfill(32)  # as /proc/net/if_inet6 writes ::1
_LOCAL_IPV4_ROUTE = re.compile(r"-- ([\d.]+)\n(?: +/.*\n)* +/32 host LOCAL")
# A container's cgroup is named after its runtime, or is directly below its pod (the kubelet's cgroupfs driver).
_CONTAINER_CGROUP = re.compile(
    r"(?:(?:docker|libpod|libpod-payload|crio|cri-containerd)[-/]|/pod[0-9a-f-]{32,36}/)([0-9a-f]{12})[0-9a-f]{52}"
)
_SYSTEMD_UNIT_CGROUP = re.compile(r"^\d+:[^:]*:/(?!user\.slice).*?([^/\n]+)\.service\b", re.MULTILINE)
# These programs only forward connections to containers, whose services are probed directly.
_PORT_FORWARDERS = frozenset(
    {"docker-proxy", "rootlesskit", "kube-proxy"}
    | {"conmon", "rootlessport", "slirp4netns", "pasta", "pasta.avx2", "passt", "passt.avx2"}  # Podman
)
_SYSTEMD_PID = 1


class LocalServiceId(msgspec.Struct, frozen=True):
    """Identifies a service on this host by its systemd unit, its container, or else its process session."""

    unit: str = ""
    container: str = ""  # the first digits of its ID
    session: int = 0


class TcpListener(msgspec.Struct, frozen=True):
    """An address at which a service listens, with the processes that accept its connections.

    Independent processes can listen at the same address (SO_REUSEPORT). The kernel then chooses one of their sockets
    for each connection, so one handshake says nothing about the other processes.
    """

    service: LocalServiceId
    program: str
    address: str
    port: int
    processes: frozenset[tuple[int, int]]  # PID and start time of each process that holds the socket
    network: Path | None = None  # a container's network namespace; None: the host's
    shared_by: tuple[str, ...] = ()  # describes the independent processes at this address, if there are several
    socket_count: int = 1  # of all processes at this address
    bound_address: str = ""  # differs from `address` if the socket accepts connections to any address

    @property
    def endpoint(self) -> str:
        """The address and port, in a form that stays the same when a service or its container is replaced."""
        return f"{self.place()}{CONTAINER_SEPARATOR}{self.program}" if self.network else str(self.place())

    def __str__(self) -> str:
        if self.service.container:
            return f"{self.program} in container {self.service.container}"
        return self.service.unit.partition("@")[0] or self.program

    def place(self, protocol: str = "") -> ProbeTarget:
        """Return the probe target for this listener. `protocol` is the STARTTLS protocol; empty for direct TLS."""
        return ProbeTarget(host=self.address, port=self.port, protocol=protocol, network_namespace=self.network)


def find_tcp_listeners() -> list[TcpListener]:
    """Return the TCP listeners whose service can be identified, one per service, address and port. Blocks."""
    sockets_by_address: dict[tuple[Path, str, int], list[TcpListener]] = defaultdict(list)
    own_namespace = (_PROC / "self/ns/net").readlink()
    for namespace, process in _find_network_namespaces(own_namespace).items():
        sockets = dict(_read_listening_sockets(process))
        for inode, holders in _find_pids_by_socket_inode(sockets).items():
            # A connection to a socket that only systemd has would start the service.
            main_pid = min(holders - {_SYSTEMD_PID}, default=_SYSTEMD_PID)
            service = identify_service_of_process(main_pid)
            program = _read_process_name(main_pid)
            if main_pid == _SYSTEMD_PID or service is None or program in _PORT_FORWARDERS:
                continue
            address, port = sockets[inode]
            listener = TcpListener(
                service=service,
                program=program,
                address=_choose_address_to_probe(address, process),
                port=port,
                bound_address=address,
                processes=frozenset((pid, _read_process_start_time(pid)) for pid in holders),
                network=None if namespace == own_namespace else process / "ns/net",
            )
            sockets_by_address[namespace, listener.address, port].append(listener)
    return [listener for group in sockets_by_address.values() for listener in _merge_sockets_of_address(group)]


def find_listeners_outside_unit(programs: Collection[str], unit: str) -> list[TcpListener]:
    """Return the listeners of these programs outside containers; empty if the systemd unit has one of them. Blocks."""
    listeners = [
        listener for listener in find_tcp_listeners() if listener.program in programs and not listener.service.container
    ]
    return [] if any(listener.service.unit == unit for listener in listeners) else listeners


def _merge_sockets_of_address(sockets: Sequence[TcpListener]) -> Iterable[TcpListener]:
    """Return one listener for each service. Sockets with a common process, as nginx has them, are not independent."""
    processes = set[tuple[int, int]]()
    owners = []
    for listener in sockets:
        pids = {pid for pid, _ in listener.processes} - {_SYSTEMD_PID}
        if pids.isdisjoint(pid for pid, _ in processes):
            unit = f", unit {listener.service.unit}" if listener.service.unit else ""
            owners.append(f"{listener.program} (PID {min(pids)}{unit})")
        processes |= listener.processes
    shared_by = tuple(sorted(owners)) if len(owners) > 1 else ()
    by_service = {listener.service: listener for listener in sockets}
    return [
        replace(listener, processes=frozenset(processes), shared_by=shared_by, socket_count=len(sockets))
        for listener in by_service.values()
    ]


def read_process_file(listener: TcpListener, name: str) -> bytes:
    """Return a file in the /proc folder of a listener's oldest process; empty if it can't be read. Blocks."""
    for _, pid in sorted((start_time, pid) for pid, start_time in listener.processes if pid != _SYSTEMD_PID):
        with suppress(OSError):
            return (_PROC / str(pid) / name).read_bytes()
    return b""


def find_main_process(listener: TcpListener) -> tuple[Path, int] | None:
    """Return the /proc folder and start time of the process that has started a listener's workers. Blocks.

    Return None if the processes have exited.
    """
    for _, holder in sorted((start_time, pid) for pid, start_time in listener.processes):
        pid = holder
        with suppress(OSError):
            while _read_process_name(pid) == listener.program:
                parent = int(_read_process_stat_fields(pid)[1])
                if _read_process_name(parent) != listener.program:
                    return _PROC / str(pid), _read_process_start_time(pid)
                pid = parent
    return None


def list_worker_processes(listener: TcpListener) -> Collection[tuple[int, int]]:
    """Return the PID and start time of each process of a listener, apart from its main process and systemd. Blocks."""
    main_process = find_main_process(listener)
    main_pid = int(main_process[0].name) if main_process else None
    return [(pid, start_time) for pid, start_time in listener.processes if pid not in {main_pid, _SYSTEMD_PID}]


def is_process_running(pid: int, start_time: int) -> bool:
    """Return True if a process of a listener still exists. Blocks, but is much faster than `find_tcp_listeners`."""
    return _read_process_start_time(pid) == start_time


def has_been_reloaded(listener: TcpListener) -> bool:
    """Return True if a listener's main process or oldest worker has exited. Other workers come and go. Blocks."""
    return any(not is_process_running(pid, start_time) for start_time, pid in _list_oldest_processes(listener))


def get_oldest_worker(listener: TcpListener) -> tuple[int, int]:
    """Return the start time and PID of a listener's oldest worker, or of its main process if it has no worker."""
    return _list_oldest_processes(listener)[-1]


def measure_seconds_since_reload(listener: TcpListener) -> float:
    """Return the age of a listener's oldest worker, or of its main process if it has no worker."""
    start_ticks, _ = get_oldest_worker(listener)
    return time.clock_gettime(time.CLOCK_BOOTTIME) - start_ticks / os.sysconf("SC_CLK_TCK")


def _list_oldest_processes(listener: TcpListener) -> Sequence[tuple[int, int]]:
    """Return the start time and PID of a listener's main process and of its oldest worker."""
    return sorted((start_time, pid) for pid, start_time in listener.processes if pid != _SYSTEMD_PID)[:2]


def list_local_addresses(listener: TcpListener) -> set[str]:
    """Return the IP addresses of a listener's host or container. Blocks."""
    ipv4_addresses = _LOCAL_IPV4_ROUTE.findall(read_process_file(listener, "net/fib_trie").decode())
    ipv6_lines = read_process_file(listener, "net/if_inet6").splitlines()
    return {*ipv4_addresses, *(str(IPv6Address(int(line.split()[0], 16))) for line in ipv6_lines)}


def _choose_address_to_probe(address: str, process: Path) -> str:
    """Return the address at which a socket is reached. With IPv6 disabled, a socket at `::` still serves IPv4."""
    if address == "::":
        with suppress(OSError):
            if _IPV6_LOOPBACK not in (process / "net/if_inet6").read_text():
                return "127.0.0.1"
    return _LOOPBACK_BY_WILDCARD.get(address, address)


def _is_outside_host_network(own_network: Path) -> bool:
    """Return True if the agent runs in a network namespace other than the host's."""
    try:
        return (_PROC / str(_SYSTEMD_PID) / "ns/net").readlink() != own_network
    except OSError:
        return False


def _list_process_ids() -> Iterator[int]:
    return (int(name) for name in os.listdir(_PROC) if name.isdigit())  # noqa: PTH208 much faster


def _find_network_namespaces(own_namespace: Path) -> Mapping[Path, Path]:
    """Return the /proc folder of one process in the agent's network namespace and in each container's.

    An agent that was confined to a network namespace stays in that namespace.
    """
    if _is_outside_host_network(own_namespace):
        return {own_namespace: _PROC / "self"}
    processes: dict[Path, Path | None] = {own_namespace: _PROC / "self"}
    for pid in _list_process_ids():
        with suppress(OSError):
            network = (_PROC / str(pid) / "ns/net").readlink()
            if network not in processes:
                service = identify_service_of_process(pid)
                processes[network] = _PROC / str(pid) if service is not None and service.container else None
    return {network: process for network, process in processes.items() if process is not None}


def _read_listening_sockets(process: Path) -> Iterator[tuple[str, tuple[str, int]]]:
    """Yield the inode, address and port of each listening socket in the process's network namespace."""
    if process == _OWN_PROCESS:
        with suppress(OSError):
            yield from query_listening_sockets()
            return
    for name in ("tcp", "tcp6"):
        with suppress(OSError):
            for line in (process / "net" / name).read_text().splitlines()[1:]:
                _, local, _, state, *_, inode = line.split()[:10]
                if state == _TCP_LISTEN_STATE:
                    address, port = local.split(":")
                    yield inode, (_decode_proc_net_address(address), int(port, 16))


def _decode_proc_net_address(hex_address: str) -> str:
    """Decode an IP address that the kernel wrote as hexadecimal 32-bit words in host byte order."""
    words = (
        int(hex_address[offset : offset + 8], 16).to_bytes(4, sys.byteorder) for offset in range(0, len(hex_address), 8)
    )
    octets = b"".join(words)
    return socket.inet_ntop(socket.AF_INET if len(octets) == 4 else socket.AF_INET6, octets)


def _find_pids_by_socket_inode(inodes: Collection[str]) -> Mapping[str, set[int]]:
    """Return the processes that have each socket open."""
    pids_by_inode: dict[str, set[int]] = defaultdict(set)
    for pid in _list_process_ids():
        with suppress(OSError), os.scandir(_PROC / str(pid) / "fd") as descriptors:
            for descriptor in descriptors:
                with suppress(OSError):
                    target = os.readlink(descriptor.path)  # noqa: PTH115 much faster
                    if target.startswith("socket:[") and target[8:-1] in inodes:
                        pids_by_inode[target[8:-1]].add(pid)
    return pids_by_inode


def identify_service_of_process(pid: int) -> LocalServiceId | None:
    """Return the service that a process belongs to, or None if the process has exited. This function blocks."""
    try:
        cgroups = (_PROC / str(pid) / "cgroup").read_text()
        if container := _CONTAINER_CGROUP.search(cgroups):
            return LocalServiceId(container=container[1])
        if unit := _SYSTEMD_UNIT_CGROUP.search(cgroups):
            return LocalServiceId(unit=unit[1])
        return LocalServiceId(session=int(_read_process_stat_fields(pid)[3]))
    except OSError:
        return None


def _read_process_name(pid: int) -> str:
    with suppress(OSError):
        return (_PROC / str(pid) / "comm").read_text().strip()
    return ""


def _read_process_start_time(pid: int) -> int:
    """Return a process's start time in kernel ticks, or 0 if it has exited."""
    with suppress(OSError):
        return int(_read_process_stat_fields(pid)[19])
    return 0


def _read_process_stat_fields(pid: int) -> list[str]:
    """Return the fields of a process's status (proc_pid_stat(5)) from the third one on."""
    return (_PROC / str(pid) / "stat").read_text().rpartition(")")[2].split()


# for fanotify_init(2)
_FAN_CLOEXEC = 0x1
_FAN_NONBLOCK = 0x2
# for fanotify_mark(2)
_FAN_MARK_ADD = 0x1
_FAN_OPEN = 0x20
_AT_FDCWD = -100
_EVENT_READ_INTERVAL_SECONDS = 1.0  # some services open a certificate for each connection
_FANOTIFY_EVENT = struct.Struct("IBBHQii")  # length, version, reserved, metadata length, mask, descriptor, PID
_EVENTS_PER_READ = 64  # the kernel opens a descriptor for each event, and a service may have only 1,024 descriptors
_MAX_READS_PER_INTERVAL = 64


class CertificateFileAccessMonitor:
    """Reports which services open certificate files, using fanotify.

    `on_open` is called with the service, which is empty if unknown, and the certificate's identity.
    """

    def __init__(self, on_open: Callable[[LocalServiceId, str], None]) -> None:
        self._on_open = on_open
        # By device and inode, since a container opens the same file under another path.
        self._identities: dict[tuple[int, int], str] = {}
        self._libc = ctypes.CDLL(None, use_errno=True)
        self._fanotify_descriptor = -1

    async def run(self) -> None:
        """Monitor file access until cancelled. If fanotify is unavailable, log that and return immediately."""
        if os.geteuid():
            _log.info(
                "the agent is not running as root and may not find all services that use its certificates. To verify "
                "a service, add 'check: host:port' to the certificate's entry in the agent's configuration"
            )
            return
        self._fanotify_descriptor = self._libc.fanotify_init(_FAN_CLOEXEC | _FAN_NONBLOCK, os.O_RDONLY | os.O_CLOEXEC)
        if self._fanotify_descriptor < 0:
            reason = os.strerror(ctypes.get_errno())
            _log.info("fanotify is unavailable, so the agent notices service reloads only at its next run", err=reason)
            return
        try:
            while True:
                await trio.lowlevel.wait_readable(self._fanotify_descriptor)
                for service, identity in await trio.to_thread.run_sync(self._collect_open_events):
                    self._on_open(service, identity)
                await trio.sleep(_EVENT_READ_INTERVAL_SECONDS)
        finally:
            os.close(self._fanotify_descriptor)
            self._fanotify_descriptor = -1

    def watch_certificate_files(self, identity: str, files: Iterable[Path]) -> None:
        """Add a certificate's files to the monitored files. This method blocks."""
        if self._fanotify_descriptor < 0:
            return
        for file in files:
            with suppress(OSError):
                status = file.stat()
                self._identities[status.st_dev, status.st_ino] = identity
                self._libc.fanotify_mark(
                    self._fanotify_descriptor, _FAN_MARK_ADD, ctypes.c_uint64(_FAN_OPEN), _AT_FDCWD, os.fsencode(file)
                )

    def _collect_open_events(self) -> set[tuple[LocalServiceId, str]]:
        events = set[tuple[LocalServiceId, str]]()
        with suppress(BlockingIOError):
            for _ in range(_MAX_READS_PER_INTERVAL):
                events.update(self._read_open_events())
        return events

    def _read_open_events(self) -> Iterator[tuple[LocalServiceId, str]]:
        """Yield the next few events. Raises BlockingIOError if there is no event."""
        octets = os.read(self._fanotify_descriptor, _EVENTS_PER_READ * _FANOTIFY_EVENT.size)
        while octets:
            length, *_, descriptor, pid = _FANOTIFY_EVENT.unpack_from(octets)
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
                yield identify_service_of_process(pid) or LocalServiceId(), identity
