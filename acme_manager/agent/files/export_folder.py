"""Writes a certificate's files, or an issuer's roots and CRLs, into the folder of one service. Everything here blocks.

The service's user may control the folder. So no symbolic link is followed, and files are replaced instead of rewritten.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime
from pathlib import Path
from typing import BinaryIO

import msgspec
import structlog
from msgspec.structs import replace

from acme_manager.agent.config.model import CertificateExport, CertificateFileFormat, ConfiguredCertificate, TrustExport
from acme_manager.agent.files.folders import acquire_folder_lock
from acme_manager.agent.files.formats import (
    FORMATS_WITH_PRIVATE_KEY,
    encode_certificate_file,
    find_file_content_mismatch,
)
from acme_manager.agent.files.install import InstallRefused
from acme_manager.agent.files.permissions import (
    FileOwnership,
    FilePermissions,
    apply_file_permissions,
    read_file_permissions,
)
from acme_manager.domain.certificates.chain import PemBundle
from acme_manager.domain.private_ca.exported_trust import ExportedTrust

_log = structlog.get_logger(__name__)

_KEY_FILE_NAME = "privkey.pem"
_FILE_NAMES = {
    CertificateFileFormat.FULLCHAIN: "fullchain.pem",
    CertificateFileFormat.COMBINED: "combined.pem",
    CertificateFileFormat.PKCS12: "keystore.p12",
    CertificateFileFormat.JKS: "keystore.jks",
    CertificateFileFormat.DER: "cert.der",
}
CERTIFICATE_FILE_NAMES = (_KEY_FILE_NAME, *_FILE_NAMES.values())
_CAS_FILE_NAME = "ca.pem"
_CRL_FILE_NAME = "crl.pem"
# No intermediates: FreeRADIUS with `check_all_crl`, as earlier releases set it up, would refuse their clients.
_ROOTS_AND_CRL_FILE_NAME = "ca-and-crl.pem"
_CAS_AND_CRL_FILE_NAME = "ca-chain-and-crl.pem"
TRUST_FILE_NAMES = (_CAS_FILE_NAME, _CRL_FILE_NAME, _ROOTS_AND_CRL_FILE_NAME, _CAS_AND_CRL_FILE_NAME)
_RECORD_FILE_NAME = ".acme-manager-export.json"
_FOLDER_MODE = 0o755
_ENTER_BY_ALL = 0o111
_MAX_FILE_BYTES = 1 << 20
_KEY_MODE = 0o600
_KEY_MODE_WITH_GROUP = 0o640
_PUBLIC_MODE = 0o644
_NEW_FILE_PERMISSIONS = FilePermissions(uid=-1, gid=-1, mode=_KEY_MODE)


class _ExportRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The files in the folder that the agent may replace, and whether the service has yet to load those files."""

    files: frozenset[str] = frozenset()
    ownership: tuple[int, int] = (-1, -1)  # as configured; a container that runs chown must not be restarted for that
    needs_reload: bool = False


def list_export_file_names(export: CertificateExport) -> list[str]:
    """Return the names of the files in an export's folder."""
    return [_KEY_FILE_NAME, *_get_formats_by_name(export)]


def require_usable_export_folder(export: CertificateExport) -> None:
    """Raise InstallRefused or OSError if the files can't be exported safely. Changes nothing."""
    with suppress(FileNotFoundError), _open_folder(export.folder, create=False) as folder:
        _require_no_foreign_files(folder, export.folder, list_export_file_names(export))


