"""The server from `init`, by default with the private CA, as an administrator uses it."""

from __future__ import annotations

import ssl
from collections.abc import Iterator
from datetime import datetime
from typing import Any

import httpx
import yaml

from acme_manager.admin_cli.api.connection import compute_public_key_pin
from tests.integration.machines import Machine
from tests.support.network_location import here, trusting
from tests.support.priority import get_node_niceness, set_session_niceness
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.support.request_defaults import with_cli_defaults

ISSUER = "private-server"
_OWNER = "web"
_API_PORT = 8989
_SIGNING_SECRET = "whsec_" + "A" * 43 + "="


class Server:
    """The server's machine and its API. Requests raise httpx.HTTPError."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.url = f"https://{machine.address}:{_API_PORT}"
        self._api_key = ""
        self._client_place = here()

    def set_up(self, webhook_url: str, ca_options: str = "--private-ca --ca=none") -> None:
        """Start the server. Apart from the receiver, only the test's network is added to the settings of `init`."""
        self.machine.run_on_terminal(f"acme-manager-server init {ca_options} --api-key-file=/srv/key")
        self._api_key = self.machine.file("/srv/key").read_text().strip()
        config_file = self.machine.file("/etc/acme-manager/config.yml")
        config = yaml.safe_load(config_file.read_text())
        config["common"]["endpoint_networks"] = ["192.0.2.0/24"]  # neither public nor a LAN
        receiver = {"name": "test", "to": webhook_url, "signing_secret": _SIGNING_SECRET, "after": "3s"}
        config["common"]["notifications"] = [receiver]
        config_file.write_text(yaml.safe_dump(config))
        self.machine.run("systemctl restart acme-manager")
        self.machine.wait_for(f"curl -fsSk {self.url}/api/v1/issuers -H 'X-API-Key: {self._api_key}'")
        for pid in (*self.machine.find_processes("acme-manager-se"), *self.machine.find_processes("bao")):
            set_session_niceness(pid, get_node_niceness())

    def log_in(self) -> None:
        """Let root use `acme-manager` on the server's machine."""
        with self._client_place.entered():
            pem = ssl.get_server_certificate((self.machine.address, _API_PORT), timeout=WAIT_TIMEOUT_SECONDS)
        pin = compute_public_key_pin(ssl.PEM_cert_to_DER_cert(pem))
        self.machine.run(f"acme-manager login {self.url} --pinned-key {pin} --secret-file /srv/key")

    def find_startup_problems(self) -> Iterator[str]:
        """Yield the reasons why the server can't issue a certificate yet."""
        if not self.get("/status")["cluster"]["writable"]:
            yield "the server is not writable"
        for issuer in self.get("/issuers"):
            if not (issuer.get("health") or {}).get("ok"):
                yield f"an issuer is not ready: {issuer}"

    def get(self, path: str) -> Any:
        """Read from the API."""
        return self._send("GET", f"/api/v1{path}").json()

    def read_root_certificate(self) -> str:
        return self._send("GET", f"/api/v1/issuers/{ISSUER}/root.crt").text

    def request_certificate(self, domain: str) -> None:
        self._send("POST", f"/api/v1/certificate?owner={_OWNER}", with_cli_defaults(issuer=ISSUER, domain=domain))

    def create_install_command(self, domain: str) -> str:
        enrollment = self._send("POST", f"/api/v1/enrollments?owner={_OWNER}", {"issuer": ISSUER, "domain": domain})
        return enrollment.json()["install_command"].replace("sudo ", "")

    def remove_host(self, name: str, *, is_token_shared: bool) -> None:
        """Remove a host and revoke its token. Does nothing if the host is not listed."""
        if any(host["name"] == name for host in self.get("/hosts")):
            confirmation = "&revoke_shared_tokens=true" if is_token_shared else ""
            self._send("DELETE", f"/api/v1/hosts/{_OWNER}/{name}?revoke_tokens=true{confirmation}")

    def wake_renewals(self) -> None:
        self.machine.run("systemctl kill --kill-who=main --signal=HUP acme-manager")

    def wake_endpoint_checks(self) -> None:
        """Start the worker that runs the due checks every minute, by adding and removing an unrelated endpoint."""
        settings = {"owner": _OWNER, "address": f"{self.machine.address}:9"}
        endpoint = self._send("POST", "/api/v1/endpoints", settings).json()
        self._send("DELETE", f"/api/v1/endpoints/{endpoint['id']}")

    def has_worker_run(self, worker: str, since: datetime) -> bool:
        """Return True if a background worker has completed a run after a given time."""
        metric = f'acme_manager_worker_last_success_timestamp_seconds{{worker="{worker}"}} '
        lines = self._send("GET", "/metrics").text.splitlines()
        return any(float(line.removeprefix(metric)) > since.timestamp() for line in lines if line.startswith(metric))

    def _send(self, method: str, path: str, body: object = None) -> httpx.Response:
        client = httpx.Client(base_url=self.url, verify=trusting(), trust_env=False, timeout=WAIT_TIMEOUT_SECONDS)
        with self._client_place.entered(), client:
            response = client.request(method, path, json=body, headers={"X-API-Key": self._api_key})
        assert not response.is_client_error, response.text
        return response.raise_for_status()
