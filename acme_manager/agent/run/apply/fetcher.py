"""Decides whether the server's version of a certificate may replace the installed version."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta

import attrs
import structlog
from msgspec.structs import replace

from acme_manager.agent.context import RunContext
from acme_manager.agent.files.formats import (
    key_matches_certificate,
    key_matches_csr,
)
from acme_manager.agent.run.apply.host_keys import HostKeySteps
from acme_manager.agent.run.apply.installer import CertificateInstaller
from acme_manager.agent.run.apply.keys import PrivateKeyProvider
from acme_manager.agent.run.apply.model import OlderVersionRefused, PlannedStepFailed, require_configured_certificate
from acme_manager.agent.run.apply.orders import CertificateOrderer
from acme_manager.agent.run.apply.restore_advice import (
    describe_older_server_version,
    find_lost_issuer_move,
    find_lost_names,
)
from acme_manager.agent.run.plan.diff import (
    digest_configured_settings,
    is_older_than_installed,
)
from acme_manager.agent.run.plan.model import PlannedStep, StepAction
from acme_manager.agent.server.client import build_request_params, list_other_hosts_using_certificate
from acme_manager.agent.trust.expired_offers import would_renewal_be_expired
from acme_manager.common.errors import AcmeManagerError, OrderInProgress
from acme_manager.domain.certificates.certificate import AGENT_EDITS, Certificate, StoredCertificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.keys import hash_pem_text, parse_leaf_certificate
from acme_manager.domain.certificates.version import is_same_version
from acme_manager.domain.times import format_approximate_duration

_log = structlog.get_logger(__name__)
_MAX_CA_CLOCK_AHEAD_SECONDS = 900.0


@attrs.frozen(kw_only=True)
class CertificateFetcher:
    """Applies the steps that receive an existing version, also after the server or this host was restored."""

    context: RunContext
    installer: CertificateInstaller
    keys: PrivateKeyProvider
    orderer: CertificateOrderer
    host_keys: HostKeySteps

    async def update_certificate_settings(self, step: PlannedStep) -> None:
        """Change settings that need no order, and install the server's version if that version differs."""
        configured = require_configured_certificate(step)
        server_certificate = step.server_certificate
        assert server_certificate is not None
        settings = {name: getattr(configured, name) for name in AGENT_EDITS}
        stored = await self.context.server_client.update_certificate(
            build_request_params(server_certificate, csr=server_certificate.csr, **settings)
        )
        if step.identity in self.context.state_file.entries:
            await self.context.state_file.update_entry(
                step.identity, matched_settings_digest=digest_configured_settings(self.context.common, configured)
            )
        if not self.installer.installs_files(step.identity) or configured.device_key:
            return
        parts = await self.installer.read_installed_files(step)
        entry = self.context.state_file.entries.get(step.identity)
        rolled_back_fingerprint = entry.rolled_back_fingerprint if entry else ""
        if stored.certificate.fingerprint not in {hash_pem_text(parts.certificate), rolled_back_fingerprint}:
            if await self._is_server_version_older(step, stored):
                await self._replace_older_server_version(step, stored)
            else:
                await self.installer.store_received_certificate(
                    step, stored, await self.keys.find_matching_key(step, stored)
                )

    async def fetch_and_install(self, step: PlannedStep) -> None:
        """Install the server's version. If that version is older or its key is missing, order a new version."""
        assert step.server_certificate is not None
        stored = await self.context.server_client.fetch_certificate(step.server_certificate)
        if step.server_certificate.key_token and self.context.config.only_installs(step.identity):
            await self._install_with_host_key(step, stored)
            return
        if await self._is_server_version_older(step, stored):
            await self._replace_older_server_version(step, stored)
            return
        key = await self.keys.find_matching_key(step, stored)
        if key:
            if step.action is StepAction.FETCH and self.installer.installs_files(step.identity):
                await self._postpone_if_not_yet_valid(step, stored)
            await self.installer.store_received_certificate(step, stored, key)
            return
        if self.context.config.only_installs(step.identity) or step.configured is None:
            raise PlannedStepFailed(
                "the certificate's private key is neither on this host nor in the backup. Copy the key file from the "
                "host that requested the certificate to the same place in this host's certificate_dir. If this host "
                "doesn't need the certificate, give the agent a token that excludes it, so that the agent skips it"
            )
        if step.action is StepAction.RESTORE:
            _log.info(
                "private key not found in the backup, requesting a new certificate with a new key",
                certificate=step.identity,
            )
            await self.orderer.reissue_certificate(replace(step, new_key=True))
            return
        await self._reissue_for_local_key(step, step.server_certificate)

    async def send_csr_and_install(self, step: PlannedStep) -> None:
        """Send the CSR that an order waits for. Until that order yields a version, follow the current version."""
        try:
            is_installed = await self.host_keys.send_awaited_csr(step)
        except (AcmeManagerError, OSError):
            with suppress(AcmeManagerError, OSError):  # the first error is the one to report
                await self._install_missed_renewal(step)  # noqa: ASYNC120
            raise
        if not is_installed:
            await self._install_missed_renewal(step)

    async def _install_missed_renewal(self, step: PlannedStep) -> None:
        listed = step.server_certificate
        assert listed is not None
        entry = self.context.state_file.entries.get(step.identity)
        known_fingerprints = (entry.fingerprint, entry.rolled_back_fingerprint) if entry else ()
        is_known = any(is_same_version(fingerprint, listed) for fingerprint in known_fingerprints)
        if listed.key_token and not is_known and await self.host_keys.sender.find_key(step.identity, listed):
            await self.fetch_and_install(replace(step, action=StepAction.FETCH))

    async def _install_with_host_key(self, step: PlannedStep, stored: StoredCertificate) -> None:
        """Install a version whose key a host holds. If this host can't use that version, get a successor."""
        certificate = stored.certificate
        if await self._is_server_version_older(step, stored):
            entry = self.context.state_file.entries.get(step.identity)
            installed = await self.installer.read_installed_files(step)
            if find_lost_names(stored, installed.certificate) or find_lost_issuer_move(certificate, entry):
                await self._replace_older_server_version(step, stored)  # only a person can repeat the lost edit
            if would_renewal_be_expired(stored, server_now=self.context.server_time, now=self.context.clock.now()):
                await self.installer.fail_if_expired_replaces_valid(step, stored)
            await self.host_keys.recover(step, certificate, is_server_behind=True)
            return
        if not await self.host_keys.sender.find_key(step.identity, certificate):
            # The successor would have the same names.
            await self.installer.lost_names.fail_if_needed_name_is_lost(step.identity, stored)
            await self.host_keys.recover(step, certificate)
            return
        if step.action is StepAction.FETCH:
            await self._postpone_if_not_yet_valid(step, stored)
        await self.host_keys.install(step, stored)

    async def _reissue_for_local_key(self, step: PlannedStep, server_certificate: Certificate) -> None:
        """Order a certificate for this host's key, for example after the host was restored from a backup.

        Fails if another host lists the same certificate. Hosts with the same host name can't be told apart. So that
        they don't keep replacing each other's certificate, each first uses its own for half of its lifetime.
        """
        mismatch = "the server's certificate does not match the key on this host"
        other_hosts = await list_other_hosts_using_certificate(self.context.server_client, server_certificate)
        if other_hosts:
            key_holders = [
                host for host, installed in other_hosts.items() if is_same_version(installed, server_certificate)
            ]
            hosts = " or ".join(sorted(key_holders or other_hosts))
            raise PlannedStepFailed(
                f"{mismatch}, because {hosts} requests the same certificate with another key. Do one of these: copy "
                "the key file from that host; give the certificate a different 'name' on this host; or set "
                "certificate_backup on both hosts (needs storage.vault in each agent's configuration)"
            )
        installed = parse_leaf_certificate((await self.installer.read_installed_files(step)).certificate)
        half_lifetime_at = installed.not_before + (installed.not_after - installed.not_before) / 2
        if self.context.clock.now() < half_lifetime_at and not self.context.forced:
            schedule_hint = (
                f"on {half_lifetime_at:%Y-%m-%d}, automatically. To order now, run: "
                "systemctl reload acme-manager-client"
            )
            raise PlannedStepFailed(
                f"{mismatch}, possibly because this host was restored from a backup. A new certificate for this host's "
                f"private key will be ordered {schedule_hint}"
            )
        await self.orderer.reissue_certificate(
            replace(
                step, revocation_skip_reason="another host with the same host name may still use the old certificate"
            )
        )

    async def _is_server_version_older(self, step: PlannedStep, stored: StoredCertificate) -> bool:
        """Return whether this host has a newer version of the certificate than the server, and the matching key."""
        if not self.installer.installs_files(step.identity):
            return False
        parts = await self.installer.read_installed_files(step)
        entry = self.context.state_file.entries.get(step.identity)
        has_matching_key = bool(parts.key and parts.certificate) and key_matches_certificate(
            parts.key, parts.certificate
        )
        return has_matching_key and is_older_than_installed(stored, parts.certificate, entry, self.context.clock.now())

    async def _replace_older_server_version(self, step: PlannedStep, stored: StoredCertificate) -> None:
        """Have the server reissue its older version for this host's key. The installed version stays until then.

        Raises PlannedStepFailed if this host's configuration is not enough to repeat what the server has lost, or
        if a wrong clock makes an order useless.
        """
        if would_renewal_be_expired(stored, server_now=self.context.server_time, now=self.context.clock.now()):
            await self.installer.fail_if_expired_replaces_valid(step, stored)
        entry = self.context.state_file.entries.get(step.identity)
        needs_person = stored.certificate.renewer is Renewer.PERSON or find_lost_issuer_move(stored.certificate, entry)
        if needs_person or self.context.config.only_installs(step.identity) or step.configured is None:
            installed = await self.installer.read_installed_files(step)
            if entry and self.context.config.only_installs(step.identity):  # or the configuration decides the names
                await self.installer.lost_names.record(step.identity, find_lost_names(stored, installed.certificate))
            raise OlderVersionRefused(describe_older_server_version(stored, installed.certificate, entry))
        _log.info(
            "the server's copy of the certificate is older than the one on this host; requesting a new certificate",
            certificate=step.identity,
        )
        key = await self.keys.obtain_order_key(replace(step, new_key=False))
        if not stored.certificate.csr or key_matches_csr(key, stored.certificate.csr):
            renewed = await self.context.server_client.renew_certificate(stored.certificate)
        else:
            renewed = await self.context.server_client.update_certificate(
                await self.orderer.build_order_params(step.configured, key)
            )
        await self.installer.store_received_certificate(step, renewed, await self.keys.find_matching_key(step, renewed))

    async def _postpone_if_not_yet_valid(self, step: PlannedStep, stored: StoredCertificate) -> None:
        """Raise OrderInProgress if the certificate only becomes valid in a few minutes, and the installed one lasts.

        A short wait means that the CA's clock is ahead. A longer wait would mean that this host's clock is behind.
        """
        now = self.context.clock.now()
        valid_from = parse_leaf_certificate(stored.cert).not_before
        if now < valid_from <= now + timedelta(seconds=_MAX_CA_CLOCK_AHEAD_SECONDS):
            installed = (await self.installer.read_installed_files(step)).certificate
            if installed and parse_leaf_certificate(installed).not_after > valid_from:
                raise OrderInProgress(
                    "the new certificate only becomes valid in "
                    f"{format_approximate_duration((valid_from - now).total_seconds())}, so the current certificate "
                    "stays installed for now"
                )
