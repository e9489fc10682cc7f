"""Installs a version of a certificate atomically: all of its files, or none.

Every public path (`example.com.crt`, `example.com.key`, …) is a link that points through a single link, `current`, to
the folder of a version. A new version is written next to the others and flushed to disk. New paths get links, which are
dangling at first. Then one rename of `current` switches all paths at once, so they never mix two versions, even if the
agent or the host crashes.

An installation locks the folder of the versions, and may be interrupted after any step:

    Step                                            Public paths show   After an interruption, the next installation
    1. Write and flush the folder `.new-N`          the old version     deletes the folder
    2. Rename that folder to `N`                    the old version     deletes `N` as an unused version
    3. Delete unused versions, and link new paths   the old version     deletes `N` as an unused version
    4. Point `current` at `N`                       the new version     keeps `N` for a rollback

Existing plain files, from the Go original or placed manually, first become a version of their own: each is replaced by
a link to the same content, and only then does `current` move.

With `certificate_plain_files`, public paths are plain files, for containers: a bind mount of a single file stays with
that inode, and does not see a file that is renamed over it. So the files are written in place, one after the other.
`copied` records which version all of them contain. If that is not the installed version, writing was interrupted: the
files may be incomplete, and the version's folder is authoritative.

`current` and `copied` are links to the folder of a version. Plain files also work on file systems without links, such
as SMB and exFAT. There, both markers are files that contain the version number.

A new key is stored as pending before its certificate is requested. If the agent crashes in between, the next run finds
the key, so the key of an issued certificate is never lost.

A file gets the configured permissions, otherwise those of the file that it replaces, because an administrator may have
granted a service access. Everything here blocks: call it in a thread.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
import tempfile
from collections.abc import Collection, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from itertools import pairwise
from pathlib import Path

import attrs
import structlog
from cryptography import x509

from acme_manager.agent.files.folders import (
    create_certificate_folders,
    create_folder_with_mode,
    create_private_file,
    lock_folder,
    replace_file_atomically,
    write_text_durably,
)
from acme_manager.agent.files.layout import CURRENT_MARKER_NAME, CertificatePaths
from acme_manager.agent.files.permissions import (
    FileOwnership,
    FilePermissions,
    apply_file_permissions,
    chmod_preserving_acl,
    read_file_permissions,
)
from acme_manager.agent.files.replaced_keys import save_last_key_copies
from acme_manager.agent.host.service_config import find_config_file_referencing
from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.portable.atomic_files import fsync_folder
from acme_manager.domain.certificates.client_validation import is_issued_by
from acme_manager.domain.certificates.keys import encode_public_key_info, read_private_key

_DEFAULT_FILE_MODE = 0o600
_OTHERS_READ = 0o004
_VERSION_FOLDER_MODE = 0o755  # the files in the folder have their own modes
_TEST_FILE_BYTES = 64 * 1024  # more than a version needs
_ACCESS_LOST_MESSAGE = (
    "the file's owner or group would lose read access to the new version, because the agent is not root and the file "
    "system has no ACLs. Run the agent as root, or enable ACLs"
)

_FIXED_MODE_MESSAGE = (
    "is on a file system that gives every file the mode {:04o} instead of {:04o}: set the mode in the mount options, "
    "and remove it from 'common'"
)

_log = structlog.get_logger(__name__)


class InstallRefused(AcmeManagerError):
    """The files do not belong together, or can't be written; the installed version is unchanged."""


@attrs.frozen(kw_only=True)
class FileToInstall:
    """One file of a version: its public path, its content, and the configured mode, if any."""

    public_path: Path
    content: bytes = attrs.field(repr=False)
    mode: int | None = None
    has_private_key: bool = False

    def inherit_permissions(self, replaced: FilePermissions) -> FilePermissions:
        """Return the permissions that this file takes over from the file that it replaces."""
        return replaced.without_access_for_others() if self.has_private_key else replaced


