"""A server for the agent of a booted machine, with TLS, embedded storage and the private CA.

The server shares only the machine's network, so that the test can fork the server from a preloaded process.
"""

from __future__ import annotations

import os
import ssl
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import attrs
import httpx

from scripts.packages.system import DebianContainer
from tests.integration.agent.web_host import TLS
from tests.support import closing_check
from tests.support.embedded_cluster import Embedded
from tests.support.mutual_tls import ISSUERS, SERVER_ISSUER
from tests.support.network_location import Place
from tests.support.node import Node, new_node
from tests.support.program import LOOPBACK, WAIT_TIMEOUT_SECONDS
from tests.support.request_defaults import with_cli_defaults

OWNER = "web"
DOMAIN = "demo.example.test"
CERTIFICATE = {"issuer": SERVER_ISSUER, "domain": DOMAIN}
INSTALLED_FILE = f"/var/lib/acme-manager-client/certificates/{SERVER_ISSUER}/{DOMAIN}.crt"
_API_PORT = 8989
_STORAGE_PORT = 8200
_POLL_INTERVAL_SECONDS = 0.3


@attrs.frozen
class MachineServer:
    """An administrator's access to the server. In each method, `fields` override those of CERTIFICATE."""

    node: Node
    client_tls: ssl.SSLContext | None

    def read_api(self, path: str) -> Any:
        with self.node.open_sync_client(self.client_tls) as client:
            return client.get(f"/api/v1{path}").raise_for_status().json()

    def post(self, path: str, **body: Any) -> Any:
        with self.node.open_sync_client(self.client_tls) as client:
            response = client.post(f"/api/v1{path}", json=body)
        assert response.is_success, response.text
        return response.json()

    def request(self, **fields: Any) -> None:
        self.post(f"/certificate?owner={OWNER}", **with_cli_defaults(**CERTIFICATE | fields))

    def renew(self, **fields: str) -> None:
        self.post(f"/certificate/renew?owner={OWNER}", **CERTIFICATE | fields)

    def create_install_command(self, target: str = "", **fields: str) -> str:
        """Return the install command for root, who needs no sudo."""
        enrollment = self.post(f"/enrollments?owner={OWNER}", target=target, **CERTIFICATE | fields)
        return enrollment["install_command"].replace("sudo ", "")

    def wait_for_private_ca(self) -> None:
        deadline = time.monotonic() + 2 * WAIT_TIMEOUT_SECONDS
        while self.node.program.alive and time.monotonic() < deadline:
            with suppress(httpx.HTTPError):
                if all(issuer.get("health", {}).get("ok") for issuer in self.read_api("/issuers")):
                    return
            time.sleep(_POLL_INTERVAL_SECONDS)
        raise AssertionError(f"the private CA is not ready:\n{self.node.program.log()[-3000:]}")


@contextmanager
def open_machine_server(
    machine: DebianContainer, folder: Path, *, client_tls: ssl.SSLContext | None = None, **node_options: Any
) -> Iterator[MachineServer]:
    """Yield a server that has issued CERTIFICATE, and end with the closing check. `node_options` go to `new_node`."""
    secret_file = folder / "storage-secret"
    secret_file.write_bytes(b"a secret of thirty-two bytes ...")
    storage = {"embedded": {"path": "storage", "secret_file": str(secret_file), "port": _STORAGE_PORT}}
    node_options.setdefault("sections", TLS)
    with ExitStack() as stack:
        namespace = os.open(f"/proc/{machine.leader}/ns/net", os.O_RDONLY)
        stack.callback(os.close, namespace)
        with Place("machine", LOOPBACK, namespace).here():
            node = new_node(folder, issuers=ISSUERS, storage=storage, port=_API_PORT, **node_options)
        stack.callback(Embedded(folder=folder, nodes=[node], port=_STORAGE_PORT).power_off, node)
        node.program.start()
        server = MachineServer(node, client_tls)
        server.wait_for_private_ca()
        server.request()
        with closing_check.at_exit_sync(server.read_api):
            yield server
