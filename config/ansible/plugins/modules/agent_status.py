"""Polls `acme-manager-client status` until the certificates are installed or verified."""

from __future__ import annotations

import json
import shlex
import time
from collections.abc import Mapping
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.acme_manager.deploy.plugins.module_utils.service import run_command

DOCUMENTATION = """
module: agent_status
short_description: Wait for the agent's certificates (internal)
description: Waits until certificates reach a state, and otherwise fails with the agent's reasons.
author: The developers of ACME Manager
options:
  certificates: {description: "Names, or C(ISSUER/DOMAIN).", type: list, elements: str, required: true}
  state:
    description: C(healthy) also requires that the agent has no error, and C(served) that every certificate is in use.
    type: str
    choices: [installed, healthy, served]
    required: true
  unserved: {description: Certificates that need not be in use., type: list, elements: str, default: []}
  installs: {description: Certificates that must exist on the server., type: list, elements: str, default: []}
  without_hook: {description: Certificates that cause a warning if in use., type: list, elements: str, default: []}
  retry: {description: Whether to make the agent retry failed orders and hooks once., type: bool, required: true}
  timeout: {description: The longest wait in seconds., type: int, required: true}
"""

_POLL_INTERVAL_SECONDS = 3
_REPLICATION_TIMEOUT_SECONDS = 10  # until all nodes know a token's new rights
_EXIT_UNREACHABLE = 3
_EXIT_INCOMPLETE = 4
_PENDING_STEPS = ("create:", "remake:", "change:", "fetch:", "restore:", "repair:")
_DELETION_STEPS = ("delete:", "remove:")


def explain_unfinished_certificate(row: Mapping[str, Any], state: str) -> str:
    """Return why a certificate has not reached a state; empty if it has."""
    to_do = row.get("to_do") or ""
    is_delivered = row.get("delivered") == "yes"
    if row.get("error") or not (row.get("installed") == "yes" or is_delivered) or to_do.startswith(_PENDING_STEPS):
        return to_do or "the certificate is not installed"
    if state == "served" and row.get("verification") != "current" and not is_delivered:
        return row.get("served") or (
            "no service serves the certificate. Configure a service to use it, add 'check' to its entry, or list "
            "a client certificate in agent_unserved_certificates"
        )
    return ""


def list_unlisted_certificates(module: AnsibleModule, rows: Mapping[str, Any]) -> list[str]:
    """Return the certificates that the host has, but the inventory lacks."""
    return [name for name, row in rows.items() if row.get("names") and name not in module.params["certificates"]]


def require_readable_certificates(module: AnsibleModule, rows: Mapping[str, Any]) -> None:
    """Fail if the server responds, but does not give the host a certificate to install."""
    unreadable = [name for name in module.params["installs"] if rows.get(name, {}).get("error") == "not_readable"]
    if unreadable:
        module.fail_json(
            msg=f"The host's token can't read {', '.join(unreadable)}: the certificate was deleted, replaced or "
            "transferred. Restore the certificate, or correct agent_certificates. To install a new certificate with "
            "the same name, run the playbook once with '-e agent_reenroll=true'."
        )


def read_status(module: AnsibleModule) -> tuple[dict[str, Any], list[str]]:
    """Return the rows of the status by certificate, and the reasons to keep waiting."""
    state = module.params["state"]
    exit_code, output, error = run_command(module, ["acme-manager-client", "status", "--json"])
    if not output:
        return {}, [error.strip()]
    rows = {row["certificate"]: row for row in json.loads(output)}
    listed = module.params["certificates"]
    if exit_code == _EXIT_INCOMPLETE and state != "installed" and listed and list_unlisted_certificates(module, rows):
        # Files that the agent keeps for safety only cause a warning.
        exit_code, _output, _error = run_command(module, ["acme-manager-client", "status", *listed])
    reasons = []
    for identity in module.params["certificates"]:
        required_state = "installed" if identity in module.params["unserved"] else state
        reason = explain_unfinished_certificate(rows.get(identity, {}), required_state)
        if reason:
            reasons.append(f"{identity}: {reason}")
    if state != "installed":
        deleted = [name for name, row in rows.items() if (row.get("to_do") or "").startswith(_DELETION_STEPS)]
        reasons += [f"{name}: the certificate is not deleted yet" for name in deleted]
    if exit_code == _EXIT_UNREACHABLE:
        reasons.append(
            "No server responds, or the token is refused. Check agent_url, agent_pinned_key and the firewall. For a "
            "new token, add '-e agent_reenroll=true'"
        )
    elif exit_code != 0 and state != "installed":
        reasons.append(f"'acme-manager-client status' exits with code {exit_code}")
    return rows, reasons


def main() -> None:
    """Run the module."""
    arguments = {
        "certificates": {"type": "list", "elements": "str", "required": True},
        "state": {"type": "str", "choices": ["installed", "healthy", "served"], "required": True},
        "unserved": {"type": "list", "elements": "str", "default": []},
        "installs": {"type": "list", "elements": "str", "default": []},
        "without_hook": {"type": "list", "elements": "str", "default": []},
        "retry": {"type": "bool", "required": True},
        "timeout": {"type": "int", "required": True},
    }
    module = AnsibleModule(arguments)
    start = time.monotonic()
    rows, reasons = read_status(module)
    is_retrying = bool(reasons) and module.params["retry"]
    if is_retrying:  # the status shows whether the reload has worked
        run_command(module, ["systemctl", "reload", "acme-manager-client"])
    while reasons:
        if time.monotonic() - start > _REPLICATION_TIMEOUT_SECONDS:
            require_readable_certificates(module, rows)
        if time.monotonic() - start > module.params["timeout"]:
            exit_code, output, error = run_command(module, ["acme-manager-client", "status"])
            _table, _, notes = output.partition("\n\n")
            message = f"{'. '.join(reasons)}. {notes}".strip()
            module.fail_json(msg=message, disconnected=exit_code == _EXIT_UNREACHABLE, stdout=output, stderr=error)
        time.sleep(_POLL_INTERVAL_SECONDS)
        rows, reasons = read_status(module)
    for identity in module.params["without_hook"]:
        if rows[identity].get("verification") == "current":
            module.warn(
                f"The certificate {identity} has no post_cmd_run. Unless the service rereads its files automatically, "
                "add a hook that reloads the service after each renewal."
            )
    unlisted = list_unlisted_certificates(module, rows)
    if module.params["state"] != "installed":
        for identity in unlisted:
            command = f"acme-manager-client delete {shlex.quote(identity)}"
            advice = rows[identity].get("to_do") or f"if no service uses the files, run: {command}"
            module.warn(f"agent_certificates does not list {identity}, but the host has its files: {advice}")
    served_count = sum(rows[identity].get("verification") == "current" for identity in module.params["certificates"])
    module.exit_json(changed=is_retrying, unlisted=unlisted, served_count=served_count)


if __name__ == "__main__":
    main()
