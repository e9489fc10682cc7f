"""Installs one version of ACME Manager's packages, in one transaction, so that the service restarts only once."""

from __future__ import annotations

import platform
import re
from collections.abc import Sequence
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.acme_manager.deploy.plugins.module_utils.service import run_command

DOCUMENTATION = """
module: packages
short_description: Install ACME Manager's packages (internal)
description: Installs or upgrades packages with apt, dnf or zypper, and refuses a downgrade.
author: The developers of ACME Manager
options:
  names: {description: The packages., type: list, elements: str, required: true}
  version: {description: The version of all packages., type: str, required: true}
  directory: {description: A directory with package files to use instead of the host's repositories., type: path}
"""

_INSTALL_TIMEOUT_SECONDS = 1800
_INSTALL_COMMANDS = {
    "apt-get": ("apt-get", "-qy", "-o", "DPkg::Lock::Timeout=600", "install"),
    "dnf": ("dnf", "-qy", "--refresh", "install"),
    "zypper": ("zypper", "--non-interactive", "install", "--allow-unsigned-rpm"),
}


def read_installed_version(module: AnsibleModule, manager: str, name: str) -> str:
    """Return the version of a package; empty unless the package is completely installed."""
    if manager == "apt-get":
        command = ["dpkg-query", "--show", "--showformat=${db:Status-Status} ${Version}", name]
    else:
        command = ["rpm", "--query", "--queryformat=installed %{VERSION}", name]
    status, _, version = run_command(module, command)[1].partition(" ")
    return version if status == "installed" else ""


def parse_version(version: str) -> list[int]:
    """Return the numbers that order a version such as `1.2.0` or `1.2.0+14.gabcdef12`."""
    return [int(number) for number in re.findall(r"\d+", version.partition(".g")[0])]


def build_file_patterns(module: AnsibleModule, manager: str, names: Sequence[str]) -> dict[str, str]:
    """Return a regular expression for the file name of each package."""
    version = re.escape(module.params["version"])
    if manager == "apt-get":
        architecture = run_command(module, ["dpkg", "--print-architecture"])[1].strip()
        suffix = rf"_{version}_({architecture}|all)\.deb"
    else:
        suffix = rf"-{version}-\d+\.({platform.machine()}|noarch)\.rpm"
    return {name: f"/{re.escape(name)}{suffix}$" for name in names}


def install_packages(module: AnsibleModule, manager: str, names: Sequence[str]) -> None:
    """Install packages, and fail unless all of them then have the requested version."""
    version = module.params["version"]
    if module.params["directory"]:
        packages = sorted(map(str, Path(module.params["directory"]).iterdir()))
    else:
        separator = "-" if manager == "dnf" else "="
        packages = [f"{name}{separator}{version}" for name in names]
    command = [*_INSTALL_COMMANDS[manager], *packages]
    variables = {"DEBIAN_FRONTEND": "noninteractive"}
    exit_code, output, error = run_command(module, command, variables, _INSTALL_TIMEOUT_SECONDS)
    if exit_code != 0 and manager == "apt-get":  # the package lists may be outdated
        update_error = run_command(module, ["apt-get", "-q", "update"])[2]
        exit_code, output, error = run_command(module, command, variables, _INSTALL_TIMEOUT_SECONDS)
        error = update_error + error
    if exit_code != 0 or any(read_installed_version(module, manager, name) != version for name in names):
        module.fail_json(msg=f"{manager} did not install {', '.join(names)} {version}.", stdout=output, stderr=error)


def main() -> None:
    """Run the module."""
    arguments = {
        "names": {"type": "list", "elements": "str", "required": True},
        "version": {"type": "str", "required": True},
        "directory": {"type": "path"},
    }
    module = AnsibleModule(arguments, supports_check_mode=True)
    version = module.params["version"]
    manager = next(filter(module.get_bin_path, _INSTALL_COMMANDS), None)
    if manager is None:
        module.fail_json(msg="ACME Manager's packages need apt, dnf or zypper, and this host has none of them.")
    installed = {name: read_installed_version(module, manager, name) for name in module.params["names"]}
    for name, installed_version in installed.items():
        if parse_version(installed_version) > parse_version(version):
            module.fail_json(
                msg=f"{name} {installed_version} is newer than {version}. The roles do not downgrade, because an older "
                "release may be unable to read the data. Select the newer release, or follow 'Roll back an upgrade' in "
                "docs/operations/upgrade.md."
            )
    outdated = [name for name in installed if installed[name] != version]
    if outdated and not module.check_mode:
        install_packages(module, manager, outdated)
    module.exit_json(
        changed=bool(outdated),
        file_patterns=build_file_patterns(module, manager, outdated),
        diff={"before": installed, "after": dict.fromkeys(installed, version)},
    )


if __name__ == "__main__":
    main()
