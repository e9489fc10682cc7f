"""Saves and restores the permissions of the services' files, for an undo.

Without a configured owner or group, files keep theirs. So the earlier configuration alone takes no access away.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from acme_manager.agent.config.model import AgentConfig
from acme_manager.agent.config.services import LocalService, list_local_services
from acme_manager.agent.files.export_folder import read_export_permissions, restore_export_permissions
from acme_manager.agent.files.install import InstallRefused, is_managed_file
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.files.permissions import FilePermissions, apply_file_permissions, read_file_permissions

ServicePermissions = dict[str, dict[str, FilePermissions]]
"""Permissions by service key, then by file name."""


def read_service_permissions(config: AgentConfig) -> ServicePermissions:
    """Return the current permissions of each service whose files are readable."""
    permissions = {}
    for service in list_local_services(config):
        with suppress(InstallRefused, OSError):
            if service.export:
                permissions[service.key] = read_export_permissions(service.export)
            else:
                files = _list_entry_files(service, config)
                permissions[service.key] = {file.name: read_file_permissions(file) for file in files}
    return permissions


def restore_service_permissions(before: AgentConfig, after: AgentConfig, saved: ServicePermissions) -> Sequence[str]:
    """Restore the files of each service whose configured owner or group has changed. Return a notice per failure."""
    owners = {service.key: (service.settings.owner, service.settings.group) for service in list_local_services(before)}
    notices = []
    for service in list_local_services(after):
        owner = (service.settings.owner, service.settings.group)
        if service.key in saved and owners.get(service.key, owner) != owner:
            try:
                _restore_files(service, after, saved[service.key])
            except (InstallRefused, OSError) as error:
                notices.append(f"The owner of the files of {service.name} can't be restored: {error}. Use chown.")
    return notices


def _restore_files(service: LocalService, config: AgentConfig, permissions: Mapping[str, FilePermissions]) -> None:
    if service.export:
        restore_export_permissions(service.export, permissions)
        return
    for path in _list_entry_files(service, config):
        if path.name in permissions:
            with path.open("rb") as file:
                apply_file_permissions(file.fileno(), permissions[path.name])


def _list_entry_files(service: LocalService, config: AgentConfig) -> Sequence[Path]:
    """Return the installed version's files, then the public files, which may be copies."""
    if config.common.certificate_dir is None:
        return ()
    paths = get_certificate_paths(config.common, service.identity)
    public_files = [path for path in paths.list_public_paths() if is_managed_file(paths, path)]
    version_files = [paths.current / path.name for path in public_files]
    return list(filter(Path.is_file, version_files + public_files))
