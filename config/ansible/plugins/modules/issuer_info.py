"""Asks the local node which issuers have no certificates."""

from __future__ import annotations

import json

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.acme_manager.deploy.plugins.module_utils.service import run_command

DOCUMENTATION = """
module: issuer_info
short_description: Find issuers without certificates (internal)
description: Returns the C(unused) issuers. An issuer whose certificates can't be listed counts as used.
author: The developers of ACME Manager
options:
  issuers: {description: The names of the issuers to check., type: list, elements: str, required: true}
  port: {description: The port of the node., type: int, required: true}
  pin: {description: The pin of the node's public key., type: str, required: true}
  api_key: {description: An admin API key., type: str, required: true}
"""


def is_unused(module: AnsibleModule, issuer: str) -> bool:
    """Return True if the server confirms that an issuer has no certificates."""
    variables = {
        "ACME_MANAGER_URL": f"https://localhost:{module.params['port']}",
        "ACME_MANAGER_PINNED_KEY": module.params["pin"],
        "ACME_MANAGER_API_KEY": module.params["api_key"].strip(),
    }
    command = ["acme-manager", "certificate", "list", f"--issuer={issuer}", "--json"]
    exit_code, output, error = run_command(module, command, variables)
    if exit_code != 0:
        module.warn(f"The certificates of the issuer {issuer} can't be listed: {error.strip()}")
        return False
    return not json.loads(output)


def main() -> None:
    """Run the module."""
    arguments = {
        "issuers": {"type": "list", "elements": "str", "required": True},
        "port": {"type": "int", "required": True},
        "pin": {"type": "str", "required": True},
        "api_key": {"type": "str", "required": True, "no_log": True},
    }
    module = AnsibleModule(arguments, supports_check_mode=True)
    module.exit_json(changed=False, unused=[issuer for issuer in module.params["issuers"] if is_unused(module, issuer)])


if __name__ == "__main__":
    main()
