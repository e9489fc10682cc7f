"""Validates the configuration, variables and flags of a service together, and then writes them."""

from __future__ import annotations

import os
import re
import shlex
import shutil
from collections.abc import Mapping
from pathlib import Path
from tempfile import mkstemp

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.acme_manager.deploy.plugins.module_utils.service import read_unit_property, run_command

DOCUMENTATION = """
module: service_config
short_description: Configure the server or the agent (internal)
description: Writes the files of a service if the program's C(--config-check) accepts them.
author: The developers of ACME Manager
options:
  service: {description: The systemd service., type: str, choices: [acme-manager, acme-manager-client], required: true}
  config: {description: The text of the configuration file., type: str, required: true}
  variables: {description: Environment variables in the format of C(.env)., type: str, required: true}
  flags: {description: The service's flags., type: list, elements: str, required: true}
  backup: {description: Whether to keep a copy of each replaced file., type: bool, default: false}
  validate: {description: Whether to run C(--config-check)., type: bool, default: true}
  test_hooks: {description: Certificates whose hooks must succeed first., type: list, elements: str, default: []}
  timeout: {description: The time for all hooks in seconds., type: int, default: 300}
"""

_SERVER = "acme-manager"
_AGENT = "acme-manager-client"
_CONFIG_DIR = Path("/etc/acme-manager")
_SERVER_CONFIG = _CONFIG_DIR / "config.yml"
_SERVER_VARIABLES = _CONFIG_DIR / ".env"
_AGENT_CONFIG = _CONFIG_DIR / "client-config.yml"
_DEFAULTS_DIR = Path("/etc/default")
_RUNTIME_DIR = Path("/run")
_EXIT_USAGE = 2


def render_files(module: AnsibleModule) -> dict[Path, str]:
    """Return the text of each file. The configuration is last, because the service can start once it exists."""
    escaped_flags = re.sub(r'([\\"$`])', r"\\\1", shlex.join(module.params["flags"]))
    flags_line = f'FLAGS="{escaped_flags}"\n'
    variables = module.params["variables"]
    config = module.params["config"]
    if module.params["service"] == _SERVER:
        return {_DEFAULTS_DIR / _SERVER: flags_line, _SERVER_VARIABLES: variables, _SERVER_CONFIG: config}
    return {_DEFAULTS_DIR / _AGENT: variables + flags_line, _AGENT_CONFIG: config}


