"""Keep the stored copies of a private key as protected as the file that services read.

The agent keeps earlier versions for rollback, and they often hold the key that is still in use. A change of mode,
owner, group or ACL must therefore reach them too, whether it comes from the configuration or was made manually.

Everything here blocks: call it in a thread.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import structlog
from msgspec.structs import replace

from acme_manager.agent.files.formats import FORMATS_WITH_PRIVATE_KEY
from acme_manager.agent.files.install import (
    get_installed_version_number,
    is_managed_file,
    list_version_numbers,
    supports_per_file_permissions,
    was_install_interrupted,
)
from acme_manager.agent.files.layout import CertificatePaths
from acme_manager.agent.files.permissions import apply_file_permissions, read_file_permissions, remove_acl

_log = structlog.get_logger(__name__)


def sync_permissions_of_stored_versions(paths: CertificatePaths) -> None:
    """Give the files of all stored versions the access rights of the installed files. Failures are logged."""
    try:
        for copy in _list_files_of_stored_versions(paths):
            reference = _find_permission_reference_file(paths, copy)
            if reference is not None:
                _copy_file_permissions(paths, reference, copy)
    except FileNotFoundError:
        return  # another agent that shares the folder is replacing versions, and aligns them afterwards
    except OSError as error:
        _log.warning(
            "the owner and mode of a saved copy of a private key could not be updated: give the file in the path "
            "field the same owner and mode as the current private key file, or delete the copy",
            path=str(error.filename or paths.versions),
            err=error.strerror,
        )


def _list_files_of_stored_versions(paths: CertificatePaths) -> Iterator[Path]:
    """Yield the files in version folders that no public name links to."""
    if was_install_interrupted(paths):
        return
    linked_version = None if paths.uses_plain_files else get_installed_version_number(paths)
    for number in list_version_numbers(paths):
        if number != linked_version:
            yield from (paths.versions / str(number)).iterdir()


def _find_permission_reference_file(paths: CertificatePaths, copy: Path) -> Path | None:
    """Return the installed file whose rights a stored copy must have, or None to leave the copy alone.

    A copy without an installed counterpart, such as a format that is no longer configured, follows the key file.
    """
    counterpart = paths.key.with_name(copy.name)
    if counterpart.is_file() and is_managed_file(paths, counterpart):
        return counterpart
    public_formats = [path for kind, path in paths.formats.items() if kind not in FORMATS_WITH_PRIVATE_KEY]
    if counterpart in {paths.certificate, paths.chain, *public_formats}:
        return None
    return paths.key if is_managed_file(paths, paths.key) else None


def _copy_file_permissions(paths: CertificatePaths, reference: Path, copy: Path) -> None:
    current = read_file_permissions(copy)
    desired = replace(read_file_permissions(reference), selinux_label=current.selinux_label)
    if current == desired or not supports_per_file_permissions(paths):
        return
    descriptor = os.open(copy, os.O_RDONLY | os.O_NOFOLLOW)
    try:
        os.fchmod(descriptor, 0o600)  # so that nobody gains access between the following steps
        remove_acl(descriptor)
        apply_file_permissions(descriptor, desired)
    finally:
        os.close(descriptor)