def validate_key_and_chain(certificate: str, chain: str, key: str) -> None:
    """Raise InstallRefused unless the key matches the leaf and each certificate is signed by the next (all PEM).

    Unrelated certificates at the end of the chain are ignored: some CAs append them, and the server keeps them.
    """
    try:
        private_key = read_private_key(key)
        certificates = x509.load_pem_x509_certificates((certificate + "\n" + chain).encode())
    except ValueError as error:
        raise InstallRefused(
            f"key or certificate can't be read: {error}. Both must be in PEM format, and the key must not be encrypted"
        ) from error
    if encode_public_key_info(private_key) != encode_public_key_info(certificates[0]):
        raise InstallRefused(
            "the certificate does not match the key, so it was not installed. Provide the private key that belongs to "
            "this certificate, or request a new certificate"
        )
    unique = list(dict.fromkeys(certificates))
    for issued, issuer in pairwise(unique):
        if issued is not unique[0] and issued.issuer != issuer.subject:
            break
        if not is_issued_by(issued, issuer):
            raise InstallRefused(
                f"the chain is broken: {issued.subject.rfc4514_string() or 'the certificate'} is not signed by "
                f"{issuer.subject.rfc4514_string()}, the next certificate in the chain that the server sent. Renew "
                "the certificate on the server to get a new chain"
            )


def check_files_can_be_installed(
    paths: CertificatePaths, ownership: FileOwnership, mode: int | None, *, folder_mode: int | None
) -> None:
    """Create the folders and a temporary file as an installation would. Raises InstallRefused if that fails."""
    try:
        ids = ownership.resolve_uid_and_gid()
        create_certificate_folders(paths, folder_mode)
        if folders := [path for path in paths.list_public_paths() if path.is_dir()]:
            raise InstallRefused(
                f"{folders[0]} is a directory, but the agent has to write a file there: move or remove the directory"
            )
        if not paths.uses_plain_files:
            with lock_folder(paths.versions):
                require_symlink_support(paths.versions)
        with tempfile.TemporaryFile(dir=paths.versions) as file:
            file.write(bytes(_TEST_FILE_BYTES))
            file.flush()
            try:
                os.fchown(file.fileno(), *ids)
            except OSError as error:
                owner_and_group = ":".join(filter(None, (ownership.owner, ownership.group)))
                raise InstallRefused(
                    f"the agent can't change the owner of the files to {owner_and_group}: {error.strerror}. "
                    "Run the agent as root, or remove 'owner' and 'group' from the certificate"
                ) from error
            os.fchmod(file.fileno(), _DEFAULT_FILE_MODE if mode is None else mode)
            actual_mode = os.fstat(file.fileno()).st_mode & 0o777
            if mode is not None and actual_mode != mode:
                raise InstallRefused(f"{paths.store.parent} {_FIXED_MODE_MESSAGE.format(actual_mode, mode)}")
            if mode is None and actual_mode & _OTHERS_READ:
                _log.warning(
                    "every user of this host can read the private keys, because the folder's file system ignores "
                    "chmod: remount it with a stricter mode, such as file_mode=0600 for CIFS",
                    folder=paths.store.parent,
                )
    except OSError as error:
        raise _convert_to_install_error(paths, error) from error
    except LookupError as error:
        raise InstallRefused(str(error)) from error


def install_certificate_files(
    paths: CertificatePaths,
    files: Iterable[FileToInstall],
    ownership: FileOwnership,
    *,
    folder_mode: int | None,
) -> None:
    """Install the files as a new version under their public paths. On InstallRefused, nothing has changed.

    A managed public path that has no file in this version is removed. The keys of deleted versions are saved, unless
    they are recorded as rotating routinely.
    """
    try:
        with lock_certificate_folder(paths, folder_mode=folder_mode):
            _write_and_activate_version(paths, list(files), ownership)
    except LookupError as error:
        raise InstallRefused(
            f"the owner or group of the files can't be set: {error}. Check the certificate's 'owner' and 'group' "
            "settings"
        ) from error


@contextmanager
def lock_certificate_folder(paths: CertificatePaths, *, folder_mode: int | None) -> Iterator[None]:
    """Create the folders, and lock out other agents while the block runs. Raises InstallRefused."""
    try:
        create_certificate_folders(paths, folder_mode)
        with lock_folder(paths.versions):
            yield
    except OSError as error:
        raise _convert_to_install_error(paths, error) from error


