"""Reads the state of a node from its public endpoints, and waits until nodes have joined the cluster."""

from __future__ import annotations

import base64
import hashlib
import json
import re
import socket
import ssl
import time
from contextlib import closing
from http.client import HTTPException, HTTPSConnection

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.acme_manager.deploy.plugins.module_utils.service import read_unit_property, run_command

DOCUMENTATION = """
module: node_info
short_description: Read the state of a node (internal)
description: Returns whether the node on this host runs, is ready and leads, and the pin of its self-signed certificate.
author: The developers of ACME Manager
options:
  port: {description: The port of the nodes., type: int, required: true}
  wait_for: {description: Addresses of nodes that must pass C(/ready/rollout)., type: list, elements: str, default: []}
  wait_for_storage: {description: Whether C(storage status) must also succeed., type: bool, default: false}
  timeout: {description: The longest wait in seconds., type: int, default: 0}
"""

_LOCAL_HOST = "localhost"
_REQUEST_TIMEOUT_SECONDS = 30
_POLL_INTERVAL_SECONDS = 2
_REQUEST_ERRORS = (OSError, HTTPException, ValueError, KeyError)


def create_unverified_context() -> ssl.SSLContext:
    """Return a TLS context for requests that carry no credentials."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def fetch_text(host: str, port: int, path: str) -> str:
    """Return the body of a response, whatever its status is."""
    connection = HTTPSConnection(host, port, timeout=_REQUEST_TIMEOUT_SECONDS, context=create_unverified_context())
    with closing(connection):
        connection.request("GET", path, headers={"Accept": "application/json"})
        return connection.getresponse().read().decode()


def explain_unready_node(host: str, port: int) -> str:
    """Return why a node has not fully joined the cluster; empty if it has."""
    try:
        readiness = json.loads(fetch_text(host, port, "/ready/rollout"))
        if readiness["ready"]:
            return ""
    except _REQUEST_ERRORS as error:
        return f"{host} does not respond ({error})"
    errors = [f"{part}: {error}" for part, error in readiness["parts"].items() if error != "ok"]
    return f"{host} is not ready ({'; '.join(errors)})"


def list_cluster_errors(module: AnsibleModule) -> list[str]:
    """Return the reasons to keep waiting."""
    errors = [explain_unready_node(host, module.params["port"]) for host in module.params["wait_for"]]
    if module.params["wait_for_storage"] and not any(errors):
        exit_code, output, error = run_command(module, ["acme-manager-server", "storage", "status"])
        if exit_code != 0:
            errors.append(f"Embedded storage is unhealthy ({(output + error).strip()})")
    return [error for error in errors if error]


def require_no_failed_start(module: AnsibleModule) -> None:
    """Fail with the local server's last error if the server has exited, and systemd will not start it again."""
    has_pending_job = bool(read_unit_property(module, "acme-manager", "Job"))
    if has_pending_job or read_unit_property(module, "acme-manager", "ActiveState") != "failed":
        return
    command = ["journalctl", "_SYSTEMD_UNIT=acme-manager.service", "--output=cat", "--lines=1", "--quiet"]
    _exit_code, last_line, _error = run_command(module, command)
    module.fail_json(msg=f"The server has exited. 'journalctl -u acme-manager' ends with: {last_line.strip()}")


def read_key_pin(module: AnsibleModule) -> tuple[str, bool]:
    """Return the pin of the local node's key, and whether `tls.secret` determines that key."""
    with socket.create_connection((_LOCAL_HOST, module.params["port"]), _REQUEST_TIMEOUT_SECONDS) as connection:
        stream = create_unverified_context().wrap_socket(connection)
        with stream:
            certificate = ssl.DER_cert_to_PEM_cert(stream.getpeercert(binary_form=True))
    command = [module.get_bin_path("openssl", required=True), "x509", "-noout", "-issuer", "-pubkey"]
    issuer, _, public_key, *_ = module.run_command(command, data=certificate, check_rc=True)[1].split("-----")
    digest = base64.b64encode(hashlib.sha256(base64.b64decode(public_key)).digest()).decode()
    return f"sha256//{digest}", bool(re.search(r"= ?ACME Manager [0-9a-f]{8}$", issuer))


def describe_running_node(module: AnsibleModule) -> dict[str, object]:
    """Return the state of the local node."""
    port = module.params["port"]
    raised_gauges = re.findall(
        r"(?m)^acme_manager_(\w+)(?:\{.*\})? 1(?:\.0)?$", fetch_text(_LOCAL_HOST, port, "/metrics")
    )
    members = json.loads(fetch_text(_LOCAL_HOST, port, "/ring"))["shards"]
    pin, is_self_signed = read_key_pin(module)
    return {
        "ready": not explain_unready_node(_LOCAL_HOST, port),
        "leader": any(member.get("leader") and member["id"] == socket.gethostname() for member in members),
        "running_members": [member["address"] for member in members if member.get("status") == "alive"],
        "config_rejected": "config_error" in raised_gauges,
        "restart_required": "config_restart_required" in raised_gauges,
        "pin": pin,
        "self_signed": is_self_signed,
    }


def main() -> None:
    """Run the module."""
    arguments = {
        "port": {"type": "int", "required": True},
        "wait_for": {"type": "list", "elements": "str", "default": []},
        "wait_for_storage": {"type": "bool", "default": False},
        "timeout": {"type": "int", "default": 0},
    }
    module = AnsibleModule(arguments, supports_check_mode=True)
    deadline = time.monotonic() + module.params["timeout"]
    while errors := list_cluster_errors(module):
        require_no_failed_start(module)
        if time.monotonic() > deadline:
            module.fail_json(
                msg=f"{'. '.join(errors)}. The rollout stops after {module.params['timeout']} s of waiting. Run "
                "'systemctl status acme-manager' on that node, fix the cause, and run the playbook again."
            )
        time.sleep(_POLL_INTERVAL_SECONDS)
    state = dict.fromkeys(("ready", "leader", "config_rejected", "restart_required"), False)
    state["running"] = read_unit_property(module, "acme-manager", "ActiveState") in {"active", "reloading"}
    if state["running"]:
        try:
            state.update(describe_running_node(module))
        except _REQUEST_ERRORS as error:
            module.warn(f"The server runs, but does not respond to HTTPS on port {module.params['port']}: {error}")
    module.exit_json(changed=False, **state)


if __name__ == "__main__":
    main()
