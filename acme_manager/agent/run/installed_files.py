"""Inspects the installed files of one certificate for the plan. Everything here blocks: call it in a thread."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from acme_manager.agent.config.model import (
    CertificateFileFormat,
    CommonSection,
    ConfiguredCertificate,
    get_certificate_names,
)
from acme_manager.agent.files.bundling import convert_bundle, read_original_text
from acme_manager.agent.files.certificate_files import is_referenced_by_service_config, list_stored_key_files
from acme_manager.agent.files.folders import find_folder_mode_mismatches
from acme_manager.agent.files.formats import (
    FORMATS_WITH_PRIVATE_KEY,
    detect_key_format,
    detect_key_type,
    find_file_content_mismatch,
    key_matches_certificate,
    key_matches_csr,
)
from acme_manager.agent.files.install import (
    belongs_to_other_certificate,
    is_managed_file,
    read_stored_key,
    read_text_or_empty,
    resolve_path_to_read,
    supports_per_file_permissions,
    was_install_interrupted,
)
from acme_manager.agent.files.layout import CertificatePaths, get_certificate_paths
from acme_manager.agent.files.link_repair import find_link_damage
from acme_manager.agent.files.permissions import FileOwnership, FilePermissions, read_file_permissions
from acme_manager.agent.files.retained_keys import (
    read_reusable_key,
)
from acme_manager.agent.run.plan.model import CertificatePlanInput, FileState, InstalledFilesState
from acme_manager.agent.state.model import CertificateStateEntry
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.chain import PemBundle
from acme_manager.domain.certificates.keys import find_limiting_issuer_expiry, parse_leaf_certificate
from acme_manager.domain.certificates.version import VersionIdentity, is_same_version
from acme_manager.domain.times import parse_go_time


def inspect_certificate_files(common: CommonSection, subject: CertificatePlanInput) -> InstalledFilesState:
    """Return the state of one certificate's files; `common.certificate_dir` must be set."""
    try:
        return _read_state_on_disk(common, subject)
    except OSError as error:  # the other certificates must still be processed
        return InstalledFilesState(certificate=FileState.UNREADABLE, read_error=f"{error.filename}: {error.strerror}")


def _read_state_on_disk(common: CommonSection, subject: CertificatePlanInput) -> InstalledFilesState:
    paths = get_certificate_paths(common, subject.identity)
    errors: list[str] = []
    damage = find_link_damage(paths, subject.expected_fingerprints)

    def read(public_path: Path) -> tuple[FileState, str]:
        """Read a file as it will be after the damage is repaired."""
        if damage:
            return _read_file_state_and_text(paths.versions / str(damage.version) / public_path.name, errors)
        return _read_file_state_and_text(resolve_path_to_read(paths, public_path), errors)

    certificate, certificate_text = read(paths.certificate)
    key, key_text = read(paths.key)
    chain, chain_text = read(paths.chain)
    installed_key_type = ""
    if key is FileState.PRESENT:
        try:
            installed_key_type = detect_key_type(key_text)
        except ValueError as error:
            key = FileState.UNREADABLE
            errors.append(f"{paths.key}: {error}")
    has_pending_key = subject.server_certificate is not None and key_matches_csr(
        read_stored_key(paths.pending_key), subject.server_certificate.csr
    )
    if key is FileState.MISSING and has_pending_key:
        key = FileState.PRESENT  # the key of an interrupted order
    original = PemBundle(certificate=read_original_text(paths, certificate_text), chain=chain_text)
    drift = next(_describe_config_drift(common, paths, subject.configured, certificate_text), "")
    file_bundle = subject.configured.file_bundle if subject.configured else None
    if convert_bundle(original, bundle=file_bundle).certificate != certificate_text:
        drift = f"{paths.certificate.name} does not match the 'bundle' setting"
    version = VersionIdentity.from_pem(original.certificate) if certificate_text else VersionIdentity()
    if chain is FileState.MISSING and _was_issued_without_chain(common, paths, subject.entry, version.fingerprint):
        chain = FileState.PRESENT
    reusable_key = read_reusable_key(paths) if key is FileState.MISSING else ""
    reusable_key_type = ""
    with suppress(ValueError):
        reusable_key_type = detect_key_type(reusable_key) if reusable_key else ""
    was_restored = (
        bool(reusable_key)
        and subject.server_certificate is not None
        and key_matches_csr(reusable_key, subject.server_certificate.csr)
    )
    return InstalledFilesState(
        certificate=certificate,
        key=key,
        chain=chain,
        fingerprint=version.fingerprint,
        serial=version.serial,
        not_after=version.not_after,
        key_matches=_does_key_match_certificate(
            key_text, certificate_text, subject.server_certificate, has_pending_key=has_pending_key
        ),
        key_type=installed_key_type,
        reusable_key_type=reusable_key_type,
        pending_key_matches=has_pending_key,
        renewed_on_server=_is_other_version_of_server_certificate(
            subject, version.fingerprint, certificate_text, key_text
        ),
        has_outdated_chain=_is_chain_outdated(subject.server_certificate, certificate_text + chain_text),
        stored_key_matches=key is FileState.MISSING and _has_stored_key_for(paths, subject.server_certificate),
        has_host_key=paths.host_key_marker.exists(),
        link_damage=str(damage or ""),
        unrecorded=has_pending_key
        or was_restored
        or (not damage and _was_requested_with_preexisting_key(paths, subject, key_text)),
        formats=frozenset(
            file_format
            for file_format in CertificateFileFormat
            if (path := paths.formats.get(file_format)) is None
            or _belongs_to_installed_version(paths, path)
            or belongs_to_other_certificate(paths, path)
        ),
        permission_problem=drift,
        read_error="; ".join(errors),
    )


