"""Runs commands with a timeout, and reads the state of systemd services."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from ansible.module_utils.basic import AnsibleModule

EXIT_INCOMPLETE = 3  # of `acme-manager-client setup` and `sync`
_COMMAND_TIMEOUT_SECONDS = 180


def run_command(
    module: AnsibleModule,
    command: Sequence[str],
    variables: Mapping[str, str] | None = None,
    timeout_seconds: int = _COMMAND_TIMEOUT_SECONDS,
) -> tuple[int, str, str]:
    """Return a command's exit code, standard output and standard error.

    Unlike the `environment` of a task, `variables` appear neither in Ansible's output nor in the process list.
    """
    limited_command = ["timeout", "--verbose", str(timeout_seconds), *command]
    return module.run_command(limited_command, environ_update=variables, cwd="/", expand_user_and_vars=False)


def read_unit_property(module: AnsibleModule, unit: str, name: str) -> str:
    """Return a property of a systemd unit, also of a unit that is not installed."""
    exit_code, output, error = run_command(module, ["systemctl", "show", "--value", f"--property={name}", unit])
    if exit_code != 0:
        module.fail_json(msg=f"The state of the service {unit} can't be read. The roles need systemd. {error}")
    return output.strip()
