"""Runs `acme-manager` as an administrator, and identifies the tokens that the role `agent` has created."""

from __future__ import annotations

import json
import re
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.acme_manager.deploy.plugins.module_utils.service import run_command

CONNECTION_ARGUMENTS = {
    "url": {"type": "str", "required": True},
    "pin": {"type": "str", "default": ""},
    "api_key": {"type": "str", "required": True, "no_log": True},
}


def run_cli(module: AnsibleModule, *arguments: str) -> Any:
    """Run `acme-manager`, and return its JSON output."""
    variables = {
        "ACME_MANAGER_URL": module.params["url"],
        "ACME_MANAGER_PINNED_KEY": module.params["pin"],
        "ACME_MANAGER_API_KEY": module.params["api_key"],
    }
    exit_code, output, error = run_command(module, ["acme-manager", *arguments, "--json"], variables)
    if exit_code != 0 and "API Key not valid" in error:
        module.fail_json(
            msg="The server does not accept acme_manager_api_key. Correct the variable. If the key is new, first run "
            "the role 'server' on all nodes."
        )
    if exit_code != 0:
        module.fail_json(msg=f"'acme-manager {' '.join(arguments[:2])}' failed: {error.strip()}")
    return json.loads(output)


def list_deployments(module: AnsibleModule, token_id: str) -> list[Any]:
    """Return the deployments on the hosts and destinations that report with a token."""
    hosts = run_cli(module, "host", "list", f"--owner={module.params['owner']}")
    return [deployment for host in hosts if token_id in host["token_ids"] for deployment in host["deployments"]]


def format_token_purpose(host: str) -> str:
    """Return the purpose of the token for a host in the inventory."""
    return f"Agent on {host} (Ansible)"


def parse_token_purpose(purpose: str) -> str:
    """Return the inventory name in a token's purpose; empty if the role has not created the token."""
    match = re.fullmatch(r"Agent on (.+) \(Ansible\)", purpose)
    return match[1] if match else ""
