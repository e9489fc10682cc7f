"""Reads and installs the files of one certificate on this host. A version is handled as a whole, in PEM.

Everything here blocks: call it in a thread. Every method may raise InstallRefused.
"""

from __future__ import annotations

import os
from contextlib import suppress
from datetime import datetime
from pathlib import Path

import attrs
import msgspec
import structlog

from acme_manager.agent.config.model import (
    CommonSection,
    ConfiguredCertificate,
)
from acme_manager.agent.files import install as installer
from acme_manager.agent.files.bundling import convert_bundle, read_original_text, store_original_text
from acme_manager.agent.files.folders import write_text_durably
from acme_manager.agent.files.formats import (
    FORMATS_WITH_PRIVATE_KEY,
    convert_key_format,
    detect_key_format,
    detect_key_type,
    encode_certificate_file,
    generate_private_key_pem,
    key_matches_certificate,
    key_matches_csr,
)
from acme_manager.agent.files.install import (
    FileToInstall,
    InstallRefused,
    belongs_to_other_certificate,
    get_installed_version_number,
    is_managed_file,
    list_version_numbers,
    lock_certificate_folder,
    read_stored_key,
    read_text_or_empty,
    resolve_path_to_read,
    validate_key_and_chain,
)
from acme_manager.agent.files.key_copies import sync_permissions_of_stored_versions
from acme_manager.agent.files.key_origins import (
    AgentKey,
    compute_key_id,
    read_agent_keys,
    read_keys_by_id,
    write_agent_keys,
)
from acme_manager.agent.files.layout import CertificatePaths, get_certificate_paths
from acme_manager.agent.files.permissions import FileOwnership
from acme_manager.agent.files.replaced_keys import list_replaced_key_files, save_last_key_copies
from acme_manager.agent.files.retained_keys import (
    is_retained_agent_key,
    list_retained_key_files,
    release_retained_key,
    retain_keys,
)
from acme_manager.agent.host.service_config import find_config_file_referencing
from acme_manager.domain.certificates.chain import PemBundle

_log = structlog.get_logger(__name__)


