"""Creates the enrollment token for a host that may get certificates for its own sites."""

from __future__ import annotations

import re

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.acme_manager.deploy.plugins.module_utils.admin_cli import CONNECTION_ARGUMENTS, run_cli

DOCUMENTATION = """
module: enrollment_token
short_description: Create an enrollment token (internal)
description: Returns the C(id) of a new migration, and its C(secret), so the task needs C(no_log).
author: The developers of ACME Manager
options:
  url: {description: The server's URL., type: str, required: true}
  pin: {description: The server's public key pin., type: str, default: ""}
  api_key: {description: An admin API key., type: str, required: true}
  owner: {description: The owner of the host's certificates., type: str, required: true}
  issuer: {description: The issuer; empty for the only issuer., type: str, default: ""}
  server_keys: {description: Generate the host's keys on the server., type: bool, default: false}
"""

_TOKEN_IN_INSTALL_COMMAND = re.compile(r"/install/([\w-]+)")


def main() -> None:
    """Run the module."""
    arguments = {
        **CONNECTION_ARGUMENTS,
        "owner": {"type": "str", "required": True},
        "issuer": {"type": "str", "default": ""},
        "server_keys": {"type": "bool", "default": False},
    }
    module = AnsibleModule(arguments)
    options = [f"--{name}={module.params[name]}" for name in ("owner", "issuer") if module.params[name]]
    if module.params["server_keys"]:
        options.append("--server-keys")
    migration = run_cli(module, "host", "add", "--allow-sync", *options)
    secret = _TOKEN_IN_INSTALL_COMMAND.findall(migration["install_command"])[-1]
    module.exit_json(changed=True, id=migration["id"], secret=secret)


if __name__ == "__main__":
    main()
