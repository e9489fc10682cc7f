"""Applies the steps of a plan independently: a failed step is reported and does not affect the others."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import cached_property, partial

import attrs
import msgspec
import structlog
from msgspec.structs import replace

from acme_manager.agent.context import RunContext
from acme_manager.agent.files.backup import VaultKeyBackup
from acme_manager.agent.files.install import InstallRefused
from acme_manager.agent.files.link_repair import repair_links
from acme_manager.agent.monitoring.manual_steps import Topic, build_general_step
from acme_manager.agent.run.apply.fetcher import CertificateFetcher
from acme_manager.agent.run.apply.host_keys import HostKeySteps
from acme_manager.agent.run.apply.installer import CertificateInstaller
from acme_manager.agent.run.apply.keys import PrivateKeyProvider
from acme_manager.agent.run.apply.lost_names import LostNameGuard
from acme_manager.agent.run.apply.model import ORDER_BACKOFF, OlderVersionRefused, OrderRetryState
from acme_manager.agent.run.apply.orders import CertificateOrderer
from acme_manager.agent.run.plan.model import PlanInput, PlannedStep, StepAction
from acme_manager.agent.server.errors import KeyRefused, OrderFailed, ServerRejectedRequest, ServerUnavailable
from acme_manager.agent.site_changes.model import SiteComparison
from acme_manager.agent.state.state_file import collecting_state_write_errors
from acme_manager.common.errors import AcmeManagerError, OrderInProgress
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.facts import ManualStep, ManualStepCode
from acme_manager.domain.times import format_approximate_duration

_log = structlog.get_logger(__name__)
ORDERING_ACTIONS = frozenset({StepAction.CREATE, StepAction.REISSUE})


class PlannedStepResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of applying a planned step. `problem` is empty unless the step failed."""

    step: PlannedStep
    problem: str = ""
    problem_code: ManualStepCode = ManualStepCode.OTHER
    order_pending: bool = False  # the CA is still issuing the certificate, which a later run fetches


def _classify_error(step: PlannedStep, error: Exception) -> ManualStepCode:
    if isinstance(error, OlderVersionRefused):
        return ManualStepCode.OLDER_VERSION
    # A rate limit or an unreachable CA makes the server unavailable for orders.
    is_order_postponed = step.action in ORDERING_ACTIONS and isinstance(error, ServerUnavailable)
    if is_order_postponed or isinstance(error, OrderFailed | KeyRefused):
        return ManualStepCode.ORDER_FAILED
    return ManualStepCode.OTHER


async def _compare_no_sites() -> None:
    """Stand in for the comparison in a command that installs nothing."""


