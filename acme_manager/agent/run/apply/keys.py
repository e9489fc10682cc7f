"""Chooses the private key for an order, and finds the key of a received certificate."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property, partial

import attrs
import trio

from acme_manager.agent.config.model import DEFAULT_KEY_TYPE
from acme_manager.agent.context import RunContext
from acme_manager.agent.files.backup import VaultKeyBackup
from acme_manager.agent.files.formats import (
    generate_private_key_pem,
    key_matches_certificate,
)
from acme_manager.agent.files.layout import find_file_name_collisions
from acme_manager.agent.files.retained_keys import read_reusable_key
from acme_manager.agent.run.apply.installer import CertificateInstaller
from acme_manager.agent.run.apply.model import PlannedStepFailed, require_configured_certificate
from acme_manager.agent.run.plan.model import PlannedStep
from acme_manager.domain.certificates.certificate import StoredCertificate


@attrs.frozen(kw_only=True)
class PrivateKeyProvider:
    """Reads private keys from this host and the backup, and generates new keys."""

    context: RunContext
    installer: CertificateInstaller
    backup: VaultKeyBackup | None

    async def obtain_order_key(self, step: PlannedStep) -> str:
        """Return the private key for an order: the existing key if it may be reused, otherwise a new key.

        Returns an empty string if a device generates the key. This method runs before every order, so it also refuses
        certificates that could not be installed afterwards.
        """
        configured = require_configured_certificate(step)
        common = self.context.common
        if configured.device_key:
            return ""
        if self.installer.installs_files(step.identity):
            await trio.to_thread.run_sync(
                partial(
                    self.context.certificate_files(step.identity).check_installable,
                    self._install_blockers.get(step.identity, ""),
                )
            )
        if not step.new_key or common.certificate_keyfile_no_generate:
            key = ""
            if common.certificate_dir is not None:
                key = (await self.installer.read_installed_files(step)).key
                if not key and step.server_certificate is None:
                    paths = self.context.certificate_files(step.identity).paths
                    key = await trio.to_thread.run_sync(read_reusable_key, paths)
            if not key and self.backup is not None and step.server_certificate is not None:
                key = await self.backup.load(step.server_certificate) or ""
            if key:
                return key
            if common.certificate_keyfile_no_generate:
                raise PlannedStepFailed(
                    "there is no key file, and certificate_keyfile_no_generate is set: put the private key into "
                    "certificate_dir, named like the certificate file but with the key extension "
                    "(certificate_keyfile_ext), or remove certificate_keyfile_no_generate"
                )
        key_type = configured.key_type or DEFAULT_KEY_TYPE
        previous_csr = step.server_certificate.csr if step.new_key and step.server_certificate is not None else ""
        generate_and_store = partial(
            self.context.certificate_files(step.identity).get_or_create_pending_key,
            previous_csr=step.refused_csr or previous_csr,
        )
        generate = generate_private_key_pem if common.certificate_dir is None else generate_and_store
        return await trio.to_thread.run_sync(generate, key_type)

    async def find_matching_key(self, step: PlannedStep, stored: StoredCertificate) -> str:
        """Return a certificate's private key from this host, the server or the backup; empty if none has it."""
        keys = [
            *await trio.to_thread.run_sync(self.context.certificate_files(step.identity).read_all_private_keys),
            stored.private_key,
        ]
        matching_key = next((key for key in keys if key and key_matches_certificate(key, stored.cert)), "")
        if not matching_key and self.backup is not None:
            backup_key = await self.backup.load(stored.certificate)
            matching_key = backup_key if backup_key and key_matches_certificate(backup_key, stored.cert) else ""
        return matching_key

    @cached_property
    def _install_blockers(self) -> Mapping[str, str]:
        """The reasons why certificates can't be installed, by identity."""
        return find_file_name_collisions(self.context.common, self.context.config.certificates_by_identity)
