"""Orders new certificates and new versions from the server."""

from __future__ import annotations

from typing import Any

import attrs
import httpx
import structlog
from msgspec.structs import replace

from acme_manager.agent.config.model import ConfiguredCertificate, KeyRenewal
from acme_manager.agent.context import RunContext
from acme_manager.agent.destinations.program import DestinationProgram, request_csr_from_device
from acme_manager.agent.files.formats import (
    build_base64_csr,
    key_matches_certificate,
)
from acme_manager.agent.run.apply.hooks import try_defer_revocation
from acme_manager.agent.run.apply.installer import CertificateInstaller
from acme_manager.agent.run.apply.keys import PrivateKeyProvider
from acme_manager.agent.run.apply.model import OrderRetryState, PlannedStepFailed, require_configured_certificate
from acme_manager.agent.run.plan.model import PlannedStep
from acme_manager.agent.server.client import build_request_from_config
from acme_manager.agent.server.errors import ServerRejectedRequest
from acme_manager.agent.state.model import CertificateStateEntry
from acme_manager.common.errors import OrderInProgress
from acme_manager.common.plugin_runner import PluginRunner
from acme_manager.domain.certificates.certificate import StoredCertificate
from acme_manager.domain.certificates.keys import hash_pem_text

_log = structlog.get_logger(__name__)


@attrs.frozen(kw_only=True)
class CertificateOrderer:
    """Applies the steps that place an order."""

    context: RunContext
    installer: CertificateInstaller
    keys: PrivateKeyProvider
    failed_orders: dict[str, OrderRetryState]  # by identity; a device's CSR is added for a retry

    async def create_certificate(self, step: PlannedStep) -> None:
        """Order a certificate that the server does not have, and store the result."""
        configured = require_configured_certificate(step)
        key = await self.keys.obtain_order_key(step)
        params = await self.build_order_params(configured, key)
        may_change_key = not (step.new_key or self.context.common.certificate_keyfile_no_generate)
        try:
            stored = await self.context.server_client.create_certificate(params, refuse_revoked_key=may_change_key)
        except ServerRejectedRequest as refusal:
            if refusal.status != httpx.codes.CONFLICT:
                raise
            stored, key = await self._fetch_concurrently_created_certificate(step, refusal)
        await self.context.state_file.mark_as_created_here(step.identity, stored.certificate)
        self.context.metrics.count_certificate_operation(configured.issuer, "created")
        await self.installer.store_received_certificate(step, stored, key)

    async def _fetch_concurrently_created_certificate(
        self, step: PlannedStep, refusal: ServerRejectedRequest
    ) -> tuple[StoredCertificate, str]:
        """Return the certificate that another agent with this folder has requested since planning, and its key."""
        configured = require_configured_certificate(step)
        reference = CertificateStateEntry(issuer=configured.issuer, domain=configured.domain, name=configured.name)
        try:
            stored = await self.context.server_client.fetch_certificate(reference)
        except ServerRejectedRequest:
            raise refusal from None
        key = await self.keys.find_matching_key(step, stored)
        if not key:
            raise refusal
        return stored, key

    async def reissue_certificate(self, step: PlannedStep) -> None:
        """Order a new version with the configured settings, and store the result."""
        configured = require_configured_certificate(step)
        key = await self.keys.obtain_order_key(step)
        revoke = self.context.common.revoke_on_update and not step.revocation_skip_reason
        if revoke and self.installer.installs_files(step.identity) and step.server_certificate:
            installed = (await self.installer.read_installed_files(step)).certificate
            if installed:
                await self.installer.record_existing_installation(
                    step, step.server_certificate, hash_pem_text(installed)
                )
        revoke = revoke and not await try_defer_revocation(step.identity, self.context)
        params = await self.build_order_params(configured, key)
        if revoke:
            params = params | {"revoke": True}
        if configured.allow_in_use:
            params = params | {"allow_in_use": True}
        try:
            stored = await self.context.server_client.update_certificate(params)
        except OrderInProgress:
            await self._fail_if_imported_key_is_lost(step)  # noqa: ASYNC120 a cancelled run reports no result
            raise
        if step.new_key and configured.key_renewal is KeyRenewal.KEEP:
            _log.warning(
                "the certificate has a new key, despite 'key_renewal: keep': update its TLSA records and key pins",
                certificate=step.identity,
                reason=step.reason,
            )
        if step.revocation_skip_reason:
            _log.warning(
                "old certificate replaced, but not revoked, because it may still be in use; it stays valid until it "
                "expires. No action is needed unless its key is compromised; in that case, revoke it in the web UI",
                certificate=step.identity,
                reason=step.revocation_skip_reason,
            )
        await self.installer.store_received_certificate(step, stored, key)

    async def _fail_if_imported_key_is_lost(self, step: PlannedStep) -> None:
        """Raise PlannedStepFailed if the host has no usable files until a person answers the step's pending CSR."""
        certificate = step.server_certificate
        needs_key_file = (
            self.installer.installs_files(step.identity) and not require_configured_certificate(step).device_key
        )
        if not (certificate and certificate.imported and needs_key_file):
            return
        installed = await self.installer.read_installed_files(step)
        if not key_matches_certificate(installed.key, installed.certificate):
            raise PlannedStepFailed(
                "the imported certificate's private key is missing, so services can't load the certificate. Restore "
                f"the key file, or send the CSR from 'acme-manager certificate csr {certificate.key}' to the CA, and "
                "import the new certificate"
            )

    async def build_order_params(self, configured: ConfiguredCertificate, key: str) -> dict[str, Any]:
        """Return the body of an order, with a CSR from the key or from the device."""
        if configured.device_key:
            retry_state = self.failed_orders.get(configured.identity, OrderRetryState())
            (destination_name,) = configured.destinations
            runner = PluginRunner(self.context.metrics.programs, self.context.clock)
            program = DestinationProgram(self.context.config.destinations[destination_name], runner)
            csr = retry_state.csr or await request_csr_from_device(program, configured)
            self.failed_orders[configured.identity] = replace(retry_state, csr=csr)
        else:
            csr = build_base64_csr(key, configured.domain, configured.san)
        return build_request_from_config(configured, self.context.common, csr)
