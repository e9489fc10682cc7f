"""Turns automatic sync on or off, for sites whose files belong to templates."""

from __future__ import annotations

import json

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.acme_manager.deploy.plugins.module_utils.service import EXIT_INCOMPLETE, run_command

DOCUMENTATION = """
module: automatic_sync
short_description: Turn a host's automatic sync on or off
description:
  - Runs C(acme-manager-client sync --automatic --files-only) or C(sync --no-automatic) on an enrolled host.
  - Supports check mode. A site that can't get its certificate yet is no failure, because the host keeps trying.
author: The developers of ACME Manager
options:
  enabled: {description: Whether the host follows its sites automatically., type: bool, required: true}
  timeout: {description: The longest duration in seconds., type: int, default: 300}
"""

EXAMPLES = """
- name: Turn automatic sync on
  acme_manager.deploy.automatic_sync:
    enabled: true
"""


def main() -> None:
    """Run the module."""
    arguments = {"enabled": {"type": "bool", "required": True}, "timeout": {"type": "int", "default": 300}}
    module = AnsibleModule(arguments, supports_check_mode=True)
    command = ["acme-manager-client", "sync", "--json"]
    command += ["--automatic", "--yes", "--files-only", "--no-wait"] if module.params["enabled"] else ["--no-automatic"]
    if module.check_mode:
        command.append("--dry-run")
    exit_code, output, error = run_command(module, command, None, module.params["timeout"])
    if exit_code not in {0, EXIT_INCOMPLETE}:
        module.fail_json(msg=f"'acme-manager-client sync' failed: {error.strip()}")
    module.exit_json(changed=json.loads(output)["changed"])


if __name__ == "__main__":
    main()
