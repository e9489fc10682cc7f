"""One certificate's files on this host, as the rest of the agent handles them: a version as a whole, in PEM; its state.

Everything here blocks: call it in a thread. Every method raises InstallRefused.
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
        """Return what is installed; a missing part is empty."""
        text, paths = self._text, self.paths
        return Parts(certificate=text(paths.certificate), chain=text(paths.chain), key=text(paths.key))

    def keys(self) -> list[str]:
        """Return the keys on this host: the installed one, the pending one, and those of versions it can return to."""
        paths = self.paths
        kept = (paths.pending, *(paths.versions / str(one) / paths.key.name for one in version_numbers(paths)))
        return [key for key in (self._text(paths.key), *map(read_kept, kept)) if key]

    def rehearse(self, objection: str) -> None:
        """Find out whether files can be installed, before a certificate is ordered for them.

        `objection` is what is wrong with their names or their password, if anything. Hosts that have such files already
        go on with them.
        """
        if objection and not self.paths.key.exists():
            raise InstallRefused(objection)
        mode, folder_mode = self.common.certificate_keyfile_perm, self.common.certificate_dir_perm
        installer.rehearse(self.paths, self._ownership, mode, folder_mode=folder_mode)

    def new_key(self, kind: str, used: str) -> str:
        """Return a key for a new certificate, and store it on disk.

        A pending key of the same type is taken, unless it was `used` for a CSR, by a version that was given up.
        So agents that request a certificate at the same time ask for the same, which the server orders once.
        """
        with changing(self.paths, folder_mode=self.common.certificate_dir_perm):
            with suppress(ValueError):
                waiting = read_kept(self.paths.pending)
                if key_type(waiting) == kind.lower() and not asked_with(waiting, used):
                    return waiting
            key = new_key(kind)
            write_whole(self.paths.pending, key)  # it is on disk when that returns
            return key

    def install(self, parts: Parts, at: datetime, *, bundle: bool, before: str | None = None) -> tuple[str, ...]:
        """Check that the parts match and switch to them; return the file names relative to `certificate_dir`.

        There are none if another host with this folder has done that since another certificate was there, `before`.
        """
        wanted, common, paths = self.wanted or WantedCertificate(domain="", issuer=""), self.common, self.paths
        check_together(parts.certificate, parts.chain, parts.key)
        kind = wanted.key_format or (key_format(present) if (present := self._text(paths.key)) else None)
        if kind is not None:  # services may read no other one
            parts = attrs.evolve(parts, key=formatted(parts.key, kind))
        plain, secret = common.certificate_file_perm, common.certificate_keyfile_perm
        files = [
            NewFile(public=paths.key, content=parts.key.encode(), mode=secret),
            NewFile(public=paths.certificate, content=parts.certificate.encode(), mode=plain),
        ]
        if (parts.chain and not bundle) or _is_needed(paths, paths.chain):  # in a bundle it follows the leaf
            chain = (parts.chain or self._text(paths.chain)).encode()
            files.append(NewFile(public=paths.chain, content=chain, mode=plain))
        try:
            for one, public in paths.formats.items():
                if one in wanted.formats or _is_needed(paths, public):
                    mode = secret if one in HOLD_A_KEY else plain
                    files.append(NewFile(public=public, content=make(one, parts, wanted, at), mode=mode))
        except ValueError as error:
            raise InstallRefused(
                f"a file in one of the certificate's 'formats' can't be created: {error}. Check the 'formats' setting "
                "in the agent's configuration"
            ) from error
        with changing(paths, folder_mode=common.certificate_dir_perm):  # which waits for others
            if before not in {None, parts.certificate} and self.installed().certificate == parts.certificate:
                return ()
        installer.install(paths, files, self._ownership, folder_mode=common.certificate_dir_perm)
        align_stored_copies(paths)
        paths.pending.unlink(missing_ok=True)
        return self.there()

    def there(self) -> tuple[str, ...]:
        """Return the names of the files that there are, relative to `certificate_dir`."""
        assert self.common.certificate_dir is not None
        found = (one for one in self.paths.every() if one.exists() and not is_anothers(self.paths, one))
        return tuple(os.path.relpath(one, self.common.certificate_dir) for one in found)

    def previous(self) -> str:
        """Return the certificate of the version that `roll_back` returns to; empty if there is none."""
        number = installer.previous(self.paths)
        return "" if number is None else read(self.paths.versions / str(number) / self.paths.certificate.name)

    @property
    def _ownership(self) -> Ownership:
        """Owner and group as configured. One that this host no longer knows must not stop a renewal."""
        asked = Ownership(owner=self.wanted.owner, group=self.wanted.group) if self.wanted else Ownership()
        if installed(self.paths) is None:
            return asked
        try:
            asked.ids()
        except LookupError as error:
            _log.warning(
                "the configured owner or group does not exist, so the files keep their current owner and group; "
                "create the user or group, or correct the certificate's 'owner' and 'group' settings",
                certificate=self.identity,
                err=str(error),
            )
            return Ownership()
        return asked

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
    except OSError as error:  # the other certificates need to be looked after all the same
        return OnDisk(certificate=FileState.UNREADABLE, trouble=f"{error.filename}: {error.strerror}")


def _seen(common: CommonSection, subject: Subject) -> OnDisk:
    paths = paths_of(common, subject.identity)
    troubles: list[str] = []
    certificate, certificate_text = _look_at(source(paths, paths.certificate), troubles)
    key, key_text = _look_at(source(paths, paths.key), troubles)
    chain, _ = _look_at(source(paths, paths.chain), troubles)
    kind = ""
    if key is FileState.PRESENT:
        try:
            kind = key_type(key_text)
        except ValueError as error:
            key = FileState.UNREADABLE
            troubles.append(f"{paths.key}: {error}")
    awaited = subject.present is not None and asked_with(read_kept(paths.pending), subject.present.csr)
    if key is FileState.MISSING and awaited:
        key = FileState.PRESENT  # the key of an interrupted order
    seen = fingerprint(certificate_text) if certificate is FileState.PRESENT else ""
    if chain is FileState.MISSING and _had_no_chain(common, paths, subject.entry, seen):
        chain = FileState.PRESENT
    return OnDisk(
        certificate=certificate,
        key=key,
        chain=chain,
        fingerprint=seen,
        key_fits=_fits(key_text, certificate_text, subject.present, awaited=awaited),
        key_type=kind,
        awaited=awaited,
        renewed=_is_renewed(subject.present, seen, certificate_text, key_text),
        unrecorded=awaited or _is_from_elsewhere(paths, subject, key_text),
        formats=frozenset(
            one
            for one in Format
            if (path := paths.formats.get(one)) is None or _is_current(paths, path) or is_anothers(paths, path)
        ),
        untidy=next(_untidy(common, paths, subject.wanted, certificate_text), ""),
        trouble="; ".join(troubles),
    )


def _look_at(path: Path, troubles: list[str]) -> tuple[FileState, str]:
    try:
        text = read(path)
    except OSError as error:
        troubles.append(f"{path}: {error.strerror}")
        return FileState.UNREADABLE, ""
    return (FileState.PRESENT if text else FileState.MISSING), text


def _fits(key: str, certificate: str, present: Certificate | None, *, awaited: bool) -> bool:
    """Return whether a key is that of the installed certificate or, if there is none, of the server's."""
    if certificate or present is None:
        return bool(key) and made_for(key, certificate)
    return awaited or not present.csr or asked_with(key, present.csr)  # without a CSR, the server has made the key


