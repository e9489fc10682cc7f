"""Controls the agent's systemd service during a setup."""

from __future__ import annotations

from contextlib import suppress

from acme_manager.agent.setup.agent_files import AGENT_SERVICE, AgentInstallation
from acme_manager.common.installation.host_commands import HostCommandFailed, run_host_command


def is_agent_service_enabled(places: AgentInstallation) -> bool:
    """Return True if the agent's service starts at boot."""
    if places.has_systemd_service:
        with suppress(HostCommandFailed):
            run_host_command(["systemctl", "is-enabled", "--quiet", AGENT_SERVICE])
            return True
    return False


def start_agent_service(places: AgentInstallation) -> None:
    """Enable and restart the agent's service, if this host has the service. Raises HostCommandFailed."""
    if places.has_systemd_service:
        run_host_command(["systemctl", "enable", AGENT_SERVICE])
        run_host_command(["systemctl", "restart", AGENT_SERVICE])
