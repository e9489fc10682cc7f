"""Uninstalls the agent's package, if the install command has installed it."""

from __future__ import annotations

import os
import shutil
import sys

from acme_manager.agent.setup.installation.agent_files import AGENT_SERVICE, AgentInstallation
from acme_manager.common.installation.host_commands import find_executable

_PACKAGE_MANAGER_FLAGS = {"apt-get": "-qy", "dnf": "-qy", "zypper": "-nq", "yum": "-qy"}


def uninstall_agent_package(places: AgentInstallation) -> None:
    """Delete the journal, and uninstall the agent with the system's package manager.

    The package manager replaces this process, because it deletes the files that this program runs from.
    """
    shutil.rmtree(places.journal)
    package_manager = next((name for name in _PACKAGE_MANAGER_FLAGS if find_executable(name)), None)
    if package_manager:
        sys.stdout.flush()
        arguments = [package_manager, _PACKAGE_MANAGER_FLAGS[package_manager], "remove", AGENT_SERVICE]
        os.execv(str(find_executable(package_manager)), arguments)  # noqa: S606