def _is_renewed(present: Certificate | None, seen: str, certificate: str, key: str) -> bool:
    if present is None or seen in {"", present.fingerprint}:
        return False
    with suppress(ValueError):
        same = names_of(present) == {one.value for one in describe(certificate).names}
        return same and (not present.csr or asked_with(key, present.csr))
    return False


def _is_from_elsewhere(paths: Paths, subject: Subject, key: str) -> bool:
    """Return whether the server's certificate was requested with a key that was here before the agent.

    What the agent has installed is a link. If the record does not list it, the record was lost, and nobody knows any
    longer who requested the certificate: it may be another host, whose key came here from the backup.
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
    """Return whether settings name a file of ours: without it, their service would not start, asked for or not."""
    return is_ours(paths, public) and bool(place_of([public]))


def _untidy(common: CommonSection, paths: Paths, wanted: WantedCertificate | None, certificate: str) -> Iterator[str]:
    """Yield what is not as the configuration has it: names and kind of the files, folders, formats, rights."""
    yield from _misplaced(common, paths)
    modes = {paths.certificate: common.certificate_file_perm, paths.chain: common.certificate_file_perm}
    modes[paths.key] = common.certificate_keyfile_perm
    for one, path in paths.formats.items():
        modes[path] = common.certificate_keyfile_perm if one in HOLD_A_KEY else common.certificate_file_perm
        if wanted is not None and _is_current(paths, path):
            with suppress(OSError, ValueError):
                if one not in wanted.formats and not _is_needed(paths, path):
                    yield f"{path.name} is no longer listed in 'formats'"
                elif differs := difference(one, path.read_bytes(), wanted, certificate):
                    yield f"{path.name} does not have the expected {differs}"
    if wanted is not None and wanted.key_format and _is_current(paths, paths.key):
        with suppress(OSError, ValueError):
            if key_format(paths.key.read_text()) is not wanted.key_format:
                yield f"{paths.key.name} is not in the configured 'key_format'"
    ownership = Ownership(owner=wanted.owner, group=wanted.group) if wanted is not None else Ownership()
    for path, mode in modes.items() if keeps_rights(paths) else ():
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
            yield from (str(one) for one in differing_folders(paths, common.certificate_dir_perm) if one.ours)
        if paths.certificate.is_symlink() is paths.plain:
            yield f"{paths.certificate.name} must be a {'plain file' if paths.plain else 'symbolic link'}"


def _wrong_rights(name: str, found: FileRights, mode: int | None, asked: Ownership) -> Iterator[str]:
    if mode is not None and found.mode != mode:
        yield f"the mode of {name} is {found.mode:04o} instead of {mode:04o}"
    with suppress(LookupError):  # the configuration's check reports an unknown user or group
        uid, gid = asked.ids()
        if uid not in {-1, found.uid}:
            yield f"{name} is not owned by {asked.owner}"
        if gid not in {-1, found.gid}:
            yield f"{name} does not belong to group {asked.group}"
