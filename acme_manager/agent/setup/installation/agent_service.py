"""Reads and controls the agent's systemd service during a setup."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.setup.installation.agent_files import AGENT_SERVICE, AgentInstallation
from acme_manager.common.cli.goflags import parse_flags_or_exit
from acme_manager.common.cli.installed import InstalledPackageDefaults
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.errors import Conflict
from acme_manager.common.installation.host_commands import HostCommandFailed, run_host_command

_DROP_IN_FILE = f"etc/systemd/system/{AGENT_SERVICE}.service.d/exports.conf"
_READ_ONLY_SETTINGS = ("ProtectSystem", "ProtectHome", "ReadOnlyPaths")
_HIDDEN_FOLDERS = {"ProtectHome": ("/home", "/root", "/run/user"), "PrivateTmp": ("/tmp", "/var/tmp")}  # noqa: S108


def read_agent_flags(places: AgentInstallation, environ: dict[str, str]) -> AgentFlags:
    """Return the flags of the agent's service, and add the service's variables to `environ`."""
    files = {"client.config-path": places.config, "client.token-file": places.token}
    words = InstalledPackageDefaults(files, places.defaults).add_default_flags(
        [f"--client.config-path={places.config}"], environ
    )
    return parse_flags_or_exit(AgentFlags, "acme-manager-client", words)


def is_agent_service_enabled(places: AgentInstallation) -> bool:
    """Return True if the agent's service starts at boot."""
    if places.has_systemd_service:
        with suppress(HostCommandFailed):
            run_host_command(["systemctl", "is-enabled", "--quiet", AGENT_SERVICE])
            return True
    return False


def start_agent_service(places: AgentInstallation, *, restart: bool = True) -> None:
    """Enable and start the agent's service, if this host has the service. Raises HostCommandFailed.

    A running service notices a new configuration, and needs the `restart` only for other changes, such as its flags.
    """
    if places.has_systemd_service:
        if not is_unit_permanently_enabled(AGENT_SERVICE):
            run_host_command(["systemctl", "enable", AGENT_SERVICE])
        run_host_command(["systemctl", "restart" if restart else "start", AGENT_SERVICE])


def is_unit_permanently_enabled(unit: str) -> bool:
    """Return True if a unit needs no `systemctl enable`, which makes systemd reload all units even without a change."""
    with suppress(HostCommandFailed):
        return run_host_command(["systemctl", "is-enabled", unit]).strip() == "enabled"
    return False


def restart_running_agent_service(places: AgentInstallation) -> None:
    """Restart the agent's service, unless the service is stopped. Raises HostCommandFailed."""
    if places.has_systemd_service:
        run_host_command(["systemctl", "try-restart", AGENT_SERVICE])


def read_unit_properties(unit: str, *names: str) -> Mapping[str, str]:
    """Return properties of a systemd unit. Raises HostCommandFailed."""
    output = run_host_command(["systemctl", "show", f"--property={','.join(names)}", unit])
    return dict(re.findall(r"(?m)^(\w+)=(.*)$", output))


def require_root_agent(places: AgentInstallation) -> None:
    """Raise Conflict if the agent's service runs as a user who could not use the files that root writes."""
    user = read_unit_properties(AGENT_SERVICE, "User").get("User", "") if places.has_systemd_service else ""
    if user not in {"", "root", "0"}:
        raise Conflict(
            f"the agent's service runs as {user}, and could not renew files that root has set up: "
            f"remove User= from the service, or edit {places.config} yourself"
        )


def plan_sandbox_drop_in(places: AgentInstallation, folder: Path) -> Path | None:
    """Return the drop-in for `allow_writing`; None if the service has no read-only folders, like the packaged unit.

    Raises Conflict if the service could not renew the files, because it does not run as root or can't see the folder.
    """
    if not places.has_systemd_service:
        return None
    require_root_agent(places)
    properties = read_unit_properties(AGENT_SERVICE, *_HIDDEN_FOLDERS, *_READ_ONLY_SETTINGS)
    for setting, hidden_folders in _HIDDEN_FOLDERS.items():
        if properties.get(setting) in {"yes", "tmpfs"} and any(map(folder.is_relative_to, hidden_folders)):
            raise Conflict(f"{setting}= hides {folder} from the agent's service: choose another --folder")
    is_sandboxed = any(properties.get(name, "") not in {"", "no"} for name in _READ_ONLY_SETTINGS)
    return places.path / _DROP_IN_FILE if is_sandboxed else None


def allow_writing(drop_in: Path, folder: Path) -> None:
    """Let the agent's service write a folder after its next start. Raises HostCommandFailed and OSError."""
    text = drop_in.read_text() if drop_in.exists() else "[Service]\n"
    line = f"ReadWritePaths=-{folder}\n"  # with the dash, the service also starts after the folder was deleted
    if line not in text:
        drop_in.parent.mkdir(parents=True, exist_ok=True)
        write_config_file_atomically(drop_in, f"{text}{line}".encode())
        drop_in.chmod(0o644)
    run_host_command(["systemctl", "daemon-reload"])
