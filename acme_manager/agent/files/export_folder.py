"""Writes a certificate's files into the folder of one service. Everything here blocks.

The service's user may control the folder. So no symbolic link is followed, and files are replaced instead of rewritten.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime
from pathlib import Path

import msgspec
from msgspec.structs import replace

from acme_manager.agent.config.model import CertificateExport, CertificateFileFormat, ConfiguredCertificate
from acme_manager.agent.files.folders import acquire_folder_lock
from acme_manager.agent.files.formats import (
    FORMATS_WITH_PRIVATE_KEY,
    encode_certificate_file,
    find_file_content_mismatch,
)
from acme_manager.agent.files.install import InstallRefused
from acme_manager.agent.files.permissions import FileOwnership
from acme_manager.domain.certificates.chain import PemBundle

_KEY_FILE_NAME = "privkey.pem"
_FILE_NAMES = {
    CertificateFileFormat.FULLCHAIN: "fullchain.pem",
    CertificateFileFormat.COMBINED: "combined.pem",
    CertificateFileFormat.PKCS12: "keystore.p12",
    CertificateFileFormat.JKS: "keystore.jks",
    CertificateFileFormat.DER: "cert.der",
}
_RECORD_FILE_NAME = ".acme-manager-export.json"
_FOLDER_MODE = 0o755
_MAX_FILE_BYTES = 1 << 20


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
        _require_no_foreign_files(folder, export)


def write_export(export: CertificateExport, parts: PemBundle, domain: str, now: datetime) -> bool:
    """Bring the folder up to date, and return True if the service has yet to load the files.

    `domain` is the alias in keystores.
    Raises InstallRefused, OSError, ValueError for unreadable parts, and LookupError for an unknown user or group.
    """
    ids = FileOwnership(owner=export.owner, group=export.group).resolve_uid_and_gid()
    settings = ConfiguredCertificate(domain=domain, issuer="", format_password=export.format_password)
    formats = _get_formats_by_name(export)
    key_mode = 0o640 if export.group else 0o600
    modes = {_KEY_FILE_NAME: key_mode}
    for name, file_format in formats.items():
        modes[name] = key_mode if file_format in FORMATS_WITH_PRIVATE_KEY else 0o644
    with _open_folder(export.folder, create=True) as folder:
        _require_no_foreign_files(folder, export)
        record = _read_record(folder)
        if _has_contents(folder, formats, parts, settings) and record.ownership == ids:
            return record.needs_reload
        contents = {_KEY_FILE_NAME: parts.key.encode()}
        for name, file_format in formats.items():
            contents[name] = encode_certificate_file(file_format, parts, settings, now)
        record = replace(record, files=record.files.union(contents), needs_reload=True)
        _write_record(folder, record)
        _replace_files(folder, contents, modes, ids)
        if record.ownership != ids:
            _write_record(folder, replace(record, ownership=ids))
    return True


def record_export_reload(export: CertificateExport, *, succeeded: bool) -> None:
    """Record whether the service has loaded the files. Raises InstallRefused and OSError."""
    with _open_folder(export.folder, create=False) as folder:
        _write_record(folder, replace(_read_record(folder), needs_reload=not succeeded))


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


def _require_no_foreign_files(folder: int, export: CertificateExport) -> None:
    own_files = _read_record(folder).files
    for name in list_export_file_names(export):
        if name not in own_files and _stat_file(folder, name):
            raise InstallRefused(
                f"{export.folder / name} was not written by the agent: move that file away, or choose another folder"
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


def _read_file(folder: int, name: str) -> bytes:
    """Return the content of a regular file; empty for anything else."""
    status = _stat_file(folder, name)
    if status is None or not stat.S_ISREG(status.st_mode):
        return b""
    with os.fdopen(os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=folder), "rb") as file:
        return file.read(_MAX_FILE_BYTES) or b""


def _read_record(folder: int) -> _ExportRecord:
    with suppress(msgspec.DecodeError):
        return msgspec.json.decode(_read_file(folder, _RECORD_FILE_NAME), type=_ExportRecord)
    return _ExportRecord()


def _write_record(folder: int, record: _ExportRecord) -> None:
    _replace_files(folder, {_RECORD_FILE_NAME: msgspec.json.encode(record)}, {_RECORD_FILE_NAME: 0o644}, (-1, -1))


def _replace_files(folder: int, contents: Mapping[str, bytes], modes: Mapping[str, int], ids: tuple[int, int]) -> None:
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
                os.fchown(descriptor, *ids)
                os.fchmod(descriptor, modes[name])
                file.write(content)
                file.flush()
                os.fsync(descriptor)
        for name, staged_name in staged_names.items():
            os.replace(staged_name, name, src_dir_fd=folder, dst_dir_fd=folder)
        os.fsync(folder)
    finally:
        remove_staged_files()
