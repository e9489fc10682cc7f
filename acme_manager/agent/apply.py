"""Applies the steps of a plan independently: a failed step is reported and does not affect the others."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from datetime import timedelta
from functools import cached_property, partial
from typing import Any, TypeVar

import attrs
import httpx
import msgspec
import structlog
import trio
from msgspec.structs import replace

from acme_manager.agent.config.model import ConfiguredCertificate, KeyRenewal
from acme_manager.agent.context import RunContext
from acme_manager.agent.destinations.program import DestinationProgram, request_csr_from_device
from acme_manager.agent.diff import (
    DEFAULT_KEY_TYPE,
    digest_configured_settings,
    find_differing_fields,
    is_older_than_installed,
)
from acme_manager.agent.files.backup import VaultKeyBackup
from acme_manager.agent.files.formats import (
    build_base64_csr,
    generate_private_key_pem,
    key_matches_certificate,
    key_matches_csr,
)
from acme_manager.agent.files.install import InstallRefused
from acme_manager.agent.files.key_copies import sync_permissions_of_stored_versions
from acme_manager.agent.files.key_origins import AgentKey
from acme_manager.agent.files.layout import find_file_name_collisions
from acme_manager.agent.files.link_repair import repair_links
from acme_manager.agent.files.retained_keys import read_reusable_key
from acme_manager.agent.hooks import try_defer_revocation
from acme_manager.agent.planning.model import PlanInput, PlannedStep, StepAction
from acme_manager.agent.restore_advice import (
    describe_older_server_version,
    describe_renewal_without_lost_names,
    find_lost_issuer_move,
    find_missing_names,
)
from acme_manager.agent.server.client import build_request_from_config, build_request_params
from acme_manager.agent.server.errors import KeyRefused, OrderFailed, ServerRejectedRequest
from acme_manager.agent.server.report import list_other_hosts_using_certificate
from acme_manager.agent.state.model import DEPLOYMENT_BACKOFF, CertificateStateEntry, LocalDeploymentState
from acme_manager.domain.certificates.certificate import AGENT_EDITS, Certificate, StoredCertificate
from acme_manager.domain.certificates.chain import PemBundle
from acme_manager.domain.certificates.keys import hash_pem_text, parse_leaf_certificate
from acme_manager.domain.clock_skew import should_wait_until
from acme_manager.domain.times import format_approximate_duration
from acme_manager.errors import AcmeManagerError, OrderInProgress
from acme_manager.plugin_runner import PluginRunner

T = TypeVar("T")
_log = structlog.get_logger(__name__)
_MAX_CA_CLOCK_AHEAD_SECONDS = 900.0
ORDERING_ACTIONS = frozenset({StepAction.CREATE, StepAction.REISSUE})
_ORDER_BACKOFF = replace(DEPLOYMENT_BACKOFF, max_delay=3600.0)  # after failed orders, since CAs rate-limit failures


class PlannedStepFailed(AcmeManagerError):
    """A planned step can't be applied; the message says how to fix the cause."""


class PlannedStepResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of applying a planned step. `problem` is empty unless the step failed."""

    step: PlannedStep
    problem: str = ""
    order_pending: bool = False  # the CA is still issuing the certificate, which a later run fetches


class OrderRetryState(msgspec.Struct, frozen=True):
    """The last error of a failed order, the number of consecutive failures, and the retry time in Unix seconds."""

    problem: str = ""
    attempts: int = 0
    retry_at: float = 0.0
    csr: str = ""  # a device's CSR, reused on retry: with a new key, the device could not use the pending certificate


@attrs.frozen(kw_only=True)
class PlanExecutor:
    """Applies planned steps. With `pull_only`, files are installed regardless of `certificate_deploy`."""

    context: RunContext
    backup: VaultKeyBackup | None = None
    pull_only: bool = False
    refusal_reasons: Mapping[str, str] = attrs.field(factory=dict)  # by identity; these certificates are not ordered
    nonfatal_errors: list[str] = attrs.field(factory=list)  # errors that did not make a step fail
    # Received from the server in this run, by identity.
    received_certificates: dict[str, Certificate] = attrs.field(factory=dict)
    failed_orders: dict[str, OrderRetryState] = attrs.field(factory=dict)  # by identity, including earlier runs
    _unrepaired_links: dict[str, str] = attrs.field(factory=dict, init=False)  # the error, by identity

    def is_in_order_backoff(self, step: PlannedStep) -> bool:
        """Return whether the step would repeat a failed order before that order's retry time."""
        retry_state = self.failed_orders.get(step.identity, OrderRetryState())
        return (
            step.action in ORDERING_ACTIONS
            and not self.context.forced
            and should_wait_until(retry_state.retry_at, self.context.unix_now, _ORDER_BACKOFF.max_delay)
        )

    async def repair_damaged_links(self, plan_input: PlanInput) -> None:
        """Rebuild the damaged links of this host's certificates. This precedes all steps, and needs no server."""
        for subject in map(plan_input.for_certificate, plan_input.disk):
            is_wanted = subject.configured or (self.pull_only and subject.server_certificate)
            if not (subject.disk.link_damage and is_wanted and self._installs_files):
                continue
            paths = self.context.certificate_files(subject.identity).paths
            try:
                damage = await self._change_files_and_queue_hooks(
                    subject.make_step(StepAction.REPAIR, subject.disk.link_damage),
                    partial(repair_links, paths, subject.expected_fingerprints),
                )
            except (InstallRefused, OSError) as error:
                self._unrepaired_links[subject.identity] = f"the certificate's links can't be rebuilt: {error}"
                continue
            if damage:
                _log.warning(
                    "rebuilt the certificate's files from a stored version, with the same key. If this repeats, "
                    "check that your backup and copy tools preserve symbolic links",
                    certificate=subject.identity,
                    reason=str(damage),
                )

    async def apply_step(self, step: PlannedStep) -> PlannedStepResult:
        """Apply one step. A failure is logged and returned in the result, not raised."""
        if self.is_in_order_backoff(step):
            retry_state = self.failed_orders[step.identity]
            retry_hint = (
                f"the order is retried in {format_approximate_duration(retry_state.retry_at - self.context.unix_now)}. "
                "To retry now, run:"
            )
            return PlannedStepResult(
                step=step, problem=f"{retry_state.problem}; {retry_hint} systemctl reload acme-manager-client"
            )
        if step.identity in self._unrepaired_links:  # the step would not find the key that it was planned with
            return PlannedStepResult(
                step=step, problem=f"{step.action} {step.identity}: {self._unrepaired_links[step.identity]}"
            )
        log_fields = {"step": str(step.action), "certificate": step.identity}
        try:
            await self._apply_retrying_with_new_key(step)
        except OrderInProgress as error:
            _log.info(
                "certificate is still being issued; a later agent run fetches it. No action is needed, unless the "
                "reason field asks for it",
                **log_fields,
                reason=str(error),
            )
            self.context.metrics.steps.labels(step.action, "under way").inc()
            return PlannedStepResult(step=step, order_pending=True)
        except Exception as error:  # noqa: BLE001 an unexpected error must not stop the other steps
            traceback_fields = {} if isinstance(error, AcmeManagerError | OSError | ValueError) else {"exc_info": error}
            _log.error(
                "certificate operation failed; a later run retries. If this repeats, fix the cause in the err field",
                **log_fields,
                err=str(error),
                **traceback_fields,
                alerted_as="undone",
            )
            self.context.metrics.steps.labels(step.action, "failed").inc()
            problem = f"{step.action} {step.identity}: {error}"
            if step.revocation_skip_reason:
                problem += f"; {step.revocation_skip_reason}"
            if isinstance(error, OrderFailed):
                attempts = self.failed_orders.get(step.identity, OrderRetryState()).attempts
                self.failed_orders[step.identity] = OrderRetryState(
                    problem, attempts + 1, self.context.unix_now + _ORDER_BACKOFF.get_delay(attempts)
                )
            elif isinstance(error, ServerRejectedRequest):
                self.failed_orders.pop(step.identity, None)
            return PlannedStepResult(step=step, problem=problem)
        self.failed_orders.pop(step.identity, None)
        if step.action is not StepAction.KEEP:
            _log.info("certificate operation completed", **log_fields, reason=step.reason)
            self.context.metrics.steps.labels(step.action, "success").inc()
        return PlannedStepResult(step=step)

    async def _apply_retrying_with_new_key(self, step: PlannedStep) -> None:
        """Apply a step. If its key is refused, for example after a revocation, order once more with a new key."""
        try:
            await self._handlers_by_action[step.action](step)
        except KeyRefused as refusal:
            if self.context.config.common.certificate_keyfile_no_generate:
                advice = (
                    "the agent can't generate a new key, because certificate_keyfile_no_generate is set: replace the "
                    "key file, then reload the agent"
                )
                refusal.args = (f"{refusal}; {advice}",)
                raise
            _log.info(
                "the CA or the ACME Manager server rejected the certificate's key (see the reason field), so the "
                "agent orders again with a new key",
                certificate=step.identity,
                reason=str(refusal),
            )
            refused_csr = refusal.csr
        else:
            return
        if step.identity in self.failed_orders:  # a device has to generate a new key, too
            self.failed_orders[step.identity] = replace(self.failed_orders[step.identity], csr="")
        place_order = self._create_certificate if step.server_certificate is None else self._reissue_certificate
        await place_order(replace(step, new_key=True, refused_csr=refused_csr))

    @property
    def _handlers_by_action(self) -> Mapping[StepAction, Callable[[PlannedStep], Awaitable[None]]]:
        return {
            StepAction.KEEP: self._keep_certificate,
            StepAction.CREATE: self._create_certificate,
            StepAction.REISSUE: self._reissue_certificate,
            StepAction.CHANGE: self._update_certificate_settings,
            StepAction.FETCH: self._fetch_and_install,
            StepAction.RESTORE: self._fetch_and_install,
            StepAction.REPAIR: self._repair_installed_files,
            StepAction.SCHEDULE: self._schedule_deletion,
            StepAction.DELETE: self._delete_on_server_and_host,
            StepAction.REMOVE: self._remove_local_files,
        }

    async def _keep_certificate(self, step: PlannedStep) -> None:
        # Permissions may have been changed manually.
        if self._installs_files and step.identity in self.context.state_file.entries:
            await trio.to_thread.run_sync(
                sync_permissions_of_stored_versions, self.context.certificate_files(step.identity).paths
            )
        if step.blocked:
            raise PlannedStepFailed(step.reason)
        if step.server_certificate is not None and (step.configured is not None or self.pull_only):
            await self._record_existing_installation(step, step.server_certificate, step.server_certificate.fingerprint)

    async def _create_certificate(self, step: PlannedStep) -> None:
        configured = _require_configured_certificate(step)
        key = await self._obtain_order_key(step)
        params = await self._build_order_params(configured, key)
        may_change_key = not (step.new_key or self.context.config.common.certificate_keyfile_no_generate)
        try:
            stored = await self.context.server_client.create_certificate(params, refuse_revoked_key=may_change_key)
        except ServerRejectedRequest as refusal:
            if refusal.status != httpx.codes.CONFLICT:
                raise
            stored, key = await self._fetch_concurrently_created_certificate(step, refusal)
        await self.context.state_file.mark_as_created_here(step.identity, stored.certificate)
        self.context.metrics.count_certificate_operation(configured.issuer, "created")
        await self._store_received_certificate(step, stored, key)

    async def _fetch_concurrently_created_certificate(
        self, step: PlannedStep, refusal: ServerRejectedRequest
    ) -> tuple[StoredCertificate, str]:
        """Return the certificate that another agent with this folder has requested since planning, and its key."""
        configured = _require_configured_certificate(step)
        reference = CertificateStateEntry(issuer=configured.issuer, domain=configured.domain, name=configured.name)
        try:
            stored = await self.context.server_client.fetch_certificate(reference)
        except ServerRejectedRequest:
            raise refusal from None
        key = await self._find_matching_key(step, stored)
        if not key:
            raise refusal
        return stored, key

    async def _reissue_certificate(self, step: PlannedStep) -> None:
        configured = _require_configured_certificate(step)
        key = await self._obtain_order_key(step)
        revoke = self.context.config.common.revoke_on_update and not step.revocation_skip_reason
        if revoke and self._installs_files and step.server_certificate:
            installed = (await self._read_installed_files(step)).certificate
            if installed:
                await self._record_existing_installation(step, step.server_certificate, hash_pem_text(installed))
        revoke = revoke and not await try_defer_revocation(step.identity, self.context)
        params = await self._build_order_params(configured, key)
        if revoke:
            params = params | {"revoke": True}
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
        await self._store_received_certificate(step, stored, key)

    async def _fail_if_imported_key_is_lost(self, step: PlannedStep) -> None:
        """Raise PlannedStepFailed if the host has no usable files until a person answers the step's pending CSR."""
        certificate = step.server_certificate
        needs_key_file = self._installs_files and not _require_configured_certificate(step).device_key
        if not (certificate and certificate.imported and needs_key_file):
            return
        installed = await self._read_installed_files(step)
        if not key_matches_certificate(installed.key, installed.certificate):
            raise PlannedStepFailed(
                "the imported certificate's private key is missing, so services can't load the certificate. Restore "
                f"the key file, or send the CSR from 'acme-manager certificate csr {certificate.key}' to the CA, and "
                "import the new certificate"
            )

    async def _update_certificate_settings(self, step: PlannedStep) -> None:
        configured = _require_configured_certificate(step)
        server_certificate = step.server_certificate
        assert server_certificate is not None
        settings = {name: getattr(configured, name) for name in AGENT_EDITS}
        stored = await self.context.server_client.update_certificate(
            build_request_params(server_certificate, csr=server_certificate.csr, **settings)
        )
        if step.identity in self.context.state_file.entries:
            await self.context.state_file.update_entry(
                step.identity, asked=digest_configured_settings(self.context.config.common, configured)
            )
        if not self._installs_files or configured.device_key:
            return
        parts = await self._read_installed_files(step)
        entry = self.context.state_file.entries.get(step.identity)
        rolled_back_fingerprint = entry.given_up if entry else ""
        if stored.certificate.fingerprint not in {hash_pem_text(parts.certificate), rolled_back_fingerprint}:
            if await self._is_server_version_older(step, stored):
                await self._replace_older_server_version(step, stored)
            else:
                await self._store_received_certificate(step, stored, await self._find_matching_key(step, stored))

    async def _fetch_and_install(self, step: PlannedStep) -> None:
        assert step.server_certificate is not None
        stored = await self.context.server_client.fetch_certificate(step.server_certificate)
        if await self._is_server_version_older(step, stored):
            await self._replace_older_server_version(step, stored)
            return
        key = await self._find_matching_key(step, stored)
        if key:
            if step.action is StepAction.FETCH and self._installs_files:
                await self._fail_if_lost_names_are_missing(step, stored)
                await self._postpone_if_not_yet_valid(step, stored)
            await self._store_received_certificate(step, stored, key)
            return
        if self.pull_only or step.configured is None:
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
            await self._reissue_certificate(replace(step, new_key=True))
            return
        await self._reissue_for_local_key(step, step.server_certificate)

    async def _reissue_for_local_key(self, step: PlannedStep, server_certificate: Certificate) -> None:
        """Order a certificate for this host's key, for example after the host was restored from a backup.

        Fails if another host lists the same certificate. Hosts with the same host name can't be told apart. So that
        they don't keep replacing each other's certificate, each first uses its own for half of its lifetime.
        """
        mismatch = "the server's certificate does not match the key on this host"
        other_hosts = await list_other_hosts_using_certificate(self.context.server_client, server_certificate)
        if other_hosts:
            key_holders = [
                host for host, installed in other_hosts.items() if installed == server_certificate.fingerprint
            ]
            hosts = " or ".join(sorted(key_holders or other_hosts))
            raise PlannedStepFailed(
                f"{mismatch}, because {hosts} requests the same certificate with another key. Do one of these: copy "
                "the key file from that host; give the certificate a different 'name' on this host; or set "
                "certificate_backup on both hosts (needs storage.vault in each agent's configuration)"
            )
        installed = parse_leaf_certificate((await self._read_installed_files(step)).certificate)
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
        await self._reissue_certificate(
            replace(
                step, revocation_skip_reason="another host with the same host name may still use the old certificate"
            )
        )

    async def _is_server_version_older(self, step: PlannedStep, stored: StoredCertificate) -> bool:
        """Return whether this host has a newer version of the certificate than the server, and the matching key."""
        if not self._installs_files:
            return False
        parts = await self._read_installed_files(step)
        entry = self.context.state_file.entries.get(step.identity)
        has_matching_key = bool(parts.key and parts.certificate) and key_matches_certificate(
            parts.key, parts.certificate
        )
        return has_matching_key and is_older_than_installed(stored, parts.certificate, entry, self.context.clock.now())

    async def _replace_older_server_version(self, step: PlannedStep, stored: StoredCertificate) -> None:
        """Have the server reissue its older version for this host's key. The installed version stays until then.

        Raises PlannedStepFailed if this host's configuration is not enough to repeat what the server has lost.
        """
        entry = self.context.state_file.entries.get(step.identity)
        needs_person = stored.certificate.imported or find_lost_issuer_move(stored.certificate, entry)
        if needs_person or self.pull_only or step.configured is None:
            installed = await self._read_installed_files(step)
            if entry and self.pull_only:  # otherwise, the configuration decides the names
                lost_names = find_missing_names(stored, installed.certificate)
                await self.context.state_file.update_entry(step.identity, lost_names=lost_names)
            raise PlannedStepFailed(describe_older_server_version(stored, installed.certificate, entry))
        _log.info(
            "the server's copy of the certificate is older than the one on this host; requesting a new certificate",
            certificate=step.identity,
        )
        key = await self._obtain_order_key(replace(step, new_key=False))
        if not stored.certificate.csr or key_matches_csr(key, stored.certificate.csr):
            renewed = await self.context.server_client.renew_certificate(stored.certificate)
        else:
            renewed = await self.context.server_client.update_certificate(
                await self._build_order_params(step.configured, key)
            )
        await self._store_received_certificate(step, renewed, await self._find_matching_key(step, renewed))

    async def _fail_if_lost_names_are_missing(self, step: PlannedStep, stored: StoredCertificate) -> None:
        """Raise PlannedStepFailed if a restored server has renewed the certificate without the names that it lost."""
        entry = self.context.state_file.entries.get(step.identity)
        if not (entry and entry.lost_names) or self.context.forced:
            return
        installed = await self._read_installed_files(step)
        if hash_pem_text(installed.certificate) != entry.fingerprint:  # the version to keep is gone
            return
        problem = describe_renewal_without_lost_names(stored, installed.certificate, entry, self.context.clock.now())
        if problem:
            raise PlannedStepFailed(problem)

    async def _postpone_if_not_yet_valid(self, step: PlannedStep, stored: StoredCertificate) -> None:
        """Raise OrderUnderWay if the certificate only becomes valid in a few minutes, and the installed one lasts.

        A short wait means that the CA's clock is ahead. A longer wait would mean that this host's clock is behind.
        """
        now = self.context.clock.now()
        valid_from = parse_leaf_certificate(stored.cert).not_before
        if now < valid_from <= now + timedelta(seconds=_MAX_CA_CLOCK_AHEAD_SECONDS):
            installed = (await self._read_installed_files(step)).certificate
            if installed and parse_leaf_certificate(installed).not_after > valid_from:
                raise OrderInProgress(
                    "the new certificate only becomes valid in "
                    f"{format_approximate_duration((valid_from - now).total_seconds())}, so the current certificate "
                    "stays installed for now"
                )

    async def _repair_installed_files(self, step: PlannedStep) -> None:
        parts = await self._read_installed_files(step)
        if step.server_certificate is not None:
            await self._install_and_record(step, parts, step.server_certificate)
            return
        # The certificate was imported, and is not on the server yet.
        previous_entry = self.context.state_file.entries[step.identity]
        configured = _require_configured_certificate(step)
        metadata = Certificate(
            issuer=configured.issuer, domain=configured.domain, name=configured.name, bundle=configured.bundle
        )
        await self._install_and_record(step, parts, metadata)
        await self.context.state_file.update_entry(step.identity, imported=previous_entry.imported)

    async def _schedule_deletion(self, step: PlannedStep) -> None:
        await self.context.state_file.update_entry(step.identity, delete_from=step.at)

    async def _delete_on_server_and_host(self, step: PlannedStep) -> None:
        assert step.server_certificate is not None
        await self.context.server_client.delete_certificate(
            step.server_certificate, revoke=self.context.config.common.revoke_on_delete
        )
        self.context.metrics.count_certificate_operation(step.server_certificate.issuer, "deleted")
        await self._remove_local_files(step, revoked=self.context.config.common.revoke_on_delete)

    async def _remove_local_files(self, step: PlannedStep, *, revoked: bool = False) -> None:
        if self._installs_files:
            entry = self.context.state_file.entries.get(step.identity)
            remove = partial(
                self.context.certificate_files(step.identity).remove,
                self.context.clock.now(),
                requested_here=entry is not None and entry.ours,
                revoked=revoked,
            )
            await self._change_files_and_queue_hooks(step, remove)
        await self.context.state_file.set_entry(step.identity, None)

    async def _store_received_certificate(self, step: PlannedStep, stored: StoredCertificate, key: str) -> None:
        """Store a certificate from the server in the backup, on this host, or both, as configured."""
        metadata = stored.certificate
        self.received_certificates[step.identity] = metadata
        differs = metadata.fingerprint != hash_pem_text(stored.cert)
        self.context.metrics.server_list.metadata_mismatches[step.identity] = differs
        if differs:
            _log.warning(
                "the certificate from the server does not have the fingerprint that the server lists for it. The "
                "agent uses the certificate that it received. No action is needed unless this "
                "repeats; in that case, renew the certificate on the server",
                certificate=step.identity,
            )
        # `destinations` delivers the certificate.
        on_device = step.configured is not None and step.configured.device_key
        backed_up = on_device or await self._back_up_certificate(step, stored, key)
        if on_device or not self._installs_files:
            await self._write_state_entry(step, metadata, metadata.fingerprint, ())
            if backed_up and self.context.config.common.certificate_dir is not None:
                pending_key_path = self.context.certificate_files(step.identity).paths.pending_key
                await trio.to_thread.run_sync(partial(pending_key_path.unlink, missing_ok=True))
        else:
            parts = PemBundle(certificate=stored.cert, chain=stored.ca_issuer, key=key)
            installed = await self._read_installed_files(step)
            if parts == installed or not await self._install_and_record(step, parts, metadata, installed.certificate):
                await self._record_existing_installation(step, metadata, hash_pem_text(parts.certificate))
        if step.identity in self.context.state_file.entries:
            await self.context.state_file.update_entry(step.identity, unsaved=not backed_up)

    async def _back_up_certificate(self, step: PlannedStep, stored: StoredCertificate, key: str) -> bool:
        """Back up a certificate and its key. Return False if the backup is still outstanding.

        The certificate is installed in either case, and backed up by the next run that can.
        """
        if self.pull_only:
            return True
        if self.backup is None:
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
            self.nonfatal_errors.append(f"{step.identity} could not be backed up: {error}")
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
            agent_key=AgentKey(rotates=_rotates_keys(step.configured, metadata)),
        )
        files = await self._change_files_and_queue_hooks(step, partial(install, parts, self.context.clock.now()))
        if files:
            self.context.metrics.installed.inc()
            await self._write_state_entry(step, metadata, hash_pem_text(parts.certificate), files)
        return bool(files)

    async def _change_files_and_queue_hooks(self, step: PlannedStep, change_files: Callable[[], T]) -> T:
        """Change a certificate's files. The pending deployment is recorded first, so that a crash can't lose it."""
        previous_deployment = self.context.state_file.state.deliveries.get(step.identity)
        await self.context.state_file.apply_change(
            lambda state: state.with_deployments({step.identity: LocalDeploymentState()})
        )
        try:
            return await trio.to_thread.run_sync(change_files)
        except InstallRefused:  # nothing has changed
            # Without this reset, the post-deployment commands would run needlessly.
            await self.context.state_file.apply_change(  # noqa: ASYNC120
                lambda state: state.with_deployments({step.identity: previous_deployment})
            )
            raise

    async def _record_existing_installation(
        self, step: PlannedStep, metadata: Certificate, installed_fingerprint: str
    ) -> None:
        """Record a version that is already in use, although this run did not install it.

        The state file may have been lost, the agent may have died before recording the installation, or the server may
        have renewed a device's certificate.
        """
        entry = self.context.state_file.entries.get(step.identity)
        on_device = step.configured and step.configured.device_key
        if entry is None or entry.fingerprint != installed_fingerprint:
            with suppress(OSError, ValueError):
                await self.context.state_file.reload_from_disk()
            if self.context.state_file.entries.get(step.identity) != entry:
                return  # another host with this folder has installed the version meanwhile
            # Services may not have loaded these files.
            list_existing_files = self.context.certificate_files(step.identity).list_existing_files
            files = (
                await self._change_files_and_queue_hooks(step, list_existing_files)
                if self._installs_files and not on_device
                else ()
            )
            await self._write_state_entry(step, metadata, installed_fingerprint, files)

    async def _write_state_entry(
        self, step: PlannedStep, metadata: Certificate, installed_fingerprint: str, files: tuple[str, ...]
    ) -> None:
        previous_entry = self.context.state_file.entries.get(step.identity)
        common = self.context.config.common
        settings_digest = "" if previous_entry is None else previous_entry.asked
        if step.configured is not None and not find_differing_fields(common, step.configured, metadata):
            settings_digest = digest_configured_settings(common, step.configured)
        entry = CertificateStateEntry(
            issuer=metadata.issuer,
            domain=metadata.domain,
            name=metadata.name,
            ours=not self.pull_only and previous_entry is not None and previous_entry.ours,
            asked=settings_digest,
            doomed="" if previous_entry is None else previous_entry.doomed,
            fingerprint=installed_fingerprint,
            issued_at=metadata.issued_at,
            next_issuer=metadata.next_issuer,
            files=files,
            installed_at=self.context.unix_now if files else 0.0,
        )
        await self.context.state_file.set_entry(step.identity, entry)

    async def _obtain_order_key(self, step: PlannedStep) -> str:
        """Return the private key for an order: the existing key if it may be reused, otherwise a new key.

        Returns an empty string if a device generates the key. This method runs before every order, so it also refuses
        certificates that could not be installed afterwards.
        """
        configured = _require_configured_certificate(step)
        common = self.context.config.common
        if configured.device_key:
            return ""
        if self._installs_files:
            await trio.to_thread.run_sync(
                partial(
                    self.context.certificate_files(step.identity).check_installable,
                    self._install_blockers.get(step.identity, ""),
                )
            )
        if not step.new_key or common.certificate_keyfile_no_generate:
            key = ""
            if common.certificate_dir is not None:
                key = (await self._read_installed_files(step)).key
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

    async def _find_matching_key(self, step: PlannedStep, stored: StoredCertificate) -> str:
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
        return {
            **find_file_name_collisions(self.context.config.common, self.context.config.certificates_by_identity),
            **self.refusal_reasons,
        }

    @property
    def _installs_files(self) -> bool:
        common = self.context.config.common
        return common.certificate_dir is not None and (self.pull_only or common.certificate_deploy)

    async def _read_installed_files(self, step: PlannedStep) -> PemBundle:
        return await trio.to_thread.run_sync(self.context.certificate_files(step.identity).read_installed)

    async def _build_order_params(self, configured: ConfiguredCertificate, key: str) -> dict[str, Any]:
        if configured.device_key:
            retry_state = self.failed_orders.get(configured.identity, OrderRetryState())
            (destination_name,) = configured.destinations
            runner = PluginRunner(self.context.metrics.programs, self.context.clock)
            program = DestinationProgram(self.context.config.destinations[destination_name], runner)
            csr = retry_state.csr or await request_csr_from_device(program, configured)
            self.failed_orders[configured.identity] = replace(retry_state, csr=csr)
        else:
            csr = build_base64_csr(key, configured.domain, configured.san)
        return build_request_from_config(configured, self.context.config.common, csr)


def _rotates_keys(configured: ConfiguredCertificate | None, metadata: Certificate) -> bool:
    """Return True if the certificate gets new keys routinely, so that nothing can depend on an earlier key."""
    if configured is not None and configured.key_renewal in {KeyRenewal.KEEP, KeyRenewal.RENEW}:
        return configured.key_renewal is KeyRenewal.RENEW
    return not (metadata.csr or metadata.reuse_key)


def _require_configured_certificate(step: PlannedStep) -> ConfiguredCertificate:
    """Return the step's configuration entry. Only steps for unconfigured certificates lack an entry."""
    assert step.configured is not None
    return step.configured
