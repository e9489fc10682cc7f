"""Reads, installs and inspects the files of one certificate on this host. A version is handled as a whole, in PEM.

Everything here blocks: call it in a thread. Every method may raise InstallRefused.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from pathlib import Path

import attrs
import msgspec
import structlog

from acme_manager.agent.config.model import CommonSection, Format, WantedCertificate, names_of
from acme_manager.agent.files import install as installer
from acme_manager.agent.files.folders import differing_folders, write_whole
from acme_manager.agent.files.formats import (
    HOLD_A_KEY,
    asked_with,
    difference,
    formatted,
    key_format,
    key_type,
    made_for,
    make,
    new_key,
)
from acme_manager.agent.files.install import (
    InstallRefused,
    NewFile,
    changing,
    check_together,
    installed,
    is_anothers,
    is_interrupted,
    is_ours,
    keeps_rights,
    read,
    read_kept,
    source,
    version_numbers,
)
from acme_manager.agent.files.key_copies import align_stored_copies
from acme_manager.agent.files.layout import Paths, paths_of
from acme_manager.agent.files.permissions import FileRights, Ownership, read_rights
from acme_manager.agent.planning import FileState, OnDisk, Subject
from acme_manager.agent.state.model import KnownCertificate
from acme_manager.agent.verification.service_config import place_of
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.chain import Parts
from acme_manager.domain.keys import describe, fingerprint

_log = structlog.get_logger(__name__)


class CertificateFiles(msgspec.Struct, frozen=True, kw_only=True):
    """The files of one certificate; `common.certificate_dir` must be set."""

    common: CommonSection
    identity: str
    wanted: WantedCertificate | None = None

    @property
    def paths(self) -> Paths:
        """The paths of the files."""
        return paths_of(self.common, self.identity)

    def installed(self) -> Parts:
        """Return the installed certificate, chain and key. A missing part is empty."""
        read_text = self._text
        paths = self.paths
        return Parts(certificate=read_text(paths.certificate), chain=read_text(paths.chain), key=read_text(paths.key))

    def keys(self) -> list[str]:
        """Return the installed key, the pending key, and the keys of the versions that are kept for rollback."""
        paths = self.paths
        stored_key_files = (
            paths.pending,
            *(paths.versions / str(number) / paths.key.name for number in version_numbers(paths)),
        )
        return [key for key in (self._text(paths.key), *map(read_kept, stored_key_files)) if key]

    def rehearse(self, objection: str) -> None:
        """Check that the files can be installed, before a certificate is ordered for them.

        `config_warning` describes a problem with the file names or the password, if there is any. It prevents only a
        first installation: hosts that already have the files keep using them.
        """
        if objection and not self.paths.key.exists():
            raise InstallRefused(objection)
        mode = self.common.certificate_keyfile_perm
        folder_mode = self.common.certificate_dir_perm
        installer.rehearse(self.paths, self._ownership, mode, folder_mode=folder_mode)

    def new_key(self, kind: str, used: str) -> str:
        """Return the key for a new certificate, after storing it on disk.

        A pending key of the same type is reused, unless `previous_csr` was made with it, for a version that was
        abandoned. Agents that request a certificate at the same time therefore send the same request, which the server
        orders once.
        """
        with changing(self.paths, folder_mode=self.common.certificate_dir_perm):
            with suppress(ValueError):
                pending_key = read_kept(self.paths.pending)
                if key_type(pending_key) == kind.lower() and not asked_with(pending_key, used):
                    return pending_key
            key = new_key(kind)
            write_whole(self.paths.pending, key)  # flushes the key to disk
            return key

    def install(self, parts: Parts, at: datetime, *, bundle: bool, before: str | None = None) -> tuple[str, ...]:
        """Validate and install the parts, and return the file names relative to `certificate_dir`.

        Return no names if another host that shares the folder has installed this certificate since
        `previous_certificate` was read.
        """
        configured = self.wanted or WantedCertificate(domain="", issuer="")
        common = self.common
        paths = self.paths
        check_together(parts.certificate, parts.chain, parts.key)
        target_key_format = configured.key_format
        if target_key_format is None:
            installed_key = self._text(paths.key)
            if installed_key:
                target_key_format = key_format(installed_key)
        if target_key_format is not None:  # services may be unable to read another format
            parts = attrs.evolve(parts, key=formatted(parts.key, target_key_format))
        certificate_mode = common.certificate_file_perm
        key_mode = common.certificate_keyfile_perm
        files = [
            NewFile(public=paths.key, content=parts.key.encode(), mode=key_mode),
            NewFile(public=paths.certificate, content=parts.certificate.encode(), mode=certificate_mode),
        ]
        if (parts.chain and not bundle) or _is_needed(paths, paths.chain):  # a bundle has the chain after the leaf
            chain = (parts.chain or self._text(paths.chain)).encode()
            files.append(NewFile(public=paths.chain, content=chain, mode=certificate_mode))
        try:
            for file_format, public_path in paths.formats.items():
                if file_format in configured.formats or _is_needed(paths, public_path):
                    mode = key_mode if file_format in HOLD_A_KEY else certificate_mode
                    files.append(
                        NewFile(public=public_path, content=make(file_format, parts, configured, at), mode=mode)
                    )
        except ValueError as error:
            raise InstallRefused(
                f"a file in one of the certificate's 'formats' can't be created: {error}. Check the 'formats' setting "
                "in the agent's configuration"
            ) from error
        with changing(paths, folder_mode=common.certificate_dir_perm):  # waits for other agents
            if before not in {None, parts.certificate} and self.installed().certificate == parts.certificate:
                return ()
        installer.install(paths, files, self._ownership, folder_mode=common.certificate_dir_perm)
        align_stored_copies(paths)
        paths.pending.unlink(missing_ok=True)
        return self.there()

    def there(self) -> tuple[str, ...]:
        """Return the names of this certificate's existing files, relative to `certificate_dir`."""
        assert self.common.certificate_dir is not None
        existing = (path for path in self.paths.every() if path.exists() and not is_anothers(self.paths, path))
        return tuple(os.path.relpath(path, self.common.certificate_dir) for path in existing)

    def previous(self) -> str:
        """Return the certificate of the version that `roll_back` returns to; empty if there is none."""
        number = installer.previous(self.paths)
        return "" if number is None else read(self.paths.versions / str(number) / self.paths.certificate.name)

    @property
    def _ownership(self) -> Ownership:
        """The configured owner and group. If they no longer exist they are ignored, so that renewals continue."""
        ownership = Ownership(owner=self.wanted.owner, group=self.wanted.group) if self.wanted else Ownership()
        if installed(self.paths) is None:
            return ownership
        try:
            ownership.ids()
        except LookupError as error:
            _log.warning(
                "the configured owner or group does not exist, so the files keep their current owner and group; "
                "create the user or group, or correct the certificate's 'owner' and 'group' settings",
                certificate=self.identity,
                err=str(error),
            )
            return Ownership()
        return ownership

    def _text(self, name: Path) -> str:
        try:
            return read(source(self.paths, name))
        except OSError as error:
            raise InstallRefused(
                f"{name} can't be read: {error}. Check that the agent's user may read this file"
            ) from error