def _is_chain_outdated(server_certificate: Certificate | None, installed_pem: str) -> bool:
    """Return True if the certificate was imported again with a renewed CA certificate, which keeps its fingerprint."""
    if server_certificate is None or not server_certificate.imported:
        return False
    try:
        issuer_expiry = find_limiting_issuer_expiry(installed_pem)
        return issuer_expiry is not None and issuer_expiry < parse_go_time(server_certificate.expires)
    except ValueError:  # missing or damaged files have their own steps
        return False


def _has_stored_key_for(paths: CertificatePaths, server_certificate: Certificate | None) -> bool:
    """Return True if a stored version, or a replaced or retained key, has the key of the server's certificate."""
    return server_certificate is not None and any(
        key_matches_csr(read_stored_key(file), server_certificate.csr) for file in list_stored_key_files(paths)
    )


def _read_file_state_and_text(path: Path, errors: list[str]) -> tuple[FileState, str]:
    try:
        text = read_text_or_empty(path)
    except OSError as error:
        errors.append(f"{path}: {error.strerror}")
        return FileState.UNREADABLE, ""
    return (FileState.PRESENT if text else FileState.MISSING), text


def _does_key_match_certificate(
    key: str, certificate: str, server_certificate: Certificate | None, *, has_pending_key: bool
) -> bool:
    """Return True if the key matches the installed certificate or, if none is installed, the server's certificate."""
    if certificate or server_certificate is None:
        return bool(key) and key_matches_certificate(key, certificate)
    # Without a CSR, the server has made the key.
    return has_pending_key or not server_certificate.csr or key_matches_csr(key, server_certificate.csr)


def _is_other_version_of_server_certificate(
    subject: CertificatePlanInput, installed_fingerprint: str, certificate: str, key: str
) -> bool:
    """Return True if the installed certificate differs from the server's, but has the same wanted names and key."""
    server_certificate = subject.server_certificate
    if (
        server_certificate is None
        or not installed_fingerprint
        or is_same_version(installed_fingerprint, server_certificate)
    ):
        return False
    with suppress(ValueError):
        wanted_names = {name.value for name in parse_leaf_certificate(certificate).names}
        wanted_names.update(subject.entry.missing_names if subject.entry else ())
        has_same_names = get_certificate_names(server_certificate) == wanted_names
        return has_same_names and (not server_certificate.csr or key_matches_csr(key, server_certificate.csr))
    return False


