"""Installs a version of a certificate atomically: all of its files, or none.

Every public path (`example.com.crt`, `example.com.key`, …) is a link that points through a single link, `current`, to
the folder of a version. A new version is written next to the others and flushed to disk. New paths get links, which are
dangling at first. Then one rename of `current` switches all paths at once, so they never mix two versions, even if the
agent or the host crashes.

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
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path

import attrs
import structlog
from cryptography import x509
from cryptography.exceptions import InvalidSignature

from acme_manager.agent.files.folders import flush, locked, make_folders, new_file, new_folder, replaced, write_whole
from acme_manager.agent.files.layout import CURRENT, Paths
from acme_manager.agent.files.permissions import FileRights, Ownership, change_mode, give_rights, read_rights
from acme_manager.agent.verification.service_config import place_of
from acme_manager.domain.keys import read_private_key, spki
from acme_manager.errors import AcmeManagerError

_NEW_FILE = 0o600
_OTHERS_READ = 0o004
_VERSION = 0o755  # the files in the folder have their own modes
_ROOM = 64 * 1024  # more than a version needs
_WOULD_BE_SHUT_OUT = (
    "the file's owner or group would lose read access to the new version, because the agent is not root and the file "
    "system has no ACLs. Run the agent as root, or enable ACLs"
)

_ONE_MODE = (
    "is on a file system that gives every file the mode {:04o} instead of {:04o}: set the mode in the mount options, "
    "and remove it from 'common'"
)

_log = structlog.get_logger(__name__)


class InstallRefused(AcmeManagerError):
    """The files do not belong together, or can't be written; the installed version is unchanged."""


@attrs.frozen(kw_only=True)
class NewFile:
    """One file of a version: its public path, its content, and the configured mode, if any."""

    public: Path
    content: bytes = attrs.field(repr=False)
    mode: int | None = None


def check_together(certificate: str, chain: str, key: str) -> None:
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
    if spki(private_key) != spki(certificates[0]):
        raise InstallRefused(
            "the certificate does not match the key, so it was not installed. Provide the private key that belongs to "
            "this certificate, or request a new certificate"
        )
    unique = list(dict.fromkeys(certificates))
    for issued, issuer in pairwise(unique):
        if issued is not unique[0] and issued.issuer != issuer.subject:
            break
        try:
            issued.verify_directly_issued_by(issuer)
        except (ValueError, TypeError, InvalidSignature) as error:
            raise InstallRefused(
                f"the chain is broken: {issued.subject.rfc4514_string() or 'the certificate'} is not signed by "
                f"{issuer.subject.rfc4514_string()}, the next certificate in the chain that the server sent. Renew "
                "the certificate on the server to get a new chain"
            ) from error


def rehearse(paths: Paths, ownership: Ownership, mode: int | None, *, folder_mode: int | None) -> None:
    """Create the folders and a temporary file as an installation would. Raises InstallRefused if that fails."""
    try:
        ids = ownership.ids()
        make_folders(paths, folder_mode)
        if folders := [path for path in paths.every() if path.is_dir()]:
            raise InstallRefused(
                f"{folders[0]} is a directory, but the agent has to write a file there: move or remove the directory"
            )
        if not paths.plain:
            with locked(paths.versions):
                require_links(paths.versions)
        with tempfile.TemporaryFile(dir=paths.versions) as file:
            file.write(bytes(_ROOM))
            file.flush()
            try:
                os.fchown(file.fileno(), *ids)
            except OSError as error:
                owner_and_group = ":".join(filter(None, (ownership.owner, ownership.group)))
                raise InstallRefused(
                    f"the agent can't change the owner of the files to {owner_and_group}: {error.strerror}. "
                    "Run the agent as root, or remove 'owner' and 'group' from the certificate"
                ) from error
            os.fchmod(file.fileno(), _NEW_FILE if mode is None else mode)
            actual_mode = os.fstat(file.fileno()).st_mode & 0o777
            if mode is not None and actual_mode != mode:
                raise InstallRefused(f"{paths.store.parent} {_ONE_MODE.format(actual_mode, mode)}")
            if mode is None and actual_mode & _OTHERS_READ:
                _log.warning(
                    "every user of this host can read the private keys, because the folder's file system ignores "
                    "chmod: remount it with a stricter mode, such as file_mode=0600 for CIFS",
                    folder=paths.store.parent,
                )
    except OSError as error:
        raise _refusal(paths, error) from error
    except LookupError as error:
        raise InstallRefused(str(error)) from error