def write_export(export: CertificateExport, parts: PemBundle, domain: str, now: datetime) -> bool:
    """Bring the folder up to date, and return True if the files have changed.

    `domain` is the alias in keystores.
    Raises InstallRefused, OSError, ValueError for unreadable parts, and LookupError for an unknown user or group.
    """
    ids = FileOwnership(owner=export.owner, group=export.group).resolve_uid_and_gid()
    settings = ConfiguredCertificate(domain=domain, issuer="", format_password=export.format_password)
    formats = _get_formats_by_name(export)
    with _open_folder(export.folder, create=True) as folder:
        _require_no_foreign_files(folder, export.folder, list_export_file_names(export))
        record = _read_record(folder)
        if _has_contents(folder, formats, parts, settings) and not _is_ownership_outdated(folder, export, record, ids):
            if record.ownership != ids:
                _write_record(folder, replace(record, ownership=ids))
            _warn_about_access_lost_at_renewal(folder, export, ids)
            return False
        contents = {_KEY_FILE_NAME: parts.key.encode()}
        for name, file_format in formats.items():
            contents[name] = encode_certificate_file(file_format, parts, settings, now)
        record = replace(record, files=record.files.union(contents), needs_reload=True)
        _write_record(folder, record)
        _replace_files(folder, contents, _choose_permissions(folder, export, record), ids)
        if record.ownership != ids:
            _write_record(folder, replace(record, ownership=ids))
    return True


def require_usable_trust_folder(path: Path) -> None:
    """Raise InstallRefused or OSError if a folder has foreign files, or if some user can't enter the folder.

    OpenVPN reads the CRLs after it has dropped its privileges. If that fails, OpenVPN keeps using the earlier CRLs.
    """
    with suppress(FileNotFoundError), _open_folder(path, create=False) as folder:
        _require_no_foreign_files(folder, path, TRUST_FILE_NAMES)
    for ancestor in filter(Path.exists, (path, *path.parents)):
        if ancestor.stat().st_mode & _ENTER_BY_ALL != _ENTER_BY_ALL:
            raise InstallRefused(
                f"not all users can enter {ancestor}, so the service may miss new CRLs and admit revoked clients: "
                f"choose another folder, or run `chmod a+x {ancestor}`"
            )


def write_trust_export(export: TrustExport, trust: ExportedTrust) -> bool:
    """Bring the folder up to date, and return True if that change needs a reload. Raises InstallRefused and OSError."""
    contents = {
        _CRL_FILE_NAME: trust.crls.encode(),
        _CAS_FILE_NAME: (trust.roots + trust.intermediates).encode(),
        _ROOTS_AND_CRL_FILE_NAME: (trust.roots + trust.crls).encode(),
        _CAS_AND_CRL_FILE_NAME: (trust.roots + trust.intermediates + trust.crls_of_trusted_cas).encode(),
    }
    with _open_folder(export.folder, create=True) as folder:
        _require_no_foreign_files(folder, export.folder, contents)
        changed = {name: content for name, content in contents.items() if not _has_public_file(folder, name, content)}
        if not changed:
            return False
        needs_reload = _CAS_FILE_NAME in changed or not export.rereads_crls
        record = _read_record(folder)
        record = replace(record, files=record.files.union(contents), needs_reload=record.needs_reload or needs_reload)
        _write_record(folder, record)
        _replace_files(folder, changed, dict.fromkeys(changed, _NEW_FILE_PERMISSIONS.with_mode(_PUBLIC_MODE)), (-1, -1))
    return needs_reload


def _has_public_file(folder: int, name: str, content: bytes) -> bool:
    with _open_regular_file(folder, name) as file:
        if file is None or stat.S_IMODE(os.fstat(file.fileno()).st_mode) != _PUBLIC_MODE:
            return False
        return file.read(len(content) + 1) == content


def is_reload_pending(export: CertificateExport | TrustExport) -> bool:
    """Return whether the service has yet to load the files. Raises InstallRefused and OSError.

    The mark is written before the files, so it outlasts a crash, a lost state file and a change of the agent's release.
    """
    with _open_folder(export.folder, create=False) as folder:
        return _read_record(folder).needs_reload


def mark_export_as_loaded(export: CertificateExport | TrustExport) -> None:
    """Record that the service has loaded the files. Raises InstallRefused and OSError."""
    with _open_folder(export.folder, create=False) as folder:
        _write_record(folder, replace(_read_record(folder), needs_reload=False))


def read_export_permissions(export: CertificateExport) -> dict[str, FilePermissions]:
    """Return the permissions of the existing files, by name. Raises InstallRefused and OSError."""
    with _open_folder(export.folder, create=False) as folder:
        by_name = {name: _read_inheritable_permissions(folder, name) for name in list_export_file_names(export)}
    return {name: permissions for name, permissions in by_name.items() if permissions}