class CertificateFiles(msgspec.Struct, frozen=True, kw_only=True):
    """The files of one certificate; `common.certificate_dir` must be set."""

    common: CommonSection
    identity: str
    configured: ConfiguredCertificate | None = None

    @property
    def paths(self) -> CertificatePaths:
        """The paths of the files."""
        return get_certificate_paths(self.common, self.identity)

    def read_installed(self) -> PemBundle:
        """Return the installed certificate as the server sent it, the chain and the key. A missing part is empty."""
        read_text = self._read_file_text
        paths = self.paths
        return PemBundle(
            certificate=read_original_text(paths, read_text(paths.certificate)),
            chain=read_text(paths.chain),
            key=read_text(paths.key),
        )

    def read_all_private_keys(self) -> list[str]:
        """Return the installed key, and the pending, stored, replaced and retained keys."""
        paths = self.paths
        stored_key_files = (paths.pending_key, *list_stored_key_files(paths))
        return [key for key in (self._read_file_text(paths.key), *map(read_stored_key, stored_key_files)) if key]

    def check_installable(self, config_warning: str) -> None:
        """Check that the files can be installed, before a certificate is ordered for them.

        `config_warning` describes a problem with the file names or the password, if there is any. It prevents only a
        first installation: hosts that already have the files keep using them.
        """
        if config_warning and not self.paths.key.exists():
            raise InstallRefused(config_warning)
        mode = self.common.certificate_keyfile_perm
        folder_mode = self.common.certificate_dir_perm
        installer.check_files_can_be_installed(self.paths, self._ownership, mode, folder_mode=folder_mode)

    def get_or_create_pending_key(self, requested_key_type: str, previous_csr: str) -> str:
        """Return the key for a new certificate, after storing it on disk.

        A pending key of the same type is reused, unless `previous_csr` was made with it, for a version that was
        abandoned. Agents that request a certificate at the same time therefore send the same request, which the server
        orders once.
        """
        with lock_certificate_folder(self.paths, folder_mode=self.common.certificate_dir_perm):
            with suppress(ValueError):
                pending_key = read_stored_key(self.paths.pending_key)
                if detect_key_type(pending_key) == requested_key_type.lower() and not key_matches_csr(
                    pending_key, previous_csr
                ):
                    return pending_key
            key = generate_private_key_pem(requested_key_type)
            write_text_durably(self.paths.pending_key, key)  # flushes the key to disk
            return key

    def install(
        self,
        parts: PemBundle,
        now: datetime,
        *,
        bundle: bool,
        previous_certificate: str | None = None,
        agent_key: AgentKey | None = None,
    ) -> tuple[str, ...]:
        """Validate and install the parts, and return the file names relative to `certificate_dir`.

        Return no names if another host that shares the folder has installed this certificate since
        `previous_certificate` was read. `agent_key` is recorded as the origin of the key, unless an administrator has
        put that key on this host.
        """
        configured = self.configured or ConfiguredCertificate(domain="", issuer="")
        common = self.common
        paths = self.paths
        validate_key_and_chain(parts.certificate, parts.chain, parts.key)
        target_key_format = configured.key_format
        if target_key_format is None:
            installed_key = self._read_file_text(paths.key)
            if installed_key:
                target_key_format = detect_key_format(installed_key)
        if target_key_format is not None:  # services may be unable to read another format
            parts = attrs.evolve(parts, key=convert_key_format(parts.key, target_key_format))
        certificate_mode = common.certificate_file_perm
        key_mode = common.certificate_keyfile_perm
        converted = convert_bundle(parts, bundle=configured.file_bundle)
        files = [
            FileToInstall(public_path=paths.key, content=parts.key.encode(), mode=key_mode, has_private_key=True),
            FileToInstall(public_path=paths.certificate, content=converted.certificate.encode(), mode=certificate_mode),
        ]
        # Services on a host that has not asked for a bundle may read the chain file, whatever the server's setting.
        needs_chain_file = not (bundle and configured.bundle)
        if (converted.chain and needs_chain_file) or is_referenced_by_service_config(paths, paths.chain):
            chain = (converted.chain or self._read_file_text(paths.chain)).encode()
            files.append(FileToInstall(public_path=paths.chain, content=chain, mode=certificate_mode))
        try:
            for file_format, public_path in paths.formats.items():
                if file_format in configured.formats or is_referenced_by_service_config(paths, public_path):
                    has_private_key = file_format in FORMATS_WITH_PRIVATE_KEY
                    files.append(
                        FileToInstall(
                            public_path=public_path,
                            content=encode_certificate_file(file_format, parts, configured, now),
                            mode=key_mode if has_private_key else certificate_mode,
                            has_private_key=has_private_key,
                        )
                    )
        except ValueError as error:
            raise InstallRefused(
                f"a file in one of the certificate's 'formats' can't be created: {error}. Check the 'formats' setting "
                "in the agent's configuration"
            ) from error
        with lock_certificate_folder(paths, folder_mode=common.certificate_dir_perm):  # waits for other agents
            if (
                previous_certificate not in {None, parts.certificate}
                and self.read_installed().certificate == parts.certificate
            ):
                return ()
            key_id = compute_key_id(parts.key)
            _record_key_origin(paths, key_id, agent_key)
            store_original_text(paths, converted.certificate, parts.certificate)
        installer.install_certificate_files(paths, files, self._ownership, folder_mode=common.certificate_dir_perm)
        sync_permissions_of_stored_versions(paths)
        with lock_certificate_folder(paths, folder_mode=common.certificate_dir_perm):
            if not key_matches_certificate(read_stored_key(paths.pending_key), parts.certificate):
                save_last_key_copies(paths, [paths.pending_key], ())  # the CA may still be working on that order
            paths.pending_key.unlink(missing_ok=True)
            release_retained_key(paths, key_id)
        return self.list_existing_files()

    def remove(self, now: datetime, *, requested_here: bool, revoked: bool) -> None:
        """Retain the certificate's keys, then delete its files. If a key can't be retained, nothing is deleted."""
        paths = self.paths
        if paths.versions.exists():
            with lock_certificate_folder(paths, folder_mode=self.common.certificate_dir_perm):
                retain_keys(paths, now, requested_here=requested_here, revoked=revoked)
        installer.remove_certificate_files(paths)

    def list_existing_files(self) -> tuple[str, ...]:
        """Return the names of this certificate's existing files, relative to `certificate_dir`."""
        assert self.common.certificate_dir is not None
        existing = (
            path
            for path in self.paths.list_public_paths()
            if path.exists() and not belongs_to_other_certificate(self.paths, path)
        )
        return tuple(os.path.relpath(path, self.common.certificate_dir) for path in existing)

    def read_previous_certificate(self) -> str:
        """Return the certificate of the version that `roll_back_to_previous_version` returns to; empty if there is
        none.
        """
        number = installer.get_previous_version_number(self.paths)
        return (
            ""
            if number is None
            else read_original_text(
                self.paths, read_text_or_empty(self.paths.versions / str(number) / self.paths.certificate.name)
            )
        )

    @property
    def _ownership(self) -> FileOwnership:
        """The configured owner and group. If they no longer exist they are ignored, so that renewals continue."""
        ownership = (
            FileOwnership(owner=self.configured.owner, group=self.configured.group)
            if self.configured
            else FileOwnership()
        )
        if get_installed_version_number(self.paths) is None:
            return ownership
        try:
            ownership.resolve_uid_and_gid()
        except LookupError as error:
            _log.warning(
                "the configured owner or group does not exist, so the files keep their current owner and group; "
                "create the user or group, or correct the certificate's 'owner' and 'group' settings",
                certificate=self.identity,
                err=str(error),
            )
            return FileOwnership()
        return ownership

    def _read_file_text(self, public_path: Path) -> str:
        try:
            return read_text_or_empty(resolve_path_to_read(self.paths, public_path))
        except OSError as error:
            raise InstallRefused(
                f"{public_path} can't be read: {error}. Check that the agent's user may read this file"
            ) from error