def install(paths: Paths, files: Iterable[NewFile], ownership: Ownership, *, folder_mode: int | None) -> None:
    """Install the files as a new version under their public paths. On InstallRefused, nothing has changed.

    A managed public path that has no file in this version is removed.
    """
    try:
        with changing(paths, folder_mode=folder_mode):
            _install(paths, list(files), ownership)
    except LookupError as error:
        raise InstallRefused(
            f"the owner or group of the files can't be set: {error}. Check the certificate's 'owner' and 'group' "
            "settings"
        ) from error


@contextmanager
def changing(paths: Paths, *, folder_mode: int | None) -> Iterator[None]:
    """Create the folders, and lock out other agents while the block runs. Raises InstallRefused."""
    try:
        make_folders(paths, folder_mode)
        with locked(paths.versions):
            yield
    except OSError as error:
        raise _refusal(paths, error) from error


def previous(paths: Paths) -> int | None:
    """Return the number of the version before the installed one; None if there is none."""
    installed_number = installed(paths)
    return max(
        (number for number in version_numbers(paths) if installed_number is not None and number < installed_number),
        default=None,
    )


def roll_back(paths: Paths) -> bool:
    """Return to the version before the installed one; false if there is none. Raises InstallRefused."""
    with changing(paths, folder_mode=None):
        earlier = previous(paths)
        if earlier is not None:
            show(paths, earlier)
    return earlier is not None


def remove(paths: Paths) -> list[Path]:
    """Delete the managed public paths, then every version, and return the paths. Raises InstallRefused."""
    try:
        removed = [path for path in paths.every() if is_ours(paths, path)]
        for path in removed:
            path.unlink()
        if paths.versions.exists():
            shutil.rmtree(paths.versions)
    except OSError as error:
        raise _refusal(paths, error) from error
    return removed


def _refusal(paths: Paths, error: OSError) -> InstallRefused:
    hint = ""
    if "*" in paths.certificate.name and error.errno in {errno.ENOENT, errno.EINVAL}:
        hint = " (if the file system doesn't allow '*' in file names, give the certificate a 'name')"
    elif error.errno == errno.EBUSY and not paths.plain:
        hint = " (if this file is a mount point, set 'certificate_plain_files: true' in 'common')"
    return InstallRefused(f"{error.filename2 or error.filename or paths.versions}: {error.strerror}{hint}")


def _install(paths: Paths, files: list[NewFile], ownership: Ownership) -> None:
    if not paths.plain:
        require_links(paths.versions)
    _tidy(paths)
    _adopt(paths, {paths.certificate, paths.key, paths.chain, *(new.public for new in files)})
    new_number = _write_version(paths, files, ownership)
    for number in version_numbers(paths):
        # Keep the version that is in use, for a rollback. Delete the others before the switch, so that after an
        # interruption a rollback can't return to a rejected version. Also keep a version that a service's configuration
        # refers to directly: the service would not start without it.
        folder = paths.versions / str(number)
        if number not in {new_number, installed(paths)} and not place_of(folder.resolve().iterdir()):
            shutil.rmtree(folder)
    if paths.plain:  # plain files are written in place, which does not update their permissions
        for version_file in files:
            if version_file.public.is_file() and not version_file.public.is_symlink():
                with version_file.public.open("rb") as file:
                    give_rights(file.fileno(), read_rights(version_file.public), ownership.ids(), version_file.mode)
    show(paths, new_number)


def _adopt(paths: Paths, needed: Collection[Path]) -> None:
    """Turn unmanaged files at `needed_paths` into a version, without changing the content at any public path."""
    unmanaged = [path for path in paths.every() if path in needed and is_foreign(paths, path)]
    if not unmanaged:
        return
    existing = [path for path in paths.every() if path in unmanaged or (is_ours(paths, path) and path.is_file())]
    files = [NewFile(public=path, content=source(paths, path).read_bytes()) for path in existing]
    new_number = _write_version(paths, files, Ownership())
    mark(paths.current, new_number)
    if paths.plain:
        mark(paths.copied, new_number)
        return
    for path in unmanaged:
        link(paths, path)