def _was_requested_with_preexisting_key(paths: CertificatePaths, subject: CertificatePlanInput, key: str) -> bool:
    """Return True if the server's certificate was requested with a key that was on this host before the agent.

    Files that the agent installed are links. If the state file does not list such a key, the state was lost and the
    requester is unknown: it may be another host, whose key was restored here from the backup.
    """
    imported = subject.entry is not None and subject.entry.imported is not None
    if (
        subject.server_certificate is None
        or not key
        or (_belongs_to_installed_version(paths, paths.key) and not imported)
    ):
        return False
    return key_matches_csr(key, subject.server_certificate.csr)


def _was_issued_without_chain(
    common: CommonSection, paths: CertificatePaths, entry: CertificateStateEntry | None, installed_fingerprint: str
) -> bool:
    """Return whether this certificate came without a chain, as from a CA that signs with its root."""
    assert common.certificate_dir is not None
    if entry is None or not entry.files or entry.fingerprint != installed_fingerprint:
        return False
    return os.path.relpath(paths.chain, common.certificate_dir) not in entry.files


def _belongs_to_installed_version(paths: CertificatePaths, public_path: Path) -> bool:
    """Return whether a file exists and belongs to the installed version."""
    return public_path.exists() and is_managed_file(paths, public_path)


def _describe_config_drift(
    common: CommonSection, paths: CertificatePaths, configured: ConfiguredCertificate | None, certificate: str
) -> Iterator[str]:
    """Yield each difference between the files and the configuration: names, file types, folders, formats, rights."""
    yield from _describe_layout_drift(common, paths)
    modes = {paths.certificate: common.certificate_file_perm, paths.chain: common.certificate_file_perm}
    modes[paths.key] = common.certificate_keyfile_perm
    for file_format, path in paths.formats.items():
        modes[path] = (
            common.certificate_keyfile_perm if file_format in FORMATS_WITH_PRIVATE_KEY else common.certificate_file_perm
        )
        if configured is not None and _belongs_to_installed_version(paths, path):
            with suppress(OSError, ValueError):
                if file_format not in configured.formats and not is_referenced_by_service_config(paths, path):
                    yield f"{path.name} is no longer listed in 'formats'"
                elif mismatch := find_file_content_mismatch(file_format, path.read_bytes(), configured, certificate):
                    yield f"{path.name} does not have the expected {mismatch}"
    if configured is not None and configured.key_format and _belongs_to_installed_version(paths, paths.key):
        with suppress(OSError, ValueError):
            if detect_key_format(paths.key.read_text()) is not configured.key_format:
                yield f"{paths.key.name} is not in the configured 'key_format'"
    ownership = (
        FileOwnership(owner=configured.owner, group=configured.group) if configured is not None else FileOwnership()
    )
    if not supports_per_file_permissions(paths):
        return
    for path, mode in modes.items():
        if not belongs_to_other_certificate(paths, path):
            with suppress(OSError):
                yield from _describe_permission_drift(path.name, read_file_permissions(path), mode, ownership)


def _describe_layout_drift(common: CommonSection, paths: CertificatePaths) -> Iterator[str]:
    if was_install_interrupted(paths):
        yield "the last installation of the files was interrupted"
    elif resolve_path_to_read(paths, paths.key) != paths.key:
        yield f"the key file must be renamed to {paths.key.name}"
    if _belongs_to_installed_version(paths, paths.certificate):
        if supports_per_file_permissions(paths):
            yield from (
                str(mismatch)
                for mismatch in find_folder_mode_mismatches(paths, common.certificate_dir_perm)
                if mismatch.is_managed
            )
        if paths.certificate.is_symlink() is paths.uses_plain_files:
            yield f"{paths.certificate.name} must be a {'plain file' if paths.uses_plain_files else 'symbolic link'}"


def _describe_permission_drift(
    file_name: str, actual: FilePermissions, mode: int | None, ownership: FileOwnership
) -> Iterator[str]:
    if mode is not None and actual.mode != mode:
        yield f"the mode of {file_name} is {actual.mode:04o} instead of {mode:04o}"
    with suppress(LookupError):  # configuration validation reports an unknown user or group
        uid, gid = ownership.resolve_uid_and_gid()
        if uid not in {-1, actual.uid}:
            yield f"{file_name} is not owned by {ownership.owner}"
        if gid not in {-1, actual.gid}:
            yield f"{file_name} does not belong to group {ownership.group}"
