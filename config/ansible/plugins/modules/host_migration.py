"""Runs the host's two steps of a migration with `acme-manager-client setup`."""

from __future__ import annotations

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.acme_manager.deploy.plugins.module_utils.service import EXIT_INCOMPLETE, run_command

DOCUMENTATION = """
module: host_migration
short_description: Propose or migrate a host's certificates (internal)
description: Submits the host's proposal, or migrates the confirmed certificates. A host may propose none.
author: The developers of ACME Manager
options:
  state: {description: The step to reach., type: str, choices: [proposed, migrated], required: true}
  url: {description: The server's URL., type: str}
  pin: {description: The server's public key pin., type: str, default: ""}
  enrollment_token: {description: The enrollment token., type: str}
  timeout: {description: The longest duration in seconds., type: int, required: true}
"""

_SETUP_COMMAND = ("acme-manager-client", "setup", "--yes")
_NO_SITE_ERROR = "has no site or certificate to migrate"


def propose(module: AnsibleModule) -> None:
    """Submit the proposal, and end the module."""
    params = module.params
    connection_flags = [f"--server={params['url']}", f"--client.tls-pinned-key={params['pin']}"]
    command = [*_SETUP_COMMAND, "--migrate", "--no-wait", *connection_flags]
    variables = {"ACME_MANAGER_CODE": params["enrollment_token"]}
    exit_code, output, error = run_command(module, command, variables, params["timeout"])
    if exit_code != EXIT_INCOMPLETE and _NO_SITE_ERROR not in error:
        module.fail_json(msg=f"The host could not propose its certificates: {error.strip()}", stdout=output)
    module.exit_json(changed=exit_code == EXIT_INCOMPLETE, stdout=output)


def migrate(module: AnsibleModule) -> None:
    """Migrate the confirmed certificates, and end the module."""
    exit_code, output, error = run_command(module, [*_SETUP_COMMAND, "--retry"], None, module.params["timeout"])
    if exit_code != 0:
        module.fail_json(
            msg="The migration is unfinished, so the templates were not applied. Follow the advice in stdout and "
            "stderr, and run the playbook again.",
            changed=True,
            stdout=output,
            stderr=error,
        )
    module.exit_json(changed=True, stdout=output)


def main() -> None:
    """Run the module."""
    arguments = {
        "state": {"type": "str", "choices": ["proposed", "migrated"], "required": True},
        "url": {"type": "str"},
        "pin": {"type": "str", "default": ""},
        "enrollment_token": {"type": "str", "no_log": True},
        "timeout": {"type": "int", "required": True},
    }
    module = AnsibleModule(arguments, required_if=[("state", "proposed", ("url", "enrollment_token"))])
    if module.params["state"] == "proposed":
        propose(module)
    else:
        migrate(module)


if __name__ == "__main__":
    main()