def _write_version(paths: Paths, files: Collection[NewFile], ownership: Ownership) -> int:
    ids = ownership.ids()
    previous_rights = {version_file.public: _rights(paths, version_file.public) for version_file in files}
    label = next((rights.label for rights in previous_rights.values() if rights is not None and rights.label), b"")
    number = max(version_numbers(paths), default=0) + 1
    folder = paths.versions / f".new-{number}"
    new_folder(folder, _VERSION)
    for version_file in files:
        path = version_file.public
        rights = previous_rights[path] or _new_rights(path, label)
        written_in_place = paths.plain and path.is_file() and not path.is_symlink()
        with new_file(folder / path.name) as file:
            file.write(version_file.content)
            access_preserved = give_rights(file.fileno(), rights, ids, version_file.mode)
            if not (access_preserved or written_in_place) and previous_rights[path]:
                raise PermissionError(errno.EPERM, _WOULD_BE_SHUT_OUT, str(path))
    flush(folder)
    folder.rename(paths.versions / str(number))
    flush(paths.versions)
    return number


def _rights(paths: Paths, public: Path) -> FileRights | None:
    """Return the permissions of the file that a new file at `public_path` replaces, or None if there is none."""
    former_paths = renamed(paths, public) if public in {paths.certificate, paths.key, paths.chain} else ()
    for candidate in (source(paths, public), _installed_in(paths.versions) / public.name, *former_paths):
        if candidate.is_file():
            return read_rights(candidate)
    return None


def _new_rights(public: Path, label: bytes) -> FileRights:
    """Return the permissions for a file that replaces none. It inherits the group of a set-group-ID folder."""
    folder_stat = public.parent.stat()
    gid = folder_stat.st_gid if folder_stat.st_mode & stat.S_ISGID else -1
    return FileRights(uid=-1, gid=gid, mode=_NEW_FILE, label=label)


def _tidy(paths: Paths) -> None:
    """Remove the leftovers of an interrupted installation, and finish writing its plain files."""
    for unfinished_folder in paths.versions.glob(".new-*"):
        shutil.rmtree(unfinished_folder)
    relink(paths)
    for path in (*_names(paths), paths.current, paths.copied):  # temporary files beside the public paths
        if _temporary(path).is_symlink() or (_number(paths.copied) is not None and _temporary(path).is_file()):
            _temporary(path).unlink()
    if is_interrupted(paths) and (number := installed(paths)):
        show(paths, number)


def read_kept(file: Path) -> str:
    """Return a pending or earlier key (PEM), or "" if the file can't be read."""
    try:
        return file.read_text()
    except OSError:
        return ""


# The public paths: links to the installed version, or plain files with its content.

_FIRST_LINE = 64
_NO_LINKS = {errno.EPERM, errno.ENOSYS, errno.EOPNOTSUPP}
_NONE = 0  # value of `copied` while plain files are written


def installed(paths: Paths) -> int | None:
    """Return the number of the installed version."""
    return _number(paths.current)


def version_numbers(paths: Paths) -> list[int]:
    """Return the numbers of all stored versions."""
    versions = paths.versions
    return [int(folder.name) for folder in versions.iterdir() if folder.name.isdecimal()] if versions.is_dir() else []


def is_interrupted(paths: Paths) -> bool:
    """Return True if the agent or the host crashed while plain files were being written."""
    copied = _number(paths.copied)
    return copied is not None and installed(paths) not in {None, copied}


def is_ours(paths: Paths, public: Path) -> bool:
    """Return True if the path is this certificate's link, or a plain file unchanged since the agent wrote it."""
    if public.is_symlink():
        return os.path.dirname(_target(public)) == os.path.normpath(paths.current)  # noqa: PTH120 a path would cost more
    if _number(paths.copied) is None or not public.is_file():
        return False
    if is_interrupted(paths):
        return any((paths.versions / str(number) / public.name).is_file() for number in version_numbers(paths))
    installed_file = _installed_in(paths.versions) / public.name
    return installed_file.is_file() and installed_file.read_bytes() == public.read_bytes()