def observe(common: CommonSection, subject: Subject) -> OnDisk:
    """Return the state of one certificate's files; `common.certificate_dir` must be set."""
    try:
        return _seen(common, subject)
    except OSError as error:  # the other certificates must still be processed
        return OnDisk(certificate=FileState.UNREADABLE, trouble=f"{error.filename}: {error.strerror}")


def _seen(common: CommonSection, subject: Subject) -> OnDisk:
    paths = paths_of(common, subject.identity)
    errors: list[str] = []
    certificate, certificate_text = _look_at(source(paths, paths.certificate), errors)
    key, key_text = _look_at(source(paths, paths.key), errors)
    chain, _ = _look_at(source(paths, paths.chain), errors)
    installed_key_type = ""
    if key is FileState.PRESENT:
        try:
            installed_key_type = key_type(key_text)
        except ValueError as error:
            key = FileState.UNREADABLE
            errors.append(f"{paths.key}: {error}")
    has_pending_key = subject.present is not None and asked_with(read_kept(paths.pending), subject.present.csr)
    if key is FileState.MISSING and has_pending_key:
        key = FileState.PRESENT  # the key of an interrupted order
    installed_fingerprint = fingerprint(certificate_text) if certificate is FileState.PRESENT else ""
    if chain is FileState.MISSING and _had_no_chain(common, paths, subject.entry, installed_fingerprint):
        chain = FileState.PRESENT
    return OnDisk(
        certificate=certificate,
        key=key,
        chain=chain,
        fingerprint=installed_fingerprint,
        key_fits=_fits(key_text, certificate_text, subject.present, awaited=has_pending_key),
        key_type=installed_key_type,
        awaited=has_pending_key,
        renewed=_is_renewed(subject.present, installed_fingerprint, certificate_text, key_text),
        unrecorded=has_pending_key or _is_from_elsewhere(paths, subject, key_text),
        formats=frozenset(
            file_format
            for file_format in Format
            if (path := paths.formats.get(file_format)) is None or _is_current(paths, path) or is_anothers(paths, path)
        ),
        untidy=next(_untidy(common, paths, subject.wanted, certificate_text), ""),
        trouble="; ".join(errors),
    )


def _look_at(path: Path, troubles: list[str]) -> tuple[FileState, str]:
    try:
        text = read(path)
    except OSError as error:
        troubles.append(f"{path}: {error.strerror}")
        return FileState.UNREADABLE, ""
    return (FileState.PRESENT if text else FileState.MISSING), text