def _lock_public_paths(paths: CertificatePaths) -> AbstractContextManager[None]:
    """Lock out the installations of other certificates, which may use the same public paths and temporary files."""
    return lock_folder(paths.certificate.parent)


def get_previous_version_number(paths: CertificatePaths) -> int | None:
    """Return the number of the version before the installed one; None if there is none."""
    installed_number = get_installed_version_number(paths)
    return max(
        (
            number
            for number in list_version_numbers(paths)
            if installed_number is not None and number < installed_number
        ),
        default=None,
    )


def roll_back_to_previous_version(paths: CertificatePaths) -> bool:
    """Return to the version before the installed one; false if there is none. Raises InstallRefused."""
    with lock_certificate_folder(paths, folder_mode=None):
        earlier = get_previous_version_number(paths)
        if earlier is not None:
            activate_version(paths, earlier)
    return earlier is not None


def list_files_to_remove(paths: CertificatePaths) -> list[Path]:
    """Return the managed public paths, and the folder with all versions and keys."""
    public_paths = [path for path in paths.list_public_paths() if is_managed_file(paths, path)]
    return [*public_paths, paths.versions] if paths.versions.exists() else public_paths


def remove_certificate_files(paths: CertificatePaths) -> list[Path]:
    """Delete the managed public paths, then every version, and return the paths. Raises InstallRefused."""
    try:
        removed = [path for path in list_files_to_remove(paths) if path != paths.versions]
        for path in removed:
            path.unlink()
        if paths.versions.exists():
            shutil.rmtree(paths.versions)
    except OSError as error:
        raise _convert_to_install_error(paths, error) from error
    return removed


def _convert_to_install_error(paths: CertificatePaths, error: OSError) -> InstallRefused:
    hint = ""
    if "*" in paths.certificate.name and error.errno in {errno.ENOENT, errno.EINVAL}:
        hint = " (if the file system doesn't allow '*' in file names, give the certificate a 'name')"
    elif error.errno == errno.EBUSY and not paths.uses_plain_files:
        hint = " (if this file is a mount point, set 'certificate_plain_files: true' in 'common')"
    return InstallRefused(f"{error.filename2 or error.filename or paths.versions}: {error.strerror}{hint}")


def _write_and_activate_version(paths: CertificatePaths, files: list[FileToInstall], ownership: FileOwnership) -> None:
    if not paths.uses_plain_files:
        require_symlink_support(paths.versions)
    _recover_interrupted_install(paths)
    needed_paths = {paths.certificate, paths.key, paths.chain, *(new.public_path for new in files)}
    with _lock_public_paths(paths):
        _adopt_unmanaged_files(paths, needed_paths)
    new_number = _write_version_folder(paths, files, ownership)
    _delete_unused_versions(paths, new_number)
    if paths.uses_plain_files:  # plain files are written in place, which does not update their permissions
        for version_file in files:
            if version_file.public_path.is_file() and not version_file.public_path.is_symlink():
                with version_file.public_path.open("rb") as file:
                    apply_file_permissions(
                        file.fileno(),
                        version_file.inherit_permissions(read_file_permissions(version_file.public_path)),
                        ownership.resolve_uid_and_gid(),
                        version_file.mode,
                    )
    activate_version(paths, new_number)


def _delete_unused_versions(paths: CertificatePaths, new_number: int) -> None:
    """Delete all versions but the new version and the installed version, which stays for a rollback.

    This precedes the switch, so that after an interruption a rollback can't return to a rejected version. A version
    that a service's configuration refers to directly also stays: the service would not start without it.
    """
    numbers = list_version_numbers(paths)
    installed_number = get_installed_version_number(paths)
    kept_folders = [paths.versions / str(number) for number in numbers if number in {new_number, installed_number}]
    for folder in (paths.versions / str(number) for number in numbers):
        if folder in kept_folders or find_config_file_referencing(folder.resolve().iterdir()):
            continue
        kept_files = (file for kept in kept_folders for file in kept.iterdir())
        save_last_key_copies(paths, folder.iterdir(), kept_files, skip_rotating=installed_number in numbers)
        shutil.rmtree(folder)


