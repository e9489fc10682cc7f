"""Install a version of a certificate: all of its files at once, or none.

Every public name (`example.com.crt`, `example.com.key`, …) is a link that goes through a single link, `current`, to the
folder of a version. A new version is written next to the others and flushed to disk. New names get links, which are
dangling at first. Then one rename of `current` switches all names at once, so they never show files of two versions,
even if the agent or the host dies.

Existing plain files, whether from the Go original or put there by hand, first become a version of their own: each is
replaced by a link to the same content, and only then does `current` move.

With `certificate_plain_files`, public names are plain files, for containers: a bind mount of a single file stays with
that file, and does not see one that is renamed into its place. So they are written in place, one after the other.
`copied` says which version all of them have. If that is not the installed one, writing was interrupted: the files may
be incomplete, and what counts is in the version's folder.

`current` and `copied` are links to the folder of a version. Plain files also work where there are no links, as on SMB
and exFAT: there, the two are files with the version's number.

A new key is stored before its certificate is requested, as pending. Even if the agent dies in between, the key of an
issued certificate is never lost: the next run finds it here.

A file has the rights that the configuration asks for, otherwise those of the file it replaces: somebody may have let a
service read it. Everything here blocks: call it in a thread.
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

_NEW_FILE, _OTHERS_READ = 0o600, 0o004
_VERSION = 0o755  # the mode of its folder: the files in it have modes of their own
_ROOM = 64 * 1024  # bytes, more than a version needs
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
    """One file of a version: its public name, its content, and the mode that the configuration asks for, if any."""

    public: Path
    content: bytes = attrs.field(repr=False)
    mode: int | None = None


def check_together(certificate: str, chain: str, key: str) -> None:
    """Raise InstallRefused unless the key matches the leaf, and each certificate is signed by the next (all in PEM).

    Some CAs append others, which the server keeps.
    """
    try:
        private = read_private_key(key)
        certificates = x509.load_pem_x509_certificates((certificate + "\n" + chain).encode())
    except ValueError as error:
        raise InstallRefused(
            f"key or certificate can't be read: {error}. Both must be in PEM format, and the key must not be encrypted"
        ) from error
    if spki(private) != spki(certificates[0]):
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
    """Create the folders, and for a moment a file as an installation would. Raises InstallRefused if that fails."""
    try:
        ids = ownership.ids()
        make_folders(paths, folder_mode)
        if folders := [public for public in paths.every() if public.is_dir()]:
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
                whom = ":".join(filter(None, (ownership.owner, ownership.group)))
                raise InstallRefused(
                    f"the agent can't change the owner of the files to {whom}: {error.strerror}. Run the agent as "
                    "root, or remove 'owner' and 'group' from the certificate"
                ) from error
            os.fchmod(file.fileno(), _NEW_FILE if mode is None else mode)
            found = os.fstat(file.fileno()).st_mode & 0o777
            if mode is not None and found != mode:
                raise InstallRefused(f"{paths.store.parent} {_ONE_MODE.format(found, mode)}")
            if mode is None and found & _OTHERS_READ:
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
    """Make the public names show these files. Raises InstallRefused; then nothing has changed.

    A public name without a file in this version is removed, if it is ours.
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
    """Create the folders, and keep other agents out while the block runs. Raises InstallRefused."""
    try:
        make_folders(paths, folder_mode)
        with locked(paths.versions):
            yield
    except OSError as error:
        raise _refusal(paths, error) from error


def previous(paths: Paths) -> int | None:
    """Return the number of the version before the installed one; None if there is none."""
    present = installed(paths)
    return max((number for number in version_numbers(paths) if present is not None and number < present), default=None)


def roll_back(paths: Paths) -> bool:
    """Return to the version before the installed one; false if there is none. Raises InstallRefused."""
    with changing(paths, folder_mode=None):
        if (earlier := previous(paths)) is not None:
            show(paths, earlier)
    return earlier is not None


def remove(paths: Paths) -> list[Path]:
    """Delete the public names that are ours, then every version; return the names. Raises InstallRefused."""
    try:
        removed = [public for public in paths.every() if is_ours(paths, public)]
        for public in removed:
            public.unlink()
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
    _adopt(paths, {paths.certificate, paths.key, paths.chain, *(one.public for one in files)})
    new = _write_version(paths, files, ownership)
    for number in version_numbers(paths):
        # Keep the version in use until now, for a rollback. Delete the others before the switch: if this is
        # interrupted, there must be no rejected version that a rollback could return to. A service whose settings lead
        # to one, instead of to the public names, would not start without it.
        folder = paths.versions / str(number)
        if number not in {new, installed(paths)} and not place_of(folder.resolve().iterdir()):
            shutil.rmtree(folder)
    for one in files if paths.plain else ():  # which keep their rights when they are written
        if one.public.is_file() and not one.public.is_symlink():
            with one.public.open("rb") as file:
                give_rights(file.fileno(), read_rights(one.public), ownership.ids(), one.mode)
    show(paths, new)


