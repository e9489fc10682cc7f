"""Deploys the installed certificates to this host's services: writes their files, reloads, verifies and retries.

Setup and all later runs take this path. State and results are per service, so a failure affects no other service.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial

import attrs
import trio
from msgspec.structs import replace

from acme_manager.agent.config.model import CertificateExport, TrustExport
from acme_manager.agent.config.services import LocalService
from acme_manager.agent.files.export_folder import (
    is_reload_pending,
    mark_export_as_loaded,
    require_usable_trust_folder,
    write_export,
    write_trust_export,
)
from acme_manager.agent.files.install import InstallRefused, validate_key_and_chain
from acme_manager.agent.monitoring.manual_steps import build_certificate_step
from acme_manager.agent.run.apply.hooks import HookRunner
from acme_manager.agent.run.prepared_run import PreparedRun
from acme_manager.agent.state.local_deployments import (
    LocalDeployments,
    build_due_deployment,
    is_export_key,
    update_deployments_after_verification,
)
from acme_manager.agent.trust.trust_store import read_installed_trust
from acme_manager.agent.verification.probe import TlsProbeResult
from acme_manager.agent.verification.results import DeploymentVerificationResult
from acme_manager.agent.verification.verifier import DeploymentVerifier
from acme_manager.common.util.concurrency import run_folder_io_in_thread
from acme_manager.domain.hosts.facts import ManualStep, ManualStepCode

_FOLDER_TIMEOUT_SECONDS = 60.0


@attrs.frozen(kw_only=True)
class DeploymentRequest:
    """A user's request to deploy one service now."""

    key: str  # `LocalService.key`
    wait_seconds: float  # for the service's checks
    force_hook: bool  # run the hook even if the files are unchanged


@attrs.frozen(kw_only=True)
class ServiceOutcome:
    """What a run has achieved for one service."""

    error: str  # of writing the files or of the hook, whose output may contain secrets; empty: none
    checks: Mapping[str, TlsProbeResult]  # by address