def _adopt_unmanaged_files(paths: CertificatePaths, needed_paths: Collection[Path]) -> None:
    """Turn unmanaged files at `needed_paths` into a version, without changing the content at any public path."""
    unmanaged = [path for path in paths.list_public_paths() if path in needed_paths and is_unmanaged_file(paths, path)]
    if not unmanaged:
        return
    existing = [
        path
        for path in paths.list_public_paths()
        if path in unmanaged or (is_managed_file(paths, path) and path.is_file())
    ]
    files = [
        FileToInstall(public_path=path, content=resolve_path_to_read(paths, path).read_bytes()) for path in existing
    ]
    new_number = _write_version_folder(paths, files, FileOwnership())
    set_version_marker(paths.current, new_number)
    if paths.uses_plain_files:
        set_version_marker(paths.copied, new_number)
        return
    for path in unmanaged:
        link_to_current_version(paths, path)


def _write_version_folder(paths: CertificatePaths, files: Collection[FileToInstall], ownership: FileOwnership) -> int:
    ids = ownership.resolve_uid_and_gid()
    previous_rights = {
        version_file.public_path: _read_permissions_of_replaced_file(paths, version_file.public_path)
        for version_file in files
    }
    label = next(
        (rights.selinux_label for rights in previous_rights.values() if rights is not None and rights.selinux_label),
        b"",
    )
    number = max(list_version_numbers(paths), default=0) + 1
    folder = paths.versions / f".new-{number}"
    create_folder_with_mode(folder, _VERSION_FOLDER_MODE)
    for version_file in files:
        path = version_file.public_path
        rights = version_file.inherit_permissions(previous_rights[path] or _get_default_file_permissions(path, label))
        written_in_place = paths.uses_plain_files and path.is_file() and not path.is_symlink()
        with create_private_file(folder / path.name) as file:
            file.write(version_file.content)
            access_preserved = apply_file_permissions(file.fileno(), rights, ids, version_file.mode)
            if not (access_preserved or written_in_place) and previous_rights[path]:
                raise PermissionError(errno.EPERM, _ACCESS_LOST_MESSAGE, str(path))
    fsync_folder(folder)
    folder.rename(paths.versions / str(number))
    fsync_folder(paths.versions)
    return number


def _read_permissions_of_replaced_file(paths: CertificatePaths, public_path: Path) -> FilePermissions | None:
    """Return the permissions of the file that a new file at `public_path` replaces, or None if there is none."""
    former_paths = (
        find_paths_with_former_extensions(paths, public_path)
        if public_path in {paths.certificate, paths.key, paths.chain}
        else ()
    )
    for candidate in (
        resolve_path_to_read(paths, public_path),
        _get_installed_version_folder(paths.versions) / public_path.name,
        *former_paths,
    ):
        if candidate.is_file():
            return read_file_permissions(candidate)
    return None


def _get_default_file_permissions(public_path: Path, selinux_label: bytes) -> FilePermissions:
    """Return the permissions for a file that replaces none. It inherits the group of a set-group-ID folder."""
    folder_stat = public_path.parent.stat()
    gid = folder_stat.st_gid if folder_stat.st_mode & stat.S_ISGID else -1
    return FilePermissions(uid=-1, gid=gid, mode=_DEFAULT_FILE_MODE, selinux_label=selinux_label)


def _recover_interrupted_install(paths: CertificatePaths) -> None:
    """Remove the leftovers of an interrupted installation, and finish writing its plain files."""
    for unfinished_folder in paths.versions.glob(".new-*"):
        shutil.rmtree(unfinished_folder)
    restore_marker_symlinks(paths)
    # Temporary files may exist beside the public paths.
    with _lock_public_paths(paths):
        for path in (
            *_list_current_and_former_paths(paths),
            paths.current,
            paths.copied,
        ):
            if _get_temporary_path(path).is_symlink() or (
                _read_version_marker(paths.copied) is not None and _get_temporary_path(path).is_file()
            ):
                _get_temporary_path(path).unlink()
    if was_install_interrupted(paths) and (number := get_installed_version_number(paths)):
        activate_version(paths, number)