def _adopt(paths: Paths, needed: Collection[Path]) -> None:
    """Turn plain files under the names that are needed into a version, without changing what any name shows."""
    foreign = [public for public in paths.every() if public in needed and is_foreign(paths, public)]
    if not foreign:
        return
    there = [one for one in paths.every() if one in foreign or (is_ours(paths, one) and one.is_file())]
    files = [NewFile(public=public, content=source(paths, public).read_bytes()) for public in there]
    new = _write_version(paths, files, Ownership())
    mark(paths.current, new)
    if paths.plain:
        mark(paths.copied, new)
        return
    for public in foreign:
        link(paths, public)


def _write_version(paths: Paths, files: Collection[NewFile], ownership: Ownership) -> int:
    ids = ownership.ids()
    before = {one.public: _rights(paths, one.public) for one in files}
    label = next((rights.label for rights in before.values() if rights is not None and rights.label), b"")
    number = max(version_numbers(paths), default=0) + 1
    folder = paths.versions / f".new-{number}"
    new_folder(folder, _VERSION)
    for one in files:
        rights = before[one.public] or _new_rights(one.public, label)
        written_in_place = paths.plain and one.public.is_file() and not one.public.is_symlink()
        with new_file(folder / one.public.name) as file:
            file.write(one.content)
            if not (give_rights(file.fileno(), rights, ids, one.mode) or written_in_place) and before[one.public]:
                raise PermissionError(errno.EPERM, _WOULD_BE_SHUT_OUT, str(one.public))
    flush(folder)
    folder.rename(paths.versions / str(number))
    flush(paths.versions)
    return number


def _rights(paths: Paths, public: Path) -> FileRights | None:
    """Return the rights on the file that a new one replaces."""
    before = renamed(paths, public) if public in {paths.certificate, paths.key, paths.chain} else ()
    for one in (source(paths, public), _installed_in(paths.versions) / public.name, *before):
        if one.is_file():
            return read_rights(one)
    return None


def _new_rights(public: Path, label: bytes) -> FileRights:
    """Return the rights on a file that replaces none. As in any folder with the set-group-ID bit, it gets its group."""
    folder = public.parent.stat()
    gid = folder.st_gid if folder.st_mode & stat.S_ISGID else -1
    return FileRights(uid=-1, gid=gid, mode=_NEW_FILE, label=label)


def _tidy(paths: Paths) -> None:
    """Remove what an interrupted installation left, and write the rest of its plain files."""
    for left in paths.versions.glob(".new-*"):
        shutil.rmtree(left)
    relink(paths)
    for one in (*_names(paths), paths.current, paths.copied):  # temporary files beside the public names
        if _temporary(one).is_symlink() or (_number(paths.copied) is not None and _temporary(one).is_file()):
            _temporary(one).unlink()
    if is_interrupted(paths) and (number := installed(paths)):
        show(paths, number)


def read_kept(file: Path) -> str:
    """Return a key that is not in use (PEM); empty if there is none that can be read."""
    try:
        return file.read_text()
    except OSError:
        return ""


# The public names: links to the installed version, or plain files with its content.

_FIRST_LINE = 64  # bytes
_NO_LINKS = {errno.EPERM, errno.ENOSYS, errno.EOPNOTSUPP}
_NONE = 0  # while plain files are written


def installed(paths: Paths) -> int | None:
    """Return the number of the installed version."""
    return _number(paths.current)


def version_numbers(paths: Paths) -> list[int]:
    """Return the numbers of all versions that are there."""
    versions = paths.versions
    return [int(one.name) for one in versions.iterdir() if one.name.isdecimal()] if versions.is_dir() else []


def is_interrupted(paths: Paths) -> bool:
    """Return whether the agent or the host died while plain files were written."""
    copied = _number(paths.copied)
    return copied is not None and installed(paths) not in {None, copied}


def is_ours(paths: Paths, public: Path) -> bool:
    """Return whether a public name is our link, or a plain file as we wrote it."""
    if public.is_symlink():
        return os.path.dirname(_target(public)) == os.path.normpath(paths.current)  # noqa: PTH120 a path would cost more
    if _number(paths.copied) is None or not public.is_file():
        return False
    if is_interrupted(paths):
        return any((paths.versions / str(number) / public.name).is_file() for number in version_numbers(paths))
    here = _installed_in(paths.versions) / public.name
    return here.is_file() and here.read_bytes() == public.read_bytes()


def is_anothers(paths: Paths, public: Path) -> bool:
    """Return whether another certificate has this name: the chain of `shop` is named like the certificate `shop.ca`.

    A certificate can't do without the names of its certificate and its key, so those are never another's.
    """
    if public in {paths.certificate, paths.key} or not public.is_file() or is_ours(paths, public):
        return False
    stems = (public.name[:end] for end in range(1, len(public.name)))
    others = (paths.versions.with_name(f"{stem}.d") for stem in stems)
    return any((_installed_in(one) / public.name).is_file() for one in others if one != paths.versions)