def is_anothers(paths: Paths, public: Path) -> bool:
    """Return True if another certificate owns this path: the chain of `shop` is named like the leaf of `shop.ca`.

    The certificate and key paths are indispensable, so they never count as another certificate's.
    """
    if public in {paths.certificate, paths.key} or not public.is_file() or is_ours(paths, public):
        return False
    stems = (public.name[:end] for end in range(1, len(public.name)))
    version_folders = (paths.versions.with_name(f"{stem}.d") for stem in stems)
    return any(
        (_installed_in(folder) / public.name).is_file() for folder in version_folders if folder != paths.versions
    )


def is_foreign(paths: Paths, public: Path) -> bool:
    """Return True if no agent wrote the file. Empty files don't count, as they are only placeholders for mounts."""
    if not public.is_file() or not public.stat().st_size or is_ours(paths, public) or is_anothers(paths, public):
        return False
    return not (public.is_symlink() and Path(_target(public)).is_relative_to(os.path.normpath(paths.store)))


def source(paths: Paths, public: Path) -> Path:
    """Return the path from which to read the content that this certificate has, or will have, at `public_path`."""
    if is_interrupted(paths) or is_anothers(paths, public):
        return _installed_in(paths.versions) / public.name
    if public == paths.key and not public.exists():
        return next(renamed(paths, public), public)
    return public


def read(file: Path) -> str:
    """Return a file's text, or "" if the file is missing. Bytes that are not valid UTF-8 are replaced."""
    try:
        return file.read_bytes().decode(errors="replace")
    except (FileNotFoundError, NotADirectoryError):
        return ""


def renamed(paths: Paths, public: Path) -> Iterator[Path]:
    """Yield the paths that a key, or another file, may have had before the file extensions were reconfigured."""
    names = {path.name for path in paths.every()}
    folder = _installed_in(paths.versions)
    if not folder.is_dir():
        return
    for file in sorted(folder.iterdir()):
        former_path = paths.key.with_name(file.name)
        if file.name in names or not former_path.exists():
            continue
        is_key_file = b"PRIVATE KEY-----" in file.read_bytes()[:_FIRST_LINE]
        if is_key_file is (public == paths.key):
            yield former_path


def show(paths: Paths, number: int) -> None:
    """Switch the public paths to a version, and remove the paths for which the version has no file."""
    version = paths.versions / str(number)
    with locked(paths.certificate.parent):  # another certificate may be about to take one of the names
        active_paths = [
            path for path in paths.every() if (version / path.name).is_file() and not is_anothers(paths, path)
        ]
        obsolete_paths = [path for path in _names(paths) if path not in active_paths and is_ours(paths, path)]
        if paths.plain:
            _copy_or_go_back(paths, number, active_paths, obsolete_paths)
        else:
            _link_all(paths, number, active_paths)
            _remove(obsolete_paths)


def link(paths: Paths, public: Path) -> None:
    """Make a public path a link that points through `current`."""
    target = os.path.relpath(paths.current / public.name, public.parent)
    if not (public.is_symlink() and str(public.readlink()) == target):
        point(public, target)


def point(link: Path, target: str | int) -> None:
    """Create a symbolic link, atomically replacing any file at its path."""
    temporary = _temporary(link)
    temporary.unlink(missing_ok=True)
    temporary.symlink_to(str(target))
    temporary.replace(link)
    flush(link.parent)


def mark(marker: Path, number: int) -> None:
    """Point `current` or `copied` at a version: with a link if possible, otherwise with a file."""
    try:
        point(marker, number)
    except OSError:
        write_whole(marker, str(number))


def require_links(folder: Path) -> None:
    """Raise OSError, naming the setting that helps, if symbolic links can't be created in the folder."""
    link = folder / ".link"
    link.unlink(missing_ok=True)
    try:
        link.symlink_to(CURRENT)
    except OSError as error:
        if error.errno not in _NO_LINKS:
            raise
        hint = "set 'certificate_plain_files: true' in 'common' to install plain files"
        raise OSError(
            error.errno, f"symbolic links can't be created ({error.strerror}): {hint}", str(folder)
        ) from error
    link.unlink()


