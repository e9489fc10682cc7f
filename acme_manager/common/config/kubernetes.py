"""Reads what a pod needs to reach its Kubernetes API server: the address, the token and the CA."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from acme_manager.common.config.address import join_host_port
from acme_manager.common.net.tls import create_client_tls_context
from acme_manager.common.util.service_manager import KUBERNETES_HOST_VARIABLE

SERVICE_ACCOUNT_PATH = Path("/var/run/secrets/kubernetes.io/serviceaccount")
PORT_VARIABLE = "KUBERNETES_SERVICE_PORT"


def find_api_server_url() -> str | None:
    """Return the API server's URL without a final slash, or None if the environment names no API server."""
    host = os.environ.get(KUBERNETES_HOST_VARIABLE)
    port = os.environ.get(PORT_VARIABLE, "443")
    if not host or not port.isdecimal():
        return None
    return f"https://{join_host_port(host, int(port))}"


def read_api_client_options(service_account_path: Path) -> dict[str, Any]:
    """Return the arguments for an httpx client that acts as the service account, and uses no proxy.

    Don't cache the result: the kubelet replaces the files regularly. Blocks. Raises UnusableTlsFile and OSError.
    """
    token = (service_account_path / "token").read_bytes().strip()
    return {
        "headers": {b"Authorization": b"Bearer " + token},
        "verify": create_client_tls_context(service_account_path / "ca.crt"),
        "trust_env": False,
    }