def stage_file(module: AnsibleModule, path: Path, text: str) -> Path:
    """Write a temporary file beside its destination, where relative paths in the file have the same meaning."""
    descriptor, name = mkstemp(dir=path.parent, prefix=".ansible-")
    module.add_cleanup_file(name)
    with os.fdopen(descriptor, "w", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        os.fsync(descriptor)
        if module.params["service"] == _SERVER:
            shutil.chown(name, group="acme-manager")
            os.fchmod(descriptor, 0o640)
    return Path(name)


def build_agent_command(staged: Mapping[Path, Path], *arguments: str) -> list[str]:
    """Return the command that runs the agent with the staged variables and configuration."""
    load_variables = ["sh", "-aec", '. "$0"; exec "$@"', str(staged[_DEFAULTS_DIR / _AGENT])]
    return [*load_variables, _AGENT, *arguments, f"--client.config-path={staged[_AGENT_CONFIG]}"]


def validate_files(module: AnsibleModule, staged: Mapping[Path, Path]) -> None:
    """Fail with the program's validation errors, which never quote a secret."""
    if module.params["service"] == _SERVER:
        command = ["acme-manager-server", f"--config-path={staged[_SERVER_CONFIG]}"]
        command.append(f"--env-config-path={staged[_SERVER_VARIABLES]}")
    else:
        command = build_agent_command(staged)
    exit_code, output, error = run_command(module, [*command, "--config-check", *module.params["flags"]])
    report = output + error
    for path, staged_path in staged.items():
        report = report.replace(staged_path.name, path.name)
    if exit_code != 0:
        module.fail_json(msg=f"The new configuration is invalid, and was not installed: {report.strip()}")
    for warning in re.findall(r"(?m)^warning: (.*)", report):
        module.warn(warning)


def require_working_hooks(module: AnsibleModule, staged: Mapping[Path, Path]) -> None:
    """Run the hooks of the staged configuration with the installed certificates, and fail if a hook fails."""
    identities = module.params["test_hooks"]
    command = build_agent_command(staged, "run-hooks", *identities, *module.params["flags"])
    exit_code, output, error = run_command(module, command, timeout_seconds=module.params["timeout"])
    if exit_code == _EXIT_USAGE:
        module.warn(
            f"The changed hook of {', '.join(identities)} is not tested, because this release of the agent has no "
            "command 'run-hooks'. To test the hook, renew the certificate, and run the playbook again."
        )
    elif exit_code != 0:
        module.fail_json(
            msg=f"A changed hook fails, so the agent keeps its previous configuration: {(output + error).strip()} "
            "(Correct post_cmd_run. If the hook needs a file or service that this run adds later, run the playbook "
            "once with '-e agent_test_hooks=false'.)"
        )


def runs_with_other_flags(module: AnsibleModule) -> bool:
    """Return True if the running service has outdated flags, as after a play that was interrupted."""
    process_id = read_unit_property(module, module.params["service"], "MainPID")
    try:
        variables = Path("/proc", process_id, "environ").read_bytes().split(b"\0")
    except (FileNotFoundError, ProcessLookupError):
        return False
    return f"FLAGS={shlex.join(module.params['flags'])}".encode() not in variables


def awaits_restart_after_upgrade(module: AnsibleModule) -> bool:
    """Return True if the package has left the previous release running, because it rejected the configuration."""
    service = module.params["service"]
    marker = _RUNTIME_DIR / f"{service}.restart-pending"
    return marker.exists() and marker.read_text().strip() == read_unit_property(module, service, "InvocationID")


def stop_agent(module: AnsibleModule) -> None:
    """Stop the agent, which would otherwise apply the new configuration with its old flags."""
    exit_code, _output, error = run_command(module, ["systemctl", "stop", _AGENT])
    if exit_code != 0:
        module.fail_json(msg=f"The agent can't be stopped, so it keeps its previous configuration: {error.strip()}")


def main() -> None:
    """Run the module."""
    arguments = {
        "service": {"type": "str", "choices": [_SERVER, _AGENT], "required": True},
        "config": {"type": "str", "required": True, "no_log": True},
        "variables": {"type": "str", "required": True, "no_log": True},
        "flags": {"type": "list", "elements": "str", "required": True},
        "backup": {"type": "bool", "default": False},
        "validate": {"type": "bool", "default": True},
        "test_hooks": {"type": "list", "elements": "str", "default": []},
        "timeout": {"type": "int", "default": 300},
    }
    module = AnsibleModule(arguments, supports_check_mode=True)
    files = render_files(module)
    changed_paths = [path for path, text in files.items() if not path.exists() or path.read_bytes() != text.encode()]
    restart_required = _DEFAULTS_DIR / module.params["service"] in changed_paths or runs_with_other_flags(module)
    upgrade_pending = awaits_restart_after_upgrade(module)
    if (changed_paths or upgrade_pending) and (module.params["validate"] or not module.check_mode):
        staged = {path: stage_file(module, path, text) for path, text in files.items()}
        if module.params["validate"]:
            validate_files(module, staged)
        if not module.check_mode:
            if module.params["test_hooks"]:
                require_working_hooks(module, staged)
            if restart_required and module.params["service"] == _AGENT:
                stop_agent(module)
            for path in changed_paths:
                if module.params["backup"]:
                    module.backup_local(str(path))
                staged[path].replace(path)
    module.exit_json(
        changed=bool(changed_paths),
        restart_required=restart_required or upgrade_pending,
        upgrade_pending=upgrade_pending,
        diff={"prepared": "".join(f"changed: {path}\n" for path in changed_paths)},
    )


if __name__ == "__main__":
    main()
