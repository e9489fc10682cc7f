"""Asks the server how it rates a host's certificates, and names the certificates that the host no longer uses."""

from __future__ import annotations

import shlex
import time
from collections.abc import Mapping
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.acme_manager.deploy.plugins.module_utils.admin_cli import (
    CONNECTION_ARGUMENTS,
    list_deployments,
    run_cli,
)
from ansible_collections.acme_manager.deploy.plugins.module_utils.token_rights import get_identity

DOCUMENTATION = """
module: host_health
short_description: Require that the server sees no outage on a host (internal)
description: Waits for the agent's report, and fails with the server's reasons if a certificate has an outage.
author: The developers of ACME Manager
options:
  url: {description: The server's URL., type: str, required: true}
  pin: {description: The server's public key pin., type: str, default: ""}
  api_key: {description: An admin API key., type: str, required: true}
  owner: {description: The host's owner., type: str, required: true}
  host: {description: The host's name in the inventory., type: str, required: true}
  token_id: {description: The ID of the token with which the host reports., type: str, required: true}
  served_count: {description: The number of listed certificates that the agent has verified., type: int, required: true}
  unlisted: {description: The host's certificates that the inventory lacks., type: list, elements: str, default: []}
  timeout: {description: The longest wait in seconds., type: int, required: true}
"""

Resource = Mapping[str, Any]

_POLL_INTERVAL_SECONDS = 3
_REPORT_TIMEOUT_SECONDS = 60
_STATUSES_WITHOUT_CERTIFICATE = ("gone", "deleted")


def describe_outage(certificate: Resource, deployment: Resource) -> str:
    """Return the server's reasons for an outage; empty if there is no outage, or only on other hosts."""
    health = certificate["health"]
    if health["level"] != "outage":
        return ""
    other_hosts = {other["host"] for other in certificate["deployments"]} - {deployment["host"]}
    if health["reasons"][0]["host"] in other_hosts and deployment["severity"] != "critical":
        return ""
    reasons = " ".join(f"{reason['message']} {reason['remedy']}".strip() for reason in health["reasons"])
    return f"The server reports an outage of {certificate['id']}: {reasons}"


def read_health(module: AnsibleModule) -> tuple[bool, list[str]]:
    """Return whether the server knows what the agent has verified, and the outages of the host's certificates."""
    served_count = 0
    outages = []
    for deployment in list_deployments(module, module.params["token_id"]):
        reference = deployment["certificate"]
        is_listed = get_identity(reference) not in module.params["unlisted"]
        if is_listed and deployment["status"] == "current":
            served_count += 1
        if deployment["status"] in _STATUSES_WITHOUT_CERTIFICATE:
            if deployment["severity"] == "critical":
                outages.append(f"The server reports an outage of {reference['id']}: {deployment['status_label']}.")
        elif is_listed or deployment["served_serial"]:
            outages.append(describe_outage(run_cli(module, "certificate", "show", reference["id"]), deployment))
    return served_count >= module.params["served_count"], sorted(set(outages) - {""})


def warn_about_unused_certificates(module: AnsibleModule) -> None:
    """Name the host's former certificates that the server still renews, although no other host has them."""
    params = module.params
    owner_option = f"--owner={params['owner']}"
    other_hosts = [
        host for host in run_cli(module, "host", "list", owner_option) if params["token_id"] not in host["token_ids"]
    ]
    used_ids = {deployment["certificate"]["id"] for host in other_hosts for deployment in host["deployments"]}
    for certificate in run_cli(module, "certificate", "list", owner_option):
        if get_identity(certificate) in params["unlisted"] and certificate["id"] not in used_ids:
            module.warn(
                f"{params['host']} no longer uses {certificate['id']}, but the server still renews the certificate. "
                f"If nothing else needs it, run: acme-manager certificate delete {shlex.quote(certificate['id'])}"
            )


def main() -> None:
    """Run the module."""
    arguments = {
        **CONNECTION_ARGUMENTS,
        "owner": {"type": "str", "required": True},
        "host": {"type": "str", "required": True},
        "token_id": {"type": "str", "required": True},
        "served_count": {"type": "int", "required": True},
        "unlisted": {"type": "list", "elements": "str", "default": []},
        "timeout": {"type": "int", "required": True},
    }
    module = AnsibleModule(arguments)
    deadline = time.monotonic() + min(module.params["timeout"], _REPORT_TIMEOUT_SECONDS)
    is_reported, outages = read_health(module)
    while (outages or not is_reported) and time.monotonic() < deadline:  # this run may have just ended an outage
        time.sleep(_POLL_INTERVAL_SECONDS)
        is_reported, outages = read_health(module)
    if outages:
        module.fail_json(msg=" ".join(outages))
    if not is_reported:
        module.warn(
            f"The server can't rate all certificates of {module.params['host']}, because it has no current report "
            "from that host. Check 'acme-manager host list'."
        )
    if module.params["unlisted"]:
        warn_about_unused_certificates(module)
    module.exit_json(changed=False)


if __name__ == "__main__":
    main()