def _record_key_origin(paths: CertificatePaths, key_id: str, agent_key: AgentKey | None) -> None:
    """Record the origin of a key that is about to be installed, and forget the keys that are gone.

    A key that is already on this host without a record was provided by an administrator, and gets no record.
    """
    if agent_key is None:  # an import, or a version that was installed before
        return
    retained_files = list_retained_key_files(paths)
    keys_on_host = read_keys_by_id([*paths.list_public_paths(), *paths.versions.rglob("*"), *retained_files])
    agent_keys = {
        recorded_id: AgentKey(rotates=recorded.rotates and agent_key.rotates)
        for recorded_id, recorded in read_agent_keys(paths).items()
        if recorded_id in keys_on_host
    }
    waiting_keys = read_keys_by_id([paths.pending_key, *filter(is_retained_agent_key, retained_files)])
    if key_id in waiting_keys or key_id not in keys_on_host:
        agent_keys.setdefault(key_id, agent_key)
    write_agent_keys(paths, agent_keys)


def list_stored_key_files(paths: CertificatePaths) -> list[Path]:
    """Return the key files of a certificate's stored versions, and its replaced and retained keys."""
    version_keys = [paths.versions / str(number) / paths.key.name for number in list_version_numbers(paths)]
    return [*version_keys, *list_replaced_key_files(paths), *list_retained_key_files(paths)]


def is_referenced_by_service_config(paths: CertificatePaths, public_path: Path) -> bool:
    """Return True if a service's configuration refers to this managed file.

    The service would not start without the file, so it is written even if it is no longer configured.
    """
    return is_managed_file(paths, public_path) and bool(find_config_file_referencing([public_path]))