def read_stored_key(file: Path) -> str:
    """Return a pending or earlier key (PEM), or "" if the file can't be read."""
    try:
        return file.read_text()
    except (OSError, UnicodeDecodeError):
        return ""


# The public paths: links to the installed version, or plain files with its content.

_PEM_HEADER_BYTES = 64
_SYMLINKS_UNSUPPORTED_ERRNOS = {errno.EPERM, errno.ENOSYS, errno.EOPNOTSUPP}
_NO_VERSION = 0  # value of `copied` while plain files are written


def get_installed_version_number(paths: CertificatePaths) -> int | None:
    """Return the number of the installed version."""
    return _read_version_marker(paths.current)


def list_version_numbers(paths: CertificatePaths) -> list[int]:
    """Return the numbers of all stored versions."""
    versions = paths.versions
    return [int(folder.name) for folder in versions.iterdir() if folder.name.isdecimal()] if versions.is_dir() else []


def was_install_interrupted(paths: CertificatePaths) -> bool:
    """Return True if the agent or the host crashed while plain files were being written."""
    copied = _read_version_marker(paths.copied)
    return copied is not None and get_installed_version_number(paths) not in {None, copied}


def is_managed_file(paths: CertificatePaths, public_path: Path) -> bool:
    """Return True if the path is this certificate's link, or a plain file unchanged since the agent wrote it."""
    if public_path.is_symlink():
        return os.path.dirname(_resolve_symlink_target(public_path)) == os.path.normpath(paths.current)  # noqa: PTH120 a path would cost more
    if _read_version_marker(paths.copied) is None or not public_path.is_file():
        return False
    if was_install_interrupted(paths):
        return any(
            (paths.versions / str(number) / public_path.name).is_file() for number in list_version_numbers(paths)
        )
    installed_file = _get_installed_version_folder(paths.versions) / public_path.name
    return installed_file.is_file() and installed_file.read_bytes() == public_path.read_bytes()


def belongs_to_other_certificate(paths: CertificatePaths, public_path: Path) -> bool:
    """Return True if another certificate owns this path: the chain of `shop` is named like the leaf of `shop.ca`.

    The certificate and key paths are indispensable, so they never count as another certificate's.
    """
    if (
        public_path in {paths.certificate, paths.key}
        or not public_path.is_file()
        or is_managed_file(paths, public_path)
    ):
        return False
    stems = (public_path.name[:end] for end in range(1, len(public_path.name)))
    version_folders = (paths.versions.with_name(f"{stem}.d") for stem in stems)
    return any(
        (_get_installed_version_folder(folder) / public_path.name).is_file()
        for folder in version_folders
        if folder != paths.versions
    )


def is_unmanaged_file(paths: CertificatePaths, public_path: Path) -> bool:
    """Return True if no agent wrote the file. Empty files don't count, as they are only placeholders for mounts."""
    if (
        not public_path.is_file()
        or not public_path.stat().st_size
        or is_managed_file(paths, public_path)
        or belongs_to_other_certificate(paths, public_path)
    ):
        return False
    return not (
        public_path.is_symlink()
        and Path(_resolve_symlink_target(public_path)).is_relative_to(os.path.normpath(paths.store))
    )


def resolve_path_to_read(paths: CertificatePaths, public_path: Path) -> Path:
    """Return the path from which to read the content that this certificate has, or will have, at `public_path`."""
    if was_install_interrupted(paths) or belongs_to_other_certificate(paths, public_path):
        return _get_installed_version_folder(paths.versions) / public_path.name
    if public_path == paths.key and not public_path.exists():
        return next(find_paths_with_former_extensions(paths, public_path), public_path)
    return public_path


def read_text_or_empty(file: Path) -> str:
    """Return a file's text, or "" if the file is missing. Bytes that are not valid UTF-8 are replaced."""
    try:
        return file.read_bytes().decode(errors="replace")
    except (FileNotFoundError, NotADirectoryError):
        return ""


