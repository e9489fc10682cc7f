"""Proposes and checks the owner of a service's files. Root is never proposed, so that a chown outlasts renewals."""

from __future__ import annotations

import re
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from acme_manager.agent.config.model import CertificateExport
from acme_manager.agent.files.export_folder import list_export_file_names
from acme_manager.agent.files.permissions import FileOwnership
from acme_manager.agent.setup.installation.agent_service import read_unit_properties
from acme_manager.common.errors import Conflict
from acme_manager.common.installation.host_commands import HostCommandFailed, run_host_command

_ROOT_USERS = frozenset({"", "0", "root"})


def find_unit_user(unit: str) -> str:
    """Return the user of a systemd service; empty for root, and with a printed notice for an unknown service."""
    with suppress(HostCommandFailed):
        properties = read_unit_properties(unit, "LoadState", "User")
        if properties.get("LoadState") == "loaded":
            return _omit_root(properties.get("User", ""))
        _print_notice(
            f"systemd can't load the service '{unit}'. Check the name, or give an owner and a reload command."
        )
    return ""


def require_owner_matches_unit(export: CertificateExport, unit: str) -> None:
    """Raise Conflict if the key would belong to another user than the service's, and no group can read the key.

    Root only gets a notice, because systemd can pass root's files to a service with LoadCredential=.
    """
    if export.group or not export.owner:
        return
    user = find_unit_user(unit)
    with suppress(LookupError):  # a dynamic user exists only while its service runs
        user_id, _ = FileOwnership(owner=user).resolve_uid_and_gid()
        owner_id, _ = FileOwnership(owner=export.owner).resolve_uid_and_gid()
        if user and user_id != owner_id:
            problem = f"{unit} runs as {user}, who can't read a key that belongs to {export.owner}"
            if export.owner not in _ROOT_USERS:
                raise Conflict(f"{problem}: pass --owner={user}, or add that user's group as --owner=USER:GROUP")
            _print_notice(f"Warning: {problem}.")


def find_container_user(engine: str, container: str) -> str:
    """Return the ID of a container's user; empty for root, and with a printed notice if the ID is unknown.

    The main process shows the ID as this host sees it, also if the image names its user, or changes the user later.
    """
    with suppress(HostCommandFailed):
        output = run_host_command([engine, "container", "inspect", "-f", "{{.State.Pid}}:{{.Config.User}}", container])
        process_id, _, user_and_group = output.strip().partition(":")
        user = _read_process_user(process_id) or FileOwnership.parse(user_and_group).owner
        if user.isdecimal() or user in _ROOT_USERS:
            return _omit_root(user)
    _print_notice(f"The user ID of the container '{container}' is unknown. Unless that user is root, give an owner.")
    return ""


def read_key_owner(export: CertificateExport) -> str:
    """Return who can read the key, as USER or USER:GROUP; empty if only root can, or if the file is missing."""
    key_file = export.folder / list_export_file_names(export)[0]
    with suppress(OSError):
        status = key_file.stat()
        user = _get_name_or_id(key_file.owner, status.st_uid)
        if status.st_gid and status.st_mode & stat.S_IRGRP:
            return f"{user}:{_get_name_or_id(key_file.group, status.st_gid)}"
        return _omit_root(user)
    return ""


def _get_name_or_id(look_up_name: Callable[[], str], account_id: int) -> str:
    with suppress(KeyError):  # a container's user or group
        return look_up_name()
    return str(account_id)


def _read_process_user(process_id: str) -> str:
    with suppress(OSError):  # a stopped container has the process ID 0
        match = re.search(r"(?m)^Uid:\s+\d+\s+(\d+)", Path("/proc", process_id, "status").read_text(errors="replace"))
        return match[1] if match else ""
    return ""


def _omit_root(user: str) -> str:
    return "" if user in _ROOT_USERS else user


def _print_notice(notice: str) -> None:
    print(notice, flush=True)  # noqa: T201 part of the dialogue
