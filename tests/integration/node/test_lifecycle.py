"""How a node starts and stops, as systemd and a person at a terminal see it."""

from __future__ import annotations

import signal
import socket
from pathlib import Path

import httpx
import pytest
import trio
import yaml

from tests.integration.site import Site, case, eventually, nothing_left, open_site
from tests.support import node as node_support
from tests.support.faults import Hold
from tests.support.fork_server import OurProgram
from tests.support.node import Node
from tests.support.program import LOOPBACK, WAIT_TIMEOUT_SECONDS, Program, new_folder

CERTIFICATE_REQUEST = {"issuer": "pebble", "domain": "www.example.test"}


async def test_sigterm_finishes_requests_in_flight_and_exits_0(tmp_path: Path) -> None:
    async with open_site(tmp_path, command=node_support.COMMAND) as site, site.node.client() as client:
        hold = Hold()
        site.to_ca.plan(hold, on="POST /finalize-order/")
        async with trio.open_nursery() as nursery:

            async def ask() -> None:
                created = await client.post("/api/v1/certificate", json=CERTIFICATE_REQUEST)
                assert created.status_code == 201, created.text

            nursery.start_soon(ask)
            await hold.reached.wait()
            site.node.program.send(signal.SIGTERM)
            await eventually(lambda: refuses_connections(site.node))
            assert site.node.program.alive
            hold.release.set()
        await eventually(lambda: has_ended(site.node.program))
        assert site.node.program.returncode == 0
        await nothing_left(site, "www.example.test")


async def test_node_notifies_systemd_and_handles_adverse_starts_and_stops(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with trio.socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        await systemd.bind(str(tmp_path / "notify"))
        monkeypatch.setitem(node_support._ENVIRONMENT, "NOTIFY_SOCKET", str(tmp_path / "notify"))

        async def wait_for_notification(text: str) -> None:
            with trio.fail_after(WAIT_TIMEOUT_SECONDS):
                while text not in (await systemd.recv(4096)).decode():
                    pass

        async with open_site(tmp_path) as site, site.node.client() as client:
            await wait_for_notification("READY=1\nSTATUS=")
            site.node.program.send(signal.SIGHUP)
            await wait_for_notification("RELOADING=1\nMONOTONIC_USEC=")
            await wait_for_notification("READY=1")
            assert (await client.get("/health")).text == "Server is healthy"  # and keeps the connection
            began = trio.current_time()
            await site.node.program.stop()
            assert site.node.program.returncode == 0
            assert trio.current_time() - began < 15  # a connection in use would get 20
            await wait_for_notification("STOPPING=1")

            site.node.program.env = {**site.node.program.env, "NOTIFY_SOCKET": ""}  # nobody reads further messages
            with case("the node starts before its storage"):
                await check_start_without_storage_hides_its_address_and_recovers(site)
            await check_port_in_use_fails_startup_with_one_error_line(site, tmp_path)
            with case("a second signal"):
                await site.node.answering()
                await check_second_signal_exits_immediately(site)


async def check_start_without_storage_hides_its_address_and_recovers(site: Site) -> None:
    await site.bao.stop()
    await site.node.start(ready=False)
    async with site.node.client() as client:
        assert (await client.get("/api/v1/certificate/metadata")).status_code == 503
        assert (await client.get("/ready")).status_code == 503
        config = yaml.safe_load((site.node.folder / "config.yml").read_text())
        address = config["storage"]["vault"]["url"].removeprefix("http://")
        async with site.node.anonymous() as stranger:
            bodies = [(await stranger.get(path)).text for path in ("/ready", "/ring", "/memberlist", "/ui/login")]
            bodies.append((await stranger.post("/api/v1/certificate", json=CERTIFICATE_REQUEST)).text)
        assert "Vault is unavailable: it " in bodies[0]
        assert address not in str(bodies)
        assert address in site.node.program.log()
        await site.bao.start()

        async def serves() -> bool:
            return (await client.get("/api/v1/certificate/metadata")).status_code == 200

        await eventually(serves)


async def check_second_signal_exits_immediately(site: Site) -> None:
    hold = Hold()
    site.to_ca.plan(hold, on="POST /finalize-order/")
    async with trio.open_nursery() as nursery:

        async def ask() -> None:
            async with site.node.client() as client:
                with pytest.raises(httpx.TransportError):
                    await client.post("/api/v1/certificate", json=CERTIFICATE_REQUEST)

        nursery.start_soon(ask)
        await hold.reached.wait()
        site.node.program.send(signal.SIGTERM)
        await eventually(lambda: refuses_connections(site.node))
        site.node.program.send(signal.SIGTERM)
        await eventually(lambda: has_ended(site.node.program))
    assert site.node.program.returncode == 128 + signal.SIGTERM
    hold.release.set()


async def check_port_in_use_fails_startup_with_one_error_line(site: Site, folder: Path) -> None:
    for taken, free in (
        ("--ring.instance-port", "--server.listen-address=127.0.0.1:0"),
        ("--server.listen-address", "--ring.instance-port=0"),
    ):
        with case(taken), socket.create_server((LOOPBACK, 0)) as other:
            port = other.getsockname()[1]
            flag = f"{taken}={port if taken.endswith('port') else f'{LOOPBACK}:{port}'}"
            await assert_startup_fails_naming(taken, site.node, new_folder(folder, "second"), flag, free)


async def assert_startup_fails_naming(named: str, node: Node, folder: Path, *flags: str) -> None:
    """Start a second node with these additional flags, and check its only error line."""
    second = OurProgram(argv=(*node.program.argv, *flags), folder=folder, env=node.program.env)
    for name in ("config.yml", ".env"):
        (folder / name).write_text((node.folder / name).read_text())
    second.start()
    await eventually(lambda: has_ended(second))
    assert second.returncode == 1
    errors = [line for line in second.log().splitlines() if "level=error" in line]
    assert len(errors) == 1
    assert named in errors[0]
    assert "Traceback" not in second.log()


async def refuses_connections(node: Node) -> bool:
    """Return True once connections are refused. A connection that was never accepted ends without a response."""
    async with httpx.AsyncClient(
        base_url=node.url, verify=False, trust_env=False, timeout=WAIT_TIMEOUT_SECONDS
    ) as client:
        try:
            await client.get("/health")
        except httpx.ConnectError:
            return True
        except httpx.TransportError:
            return False
    return False


async def has_ended(program: Program) -> bool:
    await trio.lowlevel.checkpoint()
    return not program.alive