def is_foreign(paths: Paths, public: Path) -> bool:
    """Return whether a public name has a file that no agent wrote. Empty ones only hold a place for a mount."""
    if not public.is_file() or not public.stat().st_size or is_ours(paths, public) or is_anothers(paths, public):
        return False
    return not (public.is_symlink() and Path(_target(public)).is_relative_to(os.path.normpath(paths.store)))


def source(paths: Paths, public: Path) -> Path:
    """Return where to read the file that this certificate has, or is to have, under a public name."""
    if is_interrupted(paths) or is_anothers(paths, public):
        return _installed_in(paths.versions) / public.name
    return next(renamed(paths, public), public) if public == paths.key and not public.exists() else public


def read(file: Path) -> str:
    """Return the text of a certificate's file; empty if it is missing. What is no text is not taken for one either."""
    try:
        return file.read_bytes().decode(errors="replace")
    except (FileNotFoundError, NotADirectoryError):
        return ""


def renamed(paths: Paths, public: Path) -> Iterator[Path]:
    """Yield the names that a key, or another file, may have had until other file extensions were configured."""
    names = {public.name for public in paths.every()}
    folder = _installed_in(paths.versions)
    for file in sorted(folder.iterdir()) if folder.is_dir() else ():
        before = paths.key.with_name(file.name)
        if file.name in names or not before.exists():
            continue
        if (b"PRIVATE KEY-----" in file.read_bytes()[:_FIRST_LINE]) is (public == paths.key):
            yield before


def show(paths: Paths, number: int) -> None:
    """Make the public names show a version, and remove those that it has no file for."""
    version = paths.versions / str(number)
    with locked(paths.certificate.parent):  # another certificate may be about to take one of the names
        shown = [one for one in paths.every() if (version / one.name).is_file() and not is_anothers(paths, one)]
        gone = [one for one in _names(paths) if one not in shown and is_ours(paths, one)]
        if paths.plain:
            _copy_or_go_back(paths, number, shown, gone)
        else:
            _link_all(paths, number, shown)
            _remove(gone)


def link(paths: Paths, public: Path) -> None:
    """Make a public name a link."""
    target = os.path.relpath(paths.current / public.name, public.parent)
    if not (public.is_symlink() and str(public.readlink()) == target):
        point(public, target)


def point(link: Path, target: str | int) -> None:
    """Create a link, or replace what is there, atomically."""
    temporary = _temporary(link)
    temporary.unlink(missing_ok=True)
    temporary.symlink_to(str(target))
    temporary.replace(link)
    flush(link.parent)


def mark(marker: Path, number: int) -> None:
    """Make `current` or `copied` lead to a version."""
    try:
        point(marker, number)
    except OSError:
        write_whole(marker, str(number))


def require_links(folder: Path) -> None:
    """Raise OSError, with the setting that helps, if links can't be created in a folder."""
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
    """Return whether files have modes and owners of their own: a mount may decide, as where there are no links."""
    version = _installed_in(paths.versions)
    with suppress(OSError):  # there is none, or it is another user's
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
    """Make all names links, new ones dangling at first, and switch them at once."""
    if _number(paths.copied) is not None:
        if paths.current.is_file():  # it comes from a file system without links
            point(paths.current, paths.current.read_text())
        for public in _names(paths):
            if is_ours(paths, public):
                link(paths, public)
        paths.copied.unlink()
    for public in shown:
        link(paths, public)
    point(paths.current, number)


def _remove(names: Iterable[Path]) -> None:
    for public in names:
        with suppress(OSError):  # the next installation retries
            public.unlink()


def _copy_or_go_back(paths: Paths, number: int, shown: Collection[Path], gone: Iterable[Path]) -> None:
    before = installed(paths)
    try:
        _copy_all(paths, number, shown, gone)
    except OSError:
        if before is not None:
            there = [one for one in shown if (paths.versions / str(before) / one.name).is_file()]
            with suppress(OSError):  # the next run continues
                _copy_all(paths, before, there, set(shown) - set(there))
        raise


def _copy_all(paths: Paths, number: int, shown: Iterable[Path], gone: Iterable[Path]) -> None:
    """Write plain files, one after the other."""
    mark(paths.copied, _NONE)
    mark(paths.current, number)
    for public in shown:
        _copy(paths.versions / str(number) / public.name, public)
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
            file.truncate()  # last: whoever reads now finds too much at the end, instead of too little
            file.flush()
            os.fsync(file.fileno())


@contextmanager
def _writable(public: Path) -> Iterator[None]:
    """Let its owner write a read-only file; root needs no permission."""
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
    """Return all names that this certificate may have, also with the file extensions of before."""
    folders = [paths.versions / str(number) for number in version_numbers(paths)]
    found = [paths.certificate.with_name(one.name) for folder in folders for one in folder.iterdir()]
    return dict.fromkeys([*paths.every(), *found])


def _number(marker: Path) -> int | None:
    """Return the version that `current` or `copied` leads to."""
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