class ServiceDeployer:
    """Deploys all services during one run. Call `verify_before_retries`, `write_and_reload` and `verify` in order."""

    def __init__(
        self,
        prepared: PreparedRun,
        hooks: HookRunner,
        verifier: DeploymentVerifier,
        identities_to_verify: Sequence[str],
        request: DeploymentRequest | None,
    ) -> None:
        self._prepared = prepared
        self._context = prepared.context
        self._hooks = hooks
        self._verifier = verifier
        self._identities_to_verify = identities_to_verify
        self._request = request
        refused_exports = self._context.config.refused.exports
        self._write_errors = {key: f"the files in {key} are {reason}" for key, reason in refused_exports.items()}
        self._unloaded_exports: dict[str, CertificateExport | TrustExport] = {}  # by service key

    async def verify_before_retries(self) -> None:
        """Verify the services if a hook is about to be repeated, because the last attempt may have worked meanwhile."""
        due = self._hooks.select_deployments_past_backoff()
        if any(self._deployments[key].depends_on_verification and self._hooks.has_command(key) for key in due):
            for key, service in self._hooks.services.items():
                if service.export and self._hooks.has_hooks_left(key) and not self._hooks.get_refusal(key):
                    self._unloaded_exports[key] = service.export
            await self._verify_and_record({})

    async def write_and_reload(self) -> None:
        """Update the exports from the installed files, and run the due hooks of all services."""
        hooks = self._hooks
        await self._forget_removed_exports()
        if self._request and self._request.force_hook:
            await hooks.save_deployments({self._request.key: build_due_deployment(self._request.key)})
        await self._verifier.record_tls_versions(self._context.config, hooks.due_deployments.keys())
        services = hooks.services.values()
        written = await self._write_exports([service for service in services if not service.certificate.rollback])
        await hooks.run_post_commands({*written, *await self._write_trust_exports()})
        # These exports must not get a version that the hooks above have rolled back.
        written = await self._write_exports([service for service in services if service.certificate.rollback])
        await hooks.run_post_commands(written)
        await self._mark_loaded_exports()

    async def verify(self) -> tuple[DeploymentVerificationResult, list[str]]:
        """Verify that services serve the installed certificates. Return the results, and the problems among them."""
        request = self._request
        wait_seconds = {}
        if request and request.key not in self._write_errors:
            deployment = self._deployments.get(request.key)
            if deployment is None or deployment.depends_on_verification:
                wait_seconds[request.key] = request.wait_seconds
        verification = await self._verify_and_record(wait_seconds)
        problems = []
        hook_retries: dict[str, list[str]] = {}
        for key, schedule in self._describe_retry_times().items():
            identity = self._hooks.get_identity(key)
            hook_retries.setdefault(identity, []).append(schedule)
            if self._deployments[key].pending_hooks:
                problems.append(
                    f"{identity} is installed, but not deployed: {self._deployments[key].error}; {schedule}"
                )
        verification = replace(verification, hook_retries=hook_retries)
        failed_checks = {identity for identity, result in verification.checked.items() if result.is_failure}
        for identity, reason in verification.problems.items():
            problems.append(
                f"{identity} is not served: {reason}" if identity in failed_checks else f"{identity}: {reason}"
            )
        return verification, problems

    def has_only_written_files(self, identities: Collection[str]) -> bool:
        """Return True if this run has deployed only the entries with these identities, without commands and errors."""
        hooks = self._hooks
        return not self._write_errors and all(
            key in identities and not hooks.has_command(key) for key in hooks.attempted
        )

    async def end_deployments_without_verification(self) -> None:
        """End this run's deployments, as `verify` does for a service that can't be verified."""
        deployments = {key: state for key, state in self._deployments.items() if key in self._hooks.attempted}
        await self._hooks.save_deployments(update_deployments_after_verification(deployments, {}, ()))

    def list_write_problems(self) -> Iterator[ManualStep]:
        """Yield a step for each service whose files could not be written."""
        for key, error in self._write_errors.items():
            identity = self._hooks.get_identity(key)
            yield build_certificate_step(ManualStepCode.OTHER, identity, f"{identity}: {error}")

    def find_incomplete_identities(self) -> set[str]:
        """Return the certificates of which a service may lack the installed version."""
        unserved = (key for key, deployment in self._deployments.items() if not deployment.served)
        refused = filter(self._hooks.get_refusal, self._context.state_file.entries)
        return {self._hooks.get_identity(key) for key in (*self._write_errors, *unserved, *refused)}

    def build_outcomes(self, verification: DeploymentVerificationResult) -> Mapping[str, ServiceOutcome]:
        """Return the outcome for each configured service, by its key."""
        return {
            key: ServiceOutcome(
                error=self._write_errors.get(key)
                or self._hooks.get_refusal(key)
                or "; ".join(self._hooks.list_post_command_errors(key)),
                checks=verification.services[key].checks if key in verification.services else {},
            )
            for key in self._hooks.own_commands
        }

    @property
    def _deployments(self) -> LocalDeployments:
        return self._context.state.deployments

    async def _forget_removed_exports(self) -> None:
        state = self._context.state
        if sum(listing.host == state.host for listing in state.configurations.values()) > 1:
            return  # an export may belong to another agent of this host
        removed = filter(is_export_key, self._deployments.keys() - self._hooks.own_commands.keys())
        await self._hooks.save_deployments(dict.fromkeys(removed))

    async def _write_exports(self, services: Sequence[LocalService]) -> Collection[str]:
        """Update the exports among these services, and return the keys of the exports whose files are current."""
        written = set()
        for service in services:
            if self._hooks.get_refusal(service.key):
                continue
            with self._recording_write_error(service.key):
                if service.export and await self._write_export(service, service.export):
                    written.add(service.key)
        return written

    async def _write_export(self, service: LocalService, export: CertificateExport) -> bool:
        """Update an export, and make its hook due if needed. Return False if the certificate is not installed."""
        parts = await trio.to_thread.run_sync(self._context.certificate_files(service.identity).read_installed)
        if not parts.certificate:  # the certificate's own step reports the cause
            return False
        await trio.to_thread.run_sync(validate_key_and_chain, parts.certificate, parts.chain, parts.key)
        write = partial(write_export, export, parts, service.certificate.domain, self._context.clock.now())
        has_changed = await run_folder_io_in_thread(export.folder, write, timeout=_FOLDER_TIMEOUT_SECONDS)
        await self._schedule_pending_reload(service.key, export, has_changed=has_changed)
        return True

    async def _write_trust_exports(self) -> Collection[str]:
        """Update the services' roots and CRLs, and return the keys of the exports whose files are current."""
        written = set()
        certificate_dir = self._context.common.certificate_dir
        now = self._context.clock.now()
        for export in self._context.config.trust_exports:
            assert certificate_dir is not None
            if self._hooks.get_refusal(export.key):
                continue
            with self._recording_write_error(export.key):
                trust = await trio.to_thread.run_sync(read_installed_trust, certificate_dir, export.issuer, now)
                write = partial(write_trust_export, export, trust)
                has_changed = await run_folder_io_in_thread(export.folder, write, timeout=_FOLDER_TIMEOUT_SECONDS)
                await self._schedule_pending_reload(export.key, export, has_changed=has_changed)
                written.add(export.key)
                # This check comes last, because the service may be able to read the new CRLs anyway.
                await run_folder_io_in_thread(
                    export.folder, require_usable_trust_folder, export.folder, timeout=_FOLDER_TIMEOUT_SECONDS
                )
        return written

    async def _schedule_pending_reload(
        self, key: str, export: CertificateExport | TrustExport, *, has_changed: bool
    ) -> None:
        if await run_folder_io_in_thread(export.folder, is_reload_pending, export, timeout=_FOLDER_TIMEOUT_SECONDS):
            self._unloaded_exports[key] = export
            if has_changed or not self._hooks.has_hooks_left(key):
                await self._hooks.save_deployments({key: build_due_deployment(key)})

    async def _mark_loaded_exports(self) -> None:
        for key, export in list(self._unloaded_exports.items()):
            if not self._hooks.has_hooks_left(key):
                del self._unloaded_exports[key]
                with self._recording_write_error(key):
                    await run_folder_io_in_thread(
                        export.folder, mark_export_as_loaded, export, timeout=_FOLDER_TIMEOUT_SECONDS
                    )

    @contextmanager
    def _recording_write_error(self, key: str) -> Iterator[None]:
        try:
            yield
        except (InstallRefused, OSError, LookupError, ValueError) as error:
            self._write_errors[key] = f"the files in {key} can't be updated: {error}"

    async def _verify_and_record(self, wait_seconds: Mapping[str, float]) -> DeploymentVerificationResult:
        """Verify all services, and update the state of each deployment from its own service's result."""
        verification = await self._verifier.verify_deployments(
            self._context.config,
            self._identities_to_verify,
            self._context.server_time,
            replace(self._prepared.hook_activity, changed=self._hooks.attempted, wait_seconds=wait_seconds),
            missing_names=self._context.state.missing_names,
            read_only=False,
        )
        results = {
            key: service.served
            for key, service in verification.services.items()
            if service.served and not service.served.unverified
        }
        faults = {key: "" if result.ok else result.message for key, result in results.items()}
        serving_other = {key for key, result in results.items() if result.is_failure and result.serial}
        self._hooks.answering = {key for key, result in results.items() if not result.silent}
        await self._hooks.save_deployments(
            update_deployments_after_verification(self._deployments, faults, serving_other)
        )
        await self._mark_loaded_exports()
        return verification

    def _describe_retry_times(self) -> Mapping[str, str]:
        """Return when each hook that is in backoff runs again, by service key."""
        unix_now = self._context.unix_now
        schedules = {}
        for key, deployment in self._deployments.items():
            if deployment.served or not (deployment.is_in_backoff(unix_now) and self._hooks.has_command(key)):
                continue
            if deployment.may_hook_be_running(unix_now, self._context.common.post_cmd_timeout):
                continue
            next_try = deployment.next_attempt_at
            if self._hooks.is_result_pending(key):
                next_try = max(next_try, deployment.start_deadline)
            service = self._hooks.services.get(key)
            hook = f"post_cmd_run of {service.name}" if service and service.certificate.exports else "post_cmd_run"
            schedules[key] = f"{hook} is retried after {datetime.fromtimestamp(next_try, UTC):%H:%M} UTC"
        return schedules
