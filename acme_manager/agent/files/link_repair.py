"""Finds damaged public paths of a certificate, and rebuilds them from a stored version.

The stored versions are authoritative. Backup and copy tools lose links, leave them dangling, or replace them with
copies. A public file with other content is not damage: an administrator may have put a key there on purpose.

Everything here blocks and may raise OSError: call it in a thread.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec

from acme_manager.agent.files.bundling import read_original_text
from acme_manager.agent.files.formats import key_matches_certificate
from acme_manager.agent.files.install import (
    activate_version,
    belongs_to_other_certificate,
    get_installed_version_number,
    is_managed_file,
    list_version_numbers,
    lock_certificate_folder,
    read_text_or_empty,
    restore_marker_symlinks,
    set_version_marker,
    was_install_interrupted,
)
from acme_manager.agent.files.layout import CertificatePaths
from acme_manager.agent.files.permissions import apply_file_permissions, read_file_permissions
from acme_manager.domain.certificates.keys import hash_pem_text


class LinkDamage(msgspec.Struct, frozen=True, kw_only=True):
    """The names of the damaged paths, and the stored version to rebuild them from."""

    names: Sequence[str]
    version: int

    def __str__(self) -> str:
        return f"missing or damaged: {', '.join(self.names)}; the stored version {self.version} is intact"


def find_link_damage(paths: CertificatePaths, expected_fingerprints: Sequence[str]) -> LinkDamage | None:
    """Return the damage that a stored version can repair; None if there is no damage, or no such version.

    `expected_fingerprints` identify the installed version if the link `current` is lost, most reliable first.
    """
    numbers = sorted(list_version_numbers(paths), reverse=True)
    installed = get_installed_version_number(paths)
    if installed is not None and installed in numbers:
        candidates = [installed]
    else:
        candidates = _list_possibly_installed_versions(paths, numbers, expected_fingerprints)
    for number in candidates:
        public_paths = list(_list_public_paths_of_version(paths, number))
        names = [path.name for path in public_paths if _is_lost(paths, path) or _is_copy(paths, path)]
        if number != installed:
            names.append(f"the link '{paths.current.name}'")
        if names and _can_rebuild_from(paths, number, public_paths):
            return LinkDamage(names=names, version=number)
    return None


def repair_links(paths: CertificatePaths, expected_fingerprints: Sequence[str]) -> LinkDamage | None:
    """Rebuild the damaged paths, and return what was repaired. Deletes no version. Raises InstallRefused."""
    with lock_certificate_folder(paths, folder_mode=None):
        damage = find_link_damage(paths, expected_fingerprints)  # another agent may have changed the folder
        if damage is None:
            return None
        for path in _list_public_paths_of_version(paths, damage.version):
            if _is_lost(paths, path):
                if paths.uses_plain_files and path.is_symlink():
                    path.unlink()
            elif _is_copy(paths, path):  # services may depend on the rights of the copy
                with (paths.versions / str(damage.version) / path.name).open("rb") as file:
                    apply_file_permissions(file.fileno(), read_file_permissions(path))
        restore_marker_symlinks(paths)
        set_version_marker(paths.current, damage.version)
        activate_version(paths, damage.version)
        return damage


def _list_possibly_installed_versions(
    paths: CertificatePaths, numbers: Sequence[int], expected_fingerprints: Sequence[str]
) -> list[int]:
    """Return the versions with an expected certificate, then the newest version. Other versions may be revoked."""
    fingerprints = {
        number: hash_pem_text(
            read_original_text(paths, read_text_or_empty(paths.versions / str(number) / paths.certificate.name))
        )
        for number in numbers
    }
    expected = [
        number for fingerprint in expected_fingerprints for number in numbers if fingerprints[number] == fingerprint
    ]
    return [*expected, *numbers[:1]]


def _list_public_paths_of_version(paths: CertificatePaths, number: int) -> Iterator[Path]:
    for path in paths.list_public_paths():
        if (paths.versions / str(number) / path.name).is_file() and not belongs_to_other_certificate(paths, path):
            yield path


def _can_rebuild_from(paths: CertificatePaths, number: int, public_paths: Sequence[Path]) -> bool:
    """Return True if a version has a matching key and certificate, and would overwrite no other content."""
    folder = paths.versions / str(number)
    for path in public_paths:
        if path.is_dir():
            return False
        may_be_incomplete = was_install_interrupted(paths) and is_managed_file(paths, path)
        if _is_lost(paths, path) or may_be_incomplete:
            continue
        if path.read_bytes() != (folder / path.name).read_bytes():
            return False
    key = read_text_or_empty(folder / paths.key.name)
    certificate = read_text_or_empty(folder / paths.certificate.name)
    return bool(key and certificate) and key_matches_certificate(key, certificate)


def _is_lost(paths: CertificatePaths, public_path: Path) -> bool:
    """Return True if a path is missing, dangling, empty, or a file with the link's target as its text."""
    if not public_path.is_file():
        return True
    if public_path.is_symlink():
        return False
    link_target = os.path.relpath(paths.current / public_path.name, public_path.parent)
    return public_path.read_bytes() in {b"", os.fsencode(link_target)}


def _is_copy(paths: CertificatePaths, public_path: Path) -> bool:
    """Return True if a plain file is in the place of a link."""
    return not (paths.uses_plain_files or public_path.is_symlink() or is_managed_file(paths, public_path))