def find_paths_with_former_extensions(paths: CertificatePaths, public_path: Path) -> Iterator[Path]:
    """Yield the paths that a key, or another file, may have had before the file extensions were reconfigured."""
    names = {path.name for path in paths.list_public_paths()}
    folder = _get_installed_version_folder(paths.versions)
    if not folder.is_dir():
        return
    for file in sorted(folder.iterdir()):
        former_path = paths.key.with_name(file.name)
        if file.name in names or not former_path.exists():
            continue
        is_key_file = b"PRIVATE KEY-----" in file.read_bytes()[:_PEM_HEADER_BYTES]
        if is_key_file is (public_path == paths.key):
            yield former_path


def activate_version(paths: CertificatePaths, number: int) -> None:
    """Switch the public paths to a version, and remove the paths for which the version has no file."""
    version = paths.versions / str(number)
    with _lock_public_paths(paths):
        active_paths = [
            path
            for path in paths.list_public_paths()
            if (version / path.name).is_file() and not belongs_to_other_certificate(paths, path)
        ]
        obsolete_paths = [
            path
            for path in _list_current_and_former_paths(paths)
            if path not in active_paths and is_managed_file(paths, path)
        ]
        if paths.uses_plain_files:
            _copy_version_or_roll_back(paths, number, active_paths, obsolete_paths)
        else:
            _activate_version_with_symlinks(paths, number, active_paths)
            _unlink_ignoring_errors(obsolete_paths)


def link_to_current_version(paths: CertificatePaths, public_path: Path) -> None:
    """Make a public path a link that points through `current`."""
    target = os.path.relpath(paths.current / public_path.name, public_path.parent)
    if not (public_path.is_symlink() and str(public_path.readlink()) == target):
        replace_symlink_atomically(public_path, target)


def replace_symlink_atomically(link: Path, target: str | int) -> None:
    """Create a symbolic link, atomically replacing any file at its path."""
    temporary = _get_temporary_path(link)
    temporary.unlink(missing_ok=True)
    temporary.symlink_to(str(target))
    temporary.replace(link)
    fsync_folder(link.parent)


def set_version_marker(marker: Path, number: int) -> None:
    """Point `current` or `copied` at a version: with a link if possible, otherwise with a file."""
    try:
        replace_symlink_atomically(marker, number)
    except OSError:
        write_text_durably(marker, str(number))


def require_symlink_support(folder: Path) -> None:
    """Raise OSError, naming the setting that helps, if symbolic links can't be created in the folder."""
    link = folder / ".link"
    link.unlink(missing_ok=True)
    try:
        link.symlink_to(CURRENT_MARKER_NAME)
    except OSError as error:
        if error.errno not in _SYMLINKS_UNSUPPORTED_ERRNOS:
            raise
        hint = "set 'certificate_plain_files: true' in 'common' to install plain files"
        raise OSError(
            error.errno, f"symbolic links can't be created ({error.strerror}): {hint}", str(folder)
        ) from error
    link.unlink()


def supports_per_file_permissions(paths: CertificatePaths) -> bool:
    """Return True if files have their own modes and owners, rather than those of the mount.

    A file system without links counts as one where the mount decides.
    """
    version = _get_installed_version_folder(paths.versions)
    with suppress(OSError):  # no version is installed, or another user owns it
        if version.stat().st_mode & 0o777 != _VERSION_FOLDER_MODE:
            version.chmod(_VERSION_FOLDER_MODE)  # which some mounts ignore
        return version.stat().st_mode & 0o777 == _VERSION_FOLDER_MODE and not paths.current.is_file()
    return not paths.current.is_file()


def restore_marker_symlinks(paths: CertificatePaths) -> None:
    """Make `current` and `copied` links again: after `scp -r` or a backup that follows links, they are folders."""
    if _is_real_directory(paths.current):
        number = max(list_version_numbers(paths), default=0) + 1
        chmod_preserving_acl(paths.current, _VERSION_FOLDER_MODE)
        paths.current.rename(paths.versions / str(number))
        set_version_marker(paths.current, number)
    if _is_real_directory(paths.copied):
        shutil.rmtree(paths.copied)
        set_version_marker(paths.copied, get_installed_version_number(paths) or _NO_VERSION)