def _fits(key: str, certificate: str, present: Certificate | None, *, awaited: bool) -> bool:
    """Return True if the key matches the installed certificate or, if none is installed, the server's certificate."""
    if certificate or present is None:
        return bool(key) and made_for(key, certificate)
    return awaited or not present.csr or asked_with(key, present.csr)  # without a CSR, the server has made the key


def _is_renewed(present: Certificate | None, seen: str, certificate: str, key: str) -> bool:
    """Return True if the installed certificate differs from the server's, but has the same names and key."""
    if present is None or seen in {"", present.fingerprint}:
        return False
    with suppress(ValueError):
        has_same_names = names_of(present) == {name.value for name in describe(certificate).names}
        return has_same_names and (not present.csr or asked_with(key, present.csr))
    return False


def _is_from_elsewhere(paths: Paths, subject: Subject, key: str) -> bool:
    """Return True if the server's certificate was requested with a key that was on this host before the agent.

    Files that the agent installed are links. If the state file does not list such a key, the state was lost and the
    requester is unknown: it may be another host, whose key was restored here from the backup.
    """
    imported = subject.entry is not None and subject.entry.imported is not None
    if subject.present is None or not key or (_is_current(paths, paths.key) and not imported):
        return False
    return asked_with(key, subject.present.csr)


def _had_no_chain(common: CommonSection, paths: Paths, entry: KnownCertificate | None, seen: str) -> bool:
    """Return whether this certificate came without a chain, as from a CA that signs with its root."""
    assert common.certificate_dir is not None
    if entry is None or not entry.files or entry.fingerprint != seen:
        return False
    return os.path.relpath(paths.chain, common.certificate_dir) not in entry.files


def _is_current(paths: Paths, public: Path) -> bool:
    """Return whether a file exists and belongs to the installed version."""
    return public.exists() and is_ours(paths, public)


def _is_needed(paths: Paths, public: Path) -> bool:
    """Return True if a service's configuration refers to this managed file.

    The service would not start without the file, so it is written even if it is no longer configured.
    """
    return is_ours(paths, public) and bool(place_of([public]))


def _untidy(common: CommonSection, paths: Paths, wanted: WantedCertificate | None, certificate: str) -> Iterator[str]:
    """Yield each difference between the files and the configuration: names, file types, folders, formats, rights."""
    yield from _misplaced(common, paths)
    modes = {paths.certificate: common.certificate_file_perm, paths.chain: common.certificate_file_perm}
    modes[paths.key] = common.certificate_keyfile_perm
    for file_format, path in paths.formats.items():
        modes[path] = common.certificate_keyfile_perm if file_format in HOLD_A_KEY else common.certificate_file_perm
        if wanted is not None and _is_current(paths, path):
            with suppress(OSError, ValueError):
                if file_format not in wanted.formats and not _is_needed(paths, path):
                    yield f"{path.name} is no longer listed in 'formats'"
                elif mismatch := difference(file_format, path.read_bytes(), wanted, certificate):
                    yield f"{path.name} does not have the expected {mismatch}"
    if wanted is not None and wanted.key_format and _is_current(paths, paths.key):
        with suppress(OSError, ValueError):
            if key_format(paths.key.read_text()) is not wanted.key_format:
                yield f"{paths.key.name} is not in the configured 'key_format'"
    ownership = Ownership(owner=wanted.owner, group=wanted.group) if wanted is not None else Ownership()
    if not keeps_rights(paths):
        return
    for path, mode in modes.items():
        if not is_anothers(paths, path):
            with suppress(OSError):
                yield from _wrong_rights(path.name, read_rights(path), mode, ownership)


def _misplaced(common: CommonSection, paths: Paths) -> Iterator[str]:
    if is_interrupted(paths):
        yield "the last installation of the files was interrupted"
    elif source(paths, paths.key) != paths.key:
        yield f"the key file must be renamed to {paths.key.name}"
    if _is_current(paths, paths.certificate):
        if keeps_rights(paths):
            yield from (
                str(mismatch) for mismatch in differing_folders(paths, common.certificate_dir_perm) if mismatch.ours
            )
        if paths.certificate.is_symlink() is paths.plain:
            yield f"{paths.certificate.name} must be a {'plain file' if paths.plain else 'symbolic link'}"


def _wrong_rights(name: str, found: FileRights, mode: int | None, asked: Ownership) -> Iterator[str]:
    if mode is not None and found.mode != mode:
        yield f"the mode of {name} is {found.mode:04o} instead of {mode:04o}"
    with suppress(LookupError):  # configuration validation reports an unknown user or group
        uid, gid = asked.ids()
        if uid not in {-1, found.uid}:
            yield f"{name} is not owned by {asked.owner}"
        if gid not in {-1, found.gid}:
            yield f"{name} does not belong to group {asked.group}"