def restore_export_permissions(export: CertificateExport, permissions: Mapping[str, FilePermissions]) -> None:
    """Give the files earlier permissions, and request a reload. Raises InstallRefused and OSError."""
    with _open_folder(export.folder, create=False) as folder:
        _write_record(folder, replace(_read_record(folder), ownership=(-1, -1), needs_reload=True))
        contents = {name: _read_file(folder, name) for name in permissions if _stat_file(folder, name)}
        _replace_files(folder, contents, permissions, (-1, -1))


def _warn_about_access_lost_at_renewal(folder: int, export: CertificateExport, ids: tuple[int, int]) -> None:
    """Log the manual changes to key files that the next renewal reverts. `status` shows a run's warnings."""
    uid, gid = ids
    for name in _list_key_file_names(export):
        status = os.lstat(name, dir_fd=folder)
        path = export.folder / name
        if uid not in {-1, status.st_uid} or gid not in {-1, status.st_gid}:
            _log.warning(
                "a key file's owner or group is not the configured one, which the next renewal restores. If the "
                "service needs the current owner or group, change the export's 'owner' or 'group' setting",
                err=f"{path} has the owner {status.st_uid} and the group {status.st_gid}",
            )
        if status.st_mode & stat.S_IROTH:
            _log.warning(
                "a key file's mode grants access to all users, which the next renewal removes. Set the export's "
                "'owner' to the service's user, and run 'chmod o=' on the file",
                err=f"{path} has the mode {stat.S_IMODE(status.st_mode):04o}",
            )


def _is_ownership_outdated(folder: int, export: CertificateExport, record: _ExportRecord, ids: tuple[int, int]) -> bool:
    """Return True if a change of the configured owner or group requires new files."""
    uid, gid = ids
    recorded_uid, recorded_gid = record.ownership
    if gid != recorded_gid:
        return True
    if uid in {-1, recorded_uid}:
        return False
    return any(os.lstat(name, dir_fd=folder).st_uid != uid for name in list_export_file_names(export))


def _choose_permissions(folder: int, export: CertificateExport, record: _ExportRecord) -> dict[str, FilePermissions]:
    """Return the permissions of the new files, by name. A file that replaces no file follows the key file."""
    key_permissions = _read_inheritable_permissions(folder, _KEY_FILE_NAME) or _NEW_FILE_PERMISSIONS
    _, recorded_gid = record.ownership
    permissions = {}
    for name in list_export_file_names(export):
        replaced = _read_inheritable_permissions(folder, name)
        inherited = replaced or key_permissions
        if name not in _list_key_file_names(export):
            permissions[name] = replaced or key_permissions.with_mode(_PUBLIC_MODE)
        elif export.group:
            permissions[name] = inherited.with_mode(_KEY_MODE_WITH_GROUP)
        elif inherited.gid == recorded_gid:  # the group was removed from the configuration
            permissions[name] = inherited.with_mode(_KEY_MODE)
        else:
            permissions[name] = inherited.without_access_for_others()
    return permissions


def _read_inheritable_permissions(folder: int, name: str) -> FilePermissions | None:
    """Return the permissions of a regular file, unless any user could have put the file there to obtain the key."""
    with _open_regular_file(folder, name) as file:
        if file is None:
            return None
        permissions = read_file_permissions(file.fileno())
    folder_status = os.fstat(folder)
    if folder_status.st_mode & stat.S_IWOTH and permissions.uid not in {folder_status.st_uid, os.geteuid()}:
        return None
    return permissions


def _list_key_file_names(export: CertificateExport) -> list[str]:
    key_formats = [file_format for file_format in export.formats if file_format in FORMATS_WITH_PRIVATE_KEY]
    return [_KEY_FILE_NAME, *(_FILE_NAMES[file_format] for file_format in key_formats)]


def _get_formats_by_name(export: CertificateExport) -> Mapping[str, CertificateFileFormat]:
    return {_FILE_NAMES[file_format]: file_format for file_format in (CertificateFileFormat.FULLCHAIN, *export.formats)}