def _activate_version_with_symlinks(paths: CertificatePaths, number: int, active_paths: Iterable[Path]) -> None:
    """Make all public paths links, new ones dangling at first, and switch them at once."""
    if _read_version_marker(paths.copied) is not None:
        if paths.current.is_file():  # it comes from a file system without links
            replace_symlink_atomically(paths.current, paths.current.read_text())
        for path in _list_current_and_former_paths(paths):
            if is_managed_file(paths, path):
                link_to_current_version(paths, path)
        paths.copied.unlink()
    for path in active_paths:
        link_to_current_version(paths, path)
    replace_symlink_atomically(paths.current, number)


def _unlink_ignoring_errors(files: Iterable[Path]) -> None:
    for file in files:
        with suppress(OSError):  # the next installation retries
            file.unlink()


def _copy_version_or_roll_back(
    paths: CertificatePaths, number: int, active_paths: Collection[Path], obsolete_paths: Iterable[Path]
) -> None:
    previous_number = get_installed_version_number(paths)
    try:
        _copy_version_to_plain_files(paths, number, active_paths, obsolete_paths)
    except OSError:
        if previous_number is not None:
            restorable = [
                path for path in active_paths if (paths.versions / str(previous_number) / path.name).is_file()
            ]
            with suppress(OSError):  # the next run continues
                _copy_version_to_plain_files(paths, previous_number, restorable, set(active_paths) - set(restorable))
        raise


def _copy_version_to_plain_files(
    paths: CertificatePaths, number: int, active_paths: Iterable[Path], obsolete_paths: Iterable[Path]
) -> None:
    """Write plain files, one after the other."""
    set_version_marker(paths.copied, _NO_VERSION)
    set_version_marker(paths.current, number)
    for path in active_paths:
        _copy_file_in_place(paths.versions / str(number) / path.name, path)
    _unlink_ignoring_errors(obsolete_paths)
    set_version_marker(paths.copied, number)


def _copy_file_in_place(version_file: Path, public_path: Path) -> None:
    """Write a plain file in place, or create it with the same rights."""
    content = version_file.read_bytes()
    if public_path.is_symlink() or not public_path.exists():
        with replace_file_atomically(public_path, _get_temporary_path(public_path)) as file:
            file.write(content)
            apply_file_permissions(file.fileno(), read_file_permissions(version_file))
    elif public_path.read_bytes() != content:
        with _make_temporarily_writable(public_path), public_path.open("r+b") as file:
            file.write(content)
            file.truncate()  # last, so that a concurrent reader sees extra bytes rather than missing ones
            file.flush()
            os.fsync(file.fileno())


@contextmanager
def _make_temporarily_writable(path: Path) -> Iterator[None]:
    """Let the owner write to a read-only file while the block runs. Root needs no permission."""
    mode = path.stat().st_mode
    if os.access(path, os.W_OK):
        yield
        return
    path.chmod(mode | 0o200)
    try:
        yield
    finally:
        path.chmod(mode)


def _list_current_and_former_paths(paths: CertificatePaths) -> dict[Path, None]:
    """Return all public paths that this certificate may have, including those with former file extensions."""
    folders = [paths.versions / str(number) for number in list_version_numbers(paths)]
    stored_paths = [paths.certificate.with_name(file.name) for folder in folders for file in folder.iterdir()]
    return dict.fromkeys([*paths.list_public_paths(), *stored_paths])


def _read_version_marker(marker: Path) -> int | None:
    """Return the version number that `current` or `copied` points at, or None."""
    with suppress(OSError, ValueError):
        return int(os.readlink(marker) if marker.is_symlink() else marker.read_text())  # noqa: PTH115 a path would cost more
    return None


def _is_real_directory(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


def _get_installed_version_folder(versions: Path) -> Path:
    return versions / str(_read_version_marker(versions / CURRENT_MARKER_NAME))


def _resolve_symlink_target(link: Path) -> str:
    return os.path.normpath(os.path.join(os.path.dirname(link), os.readlink(link)))  # noqa: PTH115, PTH118, PTH120


def _get_temporary_path(path: Path) -> Path:
    return path.with_name(f".{path.name}.new")
