"""The program `acmesh` detects what acme.sh's hooks overlook. Each substitute has the fault of the real hook."""

from __future__ import annotations

import ssl
from collections.abc import Iterator, Mapping
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import pytest

from tests.integration.agent.destination_programs import build_program_input, run_destination_program
from tests.support.program import LOOPBACK

pytestmark = pytest.mark.exhaustive

LIBRARY = 'upload() { curl --silent --dump-header headers --data certificate "$DEVICE_URL/$1"; }'


class UploadHandler(BaseHTTPRequestHandler):
    """Answers with the status in the request's path, or hangs up."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        status = self.path.removeprefix("/")
        self.server.uploads.append(status)
        if status != "hang-up":
            self.send_response_only(int(status))
            self.send_header("Content-Length", "0")
            self.end_headers()


class Device(HTTPServer):
    """A device with an untrusted certificate, which the program recognizes by its key."""

    def __init__(self, folder: Path) -> None:
        super().__init__((LOOPBACK, 0), UploadHandler)
        self.folder = folder
        self.uploads: list[str] = []
        self.payload = build_program_input("device.example.test")
        (folder / "deploy").mkdir()
        (folder / "acme.sh").write_text(LIBRARY)
        (folder / "device.pem").write_text(self.payload["key"] + self.payload["certificate"])
        tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        tls.load_cert_chain(folder / "device.pem")
        self.socket = tls.wrap_socket(self.socket, server_side=True)

    async def deliver(self, hook: str, commands: str, functions: str = "", **env: str) -> Mapping[str, Any]:
        (self.folder / f"deploy/{hook}.sh").write_text(f"{functions}\n{hook}_deploy() {{ {commands}; }}")
        env |= {"ACMESH_HOME": str(self.folder), "ACMESH_HOOK": hook}
        env["DEVICE_URL"] = f"https://{LOOPBACK}:{self.server_port}"
        return await run_destination_program(self.folder, "acmesh", "deploy", self.payload, **env)


@pytest.fixture(name="device")
def fixture_device(tmp_path: Path) -> Iterator[Device]:
    with Device(tmp_path) as device:
        Thread(target=device.serve_forever, args=(0.05,), daemon=True).start()
        yield device
        device.shutdown()


@pytest.mark.parametrize(
    ("hook", "commands", "uploads", "error"),
    [
        ("consul", "upload 500; upload 200", ["500"], "HTTP 500"),
        ("netlify", "upload 422", ["422"], "HTTP 422"),
        ("gitlab", "upload hang-up; true", ["hang-up"], "did not answer"),
        ("unknown", "upload 500", ["500"], "HTTP 500"),
        ("panos", "echo Deploy of type key failed.", [], "step 'key'"),
    ],
)
async def test_overlooked_rejection_fails_the_delivery(device: Device, hook, commands, uploads, error) -> None:
    assert error in (await device.deliver(hook, commands))["error"]
    assert device.uploads == uploads


@pytest.mark.parametrize(
    ("hook", "commands"),
    [("fortigate", "upload 500; upload 200"), ("zyxel_gs1900", "upload hang-up; echo $? | grep -Ex '52|56'")],
)
async def test_hook_may_tolerate_an_error(device: Device, hook: str, commands: str) -> None:
    assert await device.deliver(hook, commands) == {}


async def test_consul_gets_the_certificate_through_its_api(device: Device) -> None:
    functions = "consul_deploy_cli() { true; }; consul_deploy_api() { upload 200; }"
    assert await device.deliver("consul", "consul_deploy_cli", functions) == {}
    assert device.uploads == ["200"]


async def test_proxmox_by_ip_address_needs_the_node(device: Device) -> None:
    env = {"DEPLOY_PROXMOXVE_SERVER": LOOPBACK}
    assert "--node=NAME" in (await device.deliver("proxmoxve", "upload 200", **env))["error"]
    assert await device.deliver("proxmoxve", "upload 200", **env, DEPLOY_PROXMOXVE_NODE_NAME="pve1") == {}
    assert device.uploads == ["200"]