@attrs.frozen(kw_only=True)
class PlanExecutor:
    """Applies planned steps. `LostNameGuard` describes `compare_sites`, and fills `lost_names`."""

    context: RunContext
    backup: VaultKeyBackup | None = None
    nonfatal_errors: list[ManualStep] = attrs.field(factory=list)  # errors that did not make a step fail
    # Received from the server in this run, by identity.
    received_certificates: dict[str, Certificate] = attrs.field(factory=dict)
    failed_orders: dict[str, OrderRetryState] = attrs.field(factory=dict)  # by identity, including earlier runs
    compare_sites: Callable[[], Awaitable[SiteComparison | None]] = _compare_no_sites
    lost_names: set[str] = attrs.field(factory=set)
    _unrepaired_links: dict[str, str] = attrs.field(factory=dict, init=False)  # the error, by identity

    def is_in_order_backoff(self, step: PlannedStep) -> bool:
        """Return whether the step would repeat a failed order before that order's retry time."""
        retry_state = self.failed_orders.get(step.identity, OrderRetryState())
        return (
            step.action in ORDERING_ACTIONS
            and not self.context.forced
            and retry_state.is_waiting(self.context.unix_now)
        )

    async def repair_damaged_links(self, plan_input: PlanInput) -> None:
        """Rebuild the damaged links of this host's certificates. This precedes all steps, and needs no server."""
        for subject in map(plan_input.for_certificate, plan_input.wanted_identities):
            if not (subject.disk.link_damage and self._installer.installs_files(subject.identity)):
                continue
            if plan_input.config.refused.get_certificate_reason(subject.identity):
                continue
            paths = self.context.certificate_files(subject.identity).paths
            try:
                damage = await self._installer.change_files_and_queue_hooks(
                    subject.make_step(StepAction.REPAIR, subject.disk.link_damage),
                    partial(repair_links, paths, subject.expected_fingerprints),
                )
            except (InstallRefused, OSError) as error:
                self._unrepaired_links[subject.identity] = f"the certificate's links can't be rebuilt: {error}"
                continue
            if damage:
                _log.info(  # a warning would be reported to the server as a need for manual action
                    "rebuilt the certificate's files from a stored version, with the same key. If this repeats, "
                    "check that your backup and copy tools preserve symbolic links",
                    certificate=subject.identity,
                    reason=str(damage),
                )

    async def write_deferred_state(self) -> None:
        """Write the state that the steps have only changed in memory. A failure is among the `nonfatal_errors`."""
        errors: list[str] = []
        with collecting_state_write_errors(errors):
            await self.context.state_file.write_deferred_changes()
        self.nonfatal_errors.extend(build_general_step(Topic.STATE_NOT_WRITTEN, error) for error in errors)

    async def apply_step(self, step: PlannedStep) -> PlannedStepResult:
        """Apply one step. A failure is logged and returned in the result, not raised."""
        if self.is_in_order_backoff(step):
            retry_state = self.failed_orders[step.identity]
            retry_hint = (
                f"the order is retried in {format_approximate_duration(retry_state.retry_at - self.context.unix_now)}. "
                "To retry now, run:"
            )
            return PlannedStepResult(
                step=step,
                problem=f"{retry_state.problem}; {retry_hint} systemctl reload acme-manager-client",
                problem_code=ManualStepCode.ORDER_FAILED,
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
                    problem, attempts + 1, self.context.unix_now + ORDER_BACKOFF.get_delay(attempts)
                )
            elif isinstance(error, ServerRejectedRequest):
                self.failed_orders.pop(step.identity, None)
            return PlannedStepResult(step=step, problem=problem, problem_code=_classify_error(step, error))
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
            if self.context.common.certificate_keyfile_no_generate:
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
        place_order = (
            self._orderer.create_certificate if step.server_certificate is None else self._orderer.reissue_certificate
        )
        await place_order(replace(step, new_key=True, refused_csr=refused_csr))

    @property
    def _handlers_by_action(self) -> Mapping[StepAction, Callable[[PlannedStep], Awaitable[None]]]:
        return {
            StepAction.KEEP: self._installer.keep_certificate,
            StepAction.CREATE: self._orderer.create_certificate,
            StepAction.REISSUE: self._orderer.reissue_certificate,
            StepAction.CHANGE: self._fetcher.update_certificate_settings,
            StepAction.SEND_CSR: self._fetcher.send_csr_and_install,
            StepAction.FETCH: self._fetcher.fetch_and_install,
            StepAction.RESTORE: self._fetcher.fetch_and_install,
            StepAction.REPAIR: self._installer.repair_installed_files,
            StepAction.SCHEDULE: self._schedule_deletion,
            StepAction.DELETE: self._delete_on_server_and_host,
            StepAction.REMOVE: self._installer.remove_local_files,
        }

    async def _schedule_deletion(self, step: PlannedStep) -> None:
        await self.context.state_file.update_entry(step.identity, delete_from=step.at)

    async def _delete_on_server_and_host(self, step: PlannedStep) -> None:
        assert step.server_certificate is not None
        revoke = await self.context.deletion_revokes(step.server_certificate) if step.revoke is None else step.revoke
        await self.context.server_client.delete_certificate(step.server_certificate, revoke=revoke)
        self.context.metrics.count_certificate_operation(step.server_certificate.issuer, "deleted")
        await self._installer.remove_local_files(step, revoked=revoke)

    @cached_property
    def _installer(self) -> CertificateInstaller:
        return CertificateInstaller(
            context=self.context,
            backup=self.backup,
            lost_names=LostNameGuard(
                context=self.context, compare_sites=self.compare_sites, noticed_names=self.lost_names
            ),
            nonfatal_errors=self.nonfatal_errors,
            received_certificates=self.received_certificates,
        )

    @cached_property
    def _keys(self) -> PrivateKeyProvider:
        return PrivateKeyProvider(context=self.context, installer=self._installer, backup=self.backup)

    @cached_property
    def _orderer(self) -> CertificateOrderer:
        return CertificateOrderer(
            context=self.context, installer=self._installer, keys=self._keys, failed_orders=self.failed_orders
        )

    @cached_property
    def _host_keys(self) -> HostKeySteps:
        return HostKeySteps(context=self.context, installer=self._installer, failed_orders=self.failed_orders)

    @cached_property
    def _fetcher(self) -> CertificateFetcher:
        return CertificateFetcher(
            context=self.context,
            installer=self._installer,
            keys=self._keys,
            orderer=self._orderer,
            host_keys=self._host_keys,
        )
