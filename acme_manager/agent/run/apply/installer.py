"""Stores certificates on this host and in the backup, and records each change in the state file."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TypeVar

import attrs
import structlog
import trio

from acme_manager.agent.config.model import ConfiguredCertificate, InstallEntry, KeyRenewal
from acme_manager.agent.context import RunContext
from acme_manager.agent.files.backup import VaultKeyBackup
from acme_manager.agent.files.install import InstallRefused
from acme_manager.agent.files.key_copies import sync_permissions_of_stored_versions
from acme_manager.agent.files.key_origins import AgentKey
from acme_manager.agent.monitoring.manual_steps import Topic, build_general_step
from acme_manager.agent.run.apply.lost_names import LostNameGuard
from acme_manager.agent.run.apply.model import PlannedStepFailed, require_configured_certificate
from acme_manager.agent.run.plan.diff import (
    digest_configured_settings,
    find_differing_fields,
)
from acme_manager.agent.run.plan.model import PlannedStep
from acme_manager.agent.state.local_deployments import LocalDeploymentState
from acme_manager.agent.state.model import CertificateStateEntry
from acme_manager.agent.state.state_file import StateChange
from acme_manager.agent.trust.expired_offers import describe_expired_offer
from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.certificates.chain import PemBundle
from acme_manager.domain.certificates.keys import hash_pem_text, parse_leaf_certificate
from acme_manager.domain.hosts.facts import ManualStep

T = TypeVar("T")
_log = structlog.get_logger(__name__)


@attrs.frozen(kw_only=True)
class CertificateInstaller:
    """Installs, repairs and removes the files of certificates. Sends no request to the ACME Manager server."""

    context: RunContext
    backup: VaultKeyBackup | None
    lost_names: LostNameGuard
    nonfatal_errors: list[ManualStep]  # failed backups are added
    received_certificates: dict[str, Certificate]  # stored certificates are added, by identity

    def installs_files(self, identity: str) -> bool:
        """Return whether the agent manages files for this certificate on this host."""
        config = self.context.config
        entry = self.context.state_file.entries.get(identity)
        is_installed = config.only_installs(identity) or (entry is not None and entry.from_install_entry)
        return config.common.certificate_dir is not None and (is_installed or config.common.certificate_deploy)

    async def read_installed_files(self, step: PlannedStep) -> PemBundle:
        """Return the installed certificate, chain and key."""
        return await trio.to_thread.run_sync(self.context.certificate_files(step.identity).read_installed)

    async def keep_certificate(self, step: PlannedStep) -> None:
        """Restore a certificate's permissions and state entry. Raises PlannedStepFailed if the step is blocked."""
        # Permissions may have been changed manually.
        if self.installs_files(step.identity) and step.identity in self.context.state_file.entries:
            await trio.to_thread.run_sync(
                sync_permissions_of_stored_versions, self.context.certificate_files(step.identity).paths
            )
        if step.blocked:
            raise PlannedStepFailed(step.reason)
        if step.server_certificate is not None and (
            step.configured is not None or self.context.config.only_installs(step.identity)
        ):
            await self.record_existing_installation(step, step.server_certificate, step.server_certificate.fingerprint)

    async def repair_installed_files(self, step: PlannedStep) -> None:
        """Write all of a certificate's files again from the installed version."""
        parts = await self.read_installed_files(step)
        if step.server_certificate is not None:
            await self._install_and_record(step, parts, step.server_certificate)
            return
        # The certificate was imported, and is not on the server yet.
        previous_entry = self.context.state_file.entries[step.identity]
        configured = require_configured_certificate(step)
        metadata = Certificate(
            issuer=configured.issuer, domain=configured.domain, name=configured.name, bundle=configured.bundle
        )
        await self._install_and_record(step, parts, metadata)
        await self.context.state_file.update_entry(step.identity, imported=previous_entry.imported)

    async def remove_local_files(self, step: PlannedStep, *, revoked: bool = False) -> None:
        """Remove a certificate's files and its entry in the state file."""
        if self.installs_files(step.identity):
            entry = self.context.state_file.entries.get(step.identity)
            remove = partial(
                self.context.certificate_files(step.identity).remove,
                self.context.clock.now(),
                requested_here=entry is not None and entry.was_created_here,
                revoked=revoked,
            )
            await self.change_files_and_queue_hooks(step, remove)
        await self.context.state_file.set_entry(step.identity, None)

    async def fail_if_expired_replaces_valid(self, step: PlannedStep, stored: StoredCertificate) -> None:
        """Raise PlannedStepFailed if the server's version has expired, and the installed version has not."""
        if not self.installs_files(step.identity) or (step.configured and step.configured.device_key):
            return
        now = self.context.clock.now()
        with suppress(ValueError):  # no certificate is installed, or the installation will report the damage
            expires_at = parse_leaf_certificate(stored.cert).not_after
            if expires_at <= now:
                installed = await self.read_installed_files(step)
                if now < parse_leaf_certificate(installed.certificate).not_after:
                    raise PlannedStepFailed(describe_expired_offer("the server's certificate", expires_at))

    async def store_received_certificate(self, step: PlannedStep, stored: StoredCertificate, key: str) -> None:
        """Store a certificate from the server in the backup, on this host, or both, as configured."""
        await self.fail_if_expired_replaces_valid(step, stored)
        await self.lost_names.fail_if_needed_name_is_lost(step.identity, stored)
        self.received_certificates[step.identity] = stored.certificate
        self._report_fingerprint_mismatch(step, stored)
        on_device = step.configured is not None and step.configured.device_key  # `destinations` delivers it
        backed_up = on_device or await self._back_up_certificate(step, stored, key)
        if on_device or not self.installs_files(step.identity):
            await self._record_without_files(step, stored.certificate, backed_up=backed_up)
        else:
            await self._install_if_changed(step, stored, key)
        if step.identity in self.context.state_file.entries:
            await self.context.state_file.update_entry(step.identity, lacks_backup=not backed_up)

    def _report_fingerprint_mismatch(self, step: PlannedStep, stored: StoredCertificate) -> None:
        differs = stored.certificate.fingerprint != hash_pem_text(stored.cert)
        self.context.metrics.server_list.metadata_mismatches[step.identity] = differs
        if differs:
            _log.warning(
                "the certificate from the server does not have the fingerprint that the server lists for it. The "
                "agent uses the certificate that it received. No action is needed unless this "
                "repeats; in that case, renew the certificate on the server",
                certificate=step.identity,
            )

    async def _record_without_files(self, step: PlannedStep, metadata: Certificate, *, backed_up: bool) -> None:
        """Record a certificate that is not installed on this host. The pending key stays until it has a backup."""
        await self._write_state_entry(step, metadata, metadata.fingerprint, ())
        if backed_up and self.context.common.certificate_dir is not None:
            pending_key_path = self.context.certificate_files(step.identity).paths.pending_key
            await trio.to_thread.run_sync(partial(pending_key_path.unlink, missing_ok=True))

    async def _install_if_changed(self, step: PlannedStep, stored: StoredCertificate, key: str) -> None:
        """Install a certificate's files, or only record the version if the files are already there."""
        metadata = stored.certificate
        parts = PemBundle(certificate=stored.cert, chain=stored.ca_issuer, key=key)
        installed = await self.read_installed_files(step)
        if parts == installed or not await self._install_and_record(step, parts, metadata, installed.certificate):
            await self.record_existing_installation(step, metadata, hash_pem_text(parts.certificate))

    async def _back_up_certificate(self, step: PlannedStep, stored: StoredCertificate, key: str) -> bool:
        """Back up a certificate and its key. Return False if the backup is still outstanding.

        The certificate is installed in either case, and backed up by the next run that can.
        """
        if self.context.config.only_installs(step.identity):
            return True
        if self.backup is None or not self.context.common.certificate_backup:
            return False
        try:
            await self.backup.save(stored, key)
        except AcmeManagerError as error:
            _log.error(
                "backup to Vault failed, the next run retries. If this repeats, fix the cause in the err field",
                certificate=step.identity,
                err=str(error),
                alerted_as="undone",
            )
            message = f"{step.identity} could not be backed up: {error}"
            self.nonfatal_errors.append(build_general_step(Topic.BACKUP_FAILED, message, step.identity))
            return False
        return True

    async def _install_and_record(
        self, step: PlannedStep, parts: PemBundle, metadata: Certificate, expected_certificate: str | None = None
    ) -> bool:
        """Install a certificate's files and update the state file. Return whether any files were installed."""
        install = partial(
            self.context.certificate_files(step.identity).install,
            bundle=metadata.bundle,
            previous_certificate=expected_certificate,
            agent_key=AgentKey(rotates=rotates_keys(step.configured, metadata)),
        )
        files = await self.change_files_and_queue_hooks(step, partial(install, parts, self.context.clock.now()))
        if files:
            self.context.metrics.installed.inc()
            await self._write_state_entry(step, metadata, hash_pem_text(parts.certificate), files)
        return bool(files)

    async def change_files_and_queue_hooks(self, step: PlannedStep, change_files: Callable[[], T]) -> T:
        """Change a certificate's files. The pending deployment is recorded first, so that a crash can't lose it."""
        previous_deployment = self.context.state.deployments.get(step.identity)
        await self._record(step, lambda state: state.with_deployments({step.identity: LocalDeploymentState()}))
        try:
            return await trio.to_thread.run_sync(change_files)
        except InstallRefused:  # nothing has changed
            # Without this reset, the post-deployment commands would run needlessly.
            await self.context.state_file.apply_change(  # noqa: ASYNC120
                lambda state: state.with_deployments({step.identity: previous_deployment})
            )
            raise

    async def record_existing_installation(
        self, step: PlannedStep, metadata: Certificate, installed_fingerprint: str
    ) -> None:
        """Record a version that is already in use, although this run did not install it.

        The state file may have been lost, the agent may have died before recording the installation, or the server may
        have renewed a device's certificate.
        """
        entry = self.context.state_file.entries.get(step.identity)
        on_device = bool(step.configured and step.configured.device_key)
        if entry is None or entry.fingerprint != installed_fingerprint:
            with suppress(OSError, ValueError):
                await self.context.state_file.reload_from_disk()
            if self.context.state_file.entries.get(step.identity) != entry:
                return  # another host with this folder has installed the version meanwhile
            # Services may not have loaded these files.
            list_existing_files = self.context.certificate_files(step.identity).list_existing_files
            files = (
                await self.change_files_and_queue_hooks(step, list_existing_files)
                if self.installs_files(step.identity) and not on_device
                else ()
            )
            await self._write_state_entry(step, metadata, installed_fingerprint, files)
        elif entry.lost_names:  # the server has the installed version again
            await self.lost_names.record(step.identity, ())

    async def _write_state_entry(
        self, step: PlannedStep, metadata: Certificate, installed_fingerprint: str, files: tuple[str, ...]
    ) -> None:
        previous_entry = self.context.state_file.entries.get(step.identity)
        common = self.context.common
        settings_digest = "" if previous_entry is None else previous_entry.matched_settings_digest
        if step.configured is not None and not find_differing_fields(common, step.configured, metadata):
            settings_digest = digest_configured_settings(common, step.configured)
        entry = CertificateStateEntry(
            issuer=metadata.issuer,
            domain=metadata.domain,
            name=metadata.name,
            san=metadata.san,
            missing_names=tuple(map(str, metadata.missing_identifiers)),
            uid=metadata.ref.uid,
            from_install_entry=isinstance(step.configured, InstallEntry),
            was_created_here=not self.context.config.only_installs(step.identity)
            and previous_entry is not None
            and previous_entry.was_created_here,
            matched_settings_digest=settings_digest,
            fingerprint_to_revoke="" if previous_entry is None else previous_entry.fingerprint_to_revoke,
            fingerprint=installed_fingerprint,
            issued_at=metadata.issued_at,
            next_issuer=metadata.next_issuer,
            files=files,
            installed_at=self.context.unix_now if files else 0.0,
        )
        await self._record(step, lambda state: state.with_entry(step.identity, entry))

    async def _record(self, step: PlannedStep, change: StateChange) -> None:
        """Change the state file. After a crash, `record_existing_installation` makes up for a first installation."""
        state_file = self.context.state_file
        if self.context.config.only_installs(step.identity) and step.identity not in state_file.entries:
            await state_file.apply_recoverable_change(change)
        else:
            await state_file.apply_change(change)


def rotates_keys(configured: ConfiguredCertificate | None, metadata: Certificate) -> bool:
    """Return True if the certificate gets new keys routinely, so that nothing can depend on an earlier key."""
    if configured is not None and configured.key_renewal in {KeyRenewal.KEEP, KeyRenewal.RENEW}:
        return configured.key_renewal is KeyRenewal.RENEW
    return metadata.has_managed_key and not metadata.reuse_key
