"""Warn about private keys in `certificate_dir` that every user of the host can read. Everything here blocks."""

from __future__ import annotations

import shlex
import stat
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.files.formats import FORMATS_WITH_PRIVATE_KEY
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.common.config.schema import SettingError
from acme_manager.common.config.warnings import is_world_accessible

_SETTING = ("common", "certificate_keyfile_perm")
_REMEDY = "use 0600, or 0640 and a 'group' on the certificate"
_KEYSTORE_SUFFIXES = {".p12", ".jks"}
_ANY_NAME = "*"


def warn_about_world_readable_keys(common: CommonSection) -> Iterator[SettingError]:
    """Yield one warning if the configured mode, or the mode of an existing file, exposes keys to all users."""
    folder = common.certificate_dir
    if folder is None:
        return
    mode = common.certificate_keyfile_perm
    if not _can_all_users_enter_folder(folder, common.certificate_dir_perm):
        yield from _warn_about_access_lost_at_renewal(common, folder)
        return
    if mode is not None and mode & (stat.S_IROTH | stat.S_IWOTH):
        access = "read" if mode & stat.S_IROTH else "change"
        yield _SETTING, f"{mode:04o} lets every user of this host {access} the private keys: {_REMEDY}"
        return
    exposed = sorted(set(_find_key_files(common, folder, is_world_accessible)))
    if not exposed:
        yield from _warn_about_access_lost_at_renewal(common, folder)
        return
    others = f" and {len(exposed) - 1} more" if len(exposed) > 1 else ""
    problem = f"every user of this host can read the private key {exposed[0]}{others}"
    command = f"chmod o= {shlex.quote(str(exposed[0]))}"
    if mode is None:
        yield _SETTING, f"is not set, and {problem} until the next renewal: {_REMEDY}, or run: {command}"
    else:
        yield _SETTING, f"{problem}: the next run corrects the agent's own files; for other files, run: {command}"


def _warn_about_access_lost_at_renewal(common: CommonSection, folder: Path) -> Iterator[SettingError]:
    """Yield a warning if a service, such as a container, may rely on a key's permissions for others."""
    if common.certificate_keyfile_perm is not None:
        return
    file = min(_find_key_files(common, folder, lambda path: bool(path.stat().st_mode & stat.S_IROTH)), default=None)
    if file is not None:
        problem = f"the next renewal removes the read permission for others from {file}"
        yield _SETTING, f"is not set, so {problem}: set the mode that the service needs"


def _can_all_users_enter_folder(folder: Path, configured_mode: int | None) -> bool:
    """Return True if every user can enter the folder, now or once the agent has created it."""
    try:
        folder = folder.resolve()
        mode = folder.stat().st_mode if folder.exists() else configured_mode or 0
        parent_modes = [parent.stat().st_mode for parent in folder.parents if parent.exists()]
    except OSError:
        return False
    return all(bits & stat.S_IXOTH for bits in (mode, *parent_modes))


def _find_key_files(common: CommonSection, folder: Path, matches: Callable[[Path], bool]) -> Iterator[Path]:
    """Yield the key files that match a condition.

    Files are found by extension, because a pull-only agent also installs certificates that are not configured.
    """
    patterns = get_certificate_paths(common, _ANY_NAME)
    names = [
        patterns.key.name,
        *(path.name for kind, path in patterns.formats.items() if kind in FORMATS_WITH_PRIVATE_KEY),
    ]
    for name in names:
        with suppress(OSError):
            candidates = [*folder.glob(name), *folder.glob(f"*/{name}")]
            yield from (file for file in candidates if matches(file) and _contains_private_key(file))


def _contains_private_key(file: Path) -> bool:
    return file.suffix in _KEYSTORE_SUFFIXES or b"PRIVATE KEY-----" in file.read_bytes()
