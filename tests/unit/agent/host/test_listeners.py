"""Detection of listening services from /proc."""

from __future__ import annotations

import os
import socket
import subprocess
from pathlib import Path

import pytest
import structlog
import trio
import trio.testing

from acme_manager.agent.host import listeners, service_config
from acme_manager.agent.host.listeners import CertificateFileAccessMonitor, LocalServiceId
from tests.support.namespace_hosts import why_no_hosts
from tests.support.program import WAIT_TIMEOUT_SECONDS

HEAD = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n"
ID = "0123456789ab" + "c" * 52


class Proc:
    """A fake /proc folder."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._sockets: dict[str, list[str]] = {}

    def process(self, pid: int | str, program: str, group: str, *sockets: int, network: str = "host") -> None:
        folder = self.root / str(pid)
        (folder / "fd").mkdir(parents=True)
        (folder / "ns").mkdir()
        (folder / "ns/net").symlink_to(network)
        (folder / "comm").write_text(f"{program}\n")
        (folder / "cgroup").write_text(f"12:pids:/\n0::{group}\n")
        (folder / "stat").write_text(f"{pid} ({program} x) S 1 {pid} {pid} {'0 ' * 15}77 0\n")
        for number, inode in enumerate(sockets):
            (folder / f"fd/{number}").symlink_to(f"socket:[{inode}]")
        (folder / "net").symlink_to(self.root / f"net-{network}")

    def listen(self, inode: int, address: str, port: int, network: str = "host", state: str = "0A") -> None:
        folder = self.root / f"net-{network}"
        folder.mkdir(exist_ok=True)
        path = folder / ("tcp6" if len(address) > 8 else "tcp")
        rest = "00000000:00000000 00:00000000 00000000     0        0"
        line = f"   0: {address}:{port:04X} 00000000:0000 {state} {rest} {inode} 1\n"
        path.write_text((path.read_text() if path.exists() else HEAD) + line)


@pytest.fixture
def proc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Proc:
    monkeypatch.setattr(listeners, "_PROC", tmp_path)
    made = Proc(tmp_path)
    made.process("self", "agent", "/system.slice/acme-manager-client.service")
    return made


def listeners_by_service() -> dict[str, tuple[str, int]]:
    return {str(listener): (listener.address, listener.port) for listener in listeners.find_tcp_listeners()}


def test_units_containers_and_programs_are_distinguished(proc: Proc) -> None:
    proc.process(10, "nginx", "/system.slice/nginx.service", 1)
    proc.process(11, "postgres", "/system.slice/system-postgresql.slice/postgresql@15-main.service", 2)
    proc.process(12, "python3", "/user.slice/user-1000.slice/user@1000.service/app.slice/web.service", 3)
    proc.process(13, "caddy", f"/system.slice/docker-{ID}.scope", 4, network="inside")
    proc.process(14, "redis", f"/machine.slice/libpod-{ID}.scope", 5)
    for inode, port in ((1, 443), (2, 5432), (3, 8443), (5, 6380)):
        proc.listen(inode, "00000000", port)
    proc.listen(4, "0100007F", 443, network="inside")
    assert listeners_by_service() == {
        "nginx": ("127.0.0.1", 443),
        "postgresql": ("127.0.0.1", 5432),
        "python3": ("127.0.0.1", 8443),
        "caddy in container 0123456789ab": ("127.0.0.1", 443),
        "redis in container 0123456789ab": ("127.0.0.1", 6380),
    }
    assert listeners.identify_service_of_process(11) == LocalServiceId(unit="postgresql@15-main")
    assert listeners.identify_service_of_process(99) is None


def test_each_address_of_a_port_is_listed(proc: Proc) -> None:
    proc.process(10, "nginx", "/system.slice/nginx.service", 1, 2, 3)
    proc.process(11, "nginx", "/system.slice/nginx.service", 1, 2, 3)
    proc.listen(1, "050200C0", 443)
    proc.listen(2, "00000000000000000000000000000000", 443)
    proc.listen(3, "0100007F", 50000, state="01")  # a connection
    found = {(listener.endpoint, listener.processes) for listener in listeners.find_tcp_listeners()}
    assert found == {(endpoint, frozenset({(10, 77), (11, 77)})) for endpoint in ("192.0.2.5:443", "[::1]:443")}


def test_only_independent_processes_share_a_port(proc: Proc) -> None:
    proc.process(10, "nginx", "/system.slice/nginx.service", 1, 2)
    proc.process(11, "nginx", "/system.slice/nginx.service", 2)
    proc.process(20, "haproxy", "/system.slice/haproxy.service", 3)
    proc.process(21, "haproxy", "/user.slice/session-1.scope", 4)
    for inode, port in ((1, 443), (2, 443), (3, 8443), (4, 8443)):
        proc.listen(inode, "00000000", port)
    assert {(listener.port, listener.shared_by) for listener in listeners.find_tcp_listeners()} == {
        (443, ()),
        (8443, ("haproxy (PID 20, unit haproxy)", "haproxy (PID 21)")),
    }


@pytest.mark.parametrize(
    ("file", "text", "expected"),
    [
        ("10/cmdline", "turnserver\0--cert=/certs/www.crt\0", {"www"}),
        ("10/environ", "CERT=/certs/ca/a.test.fullchain.pem\0", {"ca/a.test"}),
        ("elsewhere.conf", 'cert = "/certs/www.key"', {"www"}),
        ("etc/turnserver.conf", "crt /certs/ca/", {"ca/a.test"}),
        ("etc/coturn/conf.d/tls", "crt /certs", {"www", "ca/a.test"}),
        ("etc/turnserver.conf", "# /certs/www.crt\n/certs/www2.crt /certs-old/www.crt", set()),
        ("etc/nginx/nginx.conf", "/certs/www.crt", set()),
        ("10/cmdline", "python3\0/usr/bin/acme-manager-client\0/certs/www.crt\0", set()),
    ],
)
def test_running_service_is_matched_to_certificates_by_its_settings(proc: Proc, monkeypatch, file, text, expected):
    monkeypatch.setattr(service_config, "_CONFIG_ROOT", proc.root / "etc")
    proc.process(10, "turnserver", "/system.slice/coturn.service", 1)
    proc.listen(1, "00000000", 5349)
    (proc.root / "10/cmdline").write_text(f"turnserver\0-c\0{proc.root}/elsewhere.conf\0")
    (proc.root / file).parent.mkdir(parents=True, exist_ok=True)
    (proc.root / file).write_text(text)
    (listener,) = listeners.find_tcp_listeners()
    assert (
        service_config.find_certificates_in_service_settings(listener, Path("/certs"), ["www", "ca/a.test"]) == expected
    )


def test_socket_activated_and_forwarded_ports_are_skipped(proc: Proc) -> None:
    proc.process(1, "systemd", "/init.scope", 1, 2)
    proc.process(10, "cockpit-tls", "/system.slice/cockpit.service", 2)
    proc.process(11, "docker-proxy", "/system.slice/docker.service", 3)
    for inode, port in ((1, 443), (2, 9443), (3, 8443)):
        proc.listen(inode, "00000000", port)
    assert listeners_by_service() == {"cockpit": ("127.0.0.1", 9443)}


async def test_unprivileged_agent_warns_once_that_it_cannot_inspect_listeners(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with structlog.testing.capture_logs() as logged:
        await CertificateFileAccessMonitor(lambda *_: None).run()
    assert [line["event"] for line in logged] == [
        "the agent is not running as root and may not find all services that use its certificates. "
        "To verify a service, add 'check: host:port' to the certificate's entry in the agent's configuration"
    ]


@pytest.mark.parametrize(
    "group",
    [
        f"/system.slice/web.service/libpod-payload-{ID}",  # Quadlet
        f"/kubepods/burstable/pod74c13223-5a00-11e9-b385-42010a80018d/{ID}",  # the kubelet's cgroupfs driver
    ],
)
def test_container_is_recognized_by_its_cgroup(proc: Proc, group: str) -> None:
    proc.process(10, "nginx", group)
    assert listeners.identify_service_of_process(10) == LocalServiceId(container=ID[:12])


@pytest.mark.parametrize("program", ["conmon", "passt.avx2"])
def test_port_forwarder_of_podman_is_no_service(proc: Proc, program: str) -> None:
    proc.process(10, program, f"/machine.slice/libpod-conmon-{ID}.scope", 1)
    proc.listen(1, "00000000", 443)
    assert listeners_by_service() == {}


def test_dual_stack_socket_is_probed_over_ipv4_if_ipv6_is_disabled(proc: Proc) -> None:
    proc.process(10, "haproxy", "/system.slice/haproxy.service", 1)
    proc.listen(1, "0" * 32, 443)
    (proc.root / "net-host/if_inet6").write_text("")
    assert listeners_by_service() == {"haproxy": ("127.0.0.1", 443)}


def test_confined_agent_does_not_enter_the_networks_of_containers(proc: Proc) -> None:
    proc.process(1, "systemd", "/init.scope", network="machine")
    proc.process(13, "caddy", f"/system.slice/docker-{ID}.scope", 4, network="inside")
    proc.listen(4, "00000000", 443, network="inside")
    assert listeners_by_service() == {}


@pytest.mark.skipif(bool(why_no_hosts()), reason="only root can create namespaces")
def test_tests_run_in_an_isolated_network() -> None:
    assert "lo" in {name for _, name in socket.if_nameindex()}
    assert len(Path("/proc/thread-self/net/route").read_text().splitlines()) <= 1, "there are no routes"


@pytest.mark.skipif(bool(why_no_hosts()), reason="only root can use fanotify and mount folders")
async def test_file_read_is_detected_under_another_path(tmp_path: Path) -> None:
    for folder in ("host", "container"):
        (tmp_path / folder).mkdir()
    (tmp_path / "host/www.crt").write_text("certificate")
    send, receive = trio.open_memory_channel[str](10)
    readers = CertificateFileAccessMonitor(lambda _service, identity: send.send_nowait(identity))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(readers.run)
        await trio.testing.wait_all_tasks_blocked()
        if not nursery.child_tasks:
            pytest.skip("this kernel has no fanotify")
        readers.watch_certificate_files("www", [tmp_path / "host/www.crt"])
        script = "mount --bind host container; cat container/www.crt"
        await trio.run_process(["unshare", "--mount", "sh", "-ec", script], cwd=tmp_path, capture_stdout=True)
        with trio.fail_after(WAIT_TIMEOUT_SECONDS):
            assert await receive.receive() == "www"
        nursery.cancel_scope.cancel()


@pytest.mark.skipif(bool(why_no_hosts()), reason="only root can use fanotify")
async def test_reads_of_many_certificates_take_few_descriptors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    names = {str(number) for number in range(300)}
    descriptor_counts = []

    def count_descriptors(_pid: int) -> None:
        descriptor_counts.append(len(list(Path("/proc/self/fd").iterdir())))

    monkeypatch.setattr(listeners, "identify_service_of_process", count_descriptors)
    send, receive = trio.open_memory_channel[str](2 * len(names))
    readers = CertificateFileAccessMonitor(lambda _service, identity: send.send_nowait(identity))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(readers.run)
        await trio.testing.wait_all_tasks_blocked()
        if not nursery.child_tasks:
            pytest.skip("this kernel has no fanotify")
        for name in names:
            (tmp_path / name).touch()
            readers.watch_certificate_files(name, [tmp_path / name])
        # Blocks the monitor, so that all events are queued before its first read.
        subprocess.run(["cat", *names], cwd=tmp_path, check=True, timeout=WAIT_TIMEOUT_SECONDS)  # noqa: ASYNC221
        with trio.fail_after(WAIT_TIMEOUT_SECONDS):
            assert {await receive.receive() for _ in names} == names
        nursery.cancel_scope.cancel()
    assert max(descriptor_counts) - min(descriptor_counts) < 100


def test_kernel_reports_the_same_listening_sockets_as_proc(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse() -> None:
        raise PermissionError

    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        inode = str(os.fstat(server.fileno()).st_ino)
        queried = dict(listeners.query_listening_sockets())
        monkeypatch.setattr(listeners, "query_listening_sockets", refuse)
        read = dict(listeners._read_listening_sockets(Path("/proc/self")))
        assert queried[inode] == read[inode] == server.getsockname()
        assert str(os.fstat(client.fileno()).st_ino) not in queried
    assert all(queried[inode] == read[inode] for inode in queried.keys() & read.keys())
