"""Enables and disables the relay's systemd sockets."""

from __future__ import annotations

import os
import shutil
from enum import Enum
from pathlib import Path

import attrs

from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.relay.activation import RELAY_ADDRESS
from acme_manager.agent.relay.publishing import derive_relay_settings, write_relay_settings
from acme_manager.agent.relay.settings import SETTINGS_FILE
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.installation.agent_service import (
    allow_writing,
    is_unit_permanently_enabled,
    plan_sandbox_drop_in,
    read_unit_properties,
)
from acme_manager.agent.setup.transaction.addresses import is_address_in_use
from acme_manager.agent.web_config.model import ANY_IPV4_ADDRESS, ANY_IPV6_ADDRESS, HTTP_PORT
from acme_manager.common.errors import Conflict
from acme_manager.common.installation.host_commands import HostCommandFailed, run_host_command

RELAY_SERVICE = "acme-manager-client-relay"


class RelaySocket(Enum):
    """The socket units that start the relay."""

    LOOPBACK = f"{RELAY_SERVICE}.socket"  # behind a web server
    PUBLIC = f"{RELAY_SERVICE}-public.socket"  # on port 80


_ADDRESSES = {
    RelaySocket.LOOPBACK: [RELAY_ADDRESS],
    RelaySocket.PUBLIC: [(ANY_IPV4_ADDRESS, HTTP_PORT), (ANY_IPV6_ADDRESS, HTTP_PORT)],
}


def is_relay_enabled(places: AgentInstallation, socket: RelaySocket) -> bool:
    """Return True if a setup has enabled this socket."""
    return _get_condition_file(places, socket).exists()


def explain_unavailable_relay(places: AgentInstallation, socket: RelaySocket, tls: AgentFlags) -> str:
    """Return why the relay can't work on a socket; empty if the relay can. Raises HostCommandFailed."""
    if tls.client_cert_file:
        return "the agent connects with a client certificate, whose key the HTTP-01 relay must not have"
    if not places.has_systemd_service:
        return "the HTTP-01 relay needs systemd, and the agent's systemd units"
    for unit in (socket.value, f"{RELAY_SERVICE}.service"):
        if not _is_loaded(unit):
            return f"the systemd unit {unit} is missing or masked: install or unmask that unit"
    used_ports = [port for host, port in _ADDRESSES[socket] if is_address_in_use((host, port))]
    if used_ports and not _is_listening(socket):
        return f"another process uses port {used_ports[0]}: find the process with `ss -ltnp`"
    return ""


def enable_relay(host: HostEnroller, socket: RelaySocket) -> None:
    """Have the relay listen, now and after a reboot, for all known nodes. Raises AcmeManagerError and OSError."""
    places = host.places
    obstacle = explain_unavailable_relay(places, socket, host.tls)
    if obstacle:
        raise Conflict(obstacle)
    drop_in = plan_sandbox_drop_in(places, SETTINGS_FILE.parent)
    flags = attrs.evolve(host.tls, config_path=str(places.config))
    settings = derive_relay_settings(flags, host.list_server_urls(), os.environ)
    folder = get_relay_folder(places)
    folder.mkdir(parents=True, exist_ok=True)
    folder.chmod(0o755)
    write_relay_settings(folder / SETTINGS_FILE.name, settings)
    if drop_in:
        allow_writing(drop_in, SETTINGS_FILE.parent)
    was_enabled = is_relay_enabled(places, socket)
    _get_condition_file(places, socket).touch()
    try:
        is_listening = _is_listening(socket)
        if not is_listening:
            run_host_command(["systemctl", "stop", RELAY_SERVICE])  # systemd gives no new socket to a running service
        if not (is_listening and is_unit_permanently_enabled(socket.value)):
            run_host_command(["systemctl", "enable", "--now", socket.value])
    except HostCommandFailed:
        if not was_enabled:
            disable_relay(places, socket)
        raise


def disable_relay(places: AgentInstallation, socket: RelaySocket) -> None:
    """Close a socket, and delete the settings with the last socket. Raises HostCommandFailed and OSError."""
    if not is_relay_enabled(places, socket):
        return
    if places.has_systemd_service and _is_loaded(socket.value):
        run_host_command(["systemctl", "disable", "--now", socket.value])
        run_host_command(["systemctl", "stop", RELAY_SERVICE])  # a running relay holds the port
    _get_condition_file(places, socket).unlink()
    if not any(is_relay_enabled(places, other) for other in RelaySocket):
        shutil.rmtree(get_relay_folder(places))


def get_relay_folder(places: AgentInstallation) -> Path:
    """Return the folder with the files that the relay reads."""
    return places.path / SETTINGS_FILE.parent.relative_to("/")


def _get_condition_file(places: AgentInstallation, socket: RelaySocket) -> Path:
    """Return the file without which the socket unit does not start."""
    return get_relay_folder(places) / f"{socket.value}.enabled"


def _is_loaded(unit: str) -> bool:
    return read_unit_properties(unit, "LoadState").get("LoadState") == "loaded"


def _is_listening(socket: RelaySocket) -> bool:
    return read_unit_properties(socket.value, "ActiveState").get("ActiveState") == "active"