def keeps_rights(paths: Paths) -> bool:
    """Return True if files have their own modes and owners, rather than those of the mount.

    A file system without links counts as one where the mount decides.
    """
    version = _installed_in(paths.versions)
    with suppress(OSError):  # no version is installed, or another user owns it
        if version.stat().st_mode & 0o777 != _VERSION:
            version.chmod(_VERSION)  # which some mounts ignore
        return version.stat().st_mode & 0o777 == _VERSION and not paths.current.is_file()
    return not paths.current.is_file()


def relink(paths: Paths) -> None:
    """Make `current` and `copied` links again: after `scp -r` or a backup that follows links, they are folders."""
    if _is_folder(paths.current):
        number = max(version_numbers(paths), default=0) + 1
        change_mode(paths.current, _VERSION)
        paths.current.rename(paths.versions / str(number))
        mark(paths.current, number)
    if _is_folder(paths.copied):
        shutil.rmtree(paths.copied)
        mark(paths.copied, installed(paths) or _NONE)


def _link_all(paths: Paths, number: int, shown: Iterable[Path]) -> None:
    """Make all public paths links, new ones dangling at first, and switch them at once."""
    if _number(paths.copied) is not None:
        if paths.current.is_file():  # it comes from a file system without links
            point(paths.current, paths.current.read_text())
        for path in _names(paths):
            if is_ours(paths, path):
                link(paths, path)
        paths.copied.unlink()
    for path in shown:
        link(paths, path)
    point(paths.current, number)


def _remove(names: Iterable[Path]) -> None:
    for file in names:
        with suppress(OSError):  # the next installation retries
            file.unlink()


def _copy_or_go_back(paths: Paths, number: int, shown: Collection[Path], gone: Iterable[Path]) -> None:
    previous_number = installed(paths)
    try:
        _copy_all(paths, number, shown, gone)
    except OSError:
        if previous_number is not None:
            restorable = [path for path in shown if (paths.versions / str(previous_number) / path.name).is_file()]
            with suppress(OSError):  # the next run continues
                _copy_all(paths, previous_number, restorable, set(shown) - set(restorable))
        raise


def _copy_all(paths: Paths, number: int, shown: Iterable[Path], gone: Iterable[Path]) -> None:
    """Write plain files, one after the other."""
    mark(paths.copied, _NONE)
    mark(paths.current, number)
    for path in shown:
        _copy(paths.versions / str(number) / path.name, path)
    _remove(gone)
    mark(paths.copied, number)


def _copy(new: Path, public: Path) -> None:
    """Write a plain file in place, or create it with the same rights."""
    content = new.read_bytes()
    if public.is_symlink() or not public.exists():
        with replaced(public, _temporary(public)) as file:
            file.write(content)
            give_rights(file.fileno(), read_rights(new))
    elif public.read_bytes() != content:
        with _writable(public), public.open("r+b") as file:
            file.write(content)
            file.truncate()  # last, so that a concurrent reader sees extra bytes rather than missing ones
            file.flush()
            os.fsync(file.fileno())


@contextmanager
def _writable(public: Path) -> Iterator[None]:
    """Let the owner write to a read-only file while the block runs. Root needs no permission."""
    mode = public.stat().st_mode
    if os.access(public, os.W_OK):
        yield
        return
    public.chmod(mode | 0o200)
    try:
        yield
    finally:
        public.chmod(mode)


def _names(paths: Paths) -> dict[Path, None]:
    """Return all public paths that this certificate may have, including those with former file extensions."""
    folders = [paths.versions / str(number) for number in version_numbers(paths)]
    stored_paths = [paths.certificate.with_name(file.name) for folder in folders for file in folder.iterdir()]
    return dict.fromkeys([*paths.every(), *stored_paths])


def _number(marker: Path) -> int | None:
    """Return the version number that `current` or `copied` points at, or None."""
    with suppress(OSError, ValueError):
        return int(os.readlink(marker) if marker.is_symlink() else marker.read_text())  # noqa: PTH115 a path would cost more
    return None


def _is_folder(marker: Path) -> bool:
    return marker.is_dir() and not marker.is_symlink()


def _installed_in(versions: Path) -> Path:
    return versions / str(_number(versions / CURRENT))


def _target(link: Path) -> str:
    return os.path.normpath(os.path.join(os.path.dirname(link), os.readlink(link)))  # noqa: PTH115, PTH118, PTH120


def _temporary(link: Path) -> Path:
    return link.with_name(f".{link.name}.new")