@contextmanager
def _open_folder(path: Path, *, create: bool) -> Iterator[int]:
    """Yield the descriptor of a locked folder."""
    with ExitStack() as descriptors:

        def open_child(parent: int | None, name: str, access: int) -> int:
            descriptor = os.open(name, access | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
            descriptors.callback(os.close, descriptor)
            return descriptor

        folder = open_child(None, path.root, os.O_PATH)
        for name in path.parts[1:]:
            if create and _stat_file(folder, name) is None:
                os.mkdir(name, dir_fd=folder)
                os.fchmod(open_child(folder, name, os.O_RDONLY), _FOLDER_MODE)
            try:
                folder = open_child(folder, name, os.O_PATH)
            except NotADirectoryError:
                raise InstallRefused(f"'{name}' in {path} is a symbolic link or a file: name a real folder") from None
        folder = open_child(folder, ".", os.O_RDONLY)
        acquire_folder_lock(folder, path)
        yield folder


def _require_no_foreign_files(folder: int, path: Path, names: Iterable[str]) -> None:
    own_files = _read_record(folder).files
    for name in names:
        if name not in own_files and _stat_file(folder, name):
            raise InstallRefused(
                f"{path / name} was not written by the agent: move that file away, or choose another folder"
            )


def _has_contents(
    folder: int, formats: Mapping[str, CertificateFileFormat], parts: PemBundle, settings: ConfiguredCertificate
) -> bool:
    texts = {_KEY_FILE_NAME: parts.key, _FILE_NAMES[CertificateFileFormat.FULLCHAIN]: parts.fullchain}
    if any(_read_file(folder, name) != text.encode() for name, text in texts.items()):
        return False
    return not any(
        find_file_content_mismatch(file_format, _read_file(folder, name), settings, parts.certificate)
        for name, file_format in formats.items()
    )


def _stat_file(folder: int, name: str) -> os.stat_result | None:
    with suppress(FileNotFoundError):
        return os.lstat(name, dir_fd=folder)
    return None


@contextmanager
def _open_regular_file(folder: int, name: str) -> Iterator[BinaryIO | None]:
    """Yield a regular file for reading, or None for anything else."""
    status = _stat_file(folder, name)
    if status is None or not stat.S_ISREG(status.st_mode):
        yield None
        return
    with os.fdopen(os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=folder), "rb") as file:
        yield file


def _read_file(folder: int, name: str) -> bytes:
    """Return the content of a regular file; empty for anything else."""
    with _open_regular_file(folder, name) as file:
        if file is None:
            return b""
        return file.read(_MAX_FILE_BYTES) or b""


def _read_record(folder: int) -> _ExportRecord:
    with suppress(msgspec.DecodeError):
        return msgspec.json.decode(_read_file(folder, _RECORD_FILE_NAME), type=_ExportRecord)
    return _ExportRecord()


def _write_record(folder: int, record: _ExportRecord) -> None:
    permissions = {_RECORD_FILE_NAME: _NEW_FILE_PERMISSIONS.with_mode(_PUBLIC_MODE)}
    _replace_files(folder, {_RECORD_FILE_NAME: msgspec.json.encode(record)}, permissions, (-1, -1))


def _replace_files(
    folder: int, contents: Mapping[str, bytes], permissions: Mapping[str, FilePermissions], ids: tuple[int, int]
) -> None:
    """Write all files before the first is renamed, so that a full disk can't separate a key from its certificate."""
    staged_names = {name: f".{name}.acme-manager-new" for name in contents}

    def remove_staged_files() -> None:
        for staged_name in staged_names.values():
            with suppress(FileNotFoundError):
                os.unlink(staged_name, dir_fd=folder)

    remove_staged_files()
    try:
        for name, content in contents.items():
            descriptor = os.open(staged_names[name], os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=folder)
            with os.fdopen(descriptor, "wb") as file:
                if not apply_file_permissions(descriptor, permissions[name], ids):
                    raise InstallRefused(
                        f"the owner or group of {name} would lose access, because the agent can't give files away "
                        "and the file system has no ACLs: run the agent as root"
                    )
                file.write(content)
                file.flush()
                os.fsync(descriptor)
        for name, staged_name in staged_names.items():
            os.replace(staged_name, name, src_dir_fd=folder, dst_dir_fd=folder)
        os.fsync(folder)
    finally:
        remove_staged_files()
